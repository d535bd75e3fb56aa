//! Encrypts and stores the files of one stream's snapshot, and describes them for the manifest.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::thread::{self, JoinHandle};

use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_core::backup::{
    BackedUpStream, BackupIdentity, DigestingWriter, EncryptingWriter, FileDigest, SnapshotFileKind,
    SplitArchive, StoredRange, encrypt_writer, snapshot_file_path,
};
use forest_core::backup_location::BackupId;
use forest_core::keys::BackupRecipient;
use forest_jetstream::snapshot::{CapturedRanges, SnapshotSink, StreamBackupRecord};

use super::pipeline::BackgroundWriter;

/// Creates or empties the file at a path of the repository. Flushing the writer completes the file.
pub(super) type FileCreator<'a> = &'a (dyn Fn(&str) -> Result<Box<dyn Write + Send>, Fault> + Sync);

/// The place of a snapshot in a backup, and its readers.
pub(super) struct SnapshotTarget<'a> {
    pub forest: &'a ForestId,
    pub backup: &'a BackupId,
    pub index: usize,
    pub stream: &'a str,
    pub recipients: &'a [BackupRecipient],
    pub create_file: FileCreator<'a>,
}

impl SnapshotTarget<'_> {
    fn path(&self, kind: SnapshotFileKind) -> String {
        snapshot_file_path(self.backup, self.index, self.stream, kind)
    }

    fn fault(&self, kind: SnapshotFileKind, err: &io::Error) -> Fault {
        Fault::backup_io("write", &self.path(kind), err)
    }

    fn encrypt<W: Write>(&self, key: &BackupIdentity, output: W) -> io::Result<EncryptingWriter<W>> {
        encrypt_writer(&[self.recipients, &[key.recipient()]].concat(), output)
    }
}

/// The stage that hashes and stores encrypted bytes.
type StorageStage = BackgroundWriter<DigestingWriter<Box<dyn Write + Send>>>;
/// Encrypts on one thread, and hashes and stores on another.
type FilePipeline = BackgroundWriter<EncryptingWriter<StorageStage>>;
/// A file, and the thread that completes it.
type ClosingFile = (SnapshotFileKind, JoinHandle<io::Result<FileDigest>>);

/// The files of a snapshot that is being taken. Their keys exist only here, and encrypted in the manifest.
pub(super) struct EncryptedSnapshotSink<'a> {
    target: SnapshotTarget<'a>,
    key: BackupIdentity,
    /// The key of each range, by its first sequence.
    range_keys: BTreeMap<u64, BackupIdentity>,
    current: Option<(SnapshotFileKind, FilePipeline)>,
    /// The previous file. The server's snapshot continues while it is synced or uploaded.
    closing: Option<ClosingFile>,
    digests: BTreeMap<SnapshotFileKind, FileDigest>,
}

impl<'a> EncryptedSnapshotSink<'a> {
    pub(super) fn new(target: SnapshotTarget<'a>) -> Self {
        Self {
            target,
            key: BackupIdentity::generate(),
            range_keys: BTreeMap::new(),
            current: None,
            closing: None,
            digests: BTreeMap::new(),
        }
    }

    /// Completes all files, and returns the entry for the manifest. The reused `ranges` are among the `earlier` ones.
    pub(super) fn finish(
        mut self,
        record: &StreamBackupRecord,
        ranges: Option<CapturedRanges>,
        earlier: &[StoredRange],
    ) -> Result<BackedUpStream, Fault> {
        // Nothing is left to do in the meantime, so the last file needs no thread to close it.
        if let Some((kind, pipeline)) = self.current.take() {
            let digest = close_file(pipeline).map_err(|err| self.target.fault(kind, &err))?;
            self.digests.insert(kind, digest);
        }
        self.replace_closing(None)?;

        let SnapshotTarget { forest, backup, index, stream, recipients, .. } = self.target;
        let fault = |err: io::Error| self.target.fault(SnapshotFileKind::Record, &err);
        let record_json = serde_json::to_vec(record).map_err(|err| fault(err.into()))?;
        let split = ranges.map(|ranges| self.describe_split(&ranges, earlier, record.contents.last_seq));
        Ok(BackedUpStream {
            name: stream.to_owned(),
            copied_by: backup.clone(),
            index,
            fingerprint: record.fingerprint.clone(),
            server_version: record.server_version.clone(),
            messages: record.contents.messages,
            last_seq: Some(record.contents.last_seq),
            consumers: record.consumers.len(),
            wrapped_key: self.key.wrap(forest, backup, stream, None, recipients).map_err(fault)?,
            archive: self.digests[&SnapshotFileKind::Archive],
            split: split.transpose().map_err(fault)?,
            read_back_turn: 0,
            metadata: self.write_small_file(SnapshotFileKind::Metadata, &record.metadata_file())?,
            record: self.write_small_file(SnapshotFileKind::Record, &record_json)?,
        })
    }

