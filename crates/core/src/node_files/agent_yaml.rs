//! The single definition of the keys of agent.yaml, the agent's only configuration file.
//!
//! Programs that write the file fill in the structs. The agent takes the valid keys and their defaults from them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind};
use forest_basics::id::{ForestId, NodeId};
use forest_basics::yaml::{ConfigFile, YamlWriteError, to_yaml};
use serde::{Deserialize, Serialize, Serializer};
use serde_saphyr::FlowMap;

use crate::nats::jetstream_config::JetStreamSection;
use crate::signed_document::OperatorPins;
use crate::spec::ServerOptions;

/// Default path of the file that contains the share's password.
pub const DEFAULT_SHARE_PASSWORD_FILE: &str = "/etc/morpheus/storagebox.password";

/// The default mount options.
///
/// `nolease` avoids a Samba hang: if one node has an SMB lease on a file and another replaces the file at the wrong
/// moment, Samba never responds to a third open, so the reads of both nodes hang permanently.
const DEFAULT_MOUNT_OPTIONS: [&str; 8] = [
    "seal",
    "vers=3.1.1",
    "soft",
    "echo_interval=5",
    "closetimeo=0",
    "nolease",
    "file_mode=0600",
    "dir_mode=0700",
];

const PASSWORD_KEY_REMEDY: &str =
    "write the password to a separate file with mode 0600, and set share.password_file to it";

#[expect(clippy::ref_option, reason = "serde passes the field by reference")]
fn serialize_flow_map<T: Serialize + Clone, S: Serializer>(
    section: &Option<T>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    section.clone().map(FlowMap).serialize(serializer)
}

