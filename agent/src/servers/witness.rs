//! The witness: a small second nats-server that votes in the meta group but holds no streams.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use forest_basics::address::NodeAddress;
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::keys::NodeKey;
use forest_core::spec::server_config::ConfiguredServer;
use forest_host::atomic_file::{FileError, allow_traversal};
use forest_host::engine_dir::{if_exists, remove_path};

use crate::config::AgentSettings;
use crate::servers::engine::downgrade_guard::witness_stores_dir;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_config::{
    NatsClusterConfig, NatsServerConfigInputs, NatsServerRole, StoreOptionsSource,
};
use crate::servers::engine::route_pooling::RoutePooling;
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::tls_files::ServerTlsFiles;
use crate::servers::engine::{config_files, nats_server};

/// Returns the path of the witness's configuration file.
pub fn config_path(settings: &AgentSettings) -> PathBuf {
    config_files::config_path(settings, ConfiguredServer::Witness)
}

/// Returns the store directory of the witness `name`.
pub fn store_dir(settings: &AgentSettings, name: &str) -> PathBuf {
    witness_stores_dir(settings).join(name)
}

/// Returns whether this node has a witness store, or a witness configuration, which may contain the store key.
pub fn has_local_files(settings: &AgentSettings) -> bool {
    witness_stores_dir(settings).exists() || config_path(settings).exists()
}

/// Deletes all witness stores on this node, and the witness's configuration. No witness may be running.
pub fn delete_stores(settings: &AgentSettings) -> Result<(), Fault> {
    // All deletions are attempted, so that a store that cannot be deleted does not keep its key on the machine.
    let config = config_path(settings);
    let [staged, config, stores] = [config_files::staged_path(&config), config, witness_stores_dir(settings)]
        .map(|path| {
            if_exists(remove_path(&path)).map_err(|err| {
                Fault::new(Reason::StateDir, format!("failed to delete {}: {err}", path.display()))
            })
        });
    staged.and(config).and(stores).map(drop)
}

/// Creates the store directory of the witness `name` before its first start.
pub fn create_store(settings: &AgentSettings, name: &str) -> Result<(), Fault> {
    let result = forest_host::atomic_file::create_private_dir(&store_dir(settings, name))
        .and_then(|()| allow_store_traversal(settings));
    result.map_err(|err| Fault::new(Reason::StateDir, format_chain(&err)))
}

/// Lets the service user traverse the parent directory of the witness stores, if it exists.
pub fn allow_store_traversal(settings: &AgentSettings) -> Result<(), FileError> {
    let root = witness_stores_dir(settings);
    if settings.engine.user.is_some() && root.exists() { allow_traversal(&root) } else { Ok(()) }
}

/// Inputs for the witness's command line and configuration.
#[derive(Debug, Clone, Copy)]
pub struct QuorumWitnessLaunchInputs<'a> {
    pub settings: &'a AgentSettings,
    pub binary: &'a Path,
    pub name: &'a str,
    pub key: &'a NodeKey,
    pub address: NodeAddress,
}

impl QuorumWitnessLaunchInputs<'_> {
    /// Returns the witness's launch spec. Its routes use TLS if those of the engine do.
    pub fn launch_spec(&self, routes: &[SocketAddr], options: &NodeServerOptions) -> ServerLaunchSpec {
        let tls = ServerTlsFiles::of(self.settings, ConfiguredServer::Witness);
        let listen = self.settings.witness_listen();
        let store_dir = store_dir(self.settings, self.name);
        let config = NatsServerConfigInputs {
            name: self.name,
            role: NatsServerRole::Witness,
            client_listen: listen.client,
            store_dir: &store_dir,
            store_options: StoreOptionsSource::WITHOUT_STREAMS,
            cluster: Some(NatsClusterConfig {
                name: self.settings.forest.as_str(),
                listen: listen.cluster,
                advertise: SocketAddr::new(self.address.ip(), listen.cluster.port()),
                routes,
                expected_voters: 0,
                pooling: RoutePooling::Pooled,
                auxiliary_routes: &[],
                key: self.key,
                tls: tls.as_ref(),
            }),
        };

        let config_path = config_path(self.settings);
        let command = nats_server::command(self.binary, &config_path, &store_dir)
            .run_as(self.settings.engine.user.as_deref(), Some(&store_dir));
        ServerLaunchSpec {
            command,
            config: config.render_with(options),
            config_path,
            extra_files: Vec::new(),
        }
    }
}
