//! The registry client of the commands. It reads and updates the registry on any backend, with the same update algorithm
//! as every other writer, and holds the parts that do the other jobs:
//!
//! - [`ShareStorage`] is the share's directory, and [`RecentReads`] and [`ShareCache`] stand in for it.
//! - [`SignedDocuments`] verifies and publishes documents, with the [`Keyring`] and this machine's [`OwnCopies`].

mod cache;
mod device;
mod keyring;
pub(crate) mod known_operators;
mod open;
mod own_copies;
mod rebuild;
mod recent;
pub(crate) mod removed_logins;
pub(crate) mod revoked_keys;
mod signed;
mod storage;
mod tested_server;
mod unavailable;
mod verified;

use forest_basics::id::ForestId;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::registry::Registry;
use forest_core::rpc::ShareCopies;
use forest_core::signed_document::{self, EarlierDeployment, RECORD_DIR};
use forest_shared_file::backend::ignore_not_found;
use forest_shared_file::{
    FileReadError, FileUpdateOptions, RegistryTimeouts, SharedFile, SystemClock, read, repair_from_last_good,
};

use self::cache::ShareCache;
use self::device::DeviceDirectory;
use self::keyring::Keyring;
use self::own_copies::OwnCopies;
use self::recent::RecentReads;
use self::signed::DocumentSession;
use crate::error::CliError;

pub use self::signed::SignedDocuments;
pub(crate) use self::signed::{
    BINARIES_SECTION, DocumentImport, admit_machine, first_document, is_retired, takeover,
};
pub use self::storage::{ShareStorage, run_trial_update};
pub(crate) use self::unavailable::{UnavailableShare, is_built_in_outage};

/// A client for the directory that holds the registry and the secrets.
#[derive(Clone)]
pub struct RegistryClient {
    /// The directory itself.
    pub storage: ShareStorage,
    pub(crate) recent: RecentReads,
    pub(crate) keyring: Keyring,
    pub(crate) own_copies: OwnCopies,
    cache: ShareCache,
    session: DocumentSession,
    /// The copies of the registry that local nodes have cached.
    node_caches: Vec<Registry>,
}

