//! The operator's configuration of a node's servers, on its way from the spec to nats-server. The module is pure.
//!
//! ```text
//!   ServerConfig ──resolve──► ResolvedServerOptions ──for_server──► the options of one server ──► its config file
//!   (signed)                  (typed, with secrets)                            └──► StartOnlyOptions: reload or restart?
//! ```
//!
//! The spec in the signed document holds the configuration that has proved to work. During a rollout,
//! the document assigns a new one to single nodes, so a node that crashes before its turn starts with the old
//! one. Each configuration carries the values of its secrets, so a changed secret also takes a rollout.

mod resolved;
mod scope;
mod syntax;

use std::collections::BTreeMap;

use forest_basics::secret::Secret;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::nats::jetstream_config::JetStreamSection;
use crate::spec::{ForestSpec, ServerOptions};

pub use resolved::{
    DEFAULT_MAX_PAYLOAD, DEFAULT_MAX_PENDING, InvalidServerOptions, NO_LEAF_ADVERTISE, ResolvedServerOptions,
    StartOnlyOptions,
};
pub use scope::{ConfiguredServer, LAME_DUCK_DEFAULTS};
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

pub(crate) fn serialize_secrets<S: Serializer>(
    secrets: &BTreeMap<String, Secret>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(secrets.iter().map(|(name, value)| (name, value.expose())))
}

pub(crate) fn deserialize_secrets<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, Secret>, D::Error> {
    let secrets = BTreeMap::<String, String>::deserialize(deserializer)?;
    Ok(secrets.into_iter().map(|(name, value)| (name, value.into())).collect())
}

#[cfg(test)]
mod tests;
