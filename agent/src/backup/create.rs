//! Takes a backup: copies each stream that has changed into encrypted files, and signs the manifest.

use std::io::{self, Write};
use std::time::Duration;

use forest_core::backup::{
    BackedUpStream, BackupError, BackupId, BackupIdentity, BackupManifest, BackupRecipient, BackupSummary,
    BackupTrust, DigestingWriter, EncryptingWriter, FileDigest, MANIFEST_FORMAT, OmittedStream,
    PendingBackup, SnapshotFileKind, encrypt_writer, snapshot_file_path,
};
use forest_core::node_key::NodeKey;
use forest_core::reason::Reason;
use forest_core::registry::SharedDocument as _;
use forest_core::signed_document::TrustedDocument;
use forest_core::wait::Poller;
use forest_jetstream::accounts::AccountLogins;
use forest_jetstream::client::NatsClient;
use forest_jetstream::snapshot::{self, CaptureOutcome, CopyMethod, ProgressCallback, SnapshotSink};
use jiff::Timestamp;

use super::data;
use super::pipeline::BackgroundWriter;
use super::{file_fault, open_share_repository};
use crate::config::AgentSettings;
use crate::engine::nimsforest::stream_names::{HELD, HUMUS, LEASE_STREAM, RIVER, SOIL};
use crate::fault::Fault;

/// Maximum time that an operator's backup waits for another one, such as a scheduled one that has little to copy.
const OTHER_BACKUP_TIMEOUT: Duration = Duration::from_secs(15);
const OTHER_BACKUP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Creates or empties the file at a path of the repository. Flushing the writer completes the file.
pub type FileCreator<'a> = &'a dyn Fn(&str) -> Result<Box<dyn Write + Send>, BackupError>;

/// The place to which a backup is written.
pub struct BackupDestination<'a> {
    pub id: &'a BackupId,
    /// This node's earlier snapshots in that place.
    pub reusable: &'a [BackedUpStream],
    /// Returns whether the files of one of those still have their digests.
    pub is_intact: &'a dyn Fn(&BackedUpStream) -> bool,
    pub create_file: FileCreator<'a>,
    pub is_scheduled: bool,
}

/// The inputs of a backup, wherever it is stored.
pub struct BackupRequest<'a> {
    pub settings: &'a AgentSettings,
    /// The document that this node follows. It names the keys, and is part of the backup.
    pub document: &'a TrustedDocument,
    pub key: &'a NodeKey,
    pub logins: Option<AccountLogins>,
    /// The streams to back up, or none for all.
    pub streams: &'a [String],
    pub progress: ProgressCallback<'a>,
}

/// The kind of a backup to the share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShareBackupMode {
    /// An operator has asked for the backup. With `full`, no snapshot is reused.
    Manual { full: bool },
    /// The backup is taken only if the schedule says that one is due, and retention follows it.
    Scheduled,
}

enum StreamCopyOutcome {
    Copied { stream: Box<BackedUpStream>, unavailable_consumers: Vec<String> },
    Skipped { reason: String },
}

