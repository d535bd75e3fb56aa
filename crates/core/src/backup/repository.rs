//! Reads a repository, on any storage.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use forest_basics::binary::Sha256Hasher;
use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::FileSizes;
use super::{
    BackedUpStream, BackupManifest, BackupStorage, FileDigest, MANIFEST_FORMAT, SHARE_BACKUP_DIR,
    WritableBackupStorage, map_concurrently,
};
use crate::backup_location::BackupId;

/// Maximum size of a manifest, which is enough for about 20,000 streams and ranges.
pub(super) const MAX_MANIFEST_BYTES: u64 = 32 << 20;
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// The one key that a manifest has in every format.
#[derive(Deserialize)]
struct ManifestVersion {
    format: u32,
}

/// The files in the data directories that have been listed so far. Backups share most of their directories.
#[derive(Debug, Default)]
pub struct DataListings(BTreeMap<String, FileSizes>);

/// The backups of one forest.
pub struct BackupRepository<S: ?Sized = dyn BackupStorage> {
    pub(super) storage: Arc<S>,
    /// The repository's directory within the storage.
    dir: String,
    forest: ForestId,
}

/// A repository to which backups can be written.
pub type WritableRepository = BackupRepository<dyn WritableBackupStorage>;

impl From<WritableRepository> for BackupRepository {
    fn from(WritableRepository { storage, dir, forest }: WritableRepository) -> Self {
        Self { storage, dir, forest }
    }
}

impl<S: BackupStorage + ?Sized> fmt::Debug for BackupRepository<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.display_path(""))
    }
}

impl<S: ?Sized> Clone for BackupRepository<S> {
    fn clone(&self) -> Self {
        Self { storage: Arc::clone(&self.storage), dir: self.dir.clone(), forest: self.forest.clone() }
    }
}

impl<S: BackupStorage + ?Sized> BackupRepository<S> {
    /// Returns the repository of `forest` on the share. `storage` is the registry's directory.
    #[must_use]
    pub fn on_share(storage: Arc<S>, forest: &ForestId) -> Self {
        Self { storage, dir: format!("{SHARE_BACKUP_DIR}/{forest}"), forest: forest.clone() }
    }

    /// Returns the repository of `forest` in a directory or a bucket that the operator has chosen.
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

    pub(super) fn io_error(&self, operation: &str, path: &str, err: &io::Error) -> Fault {
        Fault::backup_io(operation, &self.display_path(path), err)
    }

    /// Returns the names in a directory. A missing directory is empty.
    pub(super) fn list(&self, dir: &str) -> Result<Vec<String>, Fault> {
        let path = self.storage_path(dir);
        match if dir.is_empty() { self.storage.list_backups(&path) } else { self.storage.list(&path) } {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            result => result.map_err(|err| self.io_error("list", dir, &err)),
        }
    }

    /// Returns the ids that name the entries of `dir` with this suffix, newest first.
    pub(super) fn list_ids(&self, dir: &str, suffix: &str) -> Result<Vec<BackupId>, Fault> {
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
    pub fn ids(&self) -> Result<Vec<BackupId>, Fault> {
        self.list_ids("", ".json")
    }

    /// Returns the ids of the markers that have no manifest. A writer that may not delete leaves the others behind.
    pub(super) fn unfinished_ids(&self) -> Result<Vec<BackupId>, Fault> {
        let mut ids = self.list_ids("", ".running")?;
        let finished = self.ids()?;
        ids.retain(|id| !finished.contains(id));
        Ok(ids)
    }

    /// Lists the data directories of all backups at once, before [`Self::missing_files`] is called for each of them.
    ///
    /// # Errors
    /// Fails with `backup_storage` if a directory exists and cannot be listed.
    pub fn list_all_data(&self) -> Result<DataListings, Fault> {
        let dirs: Vec<_> = self.ids()?.iter().map(BackupId::data_dir).collect();
        let files = map_concurrently(&dirs, |dir| self.list_sizes(dir))?;
        Ok(DataListings(dirs.into_iter().zip(files).collect()))
    }

    /// Returns the files in a directory. A missing directory is empty.
    fn list_sizes(&self, dir: &str) -> Result<FileSizes, Fault> {
        match self.storage.list_sizes(&self.storage_path(dir)) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(FileSizes::new()),
            result => result.map_err(|err| self.io_error("list", dir, &err)),
        }
    }

    /// Returns the full paths of the files that `manifest` lists and the repository lacks, or has only a part of.
    /// It reads no file.
    ///
    /// # Errors
    /// Fails with `backup_storage` if a directory exists and cannot be listed.
    pub fn missing_files(
        &self,
        manifest: &BackupManifest,
        listings: &mut DataListings,
    ) -> Result<Vec<String>, Fault> {
        let paths: Vec<_> = manifest.files().collect();
        let files = || paths.iter().filter_map(|(path, digest)| Some((path.rsplit_once('/')?, digest.bytes)));
        let dirs: BTreeSet<_> = files().map(|((dir, _), _)| dir).collect();
        let unlisted: Vec<_> = dirs.into_iter().filter(|dir| !listings.0.contains_key(*dir)).collect();
        let list = |dir: &&str| self.list_sizes(dir).map(|sizes| ((*dir).to_owned(), sizes));
        listings.0.extend(map_concurrently(&unlisted, list)?);

        let mut missing = Vec::new();
        for ((dir, name), bytes) in files() {
            let is_whole =
                listings.0[dir].get(name).is_some_and(|size| size.is_none_or(|size| size >= bytes));
            if !is_whole {
                missing.push(self.display_path(&format!("{dir}/{name}")));
            }
        }
        Ok(missing)
    }