impl RegistryClient {
    /// Returns the signed documents on this share.
    pub fn documents(&self) -> SignedDocuments<'_> {
        let Self { storage, recent, keyring, own_copies, session, .. } = self;
        SignedDocuments { storage, recent, keyring, own_copies, session }
    }

    /// Returns the registry with lost data restored from the local nodes' caches, or `None` if nothing was lost.
    fn repair_from_caches(&self, registry: &Registry) -> Option<Registry> {
        self.node_caches.iter().fold(None, |repaired, cache| {
            repaired.as_ref().unwrap_or(registry).repaired_from(cache).or(repaired)
        })
    }

    /// Reads the registry as any client of the share may have written it, for the names and descriptions of forests.
    /// A missing file counts as an empty registry, unless a last good copy exists. A missing directory is an error.
    /// During an [outage](ShareStorage::outage), the result is this machine's copy.
    pub fn read_unverified(&self) -> Result<Registry, CliError> {
        self.recent.remember_registry(None);
        let backend = &*self.storage.backend;
        let files = &self.storage.files;
        let current = match read(backend, &SystemClock, &RegistryTimeouts::default(), files) {
            Ok(parsed) => {
                let registry = repair_from_last_good(backend, files, &parsed.value)?.unwrap_or(parsed.value);
                self.cache.store_registry(&registry);
                self.recent.remember_registry(Some(&registry));
                registry
            }
            Err(FileReadError::Missing(missing)) if !missing.copy => {
                backend.list("").map(|_| Registry::empty())?
            }
            Err(FileReadError::Unreadable(err)) => self.cached_instead(&files.file, err.into())?,
            Err(err) => return Err(CliError::new(err.reason(), self.storage.describe_error(&err))),
        };
        Ok(self.repair_from_caches(&current).unwrap_or(current))
    }

    /// Like [`Self::read_unverified`], for a command that may be the first to use the share. A WebDAV directory that
    /// does not exist yet counts as an empty registry.
    pub fn read_or_empty(&self) -> Result<Registry, CliError> {
        if self.storage.webdav.is_some() && !self.storage.directory_exists()? {
            return Ok(Registry::empty());
        }
        self.read_unverified()
    }

    /// Updates the registry, waiting up to two minutes for other writers.
    ///
    /// # Errors
    /// Returns the change's own error, or a [`CliError`] that explains what blocked the update.
    pub fn update(
        &self,
        mut change: impl FnMut(&Registry) -> Result<Option<Registry>, CliError>,
    ) -> Result<(), CliError> {
        let options =
            FileUpdateOptions { create_missing: true, files: self.storage.files.clone(), intent: None };
        let mut written = None;
        self.recent.remember_registry(None);
        self.storage.update_file(&options, &mut |current: &Registry| {
            let repaired = self.repair_from_caches(current);
            written = change(repaired.as_ref().unwrap_or(current))?.or(repaired);
            Ok(written.clone())
        })?;

        if let Some(registry) = &written {
            self.cache.store_registry(registry);
        }
        Ok(())
    }

    /// Deletes the cluster record, the signed document and the earlier deployments of `forest`, with all copies. Missing files are not an
    /// error.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the file that could not be deleted.
    pub fn delete_secrets(&self, forest: &ForestId) -> Result<(), CliError> {
        self.recent.forget();
        self.own_copies.delete_own_copy(forest)?;
        self.cache.store(&cluster_record::file_paths(forest).file, None);
        if self.storage.is_built_in {
            self.cache.store(&self.storage.files.file, None);
        }

        let shared_files = [cluster_record::file_paths(forest), signed_document::document_paths(forest)];
        let Some(names) = ignore_not_found(self.storage.backend.list(RECORD_DIR))? else { return Ok(()) };

        let paths = names.into_iter().map(|name| format!("{RECORD_DIR}/{name}"));
        let belongs_to_forest = |path: &String| {
            let names = shared_files.iter().flat_map(|files| [&files.file, &files.last_good]);
            let mut suffixes = names.filter_map(|name| path.strip_prefix(name.as_str()));
            suffixes.any(|suffix| suffix.is_empty() || suffix.starts_with(".corrupt-"))
                || path.starts_with(&EarlierDeployment::path_prefix(forest))
        };
        for path in paths.filter(belongs_to_forest) {
            ignore_not_found(self.storage.backend.remove(&path))?;
        }

        // The plant of another forest may be about to write to the directory, so it goes only with the last forest.
        if self.read_unverified().is_ok_and(|registry| registry.forest_names() == [forest.as_str()]) {
            let _ = self.storage.backend.rmdir(RECORD_DIR);
        }
        Ok(())
    }

    /// Returns the copy of `file` in place of an `error` that is an outage.
    fn cached_instead<D: SharedFile>(&self, file: &str, error: CliError) -> Result<D, CliError> {
        let is_outage = self.storage.offline_cause.is_some() || is_built_in_outage(&error);
        if let Some(text) = self.cache.read(file)
            && is_outage
            && let Ok(cached) = D::parse(text.as_bytes())
        {
            return Ok(cached);
        }
        Err(self.storage.offline_cause.clone().unwrap_or(error))
    }

    /// Returns the newest files of `forest` that this machine can read, as the first content of another share.
    pub(crate) fn copies(&self, forest: &ForestId) -> ShareCopies {
        // Reading updates the copies. The nodes restore whatever these lack.
        let _ = self.read_unverified().and(self.read_cluster_record(forest));
        ShareCopies {
            registry: self.cache.read(&self.storage.files.file),
            cluster_record: self.cache.read(&cluster_record::file_paths(forest).file),
        }
    }

    /// Makes a node's `copies` this machine's, as far as they can be parsed.
    pub(crate) fn import_copies(&self, forest: &ForestId, copies: ShareCopies) {
        if let Some(Ok(registry)) = copies.registry.map(|text| Registry::parse(text.as_bytes()))
            && registry.forest(forest).is_some()
        {
            self.cache.store_registry(&registry);
        }
        if let Some(Ok(record)) = copies.cluster_record.map(|text| ClusterRecordFile::parse(text.as_bytes()))
        {
            self.cache.store(&cluster_record::file_paths(forest).file, Some(record.render()));
        }
    }
}
