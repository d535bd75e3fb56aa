//! The registry client of the commands. It reads and updates the registry and the secrets on any backend, with the same
//! update algorithm as every other writer.

mod cache;
pub(crate) mod known_operators;
mod rebuild;
mod recent;
pub(crate) mod removed_logins;
pub(crate) mod revoked_keys;
mod signed;
mod tested_server;
mod verified;

use std::path::Path;
use std::str::FromStr as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupDirectory, BackupRepository, BackupStorage};
use forest_core::cluster_record;
use forest_core::registry::{Registry, edit_forest};
use forest_core::signed_document::{self, RECORD_DIR};
use forest_shared_file::backend::ignore_not_found;
use forest_shared_file::remote::{RemoteBackend, ShareChannel, ShareFailure};
use forest_shared_file::{
    Clock as _, FileReadError, FileUpdateError, FileUpdateOptions, FileUpdateOutcome, FsRegistryBackend,
    ProcessIdentity, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, RegistryTimeouts,
    RegistryUpdateQueue, SharedFile, SharedFilePaths, SystemClock, read, repair_from_last_good, update,
};
use forest_webdav::{WebDavBackend, WebDavClient, WebDavSetupError, dirs};
use serde_json::{Map, Value};

use self::recent::RecentReads;
use self::signed::OperatorProfile;
use super::webdav_backups::WebDavBackupStorage;
use crate::config::RegistryConfig;
use crate::error::{CliError, format_error_chain};
use crate::host::atomic_file;
use crate::ui::interrupt;

pub(crate) use self::cache::{UnavailableShare, is_built_in_outage};
pub(crate) use self::signed::takeover;
pub(crate) use self::signed::{BINARIES_SECTION, DocumentImport, admit_machine, first_document, is_retired};

/// Maximum wait for the registry's write lease during a trial update, which tests access to the registry.
const TRIAL_LEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for the directory that holds the registry and the secrets.
#[derive(Clone)]
pub struct RegistryClient {
    backend: Arc<dyn RegistryBackend>,
    /// The same backend, if it is a WebDAV server. Only there does morpheus create the share's directory.
    webdav: Option<Arc<WebDavBackend>>,
    /// The same directory, for files of any size.
    backup_storage: Arc<dyn BackupStorage>,
    files: SharedFilePaths,
    /// The copies of the registry that local nodes have cached.
    node_caches: Vec<Registry>,
    /// Where this machine keeps its operator key and its copies of signed documents.
    operator: OperatorProfile,
    recent: Arc<Mutex<RecentReads>>,
    /// Whether a member keeps the share.
    is_built_in: bool,
    /// The error of the share, if this client reads only this machine's copies.
    offline_cause: Option<CliError>,
}

impl From<WebDavSetupError> for CliError {
    fn from(error: WebDavSetupError) -> Self {
        match error {
            WebDavSetupError::HttpClient(cause) => Self::http_client_setup(&cause),
            WebDavSetupError::Runtime(cause) => Self::runtime_setup(cause),
        }
    }
}

impl RegistryClient {
    /// Opens the registry of the local forests, creating its directory if needed. Local writers take turns through the
    /// `queue` lock. Data that the registry has lost is restored from `node_caches`, the caches of local nodes, including
    /// stopped ones.
    pub fn open_local(registry: &Path, queue: &Path, node_caches: Vec<Registry>) -> Result<Self, CliError> {
        atomic_file::create_private_dir(registry.parent().unwrap_or(Path::new("/")))?;
        let registry_client =
            Self::open_directory(registry, Some(Arc::new(RegistryUpdateQueue::new(queue.to_owned()))));
        Ok(Self { node_caches, ..registry_client })
    }

    /// Opens the configured registry. A remote server is not contacted yet.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the HTTP client cannot be created.
    pub fn open_configured(config: RegistryConfig) -> Result<Self, CliError> {
        match config {
            RegistryConfig::Directory(path) => Ok(Self::open_directory(&path, None)),
            RegistryConfig::Storagebox(webdav_location, credentials) => {
                let client = WebDavClient::new(&webdav_location, credentials)?;
                let files = SharedFilePaths::new(webdav_location.file());
                let backend = Arc::new(WebDavBackend::new(webdav_location, Box::new(client)));
                let backups = Arc::new(WebDavBackupStorage(Arc::clone(&backend)));
                Ok(Self { webdav: Some(Arc::clone(&backend)), ..Self::new(backend, backups, files) })
            }
        }
    }

