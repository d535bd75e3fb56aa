//! Writes one backup.
//!
//! A writer creates the marker `ID.running` and then lists the others. It gives up if one of them is alive, so at most one
//! backup runs. It rewrites its marker regularly, and the next writer deletes a marker whose process has exited or that
//! has not changed for a minute.
//!
//! The marker also fences its writer. To commit, the writer stores the manifest in the marker and renames it. A writer
//! that was wrongly taken for dead has no marker left, so it cannot publish a backup whose data was cleaned up.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::OFlags;

use super::repository::MAX_MANIFEST_BYTES;
use super::{
    BackedUpStream, BackupAuthor, BackupDirectory, BackupError, BackupId, BackupManifest, BackupRepository,
    BackupTrust, FileDigest, ReserveKeepingFile,
};
use crate::id::NodeId;
use crate::reason::Reason;
use crate::registry::ProcessIdentity;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a heartbeat after which a backup counts as abandoned.
const MARKER_TTL: Duration = Duration::from_mins(1);

/// A backup in progress. Dropping it without a commit removes everything that it wrote.
#[derive(Debug)]
pub struct PendingBackup<'a> {
    repository: &'a BackupRepository<BackupDirectory>,
    id: BackupId,
    /// The thread that rewrites the marker until the sender is dropped.
    heartbeat: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    may_be_committed: bool,
}

impl<'a> PendingBackup<'a> {
    /// Starts the backup `id`, and removes what interrupted backups left. Other writers call it `label`.
    ///
    /// # Errors
    /// Fails with `backup_running` if another backup is in progress, or if the repository cannot be written.
    pub fn begin(
        repository: &'a BackupRepository<BackupDirectory>,
        id: BackupId,
        label: &str,
    ) -> Result<Self, BackupError> {
        let pending = Self::hold(repository, id, label)?;
        pending.require_no_other_writer(&ProcessIdentity::current(label))?;
        // A file server refuses to delete files that a dead machine had open, which must not prevent a new backup.
        if let Err(err) = repository.remove_unused_data(Some(&pending.id)) {
            tracing::warn!(%err, "failed to remove unused backup data");
        }
        Ok(pending)
    }

    /// Only creates the marker. Until the result is dropped, no backup starts and no data is deleted, which protects a
    /// restore from retention.
    ///
    /// # Errors
    /// Fails if the id is taken, or if the repository cannot be written.
    pub fn hold(
        repository: &'a BackupRepository<BackupDirectory>,
        id: BackupId,
        label: &str,
    ) -> Result<Self, BackupError> {
        let marker = id.marker_path();
        let is_taken = || BackupError::new(Reason::BackupRunning, format!("another backup has the id {id}"));
        if repository.ids()?.contains(&id) {
            return Err(is_taken());
        }
        match repository.storage.create_file(&repository.storage_path(&marker), OFlags::EXCL) {
            Ok(_) => {}
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists => return Err(is_taken()),
            Err(err) => return Err(repository.io_error("create", &marker, &err)),
        }
        let mut pending = Self { repository, id, heartbeat: None, may_be_committed: false };
        pending
            .start_heartbeat(&ProcessIdentity::current(label))
            .map_err(|err| repository.io_error("write", &marker, &err))?;
        Ok(pending)
    }

    /// Returns the id of the backup.
    #[must_use]
    pub fn id(&self) -> &BackupId {
        &self.id
    }

