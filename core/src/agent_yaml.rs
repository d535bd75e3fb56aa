//! The schema of agent.yaml, the agent's only configuration file.
//!
//! Programs that write the file use the structs. The agent uses the key lists to read it with
//! [`crate::yaml::KeyCheckedYamlMapping`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Serialize, Serializer};
use serde_saphyr::FlowMap;

use crate::binary::{BinaryDownloadUrlAndDigest, EngineKind, Sha256};
use crate::id::{ForestId, NodeId};
use crate::yaml::{ConfigKeySchema, YamlWriteError, to_yaml};

/// Default path of the file that contains the share's password.
pub const DEFAULT_SHARE_PASSWORD_FILE: &str = "/etc/morpheus/storagebox.password";

/// All valid keys of agent.yaml.
pub const KEY_SCHEMA: ConfigKeySchema = ConfigKeySchema {
    tables: &[
        ("", AgentYaml::KEYS),
        ("share", ShareSection::KEYS),
        ("engine", EngineSection::KEYS),
        ("engine.files", EngineFileEntry::KEYS),
        ("engine.download", BinaryDownloadUrlAndDigest::KEYS),
        ("engine.server", StandbyServerSection::KEYS),
        ("engine.server.download", BinaryDownloadUrlAndDigest::KEYS),
        ("witness", WitnessSection::KEYS),
        ("witness.download", BinaryDownloadUrlAndDigest::KEYS),
        ("witness.listen", ServerListenSection::KEYS),
        ("listen", ListenSection::KEYS),
        ("ingress", ServerListenSection::KEYS),
        ("firewall", FirewallSection::KEYS),
    ],
    empty_file_remedy: "set at least forest_id and node_id",
    unknown_key_hint,
};

fn unknown_key_hint(key: &str) -> Option<&'static str> {
    matches!(key, "password" | "password2" | "pass")
        .then_some("write the password to a separate file with mode 0600, and set share.password_file to it")
}

