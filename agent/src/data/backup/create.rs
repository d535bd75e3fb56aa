//! Takes a backup: copies what has changed in each stream into encrypted files, and signs the manifest.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::backup::{
    BackedUpStream, BackupManifest, BackupSummary, BackupTrust, FileDigest, MANIFEST_FORMAT, OmittedStream,
    PendingBackup, READ_BACK_TURNS, ReadBack, map_concurrently,
};
use forest_core::backup_location::BackupId;
use forest_core::keys::{BackupRecipient, NodeKey};
use forest_core::signed_document::TrustedDocument;
use forest_jetstream::client::{AccountLogins, NatsClient};
use forest_jetstream::snapshot::{self, BackupCandidate, CaptureOutcome, ProgressCallback, RangeOptions};
use forest_shared_file::SharedFile as _;
use jiff::Timestamp;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::sink::{EncryptedSnapshotSink, FileCreator, SnapshotTarget, write_whole_file};
use super::{interrupted_fault, open_target, server_access};
use crate::config::AgentSettings;
use crate::servers::engine::nimsforest::stream_names::{
    HELD, HISTORY_STREAM, HUMUS, LEASE_STREAM, RIVER, SOIL, WEBHOOK_STREAM,
};

/// Maximum time that an operator's backup waits for another one, such as a scheduled one that has little to copy.
const OTHER_BACKUP_TIMEOUT: Duration = Duration::from_secs(15);
const OTHER_BACKUP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum total size of the streams that are copied at once. A larger stream is copied alone, with buffers of a fixed size.
const MAX_CONCURRENT_BYTES: u32 = 8 << 20;
/// The order in which work moves through NimsForest's streams. If they were copied in any other, work could leave a
/// stream that is yet to be copied for one that has been, and be in neither copy.
const NIMSFOREST_ORDER: [&str; 4] = [HELD, RIVER, HUMUS, SOIL];

/// The place to which a backup is written.
pub struct BackupDestination<'a> {
    pub id: &'a BackupId,
    /// This node's earlier snapshots in that place.
    pub reusable: &'a [BackedUpStream],
    /// The paths of their files that must not be reused.
    pub damaged: &'a BTreeSet<String>,
    pub create_file: FileCreator<'a>,
    pub mode: &'a BackupMode,
}

/// The inputs of a backup, wherever it is stored.
pub struct BackupRequest<'a> {
    pub settings: &'a AgentSettings,
    /// The document that this node follows. It names the keys, and is part of the backup.
    pub document: &'a TrustedDocument,
    /// Returns the document that this node follows by now.
    pub reread_document: fn(&AgentSettings) -> Option<TrustedDocument>,
    pub key: NodeKey,
    pub logins: Option<AccountLogins>,
    /// The streams to back up, or none for all.
    pub streams: &'a [String],
    pub progress: ProgressCallback<'a>,
    pub cancel: &'a CancellationToken,
}

/// The reason for a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupMode {
    /// An operator has asked for the backup. With `full`, no snapshot is reused.
    Manual { full: bool },
    /// The backup is taken only if the schedule says that one is due, and retention follows it.
    Scheduled,
    /// The restore of this backup is about to replace the streams.
    BeforeRestore(BackupId),
    /// A restore has brought all of its streams back, and is about to end.
    AfterRestore,
}

enum StreamCopyOutcome {
    Copied { stream: Box<BackedUpStream>, unavailable_consumers: Vec<String>, replaces_damaged: bool },
    Skipped { reason: String },
    Failed { reason: String },
}

