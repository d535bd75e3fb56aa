//! Reads a repository, on any storage.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{
    BackupError, BackupId, BackupIdentity, BackupManifest, BackupSummary, DigestingWriter, FileDigest,
    MANIFEST_FORMAT, SHARE_BACKUP_DIR, decrypt_reader,
};
use crate::id::ForestId;
use crate::reason::Reason;
use crate::registry::{MAX_DOCUMENT_BYTES, SharedDocument as _};
use crate::signed_document::SignedForestDocument;

/// Maximum size of a manifest, which is enough for about 15,000 streams.
pub(super) const MAX_MANIFEST_BYTES: u64 = 32 << 20;
/// Delay before the first retry after a backup that lacks streams.
const MIN_RETRY_DELAY: Duration = Duration::from_mins(1);
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// The operations that reading and deleting backups needs. Paths are relative and separated by `/`.
#[expect(
    clippy::missing_errors_doc,
    reason = "each method returns the storage's error, and `NotFound` for a missing path"
)]
pub trait BackupStorage: Send + Sync {
    /// Returns the full path or URL of `path` for messages.
    fn display_path(&self, path: &str) -> String;
    /// Returns all names in a directory, in any order.
    fn list(&self, path: &str) -> io::Result<Vec<String>>;
    /// Opens a file of any size for reading.
    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>>;
    /// Removes a file.
    fn remove_file(&self, path: &str) -> io::Result<()>;
    /// Removes a directory that has no entries.
    fn remove_empty_dir(&self, path: &str) -> io::Result<()>;
}

/// The backups of one forest.
#[derive(Debug)]
pub struct BackupRepository<S: ?Sized = dyn BackupStorage> {
    pub(super) storage: Arc<S>,
    /// The repository's directory within the storage.
    dir: String,
    forest: ForestId,
}

impl Clone for BackupRepository {
    fn clone(&self) -> Self {
        Self { storage: Arc::clone(&self.storage), dir: self.dir.clone(), forest: self.forest.clone() }
    }
}

/// The start times of a forest's most recent backups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LatestBackups {
    /// The last backup that holds every stream.
    pub good: Option<Timestamp>,
    /// The last backup that was meant to, even if it failed to copy some.
    pub attempted: Option<Timestamp>,
    /// Whether a later backup was passed over, because its manifest is unreadable or its time is in the future.
    pub is_uncertain: bool,
}

impl LatestBackups {
    /// Returns the time from `now` until a backup is due if one is taken `every` so often, or zero if it is due.
    /// A backup that lacks streams is repeated sooner.
    #[must_use]
    pub fn time_until_due(&self, every: Duration, now: Timestamp) -> Duration {
        let Some(attempted) = self.attempted else { return Duration::ZERO };
        let between =
            |start: Timestamp, end| Duration::try_from(start.duration_until(end)).unwrap_or_default();
        let delay = match self.good {
            Some(good) if good == attempted => every,
            // Waiting for as long as a good backup has been due doubles the delay with each retry.
            Some(good) => between(good, attempted).saturating_sub(every).max(MIN_RETRY_DELAY).min(every),
            None => every / 4,
        };
        delay.saturating_sub(between(attempted, now))
    }
}

impl<S: BackupStorage + ?Sized> BackupRepository<S> {
    /// Returns the repository of `forest` on the share. `storage` is the registry's directory.
    #[must_use]
    pub fn on_share(storage: Arc<S>, forest: &ForestId) -> Self {
        Self { storage, dir: format!("{SHARE_BACKUP_DIR}/{forest}"), forest: forest.clone() }
    }

    /// Returns the repository of `forest` in a directory that the operator has chosen.
    #[must_use]
    pub fn in_directory(storage: Arc<S>, forest: &ForestId) -> Self {
        Self { storage, dir: forest.to_string(), forest: forest.clone() }
    }

    /// Returns the forest whose backups the repository holds.
    #[must_use]
    pub fn forest(&self) -> &ForestId {
        &self.forest
    }

    /// Returns the full path or URL of a file of the repository, or of the repository itself if `path` is empty.
    #[must_use]
    pub fn display_path(&self, path: &str) -> String {
        self.storage.display_path(&self.storage_path(path))
    }

    pub(super) fn storage_path(&self, path: &str) -> String {
        if path.is_empty() { self.dir.clone() } else { format!("{}/{path}", self.dir) }
    }

    pub(super) fn io_error(&self, operation: &str, path: &str, err: &io::Error) -> BackupError {
        BackupError::io(operation, &self.display_path(path), err)
    }

    /// Returns the names in a directory. A missing directory is empty.
    pub(super) fn list(&self, dir: &str) -> Result<Vec<String>, BackupError> {
        match self.storage.list(&self.storage_path(dir)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            result => result.map_err(|err| self.io_error("list", dir, &err)),
        }
    }

