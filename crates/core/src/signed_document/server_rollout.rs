//! Assigns a [`ServerConfig`] to each node: that of the spec, or another one during a rollout.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::id::NodeId;
use forest_basics::secret::Secret;
use serde::{Deserialize, Serialize};

use super::ForestDocument;
use crate::spec::server_config::{ServerConfig, deserialize_secrets, serialize_secrets};

/// The part of the signed document that complements the spec's `server` and `jetstream` sections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerConfigRollout {
    /// The secrets of the spec's `server` section, with the values that were rolled out.
    #[serde(serialize_with = "serialize_secrets", deserialize_with = "deserialize_secrets")]
    secrets: BTreeMap<String, Secret>,
    /// The nodes that an unfinished rollout has given another configuration than the spec's.
    nodes: BTreeMap<NodeId, ServerConfig>,
    /// The configuration that is being rolled out. No node follows it before it is assigned to that node.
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

    /// Returns the [encryption digest](crate::spec::server_config::ResolvedServerOptions::encryption_digest) of every store
    /// that may be encrypted.
    #[must_use]
    pub fn store_encryption_digests(&self) -> BTreeSet<String> {
        self.server_configs().filter_map(|config| config.resolve().ok()?.encryption_digest()).collect()
    }
}
