//! Decrypts the snapshots of a backup for a restore or a verification.

use std::io::{self, BufReader, Read};

use forest_core::backup::{BackupError, FileDigest, SnapshotFileKind, decrypt_reader};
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
pub type FileOpener<'a> = &'a dyn Fn(&str, FileDigest) -> Result<Box<dyn Read + Send>, BackupError>;

/// The snapshots for which the operator has released the keys.
pub struct EncryptedSnapshots<'a> {
    pub snapshots: &'a [UnlockedSnapshot],
    pub open_file: FileOpener<'a>,
}

impl EncryptedSnapshots<'_> {
    /// Reads the records of all snapshots.
    pub fn read_records(&self) -> Result<Vec<StreamBackupRecord>, Fault> {
        self.snapshots.iter().map(|snapshot| self.read_record(snapshot)).collect()
    }

    /// Reads the record of one snapshot.
    ///
    /// # Errors
    /// Fails with `backup_corrupt` if it is missing, damaged or contradicts the manifest.
    pub fn read_record(&self, snapshot: &UnlockedSnapshot) -> Result<StreamBackupRecord, Fault> {
        let stream = &snapshot.stream;
        let path = stream.path(SnapshotFileKind::Record);
        let reader = BufReader::new(self.decrypt(snapshot, &path, stream.record)?.take(MAX_RECORD_BYTES));
        let record: StreamBackupRecord =
            serde_json::from_reader(reader).map_err(|err| file_fault("read", &path, &err.into()))?;
        if record.name != stream.name || record.contents.messages != stream.messages {
            return Err(BackupError::corrupt(&path, "it contradicts the manifest").into());
        }
        Ok(record)
    }

    fn decrypt(
        &self,
        snapshot: &UnlockedSnapshot,
        path: &str,
        digest: FileDigest,
    ) -> Result<BackgroundReader, Fault> {
        // One thread reads and hashes, and another decrypts.
        let file = BackgroundReader::spawn((self.open_file)(path, digest)?)
            .map_err(|err| file_fault("read", path, &err))?;
        let reader = decrypt_reader(std::slice::from_ref(&snapshot.key), file, path);
        let reader = reader.map_err(|err| match err.reason {
            Reason::BackupKey => BackupError::corrupt(path, "it is not encrypted to the key of its snapshot"),
            _ => err,
        })?;
        BackgroundReader::spawn(reader).map_err(|err| file_fault("read", path, &err))
    }
}

impl SnapshotSource for EncryptedSnapshots<'_> {
    fn open(&self, stream: &str) -> io::Result<Box<dyn Read + '_>> {
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.stream.name == stream);
        let snapshot = snapshot.ok_or(io::ErrorKind::NotFound)?;
        let path = snapshot.stream.path(SnapshotFileKind::Archive);
        let reader = self.decrypt(snapshot, &path, snapshot.stream.archive).map_err(io::Error::other)?;
        Ok(Box::new(DecryptedArchive { path, reader }))
    }
}

/// A reader whose errors are faults that name the file.
struct DecryptedArchive {
    path: String,
    reader: BackgroundReader,
}

impl Read for DecryptedArchive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader.read(buffer).map_err(|err| io::Error::other(file_fault("read", &self.path, &err)))
    }
}