    /// Opens a file of a backup.
    ///
    /// # Errors
    /// Fails with `backup_corrupt` if the file is missing, and with `backup_storage` if it cannot be opened.
    pub fn open(&self, path: &str) -> Result<Box<dyn Read + Send>, Fault> {
        self.storage.open(&self.storage_path(path)).map_err(|err| match err.kind() {
            io::ErrorKind::NotFound => Fault::backup_file_missing(&self.display_path(path)),
            _ => self.io_error("open", path, &err),
        })
    }

    pub(super) fn read_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, Fault> {
        let reader = BufReader::new(self.open(path)?.take(MAX_MANIFEST_BYTES));
        serde_json::from_reader(reader).map_err(|err| self.io_error("read", path, &err.into()))
    }

    /// Reads a manifest that anyone may have written.
    pub(super) fn unverified_manifest(&self, id: &BackupId) -> Result<BackupManifest, Fault> {
        let parsed = self.read_json::<BackupManifest>(&id.manifest_path());
        // A manifest in a later format need not have this format's keys, and must not be reported as damaged.
        if parsed.as_ref().is_err_and(Fault::is_backup_rejection)
            && let Ok(ManifestVersion { format }) = self.read_json(&id.manifest_path())
        {
            self.check_format(id, format)?;
        }
        let manifest = parsed?;
        self.check_header(id, &manifest)?;

        // A restore releases the key of every entry, so a node must not be able to list a stream's whole history.
        let mut names = BTreeSet::new();
        let is_consistent = |stream: &BackedUpStream| {
            stream.copied_by <= *id
                && stream.ranges().iter().all(|range| range.copied_by <= *id)
                && stream.split.as_ref().is_none_or(|split| split.holds_exactly(stream.messages))
        };
        for stream in &manifest.streams {
            let is_repeated = !names.insert(&stream.name);
            if is_repeated || !is_consistent(stream) {
                let path = self.display_path(&id.manifest_path());
                return Err(Fault::backup_corrupt(
                    &path,
                    "it lists a stream twice, a file of a later backup, or ranges that do not add up",
                ));
            }
        }
        Ok(manifest)
    }

    pub(super) fn untrusted(&self, id: &BackupId, cause: &str) -> Fault {
        let path = self.display_path(&id.manifest_path());
        Fault::new(
            Reason::BackupUntrusted,
            format!("{path} is ignored as possible tampering, because {cause}"),
        )
    }

    fn check_format(&self, id: &BackupId, format: u32) -> Result<(), Fault> {
        if format == MANIFEST_FORMAT {
            return Ok(());
        }
        let path = self.display_path(&id.manifest_path());
        let message = format!("{path} has format {format}, but this version reads format {MANIFEST_FORMAT}");
        Err(Fault::new(Reason::ShareFormat, message))
    }

    pub(super) fn check_header(&self, id: &BackupId, manifest: &BackupManifest) -> Result<(), Fault> {
        self.check_format(id, manifest.format)?;
        let backup = &manifest.backup;
        if backup.id != *id || backup.forest_id != self.forest {
            return Err(
                self.untrusted(id, &format!("it describes backup {}/{}", backup.forest_id, backup.id))
            );
        }
        Ok(())
    }

    /// Copies a file to `output`, and compares it with the digest from the manifest.
    ///
    /// # Errors
    /// Fails with `backup_corrupt` if the file is missing or differs, and with `backup_storage` if copying fails.
    pub fn copy_checked(
        &self,
        path: &str,
        expected: FileDigest,
        mut output: impl Write,
    ) -> Result<(), Fault> {
        let mut input = BufReader::with_capacity(COPY_BUFFER_BYTES, self.open_checked(path, expected)?);
        io::copy(&mut input, &mut output).map(drop).map_err(|err| self.io_error("read", path, &err))
    }

    /// Opens a file. If it differs from the `expected` digest, the reader fails instead of returning its last bytes.
    ///
    /// # Errors
    /// Fails like [`Self::open`].
    pub fn open_checked(&self, path: &str, expected: FileDigest) -> Result<Box<dyn Read + Send>, Fault> {
        Ok(Box::new(DigestCheckingReader {
            input: self.open(path)?,
            path: self.display_path(path),
            expected,
            hasher: Sha256Hasher::default(),
            bytes: 0,
        }))
    }
}

struct DigestCheckingReader {
    input: Box<dyn Read + Send>,
    path: String,
    expected: FileDigest,
    hasher: Sha256Hasher,
    bytes: u64,
}

impl Read for DigestCheckingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.hasher.update(&buffer[..length]);
        self.bytes += length as u64;
        let is_at_end = self.bytes >= self.expected.bytes || (length == 0 && !buffer.is_empty());
        if is_at_end && self.hasher.clone().finish() != self.expected.sha256 {
            return Err(Fault::backup_corrupt(&self.path, "its digest differs from the manifest's").into());
        }
        Ok(length)
    }
}
