//! The agent's configuration. agent.yaml is validated completely before the agent acts, so other modules can trust its
//! values.
//!
//! The text is parsed into a YAML tree ([`forest_basics::yaml::raw`]) and then converted to [`AgentSettings`]. The keys
//! and their defaults are defined in [`forest_core::node_files::agent_yaml`]. Only `main` reads the environment, so `${VAR}` in a
//! value is not expanded.

mod launch_options;
mod load;
mod reserved_ports;
mod share;
mod validate;
mod value;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use forest_basics::address::NodeAddress;
use forest_basics::binary::EngineKind;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::Secret;
use forest_core::nats::jetstream_config::JetStreamSection;
use forest_core::signed_document::OperatorPins;
use forest_core::spec::{NIMSFOREST_OWN_WEBHOOK_PORT, ServerOptions};
use forest_host::share::ShareSettings;
use ipnet::IpNet;
use serde::Deserialize;

pub use forest_basics::binary::BinaryDownloadUrlAndDigest;
pub use forest_basics::yaml::ConfigError;
pub use forest_core::node_files::agent_yaml::AuxServerListenAddresses;

/// The validated content of agent.yaml.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentSettings {
    /// The forest this node belongs to.
    pub forest: ForestId,
    /// This node's id, also its NATS server_name.
    pub node: NodeId,
    /// The node's address, or how to find it.
    pub address: NodeAddressSetting,
    /// Path of registry.json. With a share, it is below the mountpoint.
    pub registry: PathBuf,
    /// Interval between reconcile passes of the agent.
    pub poll_interval: Duration,
    /// Time without a response after which a running engine counts as hung and is restarted. Zero disables this.
    pub hung_after: Duration,
    /// Validity period of the certificate of this node's servers. It is renewed after two thirds of the period.
    pub certificate_lifetime: Duration,
    /// What the node requires of the forest's signed document. Without keys, it accepts no users and no variables.
    pub operator: OperatorPins,
    /// The share to mount, or `None` if the registry is in a plain directory.
    pub share: Option<ShareSettings>,
    /// Whether a member keeps the share, in which case `registry` is only a copy.
    pub has_built_in_share: bool,
    /// The child process that provides the NATS server.
    pub engine: EngineSettings,
    /// The small second nats-server that a forest with fewer than three nodes needs.
    pub witness: QuorumWitnessSettings,
    /// Addresses on which the node's NATS server and agent listen.
    pub listen: ListenAddresses,
    /// The server for external clients.
    pub ingress: IngressServerSettings,
    /// Host firewall settings.
    pub firewall: FirewallSettings,
    /// Directory for state that survives a reboot.
    pub state_dir: PathBuf,
    /// Directory for state that lasts until the next boot.
    pub runtime_dir: PathBuf,
    /// Path of node-info.json.
    pub node_info: PathBuf,
}

/// Default path of the nats-server on a NimsForest node.
const DEFAULT_NATS_SERVER_PATH: &str = "/opt/nimsforest/bin/nats-server";

impl BinaryPathAndDownloadSource {
    /// Builds a server binary's settings from the `binary` and `download` keys. Returns `None` if neither is set.
    #[must_use]
    fn from_keys(binary: Option<PathBuf>, download: Option<BinaryDownloadUrlAndDigest>) -> Option<Self> {
        if binary.is_none() && download.is_none() {
            return None;
        }
        Some(Self { path: binary.unwrap_or_else(|| DEFAULT_NATS_SERVER_PATH.into()), download })
    }

    /// Returns whether the binary exists or can be downloaded. This call blocks.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.download.is_some() || self.path.exists()
    }
}

impl AgentSettings {
    /// Returns the nats-server beside NimsForest, which need not exist, or `None` with another engine.
    #[must_use]
    pub fn standby_binary(&self) -> Option<BinaryPathAndDownloadSource> {
        if self.engine.kind != EngineKind::Nimsforest {
            return None;
        }

        let default =
            || BinaryPathAndDownloadSource { path: DEFAULT_NATS_SERVER_PATH.into(), download: None };
        Some(self.engine.server.clone().unwrap_or_else(default))
    }

    /// Returns the binary of the witness and the ingress server: the nats-server beside NimsForest, or else the engine's.
    #[must_use]
    pub fn auxiliary_binary(&self) -> BinaryPathAndDownloadSource {
        self.standby_binary().unwrap_or_else(|| BinaryPathAndDownloadSource {
            path: self.engine.binary.clone(),
            download: None,
        })
    }

    /// Returns the witness's configured listen addresses, or its default ports on the hosts of `listen`.
    #[must_use]
    pub fn witness_listen(&self) -> AuxServerListenAddresses {
        self.witness.listen.unwrap_or(AuxServerListenAddresses {
            client: SocketAddr::new(self.listen.client.ip(), 4223),
            cluster: SocketAddr::new(self.listen.cluster.ip(), 6223),
        })
    }

    /// Returns the ports on which the engine, the witness and the ingress server accept routes.
    #[must_use]
    pub fn route_ports(&self) -> [u16; 3] {
        [self.listen.cluster, self.witness_listen().cluster, self.ingress_listen().cluster]
            .map(|addr| addr.port())
    }

