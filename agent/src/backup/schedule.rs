//! Starts scheduled backups, and tracks the age of the last good one.
//!
//! Every node reads the manifests in the target, so there is no election. When a backup is due, the connected node with the
//! lowest name starts it, and each further node waits a little longer before it does. That covers a node that is down as
//! well as one whose backups fail. The repository admits one writer at a time.
//!
//! The backup runs in a child process, so that its memory is returned and a hung share cannot block the daemon. The child
//! needs nothing that the unit's sandbox denies: it connects to the local server and writes only to the target.

use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::backup::{
    BackupDirectory, BackupSummary, BackupTrust, BucketAccess, LatestBackups, WritableRepository,
};
use forest_core::health::{HealthCheckName, HealthStatus};
use forest_core::output::NodeBackupOutput;
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::signed_document::{AcknowledgedLoss, ClosedPorts};
use jiff::Timestamp;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::open_bucket_repository;
use crate::config::AgentSettings;
use crate::node::{BackupHistory, NodeStatusSnapshot, ObservedNodeState, ScheduledBackupStatus};
use crate::share::OpenedShare;
use crate::signals::with_signals_unblocked;
use crate::state_file::{AgentStateFile, PersistedValue};

/// The running binary, even if an upgrade has replaced its file.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Maximum interval between two readings of the manifests. Idle nodes should rarely touch the share.
const MAX_IDLE_POLL_INTERVAL: Duration = Duration::from_mins(5);
/// Maximum interval between two readings while a backup is due.
const MAX_DUE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time that a node gives each node before it to start a backup. It is also the delay before the first retry.
const MAX_TAKEOVER_DELAY: Duration = Duration::from_mins(1);
/// Time that the child gets to remove its unfinished backup when the agent stops.
const CHILD_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that starts scheduled backups.
pub struct BackupScheduler {
    pub settings: Arc<AgentSettings>,
    /// The path of agent.yaml.
    pub config: PathBuf,
    pub observed: watch::Receiver<ObservedNodeState>,
    pub snapshots: watch::Receiver<Arc<NodeStatusSnapshot>>,
    /// Receives the state for `/health`, which is `None` without a schedule.
    pub status: watch::Sender<Option<ScheduledBackupStatus>>,
    /// Receives the message of an event for each backup and each failure.
    pub events: mpsc::UnboundedSender<String>,
    pub stop: CancellationToken,
}

/// The parts of the signed document and the registry on which the schedule depends.
#[derive(Debug, PartialEq, Eq)]
struct ActiveSchedule {
    every: Duration,
    instance: String,
    /// The bucket of the backups, or `None` for the share.
    bucket: Option<BucketAccess>,
    acknowledgement: u64,
    /// The backups of a node stop counting when it leaves, so another one may be due at once.
    former_members: usize,
}

impl ActiveSchedule {
    fn of(observed: &ObservedNodeState) -> Option<Self> {
        let secrets = observed.share.secrets.as_ref().filter(|_| observed.share.removed_at.is_none())?;
        let document = secrets.document.content();
        Some(Self {
            every: document.spec.backup_schedule().filter(|_| document.open_key.is_none())?.every,
            instance: document.instance.clone(),
            bucket: document.backup_bucket().ok()?,
            former_members: document.former_members().len(),
            acknowledgement: observed.share.acknowledgement(AcknowledgedLoss::Backup),
        })
    }
}

/// Returns how long a node waits before it starts a backup that is due. `rank` is the number of nodes before it, and
/// `attempts` the number of times that it has tried already.
fn start_delay(every: Duration, rank: usize, attempts: u32) -> Duration {
    let step = (every / 2).min(MAX_TAKEOVER_DELAY);
    match attempts.checked_sub(1) {
        None => step.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX)),
        Some(retries) => step.saturating_mul(2_u32.saturating_pow(retries)).min(every),
    }
}