impl BackupRequest<'_> {
    /// Writes the backup to the share. Returns `None` if a scheduled backup is not due. Dropping the future removes the
    /// unfinished backup.
    ///
    /// # Errors
    /// Fails like [`Self::write_files`], and if the share is unavailable or another backup is running.
    pub async fn write_to_share(&self, mode: ShareBackupMode) -> Result<Option<BackupManifest>, Fault> {
        let content = self.document.content();
        let trust = &BackupTrust::of(content);
        let repository = open_share_repository(self.settings, &self.settings.forest)?;
        let label = format!("a backup by {}", self.settings.node);
        let poller = Poller::new(OTHER_BACKUP_TIMEOUT, OTHER_BACKUP_POLL_INTERVAL);
        let pending = loop {
            match PendingBackup::begin(&repository, BackupId::at(Timestamp::now()), &label) {
                Err(err) if err.reason == Reason::BackupRunning && mode != ShareBackupMode::Scheduled => {
                    poller.pause_or(err).await?;
                }
                result => break result?,
            }
        };
        let schedule = content.spec.backup_schedule().filter(|_| mode == ShareBackupMode::Scheduled);
        if mode == ShareBackupMode::Scheduled {
            // Another node may have finished a backup since the daemon read the share.
            let now = Timestamp::now();
            let latest = repository.latest(trust, &content.instance, now)?;
            if !schedule.is_some_and(|schedule| latest.time_until_due(schedule.every, now).is_zero()) {
                return Ok(None);
            }
        }
        let recipients: Vec<_> = BackupRecipient::all_of(content)?.iter().map(ToString::to_string).collect();
        let reusable = match mode {
            ShareBackupMode::Manual { full: true } => Vec::new(),
            _ => pending.reusable_streams(trust, &self.settings.node, &content.instance, &recipients)?,
        };
        let destination = BackupDestination {
            id: pending.id(),
            reusable: &reusable,
            is_intact: &|stream| pending.is_intact(stream),
            create_file: &|path| Ok(Box::new(pending.create_file(path)?)),
            is_scheduled: schedule.is_some(),
        };
        let manifest = self.write_files(destination).await?;
        pending.commit(&manifest, trust)?;
        if let Some(schedule) = schedule {
            repository.apply_retention(trust, &manifest.backup, schedule.keep).map_err(|err| {
                Fault::new(err.reason, format!("took backup {}, but {err}", manifest.backup.id))
            })?;
        }
        Ok(Some(manifest))
    }

    /// Writes the files of a backup and returns its manifest. A stream that cannot be copied is named in the manifest,
    /// so that it does not prevent the backup of all others.
    ///
    /// # Errors
    /// Fails if the streams cannot be listed, a requested stream does not exist, or a file cannot be written.
    pub async fn write_files(&self, destination: BackupDestination<'_>) -> Result<BackupManifest, Fault> {
        let BackupDestination { id, reusable, is_intact, create_file, is_scheduled } = destination;
        let started_at = Timestamp::now();
        let recipients = BackupRecipient::all_of(self.document.content())?;
        let nats = data::connect(self.settings, self.logins.clone(), Reason::SnapshotFailed).await?;
        let names = self.select_streams(&nats).await?;
        let document = self.write_document(&id.document_path(), create_file)?;
        let mut recopied = Vec::new();
        let mut streams = Vec::new();
        let mut skipped = Vec::new();
        let mut failed = Vec::new();
        for (index, name) in names.into_iter().enumerate() {
            if let Some(earlier) = reusable.iter().find(|earlier| earlier.name == name)
                && snapshot::stream_fingerprint(&nats, &name).await.as_ref() == Some(&earlier.fingerprint)
            {
                if is_intact(earlier) {
                    streams.push(earlier.clone());
                    continue;
                }
                recopied.push(name.clone());
            }
            match self.copy_stream(&nats, id, index, &name, &recipients, create_file).await {
                Ok(StreamCopyOutcome::Copied { stream, unavailable_consumers }) => {
                    failed.extend(unavailable_consumers.iter().map(|consumer| OmittedStream {
                        name: format!("{name} > {consumer}"),
                        reason: "the consumer did not respond; its stream was copied without it".to_owned(),
                    }));
                    streams.push(*stream);
                }
                Ok(StreamCopyOutcome::Skipped { reason }) => skipped.push(OmittedStream { name, reason }),
                Err(fault) if fault.reason == Reason::SnapshotFailed => {
                    failed.push(OmittedStream { name, reason: fault.message });
                }
                Err(fault) => return Err(fault),
            }
        }
        let backup = BackupSummary {
            id: id.clone(),
            forest_id: self.settings.forest.clone(),
            instance: self.document.content().instance.clone(),
            node_id: self.settings.node.to_string(),
            started_at,
            scheduled: is_scheduled,
            filtered: !self.streams.is_empty(),
            streams: streams.len(),
            reused_streams: streams.iter().filter(|stream| stream.copied_by != *id).count(),
            messages: streams.iter().map(|stream| stream.messages).fold(0, u64::saturating_add),
            stored_bytes: streams.iter().map(|stream| stream.archive.bytes).sum(),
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
        manifest.sign(self.document.content(), self.key);
        Ok(manifest)
    }

    /// Stores the document as it was signed. Its secrets are already sealed to the backup's recipients.
    fn write_document(&self, path: &str, create_file: FileCreator<'_>) -> Result<FileDigest, Fault> {
        let mut file = DigestingWriter::new(create_file(path)?);
        let written = file.write_all(self.document.file().render().as_bytes()).and_then(|()| file.flush());
        written.map_err(|err| file_fault("write", path, &err))?;
        Ok(file.finish().1)
    }

    /// Returns the names of the streams to back up, in the order in which they must be copied.
    async fn select_streams(&self, nats: &NatsClient) -> Result<Vec<String>, Fault> {
        // A restored leader lease would name a node of another time or forest.
        let candidates = snapshot::list_backup_candidates(nats, &[LEASE_STREAM]).await?;
        let mut names: Vec<_> = candidates.into_iter().map(|candidate| candidate.name).collect();
        if let Some(unknown) = self.streams.iter().find(|name| !names.contains(name)) {
            return Err(Fault::new(Reason::StreamUnknown, format!("stream {unknown} does not exist")));
        }
        names.retain(|name| self.streams.is_empty() || self.streams.contains(name));
        // Work moves through NimsForest's streams in this order. In any other, it could leave a stream that is yet to be
        // copied for one that has been, and be in neither copy.
        names.sort_by_key(|name| [HELD, RIVER, HUMUS, SOIL].iter().position(|stream| stream == name));
        Ok(names)
    }

    async fn copy_stream(
        &self,
        nats: &NatsClient,
        id: &BackupId,
        index: usize,
        name: &str,
        recipients: &[BackupRecipient],
        create_file: FileCreator<'_>,
    ) -> Result<StreamCopyOutcome, Fault> {
        let key = BackupIdentity::generate();
        let readers = [recipients, &[key.recipient()]].concat();
        let file = |kind| EncryptedFile {
            path: snapshot_file_path(id, index, name, kind),
            recipients: &readers,
            create_file,
        };
        let mut archive = file(SnapshotFileKind::Archive);
        let (record, writer) =
            match snapshot::capture_stream(nats, name, CopyMethod::Snapshot, &mut archive, self.progress)
                .await?
            {
                CaptureOutcome::Captured { record, writer } => (record, writer),
                CaptureOutcome::Skipped { reason } => return Ok(StreamCopyOutcome::Skipped { reason }),
            };
        let write_fault = |err: io::Error| file_fault("write", &archive.path, &err);
        let record_json = serde_json::to_vec(&record).map_err(|err| write_fault(err.into()))?;
        let stream = Box::new(BackedUpStream {
            archive: writer.finish().map_err(write_fault)?,
            metadata: file(SnapshotFileKind::Metadata).write(&record.metadata_file())?,
            record: file(SnapshotFileKind::Record).write(&record_json)?,
            wrapped_key: key.wrap(&self.settings.forest, id, name, recipients).map_err(write_fault)?,
            name: name.to_owned(),
            copied_by: id.clone(),
            index,
            messages: record.contents.messages,
            consumers: record.consumers.len(),
            fingerprint: record.fingerprint,
            server_version: record.server_version,
        });
        Ok(StreamCopyOutcome::Copied { stream, unavailable_consumers: record.unavailable_consumers })
    }
}