    fn describe_split(
        &self,
        captured: &CapturedRanges,
        earlier: &[StoredRange],
        last_seq: u64,
    ) -> io::Result<SplitArchive> {
        let SnapshotTarget { forest, backup, index, stream, recipients, .. } = self.target;
        let mut ranges = earlier.to_vec();
        ranges.retain(|range| captured.reused.contains(&range.contents));
        for contents in &captured.written {
            let key = &self.range_keys[&contents.first_seq];
            ranges.push(StoredRange {
                copied_by: backup.clone(),
                index,
                contents: *contents,
                wrapped_key: key.wrap(forest, backup, stream, Some(contents), recipients)?,
                file: self.digests[&SnapshotFileKind::Range(contents.first_seq)],
            });
        }
        ranges.sort_by_key(|range| range.contents.first_seq);
        let end = self.digests[&SnapshotFileKind::End];
        Ok(SplitArchive { stream_created_at: captured.stream_created_at, last_seq, ranges, end })
    }

    /// Writes a file that is too small to be worth the threads of [`Self::open`].
    fn write_small_file(&self, kind: SnapshotFileKind, content: &[u8]) -> Result<FileDigest, Fault> {
        let write = || -> io::Result<FileDigest> {
            let mut encrypted = self.target.encrypt(&self.key, Vec::new())?;
            encrypted.write_all(content)?;
            write_whole_file(&self.target.path(kind), &encrypted.finish()?, self.target.create_file)
        };
        write().map_err(|err| self.target.fault(kind, &err))
    }

    fn open(&mut self, kind: SnapshotFileKind) -> io::Result<FilePipeline> {
        let key: &BackupIdentity = match kind {
            SnapshotFileKind::Range(first_seq) => {
                self.range_keys.entry(first_seq).or_insert_with(BackupIdentity::generate)
            }
            _ => &self.key,
        };
        let file = (self.target.create_file)(&self.target.path(kind))?;
        let stored = BackgroundWriter::spawn(DigestingWriter::new(file))?;
        BackgroundWriter::spawn(self.target.encrypt(key, stored)?)
    }

    /// Starts to complete the current file, and then waits for the previous one. In the other order, the two could wait
    /// for each other, because a caller receives one file at a time.
    fn close_current(&mut self) -> Result<(), Fault> {
        let Some((kind, pipeline)) = self.current.take() else { return Ok(()) };
        let thread =
            thread::Builder::new().name("backup-close".to_owned()).spawn(move || close_file(pipeline));
        let thread = thread.map_err(|err| self.target.fault(kind, &err))?;
        self.replace_closing(Some((kind, thread)))
    }

    /// Waits until the closing file is complete, and puts `next` in its place.
    fn replace_closing(&mut self, next: Option<ClosingFile>) -> Result<(), Fault> {
        let Some((kind, thread)) = std::mem::replace(&mut self.closing, next) else { return Ok(()) };
        let result = thread.join().unwrap_or_else(|_| Err(io::Error::other("the writing thread panicked")));
        self.digests.insert(kind, result.map_err(|err| self.target.fault(kind, &err))?);
        Ok(())
    }

    /// Waits for all threads, so that none can write into the file of a retry, or after a cleanup.
    fn discard(&mut self) {
        self.current = None;
        let _ = self.replace_closing(None);
        self.range_keys.clear();
        self.digests.clear();
    }
}

impl SnapshotSink for EncryptedSnapshotSink<'_> {
    fn start_file(&mut self, kind: SnapshotFileKind) -> io::Result<()> {
        if kind == SnapshotFileKind::Archive {
            self.discard();
        }
        self.close_current()?;
        let pipeline = self.open(kind).map_err(|err| self.target.fault(kind, &err))?;
        self.current = Some((kind, pipeline));
        Ok(())
    }
}

impl Write for EncryptedSnapshotSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (kind, pipeline) = self.current.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        pipeline.write(bytes).map_err(|err| io::Error::other(self.target.fault(*kind, &err)))
    }

    /// Does nothing, because an encrypted file is of no use before it is finished.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for EncryptedSnapshotSink<'_> {
    fn drop(&mut self) {
        self.discard();
    }
}

fn close_file(pipeline: FilePipeline) -> io::Result<FileDigest> {
    let storage_stage = pipeline.finish()?.finish()?;
    let (mut file, digest) = storage_stage.finish()?.finish();
    file.flush()?;
    Ok(digest)
}

pub(super) fn write_whole_file(
    path: &str,
    content: &[u8],
    create_file: FileCreator<'_>,
) -> io::Result<FileDigest> {
    let mut file = DigestingWriter::new(create_file(path)?);
    file.write_all(content)?;
    file.flush()?;
    Ok(file.finish().1)
}