forest_basics::config_sections! {
    /// The configuration of forest-agent, agent.yaml.
    AgentYaml {
        /// Name of the forest.
        #[schemars(example = &"grove")]
        forest_id: ForestId as "ID",
        /// Name of the node, and its NATS `server_name`.
        #[schemars(example = &"grove-node-1")]
        node_id: NodeId as "ID",
        /// Address at which the other nodes reach this one. With `auto`, the agent selects it.
        #[schemars(with = "Option<String>")]
        address: Option<IpAddr> as "IP address or `auto`" = "auto",
        /// The registry file. With a share, it must be below the mountpoint, and defaults to `registry.json` there.
        registry: Option<PathBuf> as "path" = "/mnt/forest/registry.json",
        /// Interval between reconcile passes, `100ms` to `10m`.
        poll_interval: Option<&'static str> as "duration" = "5s",
        /// Time without a response after which the watchdog restarts the engine, `1s` to `1h`. `0` disables it.
        #[schemars(extend("type" = ["string", "integer"]))]
        hung_after: Option<&'static str> as "duration" = "60s",
        /// Validity of the node's TLS certificate, `1m` to `8760h`.
        certificate_lifetime: Option<&'static str> as "duration" = "2160h",
        /// The operators whose signed document this node follows. Without this section, it accepts no external users.
        #[serde(serialize_with = "serialize_flow_map")]
        operator: Option<OperatorSection>,
        /// The CIFS share to mount. Omit it if the registry is in a local or already mounted directory.
        share: Option<ShareSection>,
        /// Whether the share is kept by the member that the signed document names. `registry` is then a read-only copy.
        built_in_share: Option<bool> = false,
        /// The process that provides the NATS server.
        engine: Option<EngineSection>,
        /// Durability and size limits of the JetStream store. Each key overrides that of the forest's spec.
        jetstream: Option<JetStreamSection>,
        /// Options that are passed to nats-server. Each overrides that of the forest's spec.
        server: Option<ServerOptions> as "map of options",
        /// The witness: a small second server for forests with fewer than three nodes.
        witness: Option<WitnessSection>,
        /// The node's listen addresses.
        listen: Option<ListenSection>,
        /// The ingress server, which accepts external clients over TLS.
        ingress: Option<IngressSection>,
        /// Host firewall settings.
        firewall: Option<FirewallSection>,
        /// Directory for state that survives a reboot. Keep no other files in it or in `runtime_dir`.
        state_dir: Option<PathBuf> as "path" = "/var/lib/forest-agent",
        /// Directory for state that lasts until the next boot. It must differ from `state_dir`.
        runtime_dir: Option<PathBuf> as "path" = "/run/forest-agent",
        /// File to which the agent writes both IDs.
        node_info: Option<PathBuf> as "path" = "/etc/morpheus/node-info.json",
    }

    /// The `operator` section of agent.yaml.
    OperatorSection {
        /// Public keys of the operators, as `morpheus auth operator list` prints them.
        #[schemars(length(min = 1), example = ["OPERATOR_KEY"])]
        #[schemars(extend("x-remedy" = "list the keys that `morpheus auth operator list FOREST` prints"))]
        keys: Vec<String>,
        /// Instance that the signed document must name. Default: that of the first accepted document.
        instance: Option<String>,
        /// Lowest version of the signed document to accept.
        min_counter: Option<u64> = 1,
    }

    /// The `share` section of agent.yaml.
    ShareSection {
        /// Location of the share, as `//host/share` or `//host/share/directory`.
        #[schemars(example = &"//host/share")]
        source: String,
        /// Directory on which the share is mounted.
        mountpoint: Option<PathBuf> as "path" = "/mnt/forest",
        /// SMB user, without `,` or `%`.
        #[schemars(example = &"u12345")]
        username: String,
        /// File that contains only the SMB password, mode 0600.
        password_file: Option<PathBuf> as "path" = DEFAULT_SHARE_PASSWORD_FILE,
        /// Mount options, which replace the default list.
        options: Option<Vec<String>> = DEFAULT_MOUNT_OPTIONS,
    }

    /// The `engine` section of agent.yaml.
    #[derive(Default)]
    EngineSection {
        /// Program that provides the NATS server.
        kind: Option<EngineKind> = "nats-server",
        /// The engine binary.
        /// Default: `/opt/nimsforest/bin/nats-server`, or `/opt/nimsforest/bin/forest` for NimsForest.
        binary: Option<PathBuf> as "path",
        /// Download source of the engine binary.
        #[serde(serialize_with = "serialize_flow_map")]
        download: Option<BinaryDownloadUrlAndDigest>,
        /// The nats-server beside NimsForest, for the witness, the ingress server and the repair of a store.
        server: Option<StandbyServerSection>,
        /// JetStream store directory.
        data_dir: Option<PathBuf> as "path" = "/var/lib/nimsforest/jetstream",
        /// User that runs the engine and the witness, and owns `data_dir`.
        /// Default: `nimsforest` under systemd, and otherwise the agent's own user.
        user: Option<String>,
        /// Environment variables for the engine.
        env: Option<BTreeMap<String, String>> = {},
        /// File with more environment variables as `NAME=value` lines, mode 0600.
        env_file: Option<PathBuf> as "path",
        /// Environment variables to take from the forest's signed document (`plant --env`). NimsForest gets all of them.
        secrets: Option<Vec<String>> = [],
        /// Whether NimsForest's routes go through a WireGuard tunnel. Default: as the signed document says, which in a
        /// hand-made forest is `false`.
        encrypt_routes: Option<bool>,
    }

    /// The `engine.server` section, which configures the nats-server beside NimsForest.
    StandbyServerSection {
        /// Its binary. Default: `/opt/nimsforest/bin/nats-server`.
        binary: Option<PathBuf> as "path",
        /// Download source of that binary.
        #[serde(serialize_with = "serialize_flow_map")]
        download: Option<BinaryDownloadUrlAndDigest>,
    }

    /// The `witness` section of agent.yaml.
    WitnessSection {
        /// Listen addresses of the witness.
        listen: Option<AuxServerListenAddresses>,
    }

    /// The `ingress` section of agent.yaml.
    IngressSection {
        /// Address for external NATS clients. Default: port 4224 on the host of `listen.cluster`.
        client: Option<SocketAddr> as "address",
        /// Address for the ingress server's routes. Default: port 6224 on the host of `listen.cluster`.
        cluster: Option<SocketAddr> as "address",
        /// User that runs the ingress server.
        /// Default: `forest-ingress` if the agent is root and has an `engine.user`, and otherwise the agent's own user.
        user: Option<String>,
        /// Maximum number of client connections, including those that have not authenticated yet.
        /// `server.max_connections` overrides it.
        #[schemars(range(min = 1, max = 1_000_000))]
        max_connections: Option<u32> = 4096,
        /// Maximum size of the data that waits to be sent to one client, at least `1MiB`. A slower client is disconnected.
        /// `server.max_pending` overrides it.
        #[schemars(extend("type" = ["string", "integer"]))]
        max_pending: Option<&'static str> as "size" = "16MiB",
    }

    /// Listen addresses of an auxiliary server: the witness (`witness.listen`) or the ingress server.
    #[derive(Copy, Deserialize)]
    AuxServerListenAddresses {
        /// Address for this server's NATS clients.
        #[schemars(example = &"127.0.0.1:4223")]
        client: SocketAddr as "address",
        /// Address for this server's NATS routes.
        #[schemars(example = &"[::]:6223")]
        cluster: SocketAddr as "address",
    }

    /// The `listen` section of agent.yaml.
    ListenSection {
        /// Address for NATS clients, which are not authenticated.
        client: Option<SocketAddr> as "address" = "127.0.0.1:4222",
        /// Address for NATS routes.
        cluster: Option<SocketAddr> as "address" = "[::]:6222",
        /// Address for NATS monitoring.
        monitor: Option<SocketAddr> as "address" = "[::]:8222",
        /// Address of the agent's HTTP server.
        health: Option<SocketAddr> as "address" = "[::]:8223",
    }

    /// The `firewall` section of agent.yaml.
    FirewallSection {
        /// Whether the agent manages nftables, and ufw if it is active. `false` removes the rules.
        manage: Option<bool> = true,
        /// Sources that may reach the monitoring and health ports: `any`, `peers`, IP addresses or networks.
        #[schemars(extend("x-remedy" = "use `any`, `peers`, an IP address, or a network such as 10.0.0.0/8"))]
        monitoring_from: Option<Vec<String>> = ["peers"],
    }
}

