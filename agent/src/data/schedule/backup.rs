//! Scheduled backups. Every node reads the manifests in the target, and tracks the age of the last good backup. The
//! repository admits one writer at a time.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::error::ReportedError;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::backup::{BackupDirectory, BackupSummary, BackupTrust, LatestBackups, WritableRepository};
use forest_core::backup_location::BucketAccess;
use forest_core::output::NodeBackupOutput;
use forest_core::signed_document::AcknowledgedLoss;
use jiff::Timestamp;

use super::{JobState, MAX_DUE_POLL_INTERVAL, MAX_IDLE_POLL_INTERVAL, Schedule, ScheduledJob, Scheduler};
use crate::config::AgentSettings;
use crate::data::backup::open_bucket_repository;
use crate::host::opened_share::OpenedShare;
use crate::host::state_file::{AgentStateFile, PersistedValue};
use crate::node::{BackupHistory, ObservedNodeState, ScheduledBackupStatus};

/// Maximum length of the error in `/health`, whose size the peers limit. The error can name every stream.
const MAX_REPORTED_ERROR_CHARS: usize = 1500;

/// The parts of the signed document and the registry on which the backups depend.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BackupJobSettings {
    instance: String,
    /// The bucket of the backups, or `None` for the share.
    bucket: Option<BucketAccess>,
    acknowledgement: u64,
    /// The backups of a node stop counting when it leaves, so another one may be due at once.
    former_members: usize,
}

/// Tells the daemon of a `backup` that another process has written to the target, which it reads only every few minutes.
pub fn record_manual_backup(settings: &AgentSettings, backup: &BackupSummary) {
    let file = AgentStateFile::<BackupHistory>::new(settings);
    let Some(mut history) = file.read() else { return };
    if !backup.is_good() {
        return;
    }

    history.note_good(backup.started_at);
    if let Err(fault) = file.write(&history) {
        tracing::warn!("{}", fault.message);
    }
}

pub(super) struct BackupJob<'a> {
    scheduler: &'a Scheduler,
    history: PersistedValue<BackupHistory>,
    every: Option<Duration>,
    latest: LatestBackups,
    /// The good backup that this node has just taken, which the next reading must find.
    taken: Option<BackupSummary>,
    last_error: Option<ReportedError>,
}

impl<'a> BackupJob<'a> {
    pub(super) async fn load(scheduler: &'a Scheduler) -> Self {
        let history = PersistedValue::load(AgentStateFile::new(&scheduler.settings)).await;
        Self {
            scheduler,
            history,
            every: None,
            latest: LatestBackups::default(),
            taken: None,
            last_error: None,
        }
    }

    fn publish(&self) {
        let backup = self.every.map(|every| ScheduledBackupStatus {
            every,
            history: self.history.value.clone(),
            last_error: self.last_error.clone(),
        });
        self.scheduler.status.send_modify(|status| status.backup = backup);
    }

    /// Reads the manifests, or returns `None` if the share is unavailable. It waits for as long as the share hangs, so
    /// that at most one thread is blocked.
    async fn read_latest(&self, schedule: &BackupJobSettings) -> Option<LatestBackups> {
        let previous = self.latest;
        let share = self.scheduler.observed.borrow().share.dir.clone();
        let bucket = schedule.bucket.clone();
        let trust =
            BackupTrust::of(self.scheduler.observed.borrow().share.trusted.as_ref()?.document.content());
        let forest = self.scheduler.settings.forest.clone();
        let instance = schedule.instance.clone();

        let read = move || {
            let repository = match (bucket, share.as_deref()) {
                (Some(bucket), _) => open_bucket_repository(&bucket, &forest),
                (None, Some(OpenedShare::Directory(share))) => {
                    let directory =
                        BackupDirectory::new(share.as_fd().try_clone_to_owned().ok()?, share.path());
                    Ok(WritableRepository::on_share(Arc::new(directory), &forest))
                }
                (None, _) => return None,
            };

            let latest =
                repository.and_then(|repository| repository.latest(&trust, &instance, Timestamp::now()));
            // If the repository stays unreadable, the next backup that is due reports the cause.
            Some(latest.unwrap_or(LatestBackups { is_uncertain: true, ..previous }))
        };
        tokio::task::spawn_blocking(read).await.ok()?
    }

    /// Returns whether a command has recently made progress. The one that adds the schedule may have streams yet to create.
    fn has_recent_command(&self, every: Duration) -> bool {
        self.scheduler.observed.borrow().share.trusted.as_ref().is_some_and(|trusted| {
            trusted.document.content().unfinished_operations().any(|record| {
                Timestamp::now().duration_since(record.updated_at).unsigned_abs()
                    < (every / 2).min(MAX_IDLE_POLL_INTERVAL)
            })
        })
    }
}