    /// Opens a share that a member keeps.
    pub(crate) fn open_built_in(channel: impl ShareChannel + 'static) -> Self {
        let failure =
            ShareFailure::new(RegistryBackendErrorKind::NotFound, "a built-in share holds no backups");
        let backups = Arc::new(UnavailableShare { prefix: channel.display_prefix(), failure });
        Self {
            is_built_in: true,
            ..Self::new(Arc::new(RemoteBackend(channel)), backups, SharedFilePaths::default())
        }
    }

    /// Opens a simulated share of either kind.
    #[cfg(test)]
    pub(crate) fn simulated(channel: impl ShareChannel + 'static, is_built_in: bool) -> Self {
        Self { is_built_in, ..Self::open_built_in(channel) }
    }

    /// A directory that cannot be opened fails at its first use, like a server that is down.
    fn open_directory(file: &Path, queue: Option<Arc<RegistryUpdateQueue>>) -> Self {
        let dir = file.parent().unwrap_or(Path::new("/"));
        let files = SharedFilePaths::new(&file.file_name().unwrap_or_default().to_string_lossy());
        let cause = match (FsRegistryBackend::open(dir, queue), BackupDirectory::at(dir)) {
            (Ok(backend), Ok(backups)) => return Self::new(Arc::new(backend), Arc::new(backups), files),
            (Err(err), _) => format_error_chain(&err),
            (_, Err(err)) => err.message,
        };
        let failure = ShareFailure::new(RegistryBackendErrorKind::Unopened, cause);
        let share = UnavailableShare { prefix: dir.join("").display().to_string(), failure };
        Self::new(Arc::new(RemoteBackend(share.clone())), Arc::new(share), files)
    }

    fn new(
        backend: Arc<dyn RegistryBackend>,
        backup_storage: Arc<dyn BackupStorage>,
        files: SharedFilePaths,
    ) -> Self {
        Self {
            backend,
            webdav: None,
            backup_storage,
            files,
            node_caches: Vec::new(),
            operator: OperatorProfile::default(),
            recent: Arc::default(),
            is_built_in: false,
            offline_cause: None,
        }
    }

    /// Continues where `other` has left off, if that is a client of the same WebDAV share: with its connections and recent
    /// reads, or with its outage.
    pub(crate) fn continue_from(&mut self, other: &Self) {
        if let Some(error) = other.outage() {
            *self = self.offline(error);
        } else if let (Some(own), Some(webdav)) = (&self.webdav, &other.webdav)
            && own.location() == webdav.location()
        {
            *self = Self { operator: self.operator.clone(), ..other.clone() };
        }
    }

    /// Returns whether a member keeps the share.
    pub(crate) fn is_built_in(&self) -> bool {
        self.is_built_in
    }

    /// Returns the registry with lost data restored from the local nodes' caches, or `None` if nothing was lost.
    fn repair_from_caches(&self, registry: &Registry) -> Option<Registry> {
        self.node_caches.iter().fold(None, |repaired, cache| {
            repaired.as_ref().unwrap_or(registry).repaired_from(cache).or(repaired)
        })
    }

    /// Reads the registry as any client of the share may have written it, for the names and descriptions of forests.
    /// A missing file counts as an empty registry, unless a last good copy exists. A missing directory is an error.
    /// During an [outage](Self::outage), the result is this machine's copy.
    pub fn read_unverified(&self) -> Result<Registry, CliError> {
        self.remember_registry(None);
        let current = match read(&*self.backend, &SystemClock, &RegistryTimeouts::default(), &self.files) {
            Ok(parsed) => {
                let repaired = repair_from_last_good(&*self.backend, &self.files, &parsed.value)?;
                let registry = repaired.unwrap_or(parsed.value);
                self.cache_registry(&registry);
                self.remember_registry(Some(&registry));
                registry
            }
            Err(FileReadError::Missing(missing)) if !missing.copy => {
                self.backend.list("").map(|_| Registry::empty())?
            }
            Err(FileReadError::Unreadable(err)) => self.cached_instead(&self.files.file, err.into())?,
            Err(err) => return Err(CliError::new(err.reason(), self.describe_error(&err))),
        };
        Ok(self.repair_from_caches(&current).unwrap_or(current))
    }