impl BackupScheduler {
    /// Follows the schedule of the signed document until `stop` is cancelled.
    pub async fn run(self) {
        let mut history = PersistedValue::load(AgentStateFile::new(&self.settings)).await;
        while !self.stop.is_cancelled() {
            let schedule = ActiveSchedule::of(&self.observed.borrow());
            match schedule {
                Some(schedule) => {
                    self.follow(&schedule, &mut history).await;
                    // The time without a schedule must not make the first backup of the next one overdue.
                    if ActiveSchedule::of(&self.observed.borrow()).is_none() {
                        history.value = BackupHistory::default();
                        history.save();
                    }
                }
                None => {
                    self.status.send_replace(None);
                    self.wait_for_change(None).await;
                }
            }
        }
    }

    /// Returns when the schedule differs from `current` or the agent stops.
    async fn wait_for_change(&self, current: Option<&ActiveSchedule>) {
        let mut observed = self.observed.clone();
        let change =
            async { observed.wait_for(|state| ActiveSchedule::of(state).as_ref() != current).await.is_ok() };
        if self.stop.run_until_cancelled(change).await != Some(true) {
            self.stop.cancelled().await;
        }
    }

    async fn follow(&self, schedule: &ActiveSchedule, history: &mut PersistedValue<BackupHistory>) {
        let every = schedule.every;
        // The backups in an earlier target have not disappeared, but no longer count.
        let place = schedule.bucket.as_ref().map(|bucket| format!(" {}", bucket.url)).unwrap_or_default();
        history.value.follow(&format!("{}{place}", schedule.instance), Timestamp::now());
        let mut status = ScheduledBackupStatus { every, history: history.value.clone(), last_error: None };
        self.status.send_replace(Some(status.clone()));
        let mut waiting_since = None;
        let mut attempts = 0;
        let mut previous = LatestBackups::default();
        loop {
            let mut pause = (every / 4).min(MAX_DUE_POLL_INTERVAL);
            if let Some(latest) =
                self.stop.run_until_cancelled(self.read_latest(schedule, previous)).await.flatten()
            {
                if latest.good > history.value.last_good_at() {
                    status.last_error = None;
                }
                if let Some(time) = history.value.record(latest, schedule.acknowledgement) {
                    // An event is lost only if the agent is stopping.
                    let _ = self.events.send(format!("the backup of {time:.0} has disappeared"));
                }
                history.save();
                status.history = history.value.clone();
                self.status.send_replace(Some(status.clone()));
                if std::mem::replace(&mut previous, latest) != latest {
                    waiting_since = None;
                    attempts = 0;
                }
                let until_due = latest.time_until_due(every, Timestamp::now());
                if !until_due.is_zero() {
                    pause = until_due.min(MAX_IDLE_POLL_INTERVAL);
                } else if let Some(rank) = self.rank()
                    && (latest.good.is_some() || !self.is_command_running(every))
                    && waiting_since.get_or_insert_with(Instant::now).elapsed()
                        >= start_delay(every, rank, attempts)
                {
                    let has_failed = self.attempt_backup(&mut status).await;
                    self.status.send_replace(Some(status.clone()));
                    waiting_since = Some(Instant::now());
                    // The delay does not grow while another node is at work, because that node may still die.
                    attempts = if has_failed { attempts.saturating_add(1) } else { 1 };
                    // The next reading records the new backup.
                    pause = Duration::ZERO;
                }
            }
            if timeout(pause, self.wait_for_change(Some(schedule))).await.is_ok() {
                return;
            }
        }
    }