/// A file of the backup that has yet to be written.
struct EncryptedFile<'a> {
    path: String,
    recipients: &'a [BackupRecipient],
    create_file: FileCreator<'a>,
}

impl EncryptedFile<'_> {
    fn open(&self) -> io::Result<EncryptedFileWriter> {
        let stored = BackgroundWriter::spawn(DigestingWriter::new((self.create_file)(&self.path)?))?;
        let pipeline = BackgroundWriter::spawn(encrypt_writer(self.recipients, stored)?)?;
        Ok(EncryptedFileWriter { path: self.path.clone(), pipeline })
    }

    fn write(&self, content: &[u8]) -> Result<FileDigest, Fault> {
        let result = self.open().and_then(|mut writer| {
            writer.pipeline.write_all(content)?;
            writer.finish()
        });
        result.map_err(|err| file_fault("write", &self.path, &err))
    }
}

impl SnapshotSink for EncryptedFile<'_> {
    type Writer = EncryptedFileWriter;

    fn create(&mut self) -> io::Result<EncryptedFileWriter> {
        self.open().map_err(|err| io::Error::other(file_fault("create", &self.path, &err)))
    }
}

/// The stage that hashes and stores encrypted bytes.
type StorageStage = BackgroundWriter<DigestingWriter<Box<dyn Write + Send>>>;

/// Encrypts on one thread, and hashes and stores on another.
struct EncryptedFileWriter {
    path: String,
    pipeline: BackgroundWriter<EncryptingWriter<StorageStage>>,
}

impl EncryptedFileWriter {
    fn finish(self) -> io::Result<FileDigest> {
        let storage_stage = self.pipeline.finish()?.finish()?;
        let (mut file, digest) = storage_stage.finish()?.finish();
        file.flush()?;
        Ok(digest)
    }
}

impl Write for EncryptedFileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pipeline.write(bytes).map_err(|err| io::Error::other(file_fault("write", &self.path, &err)))
    }

    /// Does nothing, because an encrypted file is of no use before it is finished.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
