//! The operator's options for this node's servers: the `server` and `jetstream` sections of the signed spec, overridden
//! by those of agent.yaml.
//!
//! A supervisor can restart a server at any time, from whatever configuration file is on disk. Each file therefore
//! describes its own options in comments, which the pre-start hook reads. The hook's record of them decides later whether
//! the process can reload another configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::version::NatsVersion;
use forest_core::nats::jetstream_config::JetStreamSection;
use forest_core::signed_document::EngineVariable;
use forest_core::spec::server_config::{
    ConfiguredServer, InvalidServerOptions, ResolvedServerOptions, ServerConfig, StartOnlyOptions,
    mask_secrets,
};
use serde_json::{Map, Value};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::config_comments::{
    JETSTREAM_COMMENT, START_OPTIONS_COMMENT, from_comment, to_comment,
};
use crate::servers::engine::store::encryption;
use crate::servers::engine::{EngineProperties, launch_options};

/// The options that are in effect on this node. The type has no `Debug`, because it contains secrets.
#[derive(Clone, Default)]
pub struct NodeServerOptions {
    /// The options of all servers.
    pub options: ResolvedServerOptions,
    /// The options of each account, by name. The map is empty if the forest's clients are in `$G`.
    pub accounts: BTreeMap<String, Map<String, Value>>,
    /// The `jetstream` section of the spec, without that of agent.yaml.
    jetstream: JetStreamSection,
    /// The dotted keys of the spec that agent.yaml overrides.
    pub overridden: Vec<String>,
    pub(super) secrets: Vec<Secret>,
    /// The version of the binary that is to start with these options, if it is known.
    pub(super) version: Option<NatsVersion>,
}

/// Returns the dotted keys of the limits that agent.yaml sets, among those that a remedy may advise raising in the spec.
pub fn overridden_limits(settings: &AgentSettings) -> Vec<String> {
    let engine = &settings.engine;
    let limits = [
        ("jetstream.max_file_store", engine.jetstream.max_file_store.is_some()),
        ("jetstream.max_memory_store", engine.jetstream.max_memory_store.is_some()),
        ("server.max_connections", engine.options.0.contains_key("max_connections")),
    ];
    limits.into_iter().filter(|(_, is_set)| *is_set).map(|(key, _)| key.to_owned()).collect()
}

impl NodeServerOptions {
    /// Combines the `signed` configuration with agent.yaml, whose secrets are the engine's or the forest's `variables`.
    /// Blocks, but writes nothing.
    ///
    /// # Errors
    /// Fails with `server_options` if a secret is missing or options contradict each other, and with `store_encryption` if
    /// the engine could not read its store or would encrypt only a part of it.
    pub fn resolve(
        settings: &AgentSettings,
        signed: &ServerConfig,
        variables: &BTreeMap<String, EngineVariable>,
    ) -> Result<Self, Fault> {
        let engine = &settings.engine;
        let jetstream = signed.jetstream;
        let mut overridden = jetstream.keys_overridden_by(engine.jetstream);
        // A server that repairs the store must behave like the embedded server that it stands in for, which takes no options.
        if !EngineProperties::of(settings).reads_generated_config {
            return Ok(Self { overridden, ..Self::default() });
        }

        let to_fault = |err: InvalidServerOptions| Fault::new(Reason::ServerOptions, err.to_string());
        let local_names = engine.options.secret_names();
        let mut local_secrets = BTreeMap::new();
        if !local_names.is_empty() {
            // A variable that the operator has unset is missing, and must not become an empty key or password.
            for (name, variable) in variables {
                if let EngineVariable::Set(value) = variable {
                    local_secrets.insert(name.clone(), value.clone());
                }
            }
            local_secrets.extend(launch_options::resolve_env(settings, Some(variables))?);
            local_secrets.retain(|name, _| local_names.contains(name.as_str()));
        }

        let local = ResolvedServerOptions::new(&engine.options, &local_secrets).map_err(to_fault)?;
        let shared = signed.resolve().map_err(to_fault)?;
        let is_overridden =
            |name: &&str| shared.get(name).is_some_and(|value| Some(value) != local.get(name));
        overridden.extend(local.names().filter(is_overridden).map(|name| format!("server.{name}")));

        // morpheus checks a signed key against the streams of the whole forest, and a node that has got one must keep it.
        if local.encryption_digest().is_some() && shared.encryption_digest().is_none() {
            encryption::require_no_plain_streams(settings)?;
        }

        let options = shared.overridden_by(local);
        options.check_consistency().map_err(to_fault)?;
        encryption::require_readable(settings, options.encryption_digest().as_deref())?;
        let secrets = local_secrets.into_values().chain(signed.secrets.values().cloned()).collect();
        Ok(Self { options, accounts: BTreeMap::new(), jetstream, overridden, secrets, version: None })
    }