    /// Returns the tunnel's UDP port, which has the number of the engine's route port.
    #[must_use]
    pub fn tunnel_port(&self) -> u16 {
        self.listen.cluster.port()
    }

    /// Returns the loopback address on which NimsForest gets webhooks from the agent. The nodes of a local forest differ in
    /// their loopback addresses.
    #[must_use]
    pub fn nimsforest_webhook_listen(&self) -> SocketAddr {
        let client = self.listen.client.ip();
        let ip = if client.is_loopback() { client } else { Ipv4Addr::LOCALHOST.into() };
        SocketAddr::new(ip, NIMSFOREST_OWN_WEBHOOK_PORT)
    }

    /// Returns the ingress server's configured listen addresses, or its default ports on the host of `listen.cluster`.
    #[must_use]
    pub fn ingress_listen(&self) -> AuxServerListenAddresses {
        let address_with_port = |port| SocketAddr::new(self.listen.cluster.ip(), port);
        AuxServerListenAddresses {
            client: self.ingress.client.unwrap_or(address_with_port(4224)),
            cluster: self.ingress.cluster.unwrap_or(address_with_port(6224)),
        }
    }
}

/// `ingress:` of agent.yaml.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressServerSettings {
    /// Listen address for external clients, or `None` for the default.
    pub client: Option<SocketAddr>,
    /// Listen address for routes, or `None` for the default.
    pub cluster: Option<SocketAddr>,
    /// The user that runs the server, or `None` for the agent's own user.
    pub user: Option<String>,
    /// The limits on external clients.
    pub limits: IngressClientLimits,
}

/// Limits on the resources that external clients can use on the ingress server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IngressClientLimits {
    /// Maximum number of client connections.
    pub max_connections: u32,
    /// Maximum number of bytes that wait to be sent to one client.
    pub max_pending_bytes: u64,
}

/// `address:` of agent.yaml.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeAddressSetting {
    /// The agent selects the best address of this machine's interfaces.
    Auto,
    /// An explicitly configured address.
    Explicit(NodeAddress),
}

/// `engine:` of agent.yaml.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineSettings {
    /// The kind of engine. Other modules use `engine::configured_engine` instead.
    pub kind: EngineKind,
    /// Path of the engine binary.
    pub binary: PathBuf,
    /// Download source of the engine, used if the binary is missing.
    pub download: Option<BinaryDownloadUrlAndDigest>,
    /// Binary of the nats-server beside NimsForest, or `None` for the default path.
    pub server: Option<BinaryPathAndDownloadSource>,
    /// The JetStream store directory.
    pub data_dir: PathBuf,
    /// Durability and size limits of the store, from the top-level `jetstream` section.
    pub jetstream: JetStreamSection,
    /// Options for the node's nats-servers, from the top-level `server` section.
    pub options: ServerOptions,
    /// The user that the engine and witness run as. Defaults to the user named in the systemd unit, or else the agent's
    /// own user.
    pub user: Option<String>,
    /// The engine's launch options.
    pub launch_options: EngineLaunchSettings,
    /// Whether NimsForest's routes go through the tunnel, or `None` if the signed document decides.
    pub encrypt_routes: Option<bool>,
}

/// The engine's launch options from agent.yaml, in addition to those that it needs to run. In a NimsForest forest they
/// are never passed to a nats-server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineLaunchSettings {
    /// `env`: environment variables for the engine.
    pub env: Vec<(String, Secret)>,
    /// `env_file`: a file with more environment variables for the engine, mode 0600.
    pub env_file: Option<PathBuf>,
    /// `secrets`: names of environment variables whose values come from the forest's signed document.
    pub secrets: Vec<String>,
}

/// A binary for which a path or a download source is configured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinaryPathAndDownloadSource {
    /// Path of the server binary.
    pub path: PathBuf,
    /// Download source of the server binary, used if the binary is missing.
    pub download: Option<BinaryDownloadUrlAndDigest>,
}

/// `witness:` of agent.yaml. It applies only while this node runs the witness.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct QuorumWitnessSettings {
    /// Client and cluster listen addresses of the witness. Defaults to ports 4223 and 6223 on the hosts of `listen`.
    pub listen: Option<AuxServerListenAddresses>,
}

/// `listen:` of agent.yaml.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct ListenAddresses {
    /// Listen address for NATS clients.
    pub client: SocketAddr,
    /// Listen address for NATS routes.
    pub cluster: SocketAddr,
    /// Listen address for NATS monitoring.
    pub monitor: SocketAddr,
    /// Listen address of the agent's HTTP server.
    pub health: SocketAddr,
}

/// `firewall:` of agent.yaml.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct FirewallSettings {
    /// Whether the agent may write firewall rules.
    pub manage: bool,
    /// Sources, in addition to the forest's nodes, that may reach the monitoring port. They also apply to the health
    /// port, except for [`FirewallAllowedSources::Peers`].
    pub monitoring_from: FirewallAllowedSources,
}

/// The sources from which the firewall allows connections to a port.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<value::AllowedSource>")]
pub enum FirewallAllowedSources {
    /// The firewall allows any source address.
    Any,
    /// The firewall allows only these networks. A single address is a network with one host.
    Nets(Vec<IpNet>),
    /// The firewall allows only peers and these networks for the engine's monitoring port, and any source for the
    /// agent's health port.
    Peers(Vec<IpNet>),
}
