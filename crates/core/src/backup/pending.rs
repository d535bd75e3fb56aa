//! Writes one backup.
//!
//! A writer creates the marker `ID.running` and then lists the others. It gives up if one of them is alive, so at most one
//! backup runs. It rewrites its marker regularly, and the next writer deletes a marker whose process has exited or that
//! has not changed for a minute.
//!
//! The marker also fences its writer, because [a commit](super::WritableBackupStorage::commit) needs it. A writer that was
//! wrongly taken for dead has no marker left, so it cannot publish a backup whose data was cleaned up.
//!
//! A writer may lack the permission to delete. Its marker then stays, but no longer counts once the backup has a manifest,
//! or once the writer has emptied it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_shared_file::ProcessIdentity;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::repository::MAX_MANIFEST_BYTES;
use super::{
    BackedUpStream, BackupAuthor, BackupManifest, BackupTrust, FileDigest, StoredFileInfo,
    WritableRepository, map_concurrently,
};
use crate::backup_location::BackupId;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Time without a heartbeat after which a backup counts as abandoned.
const MARKER_TTL: Duration = Duration::from_mins(1);
/// The content of a marker that its writer could not delete. It names no process.
const RELEASED_MARKER: &[u8] = b"null";
/// Number of successive backups that together read back every reused file.
pub const READ_BACK_TURNS: u8 = 10;
/// Size up to which files are read back concurrently. The reader of a larger one can hold several megabytes.
const MAX_CONCURRENT_FILE_BYTES: u64 = 1 << 20;

/// The reusable files that a backup reads, to compare them with their digests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadBack {
    /// The tenth whose [turn](BackedUpStream::read_back_turn) it is.
    InTurn,
    /// Every file.
    All,
}

/// What a writer may do besides listing, reading and writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoragePermissions {
    /// Whether it may delete files, which retention needs.
    pub can_delete: bool,
}

/// A backup in progress. Dropping it without a commit removes everything that it wrote.
#[derive(Debug)]
pub struct PendingBackup<'a> {
    repository: &'a WritableRepository,
    id: BackupId,
    /// The thread that rewrites the marker until the sender is dropped.
    heartbeat: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    may_be_committed: bool,
}

impl WritableRepository {
    /// Makes each kind of request that a backup needs, on a marker.
    ///
    /// # Errors
    /// Fails if the repository cannot be listed, written or read.
    pub fn probe(&self) -> Result<StoragePermissions, Fault> {
        let mut pending = PendingBackup::hold(self, BackupId::at(Timestamp::now()), "a test of the storage")?;
        pending.stop_heartbeat();
        let marker = pending.id.marker_path();
        self.read_json::<ProcessIdentity>(&marker)?;
        if !self.list("")?.contains(&marker) {
            let message = format!(
                "{} was written, but is not listed, so no backup could be found there",
                self.display_path(&marker)
            );
            return Err(Fault::new(Reason::BackupStorage, message)
                .with_remedy("if the endpoint contains the bucket's name, remove that name from it"));
        }

        let removal = tolerate_denial(self.remove_file(&marker))?;
        Ok(StoragePermissions { can_delete: removal == Removal::Done })
    }
}

/// The outcome of a removal from a storage that may forbid deleting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removal {
    Done,
    Denied,
}

/// Turns the denial of a removal into an outcome. Any other failure stays an error.
fn tolerate_denial(result: Result<(), Fault>) -> Result<Removal, Fault> {
    match result {
        Ok(()) => Ok(Removal::Done),
        Err(err) if err.reason == Reason::BackupDenied => Ok(Removal::Denied),
        Err(err) => Err(err),
    }
}

impl<'a> PendingBackup<'a> {
    /// Starts the backup `id`, and removes what interrupted backups left. Other writers call it `label`.
    ///
    /// # Errors
    /// Fails with `backup_running` if another backup is in progress, or if the repository cannot be written.
    pub fn begin(repository: &'a WritableRepository, id: BackupId, label: &str) -> Result<Self, Fault> {
        let pending = Self::hold(repository, id, label)?;
        pending.require_no_other_writer(&ProcessIdentity::current(label))?;
        // A file server refuses to delete files that a dead machine had open, which must not prevent a new backup.
        if let Err(err) = tolerate_denial(repository.remove_unused_data(Some(&pending.id))) {
            tracing::warn!(%err, "failed to remove unused backup data");
        }
        Ok(pending)
    }