    /// Returns these options for a forest that has `accounts`.
    pub fn with_accounts(self, accounts: BTreeMap<String, Map<String, Value>>) -> Self {
        Self { accounts, ..self }
    }

    /// Returns these options for a binary of this `version`.
    pub fn with_version(self, version: Option<NatsVersion>) -> Self {
        Self { version, ..self }
    }

    /// Returns the JetStream domain of the engines.
    pub fn jetstream_domain(&self) -> Option<&str> {
        self.options.get("jetstream.domain")?.as_str()
    }

    /// Masks the secrets of these options in a fault that quotes nats-server.
    pub fn redact(&self, mut fault: Fault) -> Fault {
        fault.message = mask_secrets(&fault.message, self.secrets.iter());
        fault
    }

    /// Returns the comment lines for the configuration of `server`, which gets `options`.
    pub(super) fn comments(&self, server: ConfiguredServer, options: &ResolvedServerOptions) -> Vec<String> {
        let mut comments = Vec::new();
        if server == ConfiguredServer::Engine {
            comments.extend(to_comment(JETSTREAM_COMMENT, &self.jetstream));
        }
        comments.extend(to_comment(START_OPTIONS_COMMENT, &options.start_only()));
        comments
    }
}

impl AgentStateFileContents for StartOnlyOptions {
    const KIND: StateFileKind = StateFileKind::LoadedServerOptions;
}

/// The record of the start-only options that a server's latest process has loaded. It exists only if there are any.
pub struct LoadedServerOptionsFile(AgentStateFile<StartOnlyOptions>);

impl LoadedServerOptionsFile {
    /// Returns the record of the server whose configuration file is `config_path`.
    pub fn new(settings: &AgentSettings, config_path: &Path) -> Self {
        Self(AgentStateFile::new(settings).with_path(config_path.with_extension("options.json")))
    }

    /// Returns the dotted names of the options that keep the process from reloading the configuration `config`.
    pub fn changes_to(&self, config: &str) -> BTreeSet<String> {
        self.0.read().unwrap_or_default().changes_to(&from_comment(START_OPTIONS_COMMENT, config))
    }

    /// Records that the process has loaded the configuration `config`.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be written.
    pub fn record(&self, config: &str) -> Result<(), Fault> {
        let options: StartOnlyOptions = from_comment(START_OPTIONS_COMMENT, config);
        if options != StartOnlyOptions::default() {
            self.0.write(&options)
        } else if self.0.path().exists() {
            self.0.remove()
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use forest_core::spec::ForestSpec;

    use super::*;

    #[test]
    fn agent_yaml_overrides_single_options_of_the_spec_and_takes_secrets_from_the_engines_variables() {
        let text = "{ forest_id: f, node_id: n, engine: { data_dir: /nowhere, env: { KEY: canary } }, \
            jetstream: { sync: 5s }, server: { max_conn: 50, jetstream: { key: '${KEY}' } } }";
        let settings = AgentSettings::parse(text, Path::new("agent.yaml")).unwrap();
        let spec = "{ name: f, jetstream: { sync: 9s }, server: { max_connections: 90, jetstream: { strict: true } } }";
        let spec = ForestSpec::parse(spec).unwrap();
        let signed =
            ServerConfig { jetstream: spec.jetstream, options: spec.server, secrets: BTreeMap::new() };

        let node = NodeServerOptions::resolve(&settings, &signed, &BTreeMap::new()).unwrap();

        assert_eq!(node.overridden, ["jetstream.sync", "server.max_connections"]);
        assert_eq!(node.options.number("max_connections"), Some(50));
        assert_eq!(node.options.lines(Some("jetstream")), [r#""key": "canary""#, r#""strict": true"#]);
        assert_eq!(node.redact(Fault::new(Reason::EngineConfigRefused, "bad canary")).message, "bad ***");
    }
}