    /// Reads the manifests, or returns `None` if the share is unavailable. It waits for as long as the share hangs, so
    /// that at most one thread is blocked.
    async fn read_latest(&self, schedule: &ActiveSchedule, previous: LatestBackups) -> Option<LatestBackups> {
        let share = self.observed.borrow().share.dir.clone();
        let bucket = schedule.bucket.clone();
        let trust = BackupTrust::of(self.observed.borrow().share.secrets.as_ref()?.document.content());
        let forest = self.settings.forest.clone();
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
            let latest = repository
                .and_then(|repository| Ok(repository.latest(&trust, &instance, Timestamp::now())?));
            // If the repository stays unreadable, the next backup that is due reports the cause.
            Some(latest.unwrap_or(LatestBackups { is_uncertain: true, ..previous }))
        };
        tokio::task::spawn_blocking(read).await.ok()?
    }

    /// Returns the number of connected nodes with a lower name, or `None` if this node cannot take a backup now.
    fn rank(&self) -> Option<usize> {
        // A backup of half-restored streams would count as good, and become `latest`.
        let document = Arc::clone(&self.observed.borrow().share.secrets.as_ref()?.document);
        if document.content().suspends_nimsforest() || document.content().closed_ports() == ClosedPorts::All {
            return None;
        }
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let checks = &snapshot.checks;
        let peers = checks[HealthCheckName::PeersReachable].peers.iter().flatten();
        let rank =
            peers.filter(|peer| peer.has_route && peer.node.as_str() < self.settings.node.as_str()).count();
        let is_serving = [HealthCheckName::NatsServer, HealthCheckName::NatsJetstream]
            .into_iter()
            .all(|name| checks[name].status != HealthStatus::Fail);
        is_serving.then_some(rank)
    }

    /// Returns whether a command has recently made progress. The one that adds the schedule may have streams yet to create.
    fn is_command_running(&self, every: Duration) -> bool {
        self.observed.borrow().share.secrets.as_ref().is_some_and(|secrets| {
            secrets.document.content().unfinished_operations().any(|record| {
                Timestamp::now().duration_since(record.updated_at).unsigned_abs()
                    < (every / 2).min(MAX_IDLE_POLL_INTERVAL)
            })
        })
    }

    /// Runs a backup, reports its result, and returns whether it has failed.
    async fn attempt_backup(&self, status: &mut ScheduledBackupStatus) -> bool {
        let output = self.run_child().await.unwrap_or_else(|err| NodeBackupOutput {
            backup: None,
            error: Some(ReportedError {
                reason: Reason::BackupInterrupted.into(),
                message: format!("the backup process failed: {err}"),
            }),
        });
        // An event is lost only if the agent is stopping.
        if let Some(warning) = output.backup.as_ref().and_then(BackupSummary::damage_warning) {
            tracing::warn!("{warning}");
            // Events are also shown to callers who may not see the names of streams.
            let _ = self.events.send("a snapshot of an earlier backup is damaged or was replaced".to_owned());
        }
        if let Some(backup) = output.backup.filter(BackupSummary::is_good) {
            tracing::info!(id = %backup.id, streams = backup.streams, "took a scheduled backup");
            let _ = self.events.send(format!("took the scheduled backup {}", backup.id));
        }
        let Some(error) = output.error.filter(|error| error.reason.known() != Some(Reason::BackupRunning))
        else {
            return false;
        };
        tracing::warn!(reason = error.reason.as_str(), err = error.message, "a scheduled backup failed");
        let _ = self.events.send(format!("a scheduled backup failed with {}", error.reason.as_str()));
        status.last_error = Some(error);
        true
    }

    async fn run_child(&self) -> std::io::Result<NodeBackupOutput> {
        let mut command = Command::new(OWN_EXECUTABLE);
        command.arg0("forest-agent");
        command.args(["backup", "create", "--scheduled", "--json", "--config"]).arg(&self.config).env_clear();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = with_signals_unblocked(|| command.spawn())??;
        let mut stdout = child.stdout.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
        let mut output = Vec::new();
        if self.stop.run_until_cancelled(stdout.read_to_end(&mut output)).await.is_none() {
            // Waiting closes the child's input, which cancels the backup. The same happens if the daemon is killed.
            if timeout(CHILD_STOP_TIMEOUT, child.wait()).await.is_err() {
                child.start_kill()?;
            }
            return Ok(NodeBackupOutput { backup: None, error: None });
        }
        let exit = child.wait().await?;
        serde_json::from_slice(&output).map_err(|_| std::io::Error::other(exit.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_start_in_the_order_of_their_rank_and_retries_slow_down_to_the_interval() {
        let minutes = |rank, attempts| start_delay(Duration::from_hours(6), rank, attempts).as_secs() / 60;
        assert_eq!([0, 1, 2].map(|rank| minutes(rank, 0)), [0, 1, 2]);
        assert_eq!([1, 2, 3, 500].map(|attempts| minutes(0, attempts)), [1, 2, 4, 360]);
    }
}
