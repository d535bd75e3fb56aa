//! The SSH provider, which installs and uninstalls `forest-agent` on existing machines.
//!
//! It keeps three things apart: the SSH destination at which morpheus reaches a machine, the address at which the other
//! nodes reach it, and its identity, which is its node ID and its machine-id.
//!
//! The mapping from nodes to machines is in the signed document (`inventory`). Nodes can write to the registry, so a
//! compromised node could otherwise redirect commands that run as root. Binaries are uploaded over SSH, and the signed
//! document has their digests.

pub(super) mod check;
mod client;
mod connection;
mod facts;
mod install;
mod inventory;
mod known_hosts;
mod peer_address;
mod plan;
mod provider;
mod provisioning;
mod settings;
mod survey;
mod transport;

use std::path::{Path, PathBuf};

use forest_core::reason::Reason;

use self::client::SshClient;
pub(crate) use self::inventory::describe_signed_machines;
pub(super) use self::inventory::nodes_in_inventory;
pub(super) use self::provider::unreachable_hint;
use crate::config::registry::{SmbShare, load, load_storage_box};
use crate::config::{CliConfig, EngineBinarySelectionConfig, RegistryConfig, locate_config};
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::registry_client::RegistryClient;
use crate::transport::probe::NodeProbeHttpClient;

/// The way in which nodes access the registry.
enum NodeRegistryAccessMethod {
    /// The agents mount this SMB share.
    SmbShare(SmbShare),
    /// The registry's directory is already mounted at the same path on the CLI host and the machines. Holds the path of
    /// the registry file.
    MountedPath(PathBuf),
}

/// The SSH provider: its configuration and clients.
pub struct SshProvider {
    /// The machines in the configuration, each as an SSH destination with options.
    configured_machines: Vec<String>,
    engine: EngineBinarySelectionConfig,
    node_access: NodeRegistryAccessMethod,
    registry_client: RegistryClient,
    http: NodeProbeHttpClient,
    ssh: SshClient,
    env: EnvironmentVariables,
}

impl SshProvider {
    /// Loads the configuration and creates the SSH provider's clients, without contacting any machine.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the missing or invalid setting and how to set it.
    pub(crate) fn open(config_path: Option<&Path>, env: &EnvironmentVariables) -> Result<Self, CliError> {
        let path = locate_config(config_path, env).require_path()?;
        let config = CliConfig::load(&path, env)?;
        let (registry_config, node_access) = match (load_storage_box(&path, env)?, load(&path, env)?) {
            (Some((location, credentials, share)), _) => {
                (RegistryConfig::Storagebox(location, credentials), NodeRegistryAccessMethod::SmbShare(share))
            }
            (None, Some(RegistryConfig::Directory(file))) => {
                (RegistryConfig::Directory(file.clone()), NodeRegistryAccessMethod::MountedPath(file))
            }
            _ => {
                let message = format!(
                    "{}: the nodes of a forest need a shared directory; either set registry.type to \
                     storagebox with url, username and password, or mount a directory at the same path on \
                     this machine and on every node, then set registry.type to local and registry.path to a \
                     registry.json in it",
                    path.display()
                );
                return Err(CliError::new(Reason::ConfigInvalid, message));
            }
        };
        Ok(Self {
            configured_machines: config.machines,
            engine: config.engine,
            node_access,
            registry_client: RegistryClient::open_configured(registry_config)?
                .with_operator(Some(&path), env),
            http: NodeProbeHttpClient::new()?,
            ssh: SshClient::new(env)?,
            env: env.clone(),
        })
    }
}
