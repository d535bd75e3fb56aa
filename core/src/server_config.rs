//! The operator's configuration of a node's servers, on its way from the spec to nats-server. The module is pure.
//!
//! ```text
//!   ServerConfig ──resolve──► ResolvedServerOptions ──for_server──► the options of one server ──► its config file
//!   (signed)                  (typed, with secrets)                            └──► StartOnlyOptions: reload or restart?
//! ```
//!
//! The spec in the signed document holds the configuration that has proved to work. During a rollout,
//! [`ServerConfigRollout`] assigns a new one to single nodes, so a node that crashes before its turn starts with the old
//! one. Each configuration carries the values of its secrets, so a changed secret also takes a rollout.

mod resolved;
mod scope;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::id::NodeId;
use crate::jetstream_config::JetStreamSection;
use crate::secret::Secret;
use crate::signed_document::ForestDocument;
use crate::spec::{ForestSpec, ServerOptions};

pub use resolved::{DEFAULT_MAX_PENDING, InvalidServerOptions, ResolvedServerOptions, StartOnlyOptions};
pub use scope::ConfiguredServer;
pub use syntax::{describe_rejection, mask_secrets, quote, render_entry};

/// The options of the `jetstream` block that decide how a store is encrypted.
const ENCRYPTION_OPTIONS: [&str; 2] = ["key", "cipher"];

/// Everything in the spec that configures a node's servers, with the secrets that it refers to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerConfig {
    /// The spec's `jetstream` section.
    pub jetstream: JetStreamSection,
    /// The spec's `server` section.
    pub options: ServerOptions,
    /// The secrets that `options` refers to, by name. They are serialized in plain text.
    #[serde(serialize_with = "serialize_secrets", deserialize_with = "deserialize_secrets")]
    pub secrets: BTreeMap<String, Secret>,
}

impl ServerConfig {
    /// Returns the options as nats-server gets them.
    ///
    /// # Errors
    /// Fails like [`ResolvedServerOptions::new`].
    pub fn resolve(&self) -> Result<ResolvedServerOptions, InvalidServerOptions> {
        ResolvedServerOptions::new(&self.options, &self.secrets)
    }

    /// Returns this configuration with the accounts of `spec` among its options. It is only meant to be checked, because
    /// the agents render the accounts themselves.
    #[must_use]
    pub fn with_accounts_of(mut self, spec: &ForestSpec) -> Self {
        self.options
            .0
            .extend(spec.account_options().map(|accounts| ("accounts".to_owned(), accounts.into())));
        self
    }

    /// Returns the configuration for a node that returns from `failed` to this one. If `failed` has enabled encryption,
    /// the node keeps it, because its server may have encrypted a part of the store before it failed.
    #[must_use]
    pub fn rolled_back_from(mut self, failed: &Self) -> Self {
        if self.jetstream_option("key").is_some() || failed.jetstream_option("key").is_none() {
            return self;
        }
        let block = self.options.0.get("jetstream").and_then(Value::as_object);
        let mut block = block.cloned().unwrap_or_default();
        let mut encryption = Map::new();
        for name in ENCRYPTION_OPTIONS {
            block.shift_remove(name);
            encryption.extend(failed.jetstream_option(name).map(|value| (name.to_owned(), value.clone())));
        }
        let encryption = ServerOptions(encryption);
        for name in encryption.secret_names() {
            self.secrets.extend(failed.secrets.get(name).map(|secret| (name.to_owned(), secret.clone())));
        }
        block.extend(encryption.0);
        self.options.0.insert("jetstream".to_owned(), block.into());
        self
    }

    fn jetstream_option(&self, name: &str) -> Option<&Value> {
        self.options.0.get("jetstream")?.get(name)
    }
}

/// The part of the signed document that complements the spec's `server` and `jetstream` sections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerConfigRollout {
    /// The secrets of the spec's `server` section, with the values that were rolled out.
    #[serde(serialize_with = "serialize_secrets", deserialize_with = "deserialize_secrets")]
    secrets: BTreeMap<String, Secret>,
    /// The nodes that an unfinished rollout has given another configuration than the spec's.
    nodes: BTreeMap<NodeId, ServerConfig>,
    /// The configuration that is being rolled out. No node follows it before it is assigned to that node.
    #[serde(default)]
    pub target: Option<ServerConfig>,
}

impl ServerConfigRollout {
    /// Returns whether all nodes are assigned the spec's configuration, and are meant to keep it.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.nodes.is_empty() && self.target.is_none()
    }

    /// Returns whether the committed configuration or that of any node refers to the secret `name`.
    #[must_use]
    pub fn uses(&self, name: &str) -> bool {
        self.secrets().any(|(used, _)| used == name)
    }

    /// Returns the name and value of every secret that any node's configuration refers to.
    pub fn secrets(&self) -> impl Iterator<Item = (&String, &Secret)> {
        self.secrets.iter().chain(self.nodes.values().chain(&self.target).flat_map(|config| &config.secrets))
    }
}

