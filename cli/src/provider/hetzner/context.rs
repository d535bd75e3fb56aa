//! The context for commands on cloud forests: the API client, SMB and WebDAV access to the share, and the registry.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_core::cluster_record;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{Registry, RegistryBackend as _, RegistryBackendErrorKind};
use jiff::{SignedDuration, Timestamp};

use super::accounts::StorageBoxSubaccountManager;
use super::api::storage::StorageBoxClient;
use super::api::{HetznerApiCredentials, HetznerClient, HetznerErrorCode, credentials};
use super::artifacts::SHARE_BIN_DIR;
use super::artifacts::trust::DeployedBinaryRecordStore;
use crate::config::registry::{SmbShare, load_storage_box};
use crate::config::{
    CliConfig, CloudMachineConfig, EngineBinarySelectionConfig, RegistryConfig, load_api_token,
    load_machine_config, locate_config,
};
use crate::environment::EnvironmentVariables;
use crate::error::{CliError, format_error_chain};
use crate::forest::artifacts::{self, ShareArtifactRef};
use crate::forest::probe::NodeProbeHttpClient;
use crate::forest::provider::{RegistryAndSecretsStore, RegistryEdit};
use crate::registry_client::{RegistryClient, backend_error, run_trial_update};
use crate::webdav::upload::PARTIAL_UPLOAD_PREFIX;
use crate::webdav::{WebDavArtifactStore, WebDavBackend, WebDavClient, WebDavRegistryUrl, dirs};

/// Number of concurrent connections that a Storage Box is known to accept.
pub const MAX_SHARE_CONNECTIONS: usize = 10;

/// The Hetzner provider: its configuration and clients.
pub struct HetznerProvider {
    pub machine: CloudMachineConfig,
    pub engine: EngineBinarySelectionConfig,
    /// The SMB share that nodes mount.
    pub share: SmbShare,
    /// The registry's WebDAV location.
    pub location: WebDavRegistryUrl,
    /// The artifact store for binaries on the share.
    pub artifact_store: WebDavArtifactStore,
    pub registry_client: RegistryClient,
    /// HTTP client for querying nodes.
    pub http: NodeProbeHttpClient,
    /// Local records of the binaries that this CLI host has deployed.
    pub deployment_records: DeployedBinaryRecordStore,
    pub(super) env: EnvironmentVariables,
    backend: WebDavBackend,
    /// The Hetzner Cloud API client, or the error from creating it.
    api: Result<HetznerClient, CliError>,
    /// Path of the configuration file.
    config_path: PathBuf,
}

impl HetznerProvider {
    /// Loads the configuration and creates the Hetzner provider's API and WebDAV clients, without making any request.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the missing or invalid setting and how to set it.
    pub fn open(config_path: Option<&Path>, env: &EnvironmentVariables) -> Result<Self, CliError> {
        let config_path = locate_config(config_path, env).require_path()?;
        let config = CliConfig::load(&config_path, env)?;
        let machine = load_machine_config(&config_path, env)?;
        let Some((location, credentials, share)) = load_storage_box(&config_path, env)? else {
            let message = format!(
                "{}: cloud forests need a share that both the CLI and the nodes can reach; set \
                 registry.type to storagebox, with url, username and password",
                config_path.display()
            );
            return Err(CliError::new(Reason::ConfigInvalid, message));
        };
        let client = WebDavClient::new(&location, credentials.clone())?;
        Ok(Self {
            machine,
            engine: config.engine,
            api: open_cloud_client(Some(&config_path), env),
            share,
            artifact_store: WebDavArtifactStore::new(location.clone(), credentials.clone())?,
            registry_client: RegistryClient::open_configured(RegistryConfig::Storagebox(
                location.clone(),
                credentials,
            ))?,
            http: NodeProbeHttpClient::new()?,
            deployment_records: DeployedBinaryRecordStore::new(env),
            env: env.clone(),
            config_path,
            backend: WebDavBackend::new(location.clone(), Box::new(Arc::new(client))),
            location,
        })
    }

    /// Returns the Cloud API client.
    pub fn api(&self) -> Result<&HetznerClient, CliError> {
        self.api.as_ref().map_err(Clone::clone)
    }

    /// Returns a client for the project's Storage Boxes.
    pub fn storage_client(&self) -> Result<StorageBoxClient, CliError> {
        open_storage_client(&self.config_path, &self.env)
    }

