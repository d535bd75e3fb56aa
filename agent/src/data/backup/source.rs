//! Decrypts the snapshots of a backup for a restore or a verification.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Cursor, Read};
use std::sync::{Mutex, MutexGuard, PoisonError};

use forest_core::backup::{BackupError, FileDigest, SnapshotFileKind, decrypt_reader, map_concurrently};
use forest_core::reason::Reason;
use forest_core::rpc::UnlockedSnapshot;
use forest_jetstream::snapshot::{SnapshotSource, StreamBackupRecord};

use super::file_fault;
use super::pipeline::BackgroundReader;
use crate::fault::Fault;

/// Maximum size of a stream's record, which grows with its consumers.
const MAX_RECORD_BYTES: u64 = 256 << 20;

/// Opens the file at a path of the repository. The reader must fail unless the file has the digest. Decryption alone
/// proves nothing, because every node that has restored a snapshot knows its key.
pub type FileOpener<'a> = &'a (dyn Fn(&str, FileDigest) -> Result<Box<dyn Read + Send>, BackupError> + Sync);

/// The snapshots for which the operator has released the keys.
pub struct EncryptedSnapshots<'a> {
    pub snapshots: &'a [UnlockedSnapshot],
    open_file: FileOpener<'a>,
    /// The encrypted archives that have been loaded and not opened yet, by stream.
    prefetched: Mutex<BTreeMap<String, Result<Vec<u8>, Fault>>>,
}

impl<'a> EncryptedSnapshots<'a> {
    pub fn new(snapshots: &'a [UnlockedSnapshot], open_file: FileOpener<'a>) -> Self {
        Self { snapshots, open_file, prefetched: Mutex::default() }
    }

    /// Reads the records of all snapshots.
    pub fn read_records(&self) -> Result<Vec<StreamBackupRecord>, Fault> {
        map_concurrently(self.snapshots, |snapshot| self.read_record(snapshot))
    }

    /// Reads the record of one snapshot.
    ///
    /// # Errors
    /// Fails with `backup_corrupt` if it is missing, damaged or contradicts the manifest.
    pub fn read_record(&self, snapshot: &UnlockedSnapshot) -> Result<StreamBackupRecord, Fault> {
        let stream = &snapshot.stream;
        let path = stream.path(SnapshotFileKind::Record);
        let file = (self.open_file)(&path, stream.record)?;
        let reader = BufReader::new(decrypt(snapshot, file, &path)?.take(MAX_RECORD_BYTES));
        let record: StreamBackupRecord =
            serde_json::from_reader(reader).map_err(|err| file_fault("read", &path, &err.into()))?;
        if record.name != stream.name || record.contents.messages != stream.messages {
            return Err(BackupError::corrupt(&path, "it contradicts the manifest").into());
        }
        Ok(record)
    }

    fn find(&self, stream: &str) -> Option<&UnlockedSnapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.stream.name == stream)
    }

    fn prefetched(&self) -> MutexGuard<'_, BTreeMap<String, Result<Vec<u8>, Fault>>> {
        self.prefetched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn load_archive(&self, snapshot: &UnlockedSnapshot) -> Result<Vec<u8>, Fault> {
        let path = snapshot.stream.path(SnapshotFileKind::Archive);
        let mut bytes = Vec::new();
        let result = (self.open_file)(&path, snapshot.stream.archive)?.read_to_end(&mut bytes);
        result.map_err(|err| file_fault("read", &path, &err))?;
        bytes.shrink_to_fit();
        Ok(bytes)
    }

    fn open_archive(&self, snapshot: &UnlockedSnapshot, path: &str) -> Result<Box<dyn Read>, Fault> {
        if let Some(bytes) = self.prefetched().remove(&snapshot.stream.name) {
            return Ok(Box::new(decrypt(snapshot, Cursor::new(bytes?), path)?));
        }
        // One thread reads and hashes, and another decrypts.
        let thread_fault = |err: io::Error| file_fault("read", path, &err);
        let file = BackgroundReader::spawn((self.open_file)(path, snapshot.stream.archive)?)
            .map_err(thread_fault)?;
        Ok(Box::new(BackgroundReader::spawn(decrypt(snapshot, file, path)?).map_err(thread_fault)?))
    }
}

fn decrypt<R: Read>(
    snapshot: &UnlockedSnapshot,
    file: R,
    path: &str,
) -> Result<impl Read + use<R>, BackupError> {
    decrypt_reader(std::slice::from_ref(&snapshot.key), file, path).map_err(|err| match err.reason {
        Reason::BackupKey => BackupError::corrupt(path, "it is not encrypted to the key of its snapshot"),
        _ => err,
    })
}

impl SnapshotSource for EncryptedSnapshots<'_> {
    fn prefetch_bytes(&self, stream: &str) -> u64 {
        self.find(stream).map_or(0, |snapshot| snapshot.stream.archive.bytes)
    }

    /// A single snapshot may have any size, and is read as it is needed.
    fn prefetch(&self, streams: &[&str]) {
        let snapshots: Vec<_> =
            streams.iter().filter(|_| streams.len() > 1).filter_map(|name| self.find(name)).collect();
        // After one failure the others are not tried, because each could take as long as the storage's retries.
        let archives = map_concurrently(&snapshots, |snapshot| self.load_archive(snapshot));
        let names = snapshots.iter().map(|snapshot| snapshot.stream.name.clone());
        *self.prefetched() = match archives {
            Ok(archives) => names.zip(archives.into_iter().map(Ok)).collect(),
            Err(fault) => names.map(|name| (name, Err(fault.clone()))).collect(),
        };
    }

    fn open(&self, stream: &str) -> io::Result<Box<dyn Read + '_>> {
        let snapshot = self.find(stream).ok_or(io::ErrorKind::NotFound)?;
        let path = snapshot.stream.path(SnapshotFileKind::Archive);
        let reader = self.open_archive(snapshot, &path).map_err(io::Error::other)?;
        Ok(Box::new(DecryptedArchive { path, reader }))
    }
}

/// A reader whose errors are faults that name the file.
struct DecryptedArchive {
    path: String,
    reader: Box<dyn Read>,
}

impl Read for DecryptedArchive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader.read(buffer).map_err(|err| io::Error::other(file_fault("read", &self.path, &err)))
    }
}