impl ForestDocument {
    /// Returns the configuration of all nodes that no rollout has reached, including new ones.
    #[must_use]
    pub fn committed_server_config(&self) -> ServerConfig {
        ServerConfig {
            jetstream: self.spec.jetstream,
            options: self.spec.server.clone(),
            secrets: self.server_rollout.secrets.clone(),
        }
    }

    /// Returns the configuration that `node` must follow.
    #[must_use]
    pub fn server_config_of(&self, node: &NodeId) -> ServerConfig {
        self.server_rollout.nodes.get(node).cloned().unwrap_or_else(|| self.committed_server_config())
    }

    /// Returns the committed configuration and those of an unfinished rollout.
    pub fn server_configs(&self) -> impl Iterator<Item = ServerConfig> {
        self.server_rollout.nodes.values().cloned().chain([self.committed_server_config()])
    }

    /// Assigns `config` to `node` alone.
    pub fn assign_server_config(&mut self, node: &NodeId, config: &ServerConfig) {
        if *config == self.committed_server_config() {
            self.server_rollout.nodes.remove(node);
        } else {
            self.server_rollout.nodes.insert(node.clone(), config.clone());
        }
    }

    /// Returns the configuration that `node` gets at its turn: the rollout's target, or else the one that it returns to.
    #[must_use]
    pub fn next_server_config_of(&self, node: &NodeId) -> ServerConfig {
        let previous = || self.committed_server_config().rolled_back_from(&self.server_config_of(node));
        self.server_rollout.target.clone().unwrap_or_else(previous)
    }

    /// Commits the rollout's target. Without one, all nodes are rolled back, including those that are down.
    pub fn finish_server_rollout(&mut self) {
        if let Some(target) = self.server_rollout.target.take() {
            self.commit_server_config(&target);
        }
        for node in self.server_rollout.nodes.clone().keys() {
            self.assign_server_config(node, &self.next_server_config_of(node));
        }
    }

    /// Makes `config` part of the spec and assigns it to all nodes. This drops the secrets of all other configurations.
    pub fn commit_server_config(&mut self, config: &ServerConfig) {
        self.spec.jetstream = config.jetstream;
        self.spec.server = config.options.clone();
        self.server_rollout =
            ServerConfigRollout { secrets: config.secrets.clone(), ..ServerConfigRollout::default() };
    }

    /// Replaces the server configuration with what the nodes need to open the stores that they wrote under `previous`:
    /// the `jetstream` section, and the store key and cipher of each node.
    pub fn keep_store_settings_of(&mut self, previous: &Self) {
        let store_settings = |config: &ServerConfig| {
            ServerConfig { jetstream: config.jetstream, ..ServerConfig::default() }.rolled_back_from(config)
        };
        self.commit_server_config(&store_settings(&previous.committed_server_config()));
        for (node, config) in &previous.server_rollout.nodes {
            self.assign_server_config(node, &store_settings(config));
        }
    }

    /// Returns the [encryption digest](ResolvedServerOptions::encryption_digest) of every store that may be encrypted.
    #[must_use]
    pub fn store_encryption_digests(&self) -> BTreeSet<String> {
        self.server_configs().filter_map(|config| config.resolve().ok()?.encryption_digest()).collect()
    }
}

/// A node's progress in applying the `server` and `jetstream` sections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServerConfigProgress {
    /// The counter of the signed document from which the node has written its engine's configuration.
    pub counter: u64,
    /// Whether the node's servers have loaded that configuration.
    pub state: ServerConfigState,
}

/// The state of a configuration that a node has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServerConfigState {
    /// A server has yet to start with it or to reload it, which needs no action from the operator.
    Loading,
    /// It takes effect when the engine is restarted.
    RestartNeeded,
    /// All servers of the node have loaded it.
    Applied,
}

/// The result of [`crate::rpc::CheckOptions`] if the node's servers accept the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckOptionsOutput {
    /// The dotted keys of the spec that the node's agent.yaml overrides, such as `server.max_payload`.
    pub overridden: Vec<String>,
    /// The limit for file streams that the configuration means on this node, in bytes.
    pub max_file_bytes: u64,
    /// The same for memory streams.
    pub max_memory_bytes: u64,
}

fn serialize_secrets<S: Serializer>(
    secrets: &BTreeMap<String, Secret>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(secrets.iter().map(|(name, value)| (name, value.expose())))
}

fn deserialize_secrets<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Secret>, D::Error> {
    let secrets = BTreeMap::<String, String>::deserialize(deserializer)?;
    Ok(secrets.into_iter().map(|(name, value)| (name, value.into())).collect())
}

#[cfg(test)]
mod tests;