    /// Like [`Self::read_unverified`], for a command that may be the first to use the share. A WebDAV directory that
    /// does not exist yet counts as an empty registry.
    pub fn read_or_empty(&self) -> Result<Registry, CliError> {
        if self.webdav.is_some() && !self.directory_exists()? {
            return Ok(Registry::empty());
        }
        self.read_unverified()
    }

    /// Returns whether the share's directory exists.
    pub fn directory_exists(&self) -> Result<bool, CliError> {
        match self.backend.list("") {
            Ok(_) => Ok(true),
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => Ok(false),
            Err(err) => Err(err.into()),
        }
    }

    /// Creates the share's directory on a WebDAV server, with `subdirectories` and the directory for secrets. A share
    /// that the operator has mounted is left unchanged.
    pub fn create_directories(&self, subdirectories: &[&str]) -> Result<(), CliError> {
        let Some(webdav) = &self.webdav else { return Ok(()) };
        dirs::create_dir_all(webdav)?;
        // Check conformance first, so that nothing is stored on a server that could lose updates.
        self.with_tested_server(|| Ok(webdav.verify_exclusion()?))?;

        for dir in subdirectories {
            self.ensure_directory(dir)?;
        }
        self.ensure_directory(RECORD_DIR)
    }

    fn ensure_directory(&self, path: &str) -> Result<(), CliError> {
        match self.backend.mkdir(path) {
            Err(err) if err.kind != RegistryBackendErrorKind::Exists => Err(err.into()),
            _ => Ok(()),
        }
    }

    /// Returns the storage backend, for the files on the share that are not updated under the lease.
    pub fn backend(&self) -> &dyn RegistryBackend {
        &*self.backend
    }

    /// Returns the backups of `forest` on this share. They outlive the forest.
    pub fn backups(&self, forest: &ForestId) -> BackupRepository {
        BackupRepository::on_share(Arc::clone(&self.backup_storage), forest)
    }

    /// Opens a file of any size on the share. `path` is relative to the registry's directory.
    pub(crate) fn open_file(&self, path: &str) -> Result<impl std::io::Read + use<>, CliError> {
        let storage = &self.backup_storage;
        Ok(storage.open(path).map_err(|err| Fault::backup_io("open", &storage.display_path(path), &err))?)
    }

    /// Returns whether the WebDAV server honours `If-Match`, which is known only after an update. Returns `None` for other
    /// shares.
    pub fn supports_if_match(&self) -> Option<bool> {
        self.webdav.as_ref().map(|webdav| webdav.supports_if_match())
    }

    /// Updates the registry, waiting up to two minutes for other writers.
    ///
    /// # Errors
    /// Returns the change's own error, or a [`CliError`] that explains what blocked the update.
    pub fn update(
        &self,
        mut change: impl FnMut(&Registry) -> Result<Option<Registry>, CliError>,
    ) -> Result<(), CliError> {
        let options = FileUpdateOptions { create_missing: true, files: self.files.clone(), intent: None };
        let mut written = None;
        self.remember_registry(None);
        self.update_file(&options, &mut |current: &Registry| {
            let repaired = self.repair_from_caches(current);
            written = change(repaired.as_ref().unwrap_or(current))?.or(repaired);
            Ok(written.clone())
        })?;

        if let Some(registry) = &written {
            self.cache_registry(registry);
        }
        Ok(())
    }

    fn update_file<D: SharedFile>(
        &self,
        options: &FileUpdateOptions,
        change: &mut dyn FnMut(&D) -> Result<Option<D>, CliError>,
    ) -> Result<(), CliError> {
        self.with_tested_server(|| run_update(self.backend(), &RegistryTimeouts::default(), options, change))
    }

    /// Deletes the cluster record and the signed document of `forest`, including all copies. Missing files are not an
    /// error.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the file that could not be deleted.
    pub fn delete_secrets(&self, forest: &ForestId) -> Result<(), CliError> {
        self.forget_recent_reads();
        self.delete_own_copy(forest)?;
        self.cache(&cluster_record::file_paths(forest).file, None);
        if self.is_built_in {
            self.cache(&self.files.file, None);
        }

        let shared_files = [cluster_record::file_paths(forest), signed_document::document_paths(forest)];
        let names = match self.backend.list(RECORD_DIR) {
            Ok(names) => names,
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => return Ok(()),
            Err(err) => return Err(err.into()),
        };

        let paths = names.into_iter().map(|name| format!("{RECORD_DIR}/{name}"));
        let belongs_to_forest = |path: &String| {
            let names = shared_files.iter().flat_map(|files| [&files.file, &files.last_good]);
            let mut suffixes = names.filter_map(|name| path.strip_prefix(name.as_str()));
            suffixes.any(|suffix| suffix.is_empty() || suffix.starts_with(".corrupt-"))
        };
        for path in paths.filter(belongs_to_forest) {
            ignore_not_found(self.backend.remove(&path))?;
        }

        // The plant of another forest may be about to write to the directory, so it goes only with the last forest.
        if self.read_unverified().is_ok_and(|registry| registry.forest_names() == [forest.as_str()]) {
            let _ = self.backend.rmdir(RECORD_DIR);
        }
        Ok(())
    }