impl BackupRequest<'_> {
    /// Writes the backup to the forest's target. Returns `None` if a scheduled backup is not due. Dropping the future removes the
    /// unfinished backup.
    ///
    /// # Errors
    /// Fails like [`Self::write_files`], and if the target is unavailable or another backup is running.
    pub async fn write_to_target(&self, mode: &BackupMode) -> Result<Option<BackupManifest>, Fault> {
        let content = self.document.content();
        let trust = &BackupTrust::of(content);
        let repository = open_target(self.settings, content)?;

        // This comes before the marker, because the daemon asks every few minutes.
        let is_interim = *mode == BackupMode::Scheduled && !self.streams.is_empty();
        if is_interim && !repository.is_interim_backup_due(content, self.streams, Timestamp::now())? {
            return Ok(None);
        }

        let label = format!("a backup by {}", self.settings.node);
        let poller = Poller::new(OTHER_BACKUP_TIMEOUT, OTHER_BACKUP_POLL_INTERVAL);
        let pending = loop {
            match PendingBackup::begin(&repository, BackupId::at(Timestamp::now()), &label) {
                Err(err) if err.reason == Reason::BackupRunning && *mode != BackupMode::Scheduled => {
                    poller.pause_or(err).await?;
                }
                result => break result?,
            }
        };

        let schedule = if *mode == BackupMode::Scheduled { content.spec.backup_schedule() } else { None };
        if *mode == BackupMode::Scheduled && !is_interim {
            // Another node may have finished a backup since the daemon read the manifests.
            let now = Timestamp::now();
            let latest = repository.latest(trust, &content.instance, now)?;
            if !schedule.is_some_and(|schedule| latest.time_until_due(schedule.every, now).is_zero()) {
                return Ok(None);
            }
        }

        let recipients: Vec<_> = content.backup_recipients()?.iter().map(ToString::to_string).collect();
        let mut reusable = match mode {
            BackupMode::Manual { full: true } => Vec::new(),
            _ => pending.reusable_streams(trust, &self.settings.node, &content.instance, &recipients)?,
        };
        reusable.retain(|stream| self.streams.is_empty() || self.streams.contains(&stream.name));

        // A safety backup is about to be the only copy, so no later backup could repair it.
        let read_back =
            if matches!(mode, BackupMode::BeforeRestore(_)) { ReadBack::All } else { ReadBack::InTurn };
        let destination = BackupDestination {
            id: pending.id(),
            reusable: &reusable,
            damaged: &pending.damaged_files(&reusable, read_back),
            create_file: &|path| Ok(Box::new(pending.create_file(path)?)),
            mode,
        };
        let manifest = self.write_files(destination).await?;
        pending.commit(&manifest, trust)?;

        if let Some(schedule) = schedule {
            let id = &manifest.backup.id;
            // A restore may have begun during the backup.
            let newest = (self.reread_document)(self.settings);
            let newest = newest.as_ref().unwrap_or(self.document).content();
            match repository.apply_retention(newest, id, schedule.keep) {
                Ok(_) => {}
                // Retention is then left to the operator.
                Err(err) if err.reason == Reason::BackupDenied && content.bucket_credentials.is_some() => {}
                Err(err) => return Err(Fault::new(err.reason, format!("took backup {id}, but {err}"))),
            }
        }
        Ok(Some(manifest))
    }

    /// Writes the files of a backup and returns its manifest. A stream that cannot be copied is named in the manifest,
    /// so that it does not prevent the backup of all others.
    ///
    /// # Errors
    /// Fails if the streams cannot be listed, a requested stream does not exist, or a file cannot be written.
    pub async fn write_files(&self, destination: BackupDestination<'_>) -> Result<BackupManifest, Fault> {
        let BackupDestination { id, create_file, mode, .. } = destination;
        let started_at = Timestamp::now();
        let recipients = self.document.content().backup_recipients()?;

        let nats = server_access::connect(self.settings, self.logins.clone(), Reason::SnapshotFailed).await?;
        let groups = self.select_streams(&nats).await?;
        let mut failed = self.find_missing_streams(&groups);
        let document = self.write_document(&id.document_path(), create_file)?;

        let mut recopied = Vec::new();
        let mut streams = Vec::new();
        let mut skipped = Vec::new();
        for (name, outcome) in self.copy_groups(&nats, groups, &destination, &recipients)? {
            match outcome {
                StreamCopyOutcome::Copied { stream, unavailable_consumers, replaces_damaged } => {
                    failed.extend(unavailable_consumers.iter().map(|consumer| OmittedStream {
                        name: format!("{name} > {consumer}"),
                        reason: "the consumer did not respond; its stream was copied without it".to_owned(),
                    }));
                    if replaces_damaged {
                        recopied.push(name);
                    }
                    streams.push(*stream);
                }
                StreamCopyOutcome::Skipped { reason } => skipped.push(OmittedStream { name, reason }),
                StreamCopyOutcome::Failed { reason } => failed.push(OmittedStream { name, reason }),
            }
        }

        let backup = BackupSummary {
            id: id.clone(),
            forest_id: self.settings.forest.clone(),
            instance: self.document.content().instance.clone(),
            node_id: self.settings.node.to_string(),
            started_at,
            scheduled: *mode == BackupMode::Scheduled,
            before_restore_of: match mode {
                BackupMode::BeforeRestore(restored) => Some(restored.clone()),
                _ => None,
            },
            during_restore: self.overlaps_restore(mode),
            filtered: !self.streams.is_empty(),
            streams: streams.len(),
            reused_streams: streams.iter().filter(|stream| stream.copied_by != *id).count(),
            messages: streams.iter().map(|stream| stream.messages).fold(0, u64::saturating_add),
            stored_bytes: streams.iter().map(BackedUpStream::stored_bytes).sum(),
            new_bytes: streams.iter().map(|stream| stream.new_bytes(id)).sum(),
            recopied,
            skipped,
            failed,
        };

        let recipients = recipients.iter().map(ToString::to_string).collect();
        let mut manifest = BackupManifest {
            format: MANIFEST_FORMAT,
            backup,
            recipients,
            document,
            streams,
            signature: None,
        };
        manifest.sign(self.document.content(), &self.key);
        Ok(manifest)
    }

    /// Returns the declared streams that a backup of the whole forest does not find among `groups`.
    fn find_missing_streams(&self, groups: &[Vec<BackupCandidate>]) -> Vec<OmittedStream> {
        let declared = self.document.content().spec.declared_streams().map(|declared| declared.stream_name());
        declared
            .filter(|name| {
                self.streams.is_empty() && groups.iter().flatten().all(|stream| stream.name != *name)
            })
            .map(|name| OmittedStream { name, reason: "it is declared, but does not exist".to_owned() })
            .collect()
    }

    /// Returns whether a restore was unfinished at the start of the backup or is now, and has not asked for it.
    fn overlaps_restore(&self, mode: &BackupMode) -> bool {
        let newest = (self.reread_document)(self.settings);
        !matches!(mode, BackupMode::BeforeRestore(_) | BackupMode::AfterRestore)
            && newest
                .iter()
                .chain([self.document])
                .any(|document| document.content().unfinished_restore().is_some())
    }

    /// Stores the document as it was signed. Its secrets are already sealed to the backup's recipients.
    fn write_document(&self, path: &str, create_file: FileCreator<'_>) -> Result<FileDigest, Fault> {
        write_whole_file(path, self.document.file().render().as_bytes(), create_file)
            .map_err(|err| Fault::backup_io("write", path, &err))
    }

    /// Returns the streams to back up, in groups that must be copied one after the other.
    async fn select_streams(&self, nats: &NatsClient) -> Result<Vec<Vec<BackupCandidate>>, Fault> {
        // A restored leader lease would name a node of another time or forest. Only this forest's nodes can read the stored
        // webhooks, and a restore would deliver them again. The history would make every backup new, and expires within a day.
        let mut groups =
            snapshot::list_backup_candidates(nats, &[LEASE_STREAM, WEBHOOK_STREAM, HISTORY_STREAM]).await?;
        let exists = |name: &String| groups.iter().flatten().any(|stream| stream.name == *name);
        if let Some(unknown) = self.streams.iter().find(|name| !exists(name)) {
            return Err(Fault::new(Reason::StreamUnknown, format!("stream {unknown} does not exist")));
        }
        for group in &mut groups {
            group.retain(|stream| self.streams.is_empty() || self.streams.contains(&stream.name));
        }
        for name in NIMSFOREST_ORDER {
            let own = groups
                .iter_mut()
                .flat_map(|group| group.extract_if(.., |stream| stream.name == name))
                .collect();
            groups.push(own);
        }
        Ok(groups)
    }

    /// Copies the streams of each group concurrently. Each copy has a thread, because it blocks on its files.
    fn copy_groups(
        &self,
        nats: &NatsClient,
        groups: Vec<Vec<BackupCandidate>>,
        destination: &BackupDestination<'_>,
        recipients: &[BackupRecipient],
    ) -> Result<Vec<(String, StreamCopyOutcome)>, Fault> {
        let runtime = Handle::current();
        let budget = Semaphore::new(MAX_CONCURRENT_BYTES as usize);
        let backup_bytes = groups.iter().flatten().map(|stream| stream.bytes).fold(0, u64::saturating_add);

        let copy = |(index, stream): &(usize, BackupCandidate)| {
            let work = async {
                let bytes = u32::try_from(stream.bytes).unwrap_or(u32::MAX).min(MAX_CONCURRENT_BYTES);
                let _permit = budget.acquire_many(bytes).await;
                self.copy_stream(nats, destination, *index, &stream.name, recipients, backup_bytes).await
            };
            let outcome =
                runtime.block_on(self.cancel.run_until_cancelled(work)).ok_or_else(interrupted_fault)??;
            Ok::<_, Fault>((stream.name.clone(), outcome))
        };

        let mut outcomes = Vec::new();
        for group in groups {
            let numbered: Vec<_> = (outcomes.len()..).zip(group).collect();
            outcomes.extend(tokio::task::block_in_place(|| map_concurrently(&numbered, copy))?);
        }
        Ok(outcomes)
    }

    /// Copies the stream `name`, except for what an earlier snapshot has unchanged.
    async fn copy_stream(
        &self,
        nats: &NatsClient,
        &BackupDestination { id, reusable, damaged, create_file, .. }: &BackupDestination<'_>,
        index: usize,
        name: &str,
        recipients: &[BackupRecipient],
        backup_bytes: u64,
    ) -> Result<StreamCopyOutcome, Fault> {
        let earlier = reusable.iter().find(|earlier| earlier.name == name);
        let replaces_damaged =
            earlier.is_some_and(|earlier| earlier.files().any(|(path, _)| damaged.contains(&path)));
        let read_back_turn =
            earlier.map_or(0, |earlier| earlier.read_back_turn.wrapping_add(1) % READ_BACK_TURNS);
        let copied = |stream, unavailable_consumers| StreamCopyOutcome::Copied {
            stream: Box::new(BackedUpStream { read_back_turn, ..stream }),
            unavailable_consumers,
            replaces_damaged,
        };

        if !replaces_damaged
            && let Some(earlier) = earlier
            && snapshot::stream_fingerprint(nats, name).await.as_ref() == Some(&earlier.fingerprint)
        {
            return Ok(copied(earlier.clone(), Vec::new()));
        }

        let forest = &self.settings.forest;
        let target = SnapshotTarget { forest, backup: id, index, stream: name, recipients, create_file };
        let mut sink = EncryptedSnapshotSink::new(target);
        let options = RangeOptions { earlier, damaged, backup_bytes };
        match snapshot::capture_stream(nats, name, options, &mut sink, self.progress).await {
            Ok(CaptureOutcome::Captured { record, ranges }) => {
                let stream =
                    sink.finish(&record, ranges, earlier.map(BackedUpStream::ranges).unwrap_or_default())?;
                Ok(copied(stream, record.unavailable_consumers))
            }
            Ok(CaptureOutcome::Skipped { reason }) => Ok(StreamCopyOutcome::Skipped { reason }),
            Err(fault) if fault.reason == Reason::SnapshotFailed => {
                Ok(StreamCopyOutcome::Failed { reason: fault.message })
            }
            Err(fault) => Err(fault),
        }
    }
}