    fn start_heartbeat(&mut self, process: &ProcessIdentity) -> io::Result<()> {
        let storage = Arc::clone(&self.repository.storage);
        let path = self.repository.storage_path(&self.id.marker_path());
        let content = serde_json::to_vec(process)?;
        // The file is closed after each write, because an SMB server updates the modification time only then.
        let beat = move || storage.open_file(&path, OFlags::WRONLY)?.write_all(&content);
        beat()?;
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::Builder::new().name("backup-heartbeat".to_owned()).spawn(move || {
            while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // If the marker is lost, the commit reports it.
                let _ = beat();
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

    fn metadata(&self, path: &str) -> io::Result<std::fs::Metadata> {
        self.repository.storage.open_file(&self.repository.storage_path(path), OFlags::RDONLY)?.metadata()
    }

    fn require_no_other_writer(&self, process: &ProcessIdentity) -> Result<(), BackupError> {
        let repository = self.repository;
        let modified = |path: &str| self.metadata(path)?.modified();
        // Markers are compared with each other, because the storage's clock may differ from this machine's.
        let own_marker = self.id.marker_path();
        let now = modified(&own_marker).map_err(|err| repository.io_error("read", &own_marker, &err))?;
        for other in repository.list_ids("", ".running")?.iter().filter(|id| **id != self.id) {
            let marker = other.marker_path();
            let age = match modified(&marker) {
                Ok(time) => now.duration_since(time).unwrap_or_else(|ahead| ahead.duration()),
                Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
                Err(err) => return Err(repository.io_error("read", &marker, &err)),
            };
            let writer =
                repository.read_json::<ProcessIdentity>(&marker).ok().filter(|writer| writer.pid != 0);
            if age < MARKER_TTL && !writer.as_ref().is_some_and(|writer| writer.has_exited(process)) {
                let writer = writer.map_or_else(|| "another backup".to_owned(), |writer| writer.to_string());
                return Err(BackupError::new(Reason::BackupRunning, format!("{writer} is in progress")));
            }
            repository.remove_file(&marker)?;
        }
        Ok(())
    }

    fn is_present(&self, path: &str, digest: FileDigest) -> bool {
        self.metadata(path).is_ok_and(|metadata| metadata.len() == digest.bytes)
    }

    /// Returns the newest snapshot that the member `node` has taken of each stream of `instance`, if it is encrypted to
    /// exactly these `recipients`. It may be reused if it [is intact](Self::is_intact).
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
    ) -> Result<Vec<BackedUpStream>, BackupError> {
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

    /// Reads all files of a snapshot, and returns whether they have their digests. Sizes and times would not do, because
    /// a client of the share can set them.
    #[must_use]
    pub fn is_intact(&self, stream: &BackedUpStream) -> bool {
        stream
            .files()
            .iter()
            .all(|(path, digest)| self.repository.copy_checked(path, *digest, io::sink()).is_ok())
    }

    /// Creates or empties a file of this backup. `path` is relative to the repository, and may come from a node.
    ///
    /// # Errors
    /// Fails if the path does not belong to this backup, or if the file cannot be created.
    pub fn create_file(&self, path: &str) -> Result<ReserveKeepingFile, BackupError> {
        let is_plain = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        };
        let relative = path.strip_prefix(&format!("{}/", self.id.data_dir()));
        if path != self.id.document_path()
            && !relative
                .is_some_and(|relative| relative.splitn(2, '/').all(is_plain) && relative.ends_with(".age"))
        {
            let message = format!(
                "refused to write {}, which is not a file of backup {}",
                path.escape_default(),
                self.id
            );
            return Err(BackupError::new(Reason::BackupStorage, message));
        }
        let repository = self.repository;
        let file = repository.storage.create_file(&repository.storage_path(path), OFlags::TRUNC);
        let file = file.map_err(|err| repository.io_error("create", path, &err))?;
        Ok(ReserveKeepingFile::new(file, repository.display_path(path)))
    }

    /// Makes the backup visible. Its files must have been flushed.
    ///
    /// # Errors
    /// Fails if a file is missing or has another size than `manifest` says, if another writer has taken over, or if the
    /// manifest is not properly signed or cannot be written.
    pub fn commit(mut self, manifest: &BackupManifest, trust: &BackupTrust) -> Result<(), BackupError> {
        let repository = self.repository;
        let marker = self.id.marker_path();
        self.metadata(&marker).map_err(|err| self.commit_error(&err))?;
        repository.check_header(&self.id, manifest.format, &manifest.backup)?;
        let files = manifest.streams.iter().flat_map(BackedUpStream::files);
        for (path, digest) in files.chain([(self.id.document_path(), manifest.document)]) {
            if !self.is_present(&path, digest) {
                return Err(BackupError::corrupt(
                    &repository.display_path(&path),
                    "it is missing or has the wrong size",
                ));
            }
        }
        repository.author_of(manifest, trust)?;
        self.remove_unfinished_snapshots(manifest)?;
        self.stop_heartbeat();
        self.write_to_marker(manifest).map_err(|err| self.commit_error(&err))?;
        // A rename on a file server can take effect although it reports an error.
        self.may_be_committed = true;
        let renamed = repository.storage.rename(&repository.storage_path(&marker), &self.id.manifest_path());
        renamed.map_err(|err| self.commit_error(&err))
    }

    fn remove_unfinished_snapshots(&self, manifest: &BackupManifest) -> Result<(), BackupError> {
        let used: BTreeSet<_> =
            manifest.streams.iter().map(BackedUpStream::dir).chain([self.id.document_path()]).collect();
        let data_dir = self.id.data_dir();
        let entries = self.repository.list(&data_dir)?.into_iter().map(|name| format!("{data_dir}/{name}"));
        entries
            .filter(|path| !used.contains(path))
            .try_for_each(|dir| self.repository.remove_dir_with_files(&dir))
    }

    fn write_to_marker(&self, manifest: &BackupManifest) -> io::Result<()> {
        let content = serde_json::to_vec_pretty(manifest)?;
        if content.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(io::Error::other("the backup has too many streams for one manifest"));
        }
        let repository = self.repository;
        let marker = self.id.marker_path();
        let file = repository
            .storage
            .open_file(&repository.storage_path(&marker), OFlags::WRONLY | OFlags::TRUNC)?;
        let mut file = ReserveKeepingFile::new(file, repository.display_path(&marker));
        file.write_all(&content)?;
        file.flush()
    }

    fn commit_error(&self, err: &io::Error) -> BackupError {
        if err.kind() != io::ErrorKind::NotFound {
            return self.repository.io_error("write", &self.id.manifest_path(), err);
        }
        let message = format!("backup {} stalled for over a minute, and another backup replaced it", self.id);
        BackupError::new(Reason::BackupRunning, message)
    }
}

impl Drop for PendingBackup<'_> {
    fn drop(&mut self) {
        self.stop_heartbeat();
        // The next backup removes whatever cannot be removed now.
        if !self.may_be_committed {
            let _ = self.repository.remove_data(&self.id, &BTreeSet::new());
        }
        let _ = self.repository.remove_file(&self.id.marker_path());
    }
}