impl ScheduledJob for BackupJob<'_> {
    type Settings = BackupJobSettings;

    fn schedule(observed: &ObservedNodeState) -> Option<Schedule<BackupJobSettings>> {
        let document = observed.share.trusted.as_ref()?.document.content();
        if observed.share.removed_at.is_some() || document.open_key.is_some() {
            return None;
        }

        Some(Schedule {
            every: document.spec.backup_schedule()?.every,
            settings: BackupJobSettings {
                instance: document.instance.clone(),
                bucket: document.backup_bucket().ok()?,
                former_members: document.former_members().len(),
                acknowledgement: observed.share.acknowledgement(AcknowledgedLoss::Backup),
            },
        })
    }

    fn follow(&mut self, schedule: Option<&Schedule<BackupJobSettings>>) {
        if let Some(Schedule { settings, .. }) = schedule {
            // The backups in an earlier target have not disappeared, but no longer count.
            let place = settings.bucket.as_ref().map(|bucket| format!(" {}", bucket.url)).unwrap_or_default();
            self.history.value.follow(&format!("{}{place}", settings.instance), Timestamp::now());
        } else if self.every.is_some() {
            // The time without a schedule must not make the first backup of the next one overdue.
            self.history.value = BackupHistory::default();
            self.history.save();
        }
        self.every = schedule.map(|schedule| schedule.every);
        self.latest = LatestBackups::default();
        self.taken = None;
        self.last_error = None;
        self.publish();
    }

    async fn read_state(&mut self, schedule: &Schedule<BackupJobSettings>) -> Option<JobState> {
        self.latest = self.read_latest(&schedule.settings).await?;

        if self.latest.good > self.history.value.last_good_at() {
            self.last_error = None;
        }
        if let Some(taken) = self.taken.take().filter(|taken| self.latest.good < Some(taken.started_at)) {
            tracing::warn!(id = %taken.id, "a scheduled backup cannot be listed");
            let message = "the backup was written, but its target does not list it".to_owned();
            self.last_error = Some(ReportedError::new(Reason::BackupStorage, message));
        } else if self.latest.good.is_none() && self.latest.attempted.is_some() && self.last_error.is_none() {
            // The node that knew the cause may have restarted since.
            let message = "every backup so far lacks streams".to_owned();
            self.last_error = Some(ReportedError::new(Reason::BackupIncomplete, message));
        }

        if let Some(time) = self.history.value.record(self.latest, schedule.settings.acknowledgement) {
            self.scheduler.record_event(format!("the backup of {time:.0} has disappeared"));
        }
        self.history.save();
        self.publish();

        let until_due = self.latest.time_until_due(schedule.every, Timestamp::now());
        Some(JobState {
            last_run: self.latest.attempted,
            // A manual backup ends the problem, which must be noticed soon.
            until_due: if self.last_error.is_some() {
                until_due.min(MAX_DUE_POLL_INTERVAL)
            } else {
                until_due
            },
            is_postponed: self.latest.good.is_none() && self.has_recent_command(schedule.every),
        })
    }

    async fn await_manual_run(&self) {
        let poller = Poller::without_timeout(MAX_DUE_POLL_INTERVAL);
        while poller.pause().await {
            let stored = Self::load(self.scheduler).await;
            if stored.history.value.last_good_at() > self.history.value.last_good_at() {
                return;
            }
        }
    }

    async fn attempt(&mut self) -> bool {
        let scheduler = self.scheduler;
        let output = match scheduler.run_child(&["backup", "create"], scheduler.stop.cancelled()).await {
            Ok(Some(output)) => output,
            Ok(None) => return false,
            Err(err) => {
                let message = format!("the backup process failed: {err}");
                NodeBackupOutput {
                    backup: None,
                    error: Some(ReportedError::new(Reason::BackupInterrupted, message)),
                }
            }
        };

        if let Some(warning) = output.backup.as_ref().and_then(BackupSummary::damage_warning) {
            tracing::warn!("{warning}");
            // Events are also shown to callers who may not see the names of streams.
            scheduler.record_event("a snapshot of an earlier backup is damaged or was replaced".to_owned());
        }
        if let Some(backup) = output.backup.filter(BackupSummary::is_good) {
            tracing::info!(id = %backup.id, streams = backup.streams, "took a scheduled backup");
            scheduler.record_event(format!("took the scheduled backup {}", backup.id));
            self.taken = Some(backup);
        }

        let Some(error) = output.error.filter(|error| error.reason.known() != Some(Reason::BackupRunning))
        else {
            return false;
        };
        tracing::warn!(reason = error.reason.as_str(), err = %error, "a scheduled backup failed");
        scheduler.record_event(format!("a scheduled backup failed with {}", error.reason.as_str()));

        let message = match error.message.char_indices().nth(MAX_REPORTED_ERROR_CHARS) {
            Some((end, _)) => format!("{}... (the agent's log has the rest)", &error.message[..end]),
            None => error.message,
        };
        self.last_error = Some(ReportedError { message, damaged_file: None, ..error });
        self.publish();
        true
    }
}
