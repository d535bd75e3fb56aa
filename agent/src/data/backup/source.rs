//! Decrypts the snapshots of a backup for a restore or a verification.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Cursor, Read};
use std::sync::{Arc, mpsc};
use std::thread;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupIdentity, FileDigest, SnapshotFileKind, decrypt_reader, map_concurrently};
use forest_core::rpc::UnlockedSnapshot;
use forest_jetstream::snapshot::{SnapshotSource, StreamBackupRecord};
use parking_lot::Mutex;

use super::pipeline::BackgroundReader;

/// Maximum size of a stream's record, which grows with its consumers.
const MAX_RECORD_BYTES: u64 = 256 << 20;

/// Opens the file at a path of the repository. The reader must fail unless the file has the digest. Decryption alone
/// proves nothing, because every node that has restored a snapshot knows its key.
pub type FileOpener = Arc<dyn Fn(&str, FileDigest) -> Result<Box<dyn Read + Send>, Fault> + Send + Sync>;

/// The encrypted content of each file of an archive.
type LoadedArchive = Result<Vec<Vec<u8>>, Fault>;

/// The snapshots for which the operator has released the keys.
pub struct EncryptedSnapshots<'a> {
    pub snapshots: &'a [UnlockedSnapshot],
    open_file: FileOpener,
    /// The encrypted archives that have been loaded and not opened yet, by stream.
    prefetched: Mutex<BTreeMap<String, LoadedArchive>>,
}

impl<'a> EncryptedSnapshots<'a> {
    pub fn new(snapshots: &'a [UnlockedSnapshot], open_file: FileOpener) -> Self {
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
        let reader = BufReader::new(decrypt(&snapshot.key, file, &path)?.take(MAX_RECORD_BYTES));
        let record: StreamBackupRecord =
            serde_json::from_reader(reader).map_err(|err| Fault::backup_io("read", &path, &err.into()))?;
        if record.name != stream.name || record.contents.messages != stream.messages {
            return Err(Fault::backup_corrupt(&path, "it contradicts the manifest"));
        }
        Ok(record)
    }

    fn find(&self, stream: &str) -> Option<&UnlockedSnapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.stream.name == stream)
    }

    fn load_archive(&self, snapshot: &UnlockedSnapshot) -> LoadedArchive {
        let load = |(path, digest): (String, FileDigest)| {
            let mut bytes = Vec::new();
            let result = (self.open_file)(&path, digest)?.read_to_end(&mut bytes);
            result.map_err(|err| Fault::backup_io("read", &path, &err))?;
            bytes.shrink_to_fit();
            Ok(bytes)
        };
        snapshot.stream.archive_files().map(load).collect()
    }
}

/// A file of an archive, with its key.
struct ArchiveFile {
    path: String,
    digest: FileDigest,
    key: BackupIdentity,
}

impl ArchiveFile {
    fn all_of(snapshot: &UnlockedSnapshot) -> Vec<Self> {
        let keys =
            [&snapshot.key].into_iter().chain(&snapshot.range_keys).chain(std::iter::repeat(&snapshot.key));
        let files = snapshot.stream.archive_files().zip(keys);
        files.map(|((path, digest), key)| Self { path, digest, key: key.clone() }).collect()
    }

    fn decrypt_loaded(self, bytes: Vec<u8>) -> Result<DecryptedFile, Fault> {
        let reader = Box::new(decrypt(&self.key, Cursor::new(bytes), &self.path)?);
        Ok(DecryptedFile { path: self.path, reader })
    }

    /// Starts one thread that reads and hashes the file, and another that decrypts it.
    fn open(self, open_file: &FileOpener) -> Result<DecryptedFile, Fault> {
        let thread_fault = |err: io::Error| Fault::backup_io("read", &self.path, &err);
        let file = BackgroundReader::spawn(open_file(&self.path, self.digest)?).map_err(thread_fault)?;
        let reader = BackgroundReader::spawn(decrypt(&self.key, file, &self.path)?).map_err(thread_fault)?;
        Ok(DecryptedFile { path: self.path, reader: Box::new(reader) })
    }
}

fn decrypt<R: Read>(key: &BackupIdentity, file: R, path: &str) -> Result<impl Read + use<R>, Fault> {
    decrypt_reader(std::slice::from_ref(key), file, path).map_err(|err| match err.reason {
        Reason::BackupKey => Fault::backup_corrupt(path, "it is not encrypted to the key of its snapshot"),
        _ => err,
    })
}

impl SnapshotSource for EncryptedSnapshots<'_> {
    fn prefetch_bytes(&self, stream: &str) -> u64 {
        self.find(stream).map_or(0, |snapshot| snapshot.stream.stored_bytes())
    }

    /// A single snapshot may have any size, and is read as it is needed.
    fn prefetch(&self, streams: &[&str]) {
        let snapshots: Vec<_> = if streams.len() > 1 {
            streams.iter().filter_map(|name| self.find(name)).collect()
        } else {
            Vec::new()
        };

        // After one failure the others are not tried, because each could take as long as the storage's retries.
        let archives = map_concurrently(&snapshots, |snapshot| self.load_archive(snapshot));
        let names = snapshots.iter().map(|snapshot| snapshot.stream.name.clone());
        *self.prefetched.lock() = match archives {
            Ok(archives) => names.zip(archives.into_iter().map(Ok)).collect(),
            Err(fault) => names.map(|name| (name, Err(fault.clone()))).collect(),
        };
    }

    fn open(&self, stream: &str) -> io::Result<Box<dyn Read + '_>> {
        let snapshot = self.find(stream).ok_or(io::ErrorKind::NotFound)?;
        let mut files = ArchiveFile::all_of(snapshot).into_iter();
        if let Some(loaded) = self.prefetched.lock().remove(stream) {
            let files = files.zip(loaded?).map(|(file, bytes)| file.decrypt_loaded(bytes));
            return Ok(Box::new(DecryptedArchive { files, current: None }));
        }
        // The next file is opened while the current one is read, so that the server does not wait for the storage.
        let (sender, opened) = mpsc::sync_channel(0);
        let open_file = Arc::clone(&self.open_file);
        let open_all = move || files.try_for_each(|file| sender.send(file.open(&open_file)).ok());
        thread::Builder::new().name("backup-open".to_owned()).spawn(open_all)?;
        Ok(Box::new(DecryptedArchive { files: opened.into_iter(), current: None }))
    }
}

struct DecryptedFile {
    path: String,
    reader: Box<dyn Read + Send>,
}

/// Reads the files of an archive one after the other. Its errors are faults that name the file.
struct DecryptedArchive<I> {
    files: I,
    current: Option<DecryptedFile>,
}

impl<I: Iterator<Item = Result<DecryptedFile, Fault>>> Read for DecryptedArchive<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(DecryptedFile { path, reader }) = &mut self.current {
                let length = reader.read(buffer).map_err(|err| Fault::backup_io("read", path, &err))?;
                if length > 0 || buffer.is_empty() {
                    return Ok(length);
                }
            }
            let Some(next) = self.files.next() else { return Ok(0) };
            self.current = Some(next?);
        }
    }
}
