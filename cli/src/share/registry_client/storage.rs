//! The share's directory on any backend: its files, its backups and its outages. It neither verifies nor signs.

use std::str::FromStr as _;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupRepository, BackupStorage};
use forest_core::registry::{Registry, edit_forest};
use forest_core::signed_document::RECORD_DIR;
use forest_shared_file::backend::ignore_not_found;
use forest_shared_file::remote::{RemoteBackend, ShareFailure};
use forest_shared_file::{
    Clock as _, FileUpdateError, FileUpdateOptions, FileUpdateOutcome, ProcessIdentity, RegistryBackend,
    RegistryBackendError, RegistryBackendErrorKind, RegistryTimeouts, SharedFile, SharedFilePaths,
    SystemClock, update,
};
use forest_webdav::{WebDavBackend, WebDavSetupError, dirs};
use serde_json::{Map, Value};

use super::device::DeviceDirectory;
use super::unavailable::{UnavailableShare, is_built_in_outage};
use crate::error::{CliError, format_error_chain};
use crate::ui::interrupt;

/// Maximum wait for the registry's write lease during a trial update, which tests access to the registry.
const TRIAL_LEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// The directory that holds the registry and the secrets.
#[derive(Clone)]
pub struct ShareStorage {
    pub(super) backend: Arc<dyn RegistryBackend>,
    /// The same backend, if it is a WebDAV server. Only there does morpheus create the share's directory.
    pub(super) webdav: Option<Arc<WebDavBackend>>,
    /// The same directory, for files of any size.
    backup_storage: Arc<dyn BackupStorage>,
    pub(super) files: SharedFilePaths,
    pub(super) device: DeviceDirectory,
    /// Whether a member keeps the share.
    pub(super) is_built_in: bool,
    /// The error of the share, if only this machine's copies are read.
    pub(super) offline_cause: Option<CliError>,
}

impl ShareStorage {
    pub(super) fn new(
        backend: Arc<dyn RegistryBackend>,
        backup_storage: Arc<dyn BackupStorage>,
        files: SharedFilePaths,
    ) -> Self {
        let device = DeviceDirectory::default();
        Self { backend, webdav: None, backup_storage, files, device, is_built_in: false, offline_cause: None }
    }

    /// Returns storage on which every operation fails, because the share has failed with `error`.
    pub(super) fn offline(&self, error: CliError) -> Self {
        let path = self.backend.display_path(&self.files.file);
        let share = UnavailableShare {
            prefix: path.strip_suffix(&self.files.file).unwrap_or(&path).to_owned(),
            failure: ShareFailure::new(RegistryBackendErrorKind::Unreachable, &error.message),
        };
        Self {
            backend: Arc::new(RemoteBackend(share)),
            webdav: None,
            offline_cause: Some(error),
            ..self.clone()
        }
    }

    /// Returns whether a member keeps the share.
    pub(crate) fn is_built_in(&self) -> bool {
        self.is_built_in
    }

    /// Returns why this client reads copies instead of the share, if it does.
    pub(crate) fn outage(&self) -> Option<CliError> {
        if self.offline_cause.is_some() || !self.is_built_in {
            return self.offline_cause.clone();
        }
        self.backend.list("").err().map(CliError::from).filter(is_built_in_outage)
    }

    /// Returns whether the share's directory exists.
    pub fn directory_exists(&self) -> Result<bool, CliError> {
        Ok(ignore_not_found(self.backend.list(""))?.is_some())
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

    pub(super) fn ensure_directory(&self, path: &str) -> Result<(), CliError> {
        match self.backend.mkdir(path) {
            Err(err) if err.kind != RegistryBackendErrorKind::Exists => Err(err.into()),
            _ => Ok(()),
        }
    }

    /// Deletes `path` from the share, or moves it aside if it cannot be deleted, as is the case for a directory.
    pub(super) fn discard(&self, path: &str) -> Result<(), CliError> {
        if ignore_not_found(self.backend.remove(path)).is_err() {
            self.backend.move_new(path, &format!("{path}.corrupt-{:08x}", rand::random::<u32>()))?;
        }
        Ok(())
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

    pub(super) fn update_file<D: SharedFile>(
        &self,
        options: &FileUpdateOptions,
        change: &mut dyn FnMut(&D) -> Result<Option<D>, CliError>,
    ) -> Result<(), CliError> {
        self.with_tested_server(|| run_update(self.backend(), &RegistryTimeouts::default(), options, change))
    }

    pub(super) fn describe_error(&self, err: &dyn std::error::Error) -> String {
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

impl From<WebDavSetupError> for CliError {
    fn from(error: WebDavSetupError) -> Self {
        match error {
            WebDavSetupError::HttpClient(cause) => Self::http_client_setup(&cause),
            WebDavSetupError::Runtime(cause) => Self::runtime_setup(cause),
        }
    }
}