impl ConfigFile for AgentYaml {
    const EMPTY_FILE_REMEDY: &'static str = "set at least forest_id and node_id";
    const UNSUPPORTED_KEYS: &'static [(&'static str, &'static str)] = &[
        ("password", PASSWORD_KEY_REMEDY),
        ("password2", PASSWORD_KEY_REMEDY),
        ("pass", PASSWORD_KEY_REMEDY),
    ];
}

impl AgentYaml {
    /// Creates an agent.yaml that uses the default for every optional key.
    #[must_use]
    pub fn new(forest_id: ForestId, node_id: NodeId) -> Self {
        Self {
            forest_id,
            node_id,
            address: None,
            registry: None,
            poll_interval: None,
            hung_after: None,
            certificate_lifetime: None,
            operator: None,
            share: None,
            built_in_share: None,
            engine: None,
            jetstream: None,
            server: None,
            witness: None,
            listen: None,
            ingress: None,
            firewall: None,
            state_dir: None,
            runtime_dir: None,
            node_info: None,
        }
    }

    /// Sets the engine, and the download source of the nats-server beside it.
    #[must_use]
    pub fn with_binaries(self, engine: EngineSection, standby: Option<BinaryDownloadUrlAndDigest>) -> Self {
        let server = standby.map(|download| StandbyServerSection { binary: None, download: Some(download) });
        Self { engine: Some(EngineSection { server, ..engine }), ..self }
    }

    /// Sets the `operator` section.
    #[must_use]
    pub fn with_operator(self, pins: &OperatorPins) -> Self {
        Self { operator: Some(pins.to_section()), ..self }
    }

    /// Serializes the configuration as YAML.
    ///
    /// # Errors
    /// Returns [`YamlWriteError`] if a path is not valid UTF-8.
    pub fn to_yaml(&self) -> Result<String, YamlWriteError> {
        to_yaml(self)
    }
}

impl OperatorPins {
    /// Returns the pins as the `operator` section of agent.yaml.
    #[must_use]
    pub fn to_section(&self) -> OperatorSection {
        OperatorSection {
            keys: self.keys.iter().map(ToString::to_string).collect(),
            instance: self.instance.clone(),
            min_counter: if self.min_counter > 1 { Some(self.min_counter) } else { None },
        }
    }
}

impl OperatorSection {
    /// Returns the section as one line of agent.yaml, with its line break.
    ///
    /// # Errors
    /// Returns [`YamlWriteError`] if a value cannot be represented in YAML.
    pub fn to_yaml_line(&self) -> Result<String, YamlWriteError> {
        to_yaml(&BTreeMap::from([("operator", FlowMap(self.clone()))]))
    }
}

impl ShareSection {
    /// Creates a share section that uses the default password file.
    #[must_use]
    pub fn new(source: String, username: String) -> Self {
        Self {
            source,
            mountpoint: None,
            username,
            password_file: Some(DEFAULT_SHARE_PASSWORD_FILE.into()),
            options: None,
        }
    }
}

impl EngineSection {
    /// Creates an engine section that uses the default for every optional key.
    #[must_use]
    pub fn new(kind: EngineKind) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }

    /// Sets the names of secret environment variables. An empty list is omitted.
    #[must_use]
    pub fn with_secrets(self, secrets: &[String]) -> Self {
        let secrets = if secrets.is_empty() { None } else { Some(secrets.to_owned()) };
        Self { secrets, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_keys_are_omitted_when_agent_yaml_is_serialized() {
        let node = AgentYaml::new("grove".parse().unwrap(), "grove-node-1".parse().unwrap());
        assert_eq!(node.to_yaml().unwrap(), "forest_id: grove\nnode_id: grove-node-1\n");
        let engine = EngineSection::new(EngineKind::NatsServer).with_secrets(&["KEY".to_owned()]);
        let text = AgentYaml { engine: Some(engine), ..node }.to_yaml().unwrap();
        assert!(text.ends_with("engine:\n  kind: nats-server\n  secrets:\n  - KEY\n"), "{text}");
    }
}
