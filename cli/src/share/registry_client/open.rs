//! Puts a client together for each kind of share.

use std::path::Path;
use std::sync::Arc;

use forest_core::backup::BackupDirectory;
use forest_core::registry::Registry;
use forest_shared_file::remote::{RemoteBackend, ShareChannel, ShareFailure};
use forest_shared_file::{FsRegistryBackend, RegistryBackendErrorKind, RegistryUpdateQueue, SharedFilePaths};
use forest_webdav::{WebDavBackend, WebDavClient};

use super::{
    DeviceDirectory, DocumentSession, Keyring, OwnCopies, RecentReads, RegistryClient, ShareCache,
    ShareStorage, UnavailableShare,
};
use crate::config::RegistryConfig;
use crate::error::{CliError, format_error_chain};
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::share::webdav_backups::WebDavBackupStorage;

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
                let mut client = Self::new(ShareStorage::new(Arc::clone(&backend) as _, backups, files));
                client.storage.webdav = Some(backend);
                client.recent = RecentReads::enabled();
                Ok(client)
            }
        }
    }

    /// Opens a share that a member keeps.
    pub(crate) fn open_built_in(channel: impl ShareChannel + 'static) -> Self {
        let failure =
            ShareFailure::new(RegistryBackendErrorKind::NotFound, "a built-in share holds no backups");
        let backups = Arc::new(UnavailableShare { prefix: channel.display_prefix(), failure });
        let mut storage =
            ShareStorage::new(Arc::new(RemoteBackend(channel)), backups, SharedFilePaths::default());
        storage.is_built_in = true;
        Self::new(storage)
    }

    /// Opens a simulated share of either kind.
    #[cfg(test)]
    pub(crate) fn simulated(channel: impl ShareChannel + 'static, is_built_in: bool) -> Self {
        let mut client = Self::open_built_in(channel);
        client.storage.is_built_in = is_built_in;
        client
    }

    /// A directory that cannot be opened fails at its first use, like a server that is down.
    fn open_directory(file: &Path, queue: Option<Arc<RegistryUpdateQueue>>) -> Self {
        let dir = file.parent().unwrap_or(Path::new("/"));
        let files = SharedFilePaths::new(&file.file_name().unwrap_or_default().to_string_lossy());
        let cause = match (FsRegistryBackend::open(dir, queue), BackupDirectory::at(dir)) {
            (Ok(backend), Ok(backups)) => {
                return Self::new(ShareStorage::new(Arc::new(backend), Arc::new(backups), files));
            }
            (Err(err), _) => format_error_chain(&err),
            (_, Err(err)) => err.message,
        };
        let failure = ShareFailure::new(RegistryBackendErrorKind::Unopened, cause);
        let share = UnavailableShare { prefix: dir.join("").display().to_string(), failure };
        Self::new(ShareStorage::new(Arc::new(RemoteBackend(share.clone())), Arc::new(share), files))
    }

    fn new(storage: ShareStorage) -> Self {
        Self {
            storage,
            recent: RecentReads::default(),
            keyring: Keyring::default(),
            own_copies: OwnCopies::default(),
            cache: ShareCache::default(),
            session: DocumentSession::default(),
            node_caches: Vec::new(),
        }
    }

    /// Lets the client verify and sign documents with the operator key of this configuration.
    #[must_use]
    pub fn with_operator(mut self, config_path: Option<&Path>, env: &EnvironmentVariables) -> Self {
        let registry_file = self.storage.files.file.clone();
        let device = DeviceDirectory::new(env, &self.storage.backend.display_path(&registry_file));
        self.storage.device = device.clone();
        Self {
            keyring: Keyring::new(config_path, env),
            own_copies: OwnCopies::new(device.clone()),
            cache: ShareCache { device, registry_file },
            session: DocumentSession::default(),
            ..self
        }
    }

    /// Lets the client read open forests too. No provider's client does, because a planted forest is never open.
    #[must_use]
    pub(crate) fn accepting_open_forests(mut self) -> Self {
        self.session.accepts_open_forests = true;
        self
    }

    /// Returns a client that reads only this machine's copies, because the share has failed with `error`.
    #[must_use]
    pub(crate) fn offline(&self, error: CliError) -> Self {
        Self { storage: self.storage.offline(error), recent: RecentReads::default(), ..self.clone() }
    }

    /// Continues where `other` has left off, if that is a client of the same WebDAV share: with its connections and recent
    /// reads, or with its outage.
    pub(crate) fn continue_from(&mut self, other: &Self) {
        if let Some(error) = other.storage.outage() {
            *self = self.offline(error);
        } else if let (Some(own), Some(webdav)) = (&self.storage.webdav, &other.storage.webdav)
            && own.location() == webdav.location()
        {
            let device = self.storage.device.clone();
            self.storage = other.storage.clone();
            self.storage.device = device;
            self.recent = other.recent.clone();
        }
    }
}