    /// Returns the ids that name the entries of `dir` with this suffix, newest first.
    pub(super) fn list_ids(&self, dir: &str, suffix: &str) -> Result<Vec<BackupId>, BackupError> {
        let names = self.list(dir)?;
        let mut ids: Vec<BackupId> =
            names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse().ok()).collect();
        ids.sort_by(|a, b| b.cmp(a));
        Ok(ids)
    }

    /// Returns the ids of all finished backups, newest first.
    ///
    /// # Errors
    /// Fails with `backup_storage` if the repository exists and cannot be listed.
    pub fn ids(&self) -> Result<Vec<BackupId>, BackupError> {
        self.list_ids("", ".json")
    }

    /// Opens a file of a backup.
    ///
    /// # Errors
    /// Fails with `backup_corrupt` if the file is missing, and with `backup_storage` if it cannot be opened.
    pub fn open(&self, path: &str) -> Result<Box<dyn Read + Send>, BackupError> {
        self.storage.open(&self.storage_path(path)).map_err(|err| match err.kind() {
            io::ErrorKind::NotFound => {
                BackupError::new(Reason::BackupCorrupt, format!("{} is missing", self.display_path(path)))
            }
            _ => self.io_error("open", path, &err),
        })
    }

    pub(super) fn read_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, BackupError> {
        let reader = BufReader::new(self.open(path)?.take(MAX_MANIFEST_BYTES));
        serde_json::from_reader(reader).map_err(|err| self.io_error("read", path, &err.into()))
    }

    /// Reads a backup's manifest.
    ///
    /// # Errors
    /// Fails if the manifest is unreadable, damaged, of an unknown format, or that of another backup.
    pub fn manifest(&self, id: &BackupId) -> Result<BackupManifest, BackupError> {
        let manifest: BackupManifest = self.read_json(&id.manifest_path())?;
        self.check_header(id, manifest.format, &manifest.backup)?;
        // A restore releases the key of every entry, so a node must not be able to list a stream's whole history.
        let mut names = BTreeSet::new();
        if !manifest.streams.iter().all(|stream| names.insert(&stream.name) && stream.copied_by <= *id) {
            let path = self.display_path(&id.manifest_path());
            return Err(BackupError::corrupt(
                &path,
                "it lists a stream twice, or a snapshot of a later backup",
            ));
        }
        Ok(manifest)
    }

    /// Reads a backup's description, without keeping the list of its streams in memory.
    ///
    /// # Errors
    /// Fails like [`Self::manifest`].
    pub fn summary(&self, id: &BackupId) -> Result<BackupSummary, BackupError> {
        #[derive(Deserialize)]
        struct ManifestHeader {
            format: u32,
            backup: BackupSummary,
        }
        let header: ManifestHeader = self.read_json(&id.manifest_path())?;
        self.check_header(id, header.format, &header.backup)?;
        Ok(header.backup)
    }

    pub(super) fn check_header(
        &self,
        id: &BackupId,
        format: u32,
        backup: &BackupSummary,
    ) -> Result<(), BackupError> {
        let path = self.display_path(&id.manifest_path());
        if format != MANIFEST_FORMAT {
            let message =
                format!("{path} has format {format}, but this version reads format {MANIFEST_FORMAT}");
            return Err(BackupError::new(Reason::ShareFormat, message));
        }
        if backup.id != *id || backup.forest_id != self.forest {
            return Err(BackupError::corrupt(
                &path,
                format!("it describes backup {}/{}", backup.forest_id, backup.id),
            ));
        }
        Ok(())
    }

    /// Finds the most recent backups of this `instance` of the forest. Unreadable manifests do not count.
    ///
    /// # Errors
    /// Fails like [`Self::ids`].
    pub fn latest(&self, instance: &str, now: Timestamp) -> Result<LatestBackups, BackupError> {
        let mut latest = LatestBackups::default();
        for id in self.ids()? {
            let Some(backup) = self.summary(&id).ok().filter(|backup| !backup.is_in_future(now)) else {
                latest.is_uncertain = true;
                continue;
            };
            if backup.instance != instance || backup.filtered {
                continue;
            }
            latest.attempted.get_or_insert(backup.started_at);
            if backup.is_good() {
                latest.good = Some(backup.started_at);
                break;
            }
        }
        Ok(latest)
    }

    /// Copies a file to `output`, and compares it with the digest from the manifest.
    ///
    /// # Errors
    /// Fails with `backup_corrupt` if the file is missing or differs, and with `backup_storage` if copying fails.
    pub fn copy_checked(
        &self,
        path: &str,
        expected: FileDigest,
        output: impl Write,
    ) -> Result<(), BackupError> {
        let input = self.open(path)?.take(expected.bytes.saturating_add(1));
        let mut output = DigestingWriter::new(output);
        io::copy(&mut BufReader::with_capacity(COPY_BUFFER_BYTES, input), &mut output)
            .map_err(|err| self.io_error("read", path, &err))?;
        if output.finish().1 != expected {
            return Err(BackupError::corrupt(
                &self.display_path(path),
                "its digest differs from the manifest's",
            ));
        }
        Ok(())
    }

    /// Decrypts a backup's copy of the signed document. Its content is available only by verifying its signature.
    ///
    /// # Errors
    /// Fails with `backup_key` if none of `identities` fits, and with `backup_corrupt` if the file is damaged.
    pub fn read_document(
        &self,
        id: &BackupId,
        identities: &[BackupIdentity],
    ) -> Result<SignedForestDocument, BackupError> {
        let path = id.document_path();
        let name = self.display_path(&path);
        let mut text = zeroize::Zeroizing::new(Vec::new());
        decrypt_reader(identities, self.open(&path)?, &name)?
            .take(MAX_DOCUMENT_BYTES)
            .read_to_end(&mut text)
            .map_err(|err| BackupError::io("read", &name, &err))?;
        SignedForestDocument::parse(&text)
            .map_err(|_| BackupError::corrupt(&name, "it is not a signed document"))
    }
}