    /// Only creates the marker. Until the result is dropped, no backup starts and no data is deleted, which protects a
    /// restore from retention.
    ///
    /// # Errors
    /// Fails if the id is taken, or if the repository cannot be written.
    pub fn hold(repository: &'a WritableRepository, id: BackupId, label: &str) -> Result<Self, Fault> {
        let marker = id.marker_path();
        let is_taken = || Fault::new(Reason::BackupRunning, format!("another backup has the id {id}"));
        if repository.ids()?.contains(&id) {
            return Err(is_taken());
        }
        let write_error = |err: io::Error| repository.io_error("write", &marker, &err);
        let content =
            serde_json::to_vec(&ProcessIdentity::current(label)).map_err(|err| write_error(err.into()))?;
        match repository.storage.create_marker(&repository.storage_path(&marker), &content) {
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists => return Err(is_taken()),
            result => result.map_err(write_error)?,
        }
        let mut pending = Self { repository, id, heartbeat: None, may_be_committed: false };
        pending.start_heartbeat(content).map_err(write_error)?;
        Ok(pending)
    }

    /// Returns the id of the backup.
    #[must_use]
    pub fn id(&self) -> &BackupId {
        &self.id
    }

    fn start_heartbeat(&mut self, content: Vec<u8>) -> io::Result<()> {
        let storage = Arc::clone(&self.repository.storage);
        let path = self.repository.storage_path(&self.id.marker_path());
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::Builder::new().name("backup-heartbeat".to_owned()).spawn(move || {
            while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // If the marker is lost, the commit reports it.
                let _ = storage.rewrite_marker(&path, &content);
            }
        })?;
        self.heartbeat = Some((stop, thread));
        Ok(())
    }

    fn stop_heartbeat(&mut self) {
        if let Some((stop, thread)) = self.heartbeat.take() {
            drop(stop);
            // The thread has no result.
            let _ = thread.join();
        }
    }

    fn info(&self, path: &str) -> io::Result<StoredFileInfo> {
        self.repository.storage.info(&self.repository.storage_path(path))
    }

    fn require_no_other_writer(&self, process: &ProcessIdentity) -> Result<(), Fault> {
        let repository = self.repository;
        // Markers are compared with each other, because the storage's clock may differ from this machine's.
        let own_marker = self.id.marker_path();
        let now =
            self.info(&own_marker).map_err(|err| repository.io_error("read", &own_marker, &err))?.modified;

        let mut others = repository.unfinished_ids()?;
        others.retain(|id| *id != self.id);

        let check = |other: &BackupId| {
            let marker = other.marker_path();
            let age = match self.info(&marker) {
                Ok(info) => now.duration_since(info.modified).unwrap_or_else(|ahead| ahead.duration()),
                Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(err) => return Err(repository.io_error("read", &marker, &err)),
            };

            if age < MARKER_TTL
                && let Some(writer) = self.running_writer(&marker, process)
            {
                return Err(Fault::new(Reason::BackupRunning, format!("{writer} is in progress")));
            }
            tolerate_denial(repository.remove_file(&marker)).map(drop)
        };
        map_concurrently(&others, check).map(drop)
    }

    /// Describes the writer of `marker`, unless it has released the marker or is known to have exited.
    fn running_writer(&self, marker: &str, own_process: &ProcessIdentity) -> Option<String> {
        match self.repository.read_json::<Option<ProcessIdentity>>(marker) {
            Ok(None) => None,
            Ok(Some(writer)) if writer.pid != 0 => {
                if writer.has_exited(own_process) {
                    None
                } else {
                    Some(writer.to_string())
                }
            }
            _ => Some("another backup".to_owned()),
        }
    }

    fn require_present(&self, path: &str, digest: FileDigest) -> Result<(), Fault> {
        match self.info(path) {
            Ok(info) if info.bytes == digest.bytes => Ok(()),
            Err(err) if err.kind() != io::ErrorKind::NotFound => {
                Err(self.repository.io_error("read", path, &err))
            }
            _ => Err(Fault::backup_corrupt(
                &self.repository.display_path(path),
                "it is missing or has the wrong size",
            )),
        }
    }

    /// Returns the newest snapshot that the member `node` has taken of each stream of `instance`, if it is encrypted to
    /// exactly these `recipients`. Its files may be reused unless they are [damaged](Self::damaged_files).
    ///
    /// A node never signs the snapshot of another, because that would still be trusted after the other's revocation.
    ///
    /// # Errors
    /// Fails with `backup_storage` if the repository cannot be listed.
    pub fn reusable_streams(
        &self,
        trust: &BackupTrust,
        node: &NodeId,
        instance: &str,
        recipients: &[String],
    ) -> Result<Vec<BackedUpStream>, Fault> {
        let earlier = self.repository.ids()?.into_iter().filter(|id| *id < self.id);
        let manifests = earlier
            .filter_map(|id| self.repository.verified(&id, trust).ok())
            .filter(|old| old.author == BackupAuthor::Member && old.manifest.backup.node_id == node.as_str())
            .map(|old| old.manifest);
        let mut newest = BTreeMap::new();
        for manifest in
            manifests.filter(|old| old.backup.instance == instance && old.recipients == recipients)
        {
            for stream in manifest.streams {
                newest.entry(stream.name.clone()).or_insert(stream);
            }
            if manifest.backup.is_good() {
                break;
            }
        }
        Ok(newest.into_values().collect())
    }

    /// Returns the paths of the files of `streams` that are missing, have the wrong size, or differ when they are read
    /// back. Sizes and times alone would not do, because a client of the share can set them.
    #[must_use]
    pub fn damaged_files(&self, streams: &[BackedUpStream], read_back: ReadBack) -> BTreeSet<String> {
        let files =
            streams.iter().flat_map(|stream| stream.files().map(|file| (file, stream.read_back_turn)));
        let large_read = Mutex::new(());
        let Ok(damaged) = map_concurrently(&files.collect::<Vec<_>>(), |((path, digest), turn)| {
            // The digest gives a file the same turn for as long as it is reused, whatever happens to the others.
            let check = if read_back == ReadBack::All || digest.sha256.0[0] % READ_BACK_TURNS == *turn {
                let is_large = digest.bytes > MAX_CONCURRENT_FILE_BYTES;
                let _alone = if is_large { Some(large_read.lock()) } else { None };
                self.repository.copy_checked(path, *digest, io::sink())
            } else {
                self.require_present(path, *digest)
            };
            let damaged_path = if check.is_err() { Some(path.clone()) } else { None };
            Ok::<_, !>(damaged_path)
        });
        damaged.into_iter().flatten().collect()
    }

    /// Creates or empties a file of this backup. `path` is relative to the repository, and may come from a node.
    /// Flushing the writer completes the file.
    ///
    /// # Errors
    /// Fails if the path does not belong to this backup, or if the file cannot be created.
    pub fn create_file(&self, path: &str) -> Result<Box<dyn Write + Send>, Fault> {
        let is_plain = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        };
        let relative = path.strip_prefix(&format!("{}/", self.id.data_dir()));
        if path != self.id.document_path()
            && !relative.is_some_and(|relative| is_plain(relative) && relative.ends_with(".age"))
        {
            let message = format!(
                "refused to write {}, which is not a file of backup {}",
                path.escape_default(),
                self.id
            );
            return Err(Fault::new(Reason::BackupStorage, message));
        }

        let repository = self.repository;
        repository
            .storage
            .create(&repository.storage_path(path))
            .map_err(|err| repository.io_error("create", path, &err))
    }

    /// Makes the backup visible. Its files must have been flushed.
    ///
    /// # Errors
    /// Fails if a file is missing or has another size than `manifest` says, if another writer has taken over, or if the
    /// manifest is not properly signed or cannot be written.
    pub fn commit(mut self, manifest: &BackupManifest, trust: &BackupTrust) -> Result<(), Fault> {
        let repository = self.repository;
        let marker = self.id.marker_path();
        self.info(&marker).map_err(|err| self.commit_error(&err))?;
        repository.check_header(&self.id, manifest)?;

        let files: Vec<_> = manifest.files().collect();
        map_concurrently(&files, |(path, digest)| self.require_present(path, *digest))?;
        repository.author_of(manifest, trust)?;

        // Failed attempts to copy a stream leave files behind.
        let used_files: BTreeSet<String> = files.into_iter().map(|(path, _)| path).collect();
        tolerate_denial(repository.remove_data(&self.id, &used_files))?;

        let content = serde_json::to_vec(manifest).map_err(|err| self.commit_error(&err.into()))?;
        if content.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(
                self.commit_error(&io::Error::other("the backup has too many streams for one manifest"))
            );
        }

        self.stop_heartbeat();
        let [marker, path] = [marker, self.id.manifest_path()].map(|path| repository.storage_path(&path));
        let result =
            repository.storage.commit(&marker, &path, &content).map_err(|err| self.commit_error(&err));
        // A request to a server can take effect although it reports an error.
        self.may_be_committed = !result.as_ref().is_err_and(|err| err.reason == Reason::BackupTargetFull);
        result
    }

    fn commit_error(&self, err: &io::Error) -> Fault {
        if err.kind() != io::ErrorKind::NotFound {
            return self.repository.io_error("write", &self.id.manifest_path(), err);
        }
        let message = format!("backup {} stalled for over a minute, and another backup replaced it", self.id);
        Fault::new(Reason::BackupRunning, message)
    }
}

impl Drop for PendingBackup<'_> {
    fn drop(&mut self) {
        self.stop_heartbeat();
        // The next backup removes whatever cannot be removed now.
        if !self.may_be_committed {
            let _ = self.repository.remove_data(&self.id, &BTreeSet::new());
        }
        let marker = self.id.marker_path();
        let removal = tolerate_denial(self.repository.remove_file(&marker));
        if removal == Ok(Removal::Denied) && !self.may_be_committed {
            let _ = self
                .repository
                .storage
                .rewrite_marker(&self.repository.storage_path(&marker), RELEASED_MARKER);
        }
    }
}