/// Defines the struct for one mapping of agent.yaml. A `None` field is omitted, so the agent uses its default.
macro_rules! mapping {
    ($(#[$attr:meta])* $name:ident { $($(#[$field_attr:meta])* $key:ident: $value:ty,)* }) => {
        $(#[$attr])*
        #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
        pub struct $name {
            $($(#[$field_attr])* #[serde(skip_serializing_if = "is_none")] pub $key: $value,)*
        }

        impl $name {
            /// The keys of this mapping of agent.yaml.
            pub(crate) const KEYS: &'static [&'static str] = &[$(stringify!($key)),*];
        }
    };
}

/// Returns whether `value` serializes to null.
fn is_none(value: &impl Serialize) -> bool {
    serde_json::to_value(value).is_ok_and(|value| value.is_null())
}

#[expect(clippy::ref_option, reason = "serde passes the field by reference")]
fn serialize_flow_map<S: Serializer>(
    download: &Option<BinaryDownloadUrlAndDigest>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    download.clone().map(FlowMap).serialize(serializer)
}

#[expect(clippy::ref_option, reason = "serde passes the field by reference")]
fn serialize_flow_maps<S: Serializer>(
    files: &Option<Vec<EngineFileEntry>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(files.iter().flatten().cloned().map(FlowMap))
}

mapping! {
    /// The top level of agent.yaml.
    AgentYaml {
        /// The id of the node's forest.
        forest_id: ForestId,
        /// The node id, which is also the NATS server name.
        node_id: NodeId,
        /// The node's address. If absent, the agent selects the machine's best address.
        address: Option<IpAddr>,
        /// The path of registry.json.
        registry: Option<PathBuf>,
        /// Interval between reconcile passes, such as `5s`.
        poll_interval: Option<&'static str>,
        /// Time without a response after which the engine counts as hung, such as `60s`.
        hung_after: Option<&'static str>,
        /// Validity period of the certificate of this node's servers, such as `2160h`.
        certificate_lifetime: Option<&'static str>,
        /// The share to mount. If absent, the registry is in a plain directory.
        share: Option<ShareSection>,
        /// The `engine` section, which configures the process that provides the NATS server.
        engine: Option<EngineSection>,
        /// The witness: a small second server for forests with fewer than three nodes.
        witness: Option<WitnessSection>,
        /// The node's listen addresses.
        listen: Option<ListenSection>,
        /// Listen addresses of the ingress server for external clients.
        ingress: Option<ServerListenSection>,
        /// Host firewall settings.
        firewall: Option<FirewallSection>,
        /// Directory for state that survives a reboot.
        state_dir: Option<PathBuf>,
        /// Directory for state that lasts until the next boot.
        runtime_dir: Option<PathBuf>,
        /// The path of node-info.json.
        node_info: Option<PathBuf>,
    }
}

mapping! {
    /// The `share` section of agent.yaml.
    ShareSection {
        /// The share's location, as `//host/share/directory`.
        source: String,
        /// The directory on which the share is mounted.
        mountpoint: Option<PathBuf>,
        /// The SMB user.
        username: String,
        /// Path of the file that contains the SMB password.
        password_file: Option<PathBuf>,
        /// CIFS mount options.
        options: Option<Vec<String>>,
    }
}

mapping! {
    /// The `engine` section of agent.yaml.
    EngineSection {
        /// The kind of engine.
        kind: EngineKind,
        /// Path of the engine binary.
        binary: Option<PathBuf>,
        /// Download source of the engine binary.
        #[serde(serialize_with = "serialize_flow_map")]
        download: Option<BinaryDownloadUrlAndDigest>,
        /// The standby nats-server, which runs while NimsForest is not active on this node.
        server: Option<StandbyServerSection>,
        /// The JetStream store directory.
        data_dir: Option<PathBuf>,
        /// The user that the engine runs as.
        user: Option<String>,
        /// Environment variables for the engine.
        env: Option<BTreeMap<String, String>>,
        /// Path of a file with more environment variables for the engine.
        env_file: Option<PathBuf>,
        /// Names of environment variables whose values come from the forest's secrets.
        secrets: Option<Vec<String>>,
        /// Command-line arguments for the engine.
        args: Option<Vec<String>>,
        /// NimsForest's forest.yaml and the files that it references.
        #[serde(serialize_with = "serialize_flow_maps")]
        files: Option<Vec<EngineFileEntry>>,
    }
}

mapping! {
    /// An item of `engine.files`: a configuration file that the agent copies for NimsForest. The digest is mandatory.
    EngineFileEntry {
        /// Destination path of the engine's configuration file, relative to the directory of forest.yaml.
        path: PathBuf,
        /// Path from which the engine's configuration file is copied.
        source: PathBuf,
        /// SHA-256 digest of the file.
        sha256: Sha256,
    }
}

mapping! {
    /// The `engine.server` section, which configures the standby nats-server.
    StandbyServerSection {
        /// Path of the standby server's binary.
        binary: Option<PathBuf>,
        /// Download source of the standby server's binary.
        #[serde(serialize_with = "serialize_flow_map")]
        download: Option<BinaryDownloadUrlAndDigest>,
    }
}

mapping! {
    /// The `witness` section of agent.yaml.
    WitnessSection {
        /// Path of the witness binary.
        binary: Option<PathBuf>,
        /// Download source of the witness binary.
        #[serde(serialize_with = "serialize_flow_map")]
        download: Option<BinaryDownloadUrlAndDigest>,
        /// Listen addresses of the witness.
        listen: Option<ServerListenSection>,
    }
}

mapping! {
    /// Listen addresses of an auxiliary server: the witness (`witness.listen`) or the ingress server.
    ServerListenSection {
        /// Listen address for NATS client connections.
        client: SocketAddr,
        /// Listen address for NATS routes.
        cluster: SocketAddr,
    }
}

mapping! {
    /// The `listen` section of agent.yaml.
    ListenSection {
        /// Address for NATS client connections.
        client: Option<SocketAddr>,
        /// Address for NATS routes.
        cluster: Option<SocketAddr>,
        /// Address of the engine's monitoring endpoint.
        monitor: Option<SocketAddr>,
        /// Address of the agent's HTTP server.
        health: Option<SocketAddr>,
    }
}

mapping! {
    /// The `firewall` section of agent.yaml.
    FirewallSection {
        /// Whether the agent may write firewall rules.
        manage: Option<bool>,
        /// Sources that may reach the monitoring port through the firewall. Each item is `any`, `peers`, an address or
        /// a network.
        monitoring_from: Option<Vec<String>>,
    }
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
            share: None,
            engine: None,
            witness: None,
            listen: None,
            ingress: None,
            firewall: None,
            state_dir: None,
            runtime_dir: None,
            node_info: None,
        }
    }

    /// Sets the engine and the witness download. If `peers_only` is true, only peers may reach the engine's monitoring
    /// port.
    #[must_use]
    pub fn with_binaries(
        self,
        engine: EngineSection,
        witness: Option<BinaryDownloadUrlAndDigest>,
        peers_only: bool,
    ) -> Self {
        let witness =
            witness.map(|download| WitnessSection { binary: None, download: Some(download), listen: None });
        let peers = || FirewallSection { manage: None, monitoring_from: Some(vec!["peers".to_owned()]) };
        Self { engine: Some(engine), witness, firewall: peers_only.then(peers), ..self }
    }

    /// Serializes the configuration as YAML.
    ///
    /// # Errors
    /// Returns [`YamlWriteError`] if a path is not valid UTF-8.
    pub fn to_yaml(&self) -> Result<String, YamlWriteError> {
        to_yaml(self)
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
        Self {
            kind,
            binary: None,
            download: None,
            server: None,
            data_dir: None,
            user: None,
            env: None,
            env_file: None,
            secrets: None,
            args: None,
            files: None,
        }
    }

    /// Sets the names of secret environment variables and the engine's configuration files. An empty list is omitted.
    #[must_use]
    pub fn with_launch_options(self, secrets: &[String], files: &[EngineFileEntry]) -> Self {
        Self {
            secrets: (!secrets.is_empty()).then(|| secrets.to_owned()),
            files: (!files.is_empty()).then(|| files.to_owned()),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_yaml_schema_lists_every_section_as_a_key_of_its_parent_section() {
        for (table, keys) in KEY_SCHEMA.tables {
            assert!(!keys.is_empty());
            let (parent, key) = table.rsplit_once('.').unwrap_or(("", table));
            let is_known = KEY_SCHEMA.keys(parent).is_some_and(|keys| keys.contains(&key));
            assert!(table.is_empty() || is_known, "{table}");
        }
    }

    #[test]
    fn unset_keys_are_omitted_when_agent_yaml_is_serialized() {
        let node = AgentYaml::new("grove".parse().unwrap(), "grove-node-1".parse().unwrap());
        assert_eq!(node.to_yaml().unwrap(), "forest_id: grove\nnode_id: grove-node-1\n");
        let engine = EngineSection::new(EngineKind::NatsServer).with_launch_options(&["KEY".to_owned()], &[]);
        let text = AgentYaml { engine: Some(engine), ..node }.to_yaml().unwrap();
        assert!(text.ends_with("engine:\n  kind: nats-server\n  secrets:\n  - KEY\n"), "{text}");
    }
}