    /// Returns the manager of per-node Storage Box subaccounts, or `None` if the nodes must use the configured account.
    pub async fn accounts(&self) -> Result<Option<StorageBoxSubaccountManager>, CliError> {
        let storage_client = self.storage_client()?;
        match StorageBoxSubaccountManager::find(
            storage_client,
            &self.share.username,
            &self.location.dir_segments(),
        )
        .await
        {
            // The token is not allowed to access Storage Boxes.
            Err(err) if err.has_code(&HetznerErrorCode::Forbidden) => Ok(None),
            result => Ok(result?),
        }
    }

    /// Returns whether the share's directory exists.
    pub fn share_directory_exists(&self) -> Result<bool, CliError> {
        match self.backend.list("") {
            Ok(_) => Ok(true),
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => Ok(false),
            Err(err) => Err(CliError::new(err.reason(), format_error_chain(&err))),
        }
    }

    /// Runs the steps of a registry update in the share's directory as a test. Returns whether the server honours
    /// `If-Match`.
    pub fn test_write_access(&self) -> Result<bool, CliError> {
        run_trial_update(&self.backend)?;
        Ok(self.backend.supports_if_match())
    }

    /// Creates the share's directory and its subdirectories for binaries and secrets.
    pub fn create_share_directories(&self) -> Result<(), CliError> {
        dirs::create_dir_all(&self.backend).map_err(|err| backend_error(&err))?;
        // Check conformance first, so that nothing is stored on a server that could lose updates.
        self.backend.verify_exclusion().map_err(|err| backend_error(&err))?;
        for dir in [SHARE_BIN_DIR, cluster_record::RECORD_DIR] {
            match self.backend.mkdir(dir) {
                Err(err) if err.kind != RegistryBackendErrorKind::Exists => return Err(backend_error(&err)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads the registry. Returns an empty one if the share's directory does not exist yet.
    pub fn read_registry(&self) -> Result<Registry, CliError> {
        match self.share_directory_exists()? {
            true => self.registry_client.read(),
            false => Ok(forest_core::registry::SharedDocument::empty()),
        }
    }

    /// Returns whether a file on the share is more than 24 hours old, which is longer than any upload takes.
    fn is_abandoned_upload(&self, path: &str) -> bool {
        let modified = self.backend.modified(path);
        modified.is_ok_and(|time| Timestamp::now().duration_since(time) > SignedDuration::from_hours(24))
    }

    fn remove_share_file(&self, path: &str) {
        match self.backend.remove(path) {
            Err(err) if err.kind != RegistryBackendErrorKind::NotFound => tracing::warn!(%err,
                "failed to delete a file from the share"),
            _ => {}
        }
    }
}

impl RegistryAndSecretsStore for HetznerProvider {
    fn read(&self) -> Result<Registry, CliError> {
        self.read_registry()
    }

    fn update(&self, change: RegistryEdit<'_>) -> Result<(), CliError> {
        self.registry_client.update(change)
    }

    fn delete_secrets(&self, forest: &ForestId) -> Result<(), CliError> {
        self.registry_client.delete_secrets(forest)
    }

    /// Deletes unused binaries and abandoned uploads from the share. After the last forest is torn down, also deletes
    /// their directories. Failures are not fatal.
    fn delete_unused_artifacts(&self, registry: &Registry, _: &ForestId, files: &[ShareArtifactRef]) {
        for file in artifacts::unused_artifacts(registry, files) {
            self.remove_share_file(&format!("{SHARE_BIN_DIR}/{}", file.file));
        }
        let is_last_forest = artifacts::share_connection_count(registry) == 0;
        let names = self.backend.list(SHARE_BIN_DIR).unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PARTIAL_UPLOAD_PREFIX)) {
            let path = format!("{SHARE_BIN_DIR}/{name}");
            if is_last_forest || self.is_abandoned_upload(&path) {
                self.remove_share_file(&path);
            }
        }
        if is_last_forest {
            // This removes only empty directories.
            for dir in [SHARE_BIN_DIR, cluster_record::RECORD_DIR] {
                let _ = self.backend.rmdir(dir);
            }
        }
    }
}

/// Creates a Storage Box API client, with the same token as the Cloud API client.
pub fn open_storage_client(path: &Path, env: &EnvironmentVariables) -> Result<StorageBoxClient, CliError> {
    StorageBoxClient::new(
        HetznerApiCredentials::for_storage_api(env, load_api_token(path, env)?)?,
        credentials::timing_from_env(env)?,
    )
}

/// Creates a Cloud API client with the token from the environment or from the optional configuration file at `path`.
pub fn open_cloud_client(path: Option<&Path>, env: &EnvironmentVariables) -> Result<HetznerClient, CliError> {
    let configured = path.map(|path| load_api_token(path, env)).transpose()?.flatten();
    HetznerClient::new(
        HetznerApiCredentials::for_cloud_api(env, configured)?,
        credentials::timing_from_env(env)?,
    )
}
