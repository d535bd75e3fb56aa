//! The SSH provider, which installs and uninstalls `forest-agent` on existing machines.
//!
//! It keeps three things apart: the SSH destination at which morpheus reaches a machine, the address at which the other
//! nodes reach it, and its identity, which is its node ID and its machine-id.
//!
//! The mapping from nodes to machines is in the signed document (`inventory`). Nodes can write to the registry, so a
//! compromised node could otherwise redirect commands that run as root. Binaries are uploaded over SSH, and the signed
//! document has their digests.

pub(super) mod check;
pub(super) mod client;
pub(super) mod connection;
mod data_dir;
mod departure;
mod facts;
mod install;
mod inventory;
mod known_hosts;
mod login_remedy;
pub mod paths;
mod peer_address;
mod plan;
pub(crate) mod pool;
mod provider;
mod provisioning;
pub(crate) mod revocation;
mod settings;
pub(crate) mod share;
mod survey;
mod transport;

pub(crate) use self::connection::is_refused_login;

use std::path::{Path, PathBuf};

use self::client::SshClient;
use super::context::CliCommandContext;
use crate::config::registry::{SmbShare, load, load_storage_box};
use crate::config::{CliConfig, EngineBinarySelectionConfig, RegistryConfig, locate_config};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::NodeProbeHttpClient;

pub(super) use self::inventory::nodes_in_inventory;
pub(crate) use self::inventory::{
    describe_signed_machines, destination_without_public_address, signed_addresses, signed_destinations,
};
pub(super) use self::provider::unreachable_hint;

/// The way in which nodes access the registry.
#[derive(Clone)]
enum NodeRegistryAccessMethod {
    /// One of the nodes keeps the share.
    BuiltIn,
    /// The agents mount this SMB share.
    SmbShare(SmbShare),
    /// The registry's directory is already mounted at the same path on the CLI host and the machines. Holds the path of
    /// the registry file.
    MountedPath(PathBuf),
}

/// The SSH provider: its configuration and clients.
#[derive(Clone)]
pub struct SshProvider {
    engine: EngineBinarySelectionConfig,
    node_access: NodeRegistryAccessMethod,
    registry_client: RegistryClient,
    http: NodeProbeHttpClient,
    ssh: SshClient,
    env: EnvironmentVariables,
}

impl SshProvider {
    /// Opens the provider for the forests on `share`, without contacting any machine.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the configuration is invalid or ssh is not installed.
    pub(crate) fn open(share: RegistryClient, cx: &CliCommandContext<'_>) -> Result<Self, CliError> {
        Self::new(share, &cx.ssh, cx.config_path, cx.env)
    }

    fn new(
        registry_client: RegistryClient,
        connections: &pool::SshConnections,
        config_path: Option<&Path>,
        env: &EnvironmentVariables,
    ) -> Result<Self, CliError> {
        let path = locate_config(config_path, env).path;
        let config = path.as_ref().map(|path| CliConfig::load(path, env)).transpose()?.unwrap_or_default();

        let mut node_access = NodeRegistryAccessMethod::BuiltIn;
        if let Some(path) = path
            && !registry_client.storage.is_built_in()
        {
            if let Some(storage) = load_storage_box(&path, env)? {
                node_access = NodeRegistryAccessMethod::SmbShare(storage.share);
            } else if let Some(RegistryConfig::Directory(file)) = load(&path, env)? {
                node_access = NodeRegistryAccessMethod::MountedPath(file);
            }
        }
        Ok(Self {
            engine: config.engine,
            node_access,
            registry_client,
            http: connections.http()?,
            ssh: connections.client(env)?,
            env: env.clone(),
        })
    }

    #[cfg(test)]
    fn for_config(path: &Path, env: &EnvironmentVariables) -> Result<Self, CliError> {
        let share =
            RegistryClient::open_configured(load(path, env)?.unwrap())?.with_operator(Some(path), env);
        Self::new(share, &pool::SshConnections::default(), Some(path), env)
    }
}