    fn describe_error(&self, err: &dyn std::error::Error) -> String {
        format!("{}: {}", self.backend.display_path(&self.files.file), format_error_chain(err))
    }
}

/// Tests write access to a registry backend. It takes the registry's real write lease, writes and replaces a scratch
/// file, and deletes it again.
///
/// # Errors
/// Returns the [`CliError`] that a real update would return. If the lease stays held for several seconds, the error
/// names its holder.
pub fn run_trial_update(backend: &dyn RegistryBackend) -> Result<(), CliError> {
    // Delay an interruption until the scratch files are deleted.
    let _update_guard = interrupt::DelayExitDuringUpdateGuard::new();
    // Later lease holders clean up files with this prefix.
    let file = format!(".registry.gone.{:032x}.json", rand::random::<u128>());
    let files = SharedFilePaths { last_good: format!("{file}.good"), file };
    let options = FileUpdateOptions { create_missing: true, files, intent: None };
    let timeouts = RegistryTimeouts { overall: TRIAL_LEASE_TIMEOUT, ..RegistryTimeouts::default() };

    let result = ["first", "second"].into_iter().try_for_each(|status| {
        run_update(backend, &timeouts, &options, &mut |registry: &Registry| {
            let forest = ForestId::from_str("check").map_err(|err| CliError::usage(err.to_string()))?;
            let edit =
                |record: &mut Map<String, Value>| drop(record.insert("status".to_owned(), status.into()));
            Ok(edit_forest(registry, &forest, SystemClock.now(), edit))
        })
    });

    for path in [&options.files.file, &options.files.last_good] {
        if let Err(err) = ignore_not_found(backend.remove(path)) {
            tracing::warn!(err = format_error_chain(&err), "failed to delete a scratch file from the share");
        }
    }
    result
}

fn run_update<D: SharedFile>(
    backend: &dyn RegistryBackend,
    timeouts: &RegistryTimeouts,
    options: &FileUpdateOptions,
    change: &mut dyn FnMut(&D) -> Result<Option<D>, CliError>,
) -> Result<(), CliError> {
    let _update_guard = interrupt::DelayExitDuringUpdateGuard::new();
    match update(backend, &SystemClock, &ProcessIdentity::current("morpheus"), timeouts, options, change) {
        Ok(FileUpdateOutcome::Unchanged | FileUpdateOutcome::Committed { .. }) => Ok(()),
        Err(FileUpdateError::Change(error)) => Err(error),
        Err(FileUpdateError::Backend(err)) => Err(err.into()),
        Err(err) => {
            let message =
                format!("{}: {}", backend.display_path(&options.files.file), format_error_chain(&err));
            Err(share_error(err.reason().unwrap_or(Reason::RegistryWrite), message, &err))
        }
    }
}

/// Converts an error of the registry's storage backend, which already names its path or URL, to a command error.
impl From<RegistryBackendError> for CliError {
    fn from(err: RegistryBackendError) -> Self {
        let message = format_error_chain(&err);
        let reason = err.reason();
        match reason {
            Reason::RegistryServerUnsupported | Reason::ShareFormat => Self::with_remedy(reason, message),
            // The file that happened to be needed says nothing about the cause.
            Reason::ShareHostUnreachable | Reason::ShareMoving => Self::with_remedy(reason, err.source),
            _ => share_error(reason, message, &err),
        }
    }
}

/// Returns an error with the next step that the share's backend gives for `cause`, if any.
fn share_error(reason: Reason, message: String, cause: &(dyn std::error::Error + 'static)) -> CliError {
    let error = CliError::new(reason, message);
    match forest_webdav::next_step(cause) {
        Some(step) => error.with_next(step),
        None => error,
    }
}
