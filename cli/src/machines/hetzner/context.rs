//! The context for commands on cloud forests: the API client, SMB and WebDAV access to the share, and the registry.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_hetzner::storage::StorageBoxClient;
use forest_hetzner::types::CloudServer;
use forest_hetzner::{HetznerClient, HetznerErrorCode};
use forest_webdav::{WebDavArtifactStore, WebDavRegistryUrl};

use super::accounts::StorageBoxSubaccountManager;
use super::api_clients;
use super::host_key::published_host_keys;
use super::ssh::CloudSshClient;
use crate::config::registry::{SmbShare, StorageBoxConfig, load_storage_box};
use crate::config::{
    CliConfig, CloudMachineConfig, EngineBinarySelectionConfig, RegistryConfig, load_api_token,
    load_machine_config, locate_config,
};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::MachineDrift;
use crate::machines::ssh::connection::SshConnection;
use crate::record::ForestRecord;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::NodeProbeHttpClient;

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
    pub artifact_store: Arc<WebDavArtifactStore>,
    pub registry_client: RegistryClient,
    /// HTTP client for querying nodes.
    pub http: NodeProbeHttpClient,
    /// The result of the last inspection, which selects the servers that an order rebuilds or starts.
    pub(super) drift: RefCell<MachineDrift>,
    /// The servers that the API listed when the nodes were last located.
    pub(super) located_servers: RefCell<Vec<CloudServer>>,
    /// The SSH clients of the servers, by their IDs and host keys.
    pub(super) ssh_clients: RefCell<BTreeMap<(u64, Vec<String>), CloudSshClient>>,
    pub(super) env: EnvironmentVariables,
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
        let Some(StorageBoxConfig { location, credentials, share }) = load_storage_box(&config_path, env)?
        else {
            let message = format!(
                "{}: cloud forests need a share that both the CLI and the nodes can reach",
                config_path.display()
            );
            let next = "run `morpheus config init cloud`, or set registry.type to storagebox, with url, \
                        username and password";
            return Err(CliError::new(Reason::ConfigInvalid, message).with_next(next));
        };

        Ok(Self {
            machine,
            engine: config.engine,
            api: open_cloud_client(Some(&config_path), env),
            share,
            artifact_store: Arc::new(WebDavArtifactStore::new(location.clone(), credentials.clone())?),
            registry_client: RegistryClient::open_configured(RegistryConfig::Storagebox(
                location.clone(),
                credentials,
            ))?
            .with_operator(Some(&config_path), env),
            http: NodeProbeHttpClient::new()?,
            drift: RefCell::default(),
            located_servers: RefCell::default(),
            ssh_clients: RefCell::default(),
            env: env.clone(),
            config_path,
            location,
        })
    }

    /// Returns the Cloud API client.
    pub fn api(&self) -> Result<&HetznerClient, CliError> {
        self.api.as_ref().map_err(Clone::clone)
    }

    /// Returns a client for the project's Storage Boxes.
    pub fn storage_client(&self) -> Result<StorageBoxClient, CliError> {
        api_clients::storage(&self.env, load_api_token(&self.config_path, &self.env)?)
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
}

/// Creates a Cloud API client with the token from the environment or from the optional configuration file at `path`.
pub fn open_cloud_client(path: Option<&Path>, env: &EnvironmentVariables) -> Result<HetznerClient, CliError> {
    let configured = path.map(|path| load_api_token(path, env)).transpose()?.flatten();
    api_clients::cloud(env, configured)
}

impl HetznerProvider {
    /// Returns the client for `server`, which is the same one until a rebuild changes the server's host key.
    pub(super) fn ssh_client(
        &self,
        record: &ForestRecord,
        server: &CloudServer,
    ) -> Result<CloudSshClient, CliError> {
        let installation = (server.id, published_host_keys(&server.labels));
        if let Some(client) = self.ssh_clients.borrow().get(&installation) {
            return Ok(client.clone());
        }
        let client = CloudSshClient::new(&self.machine, &record.forest_labels(), server, &self.env)?;
        self.ssh_clients.borrow_mut().insert(installation, client.clone());
        Ok(client)
    }

    /// Returns the connection of `ssh` to a server of `forest`, and logs in if there is none.
    ///
    /// # Errors
    /// Fails with `ssh_failed` and what the server printed.
    pub(super) async fn connect(
        &self,
        forest: &ForestId,
        ssh: &CloudSshClient,
    ) -> Result<Arc<SshConnection>, CliError> {
        let login = ssh.client.connect(&ssh.host.ip().to_string()).await;
        // The client advises to try a plain ssh, which knows neither the account nor the host key.
        login.map_err(|error| self.advise_on_login(forest, CliError { next: None, ..error }))
    }
}
