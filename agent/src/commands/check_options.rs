//! `forest-agent check-options`: checks whether this node could follow the server configuration on standard input. It
//! changes nothing. morpheus runs it on every node before a rollout.

use std::process::ExitCode;

use forest_core::reason::Reason;
use forest_core::server_config::{CheckOptionsOutput, ConfiguredServer, ServerConfig};

use super::output::print_json;
use super::{CommandResult, ProcessEnv, block_on};
use crate::config::AgentSettings;
use crate::engine::configured_engine;
use crate::engine::server_options::NodeServerOptions;
use crate::fault::Fault;
use crate::steps;

pub(super) fn run(settings: &AgentSettings, environment: &ProcessEnv) -> CommandResult {
    // The parser's own message could quote a secret.
    let config: ServerConfig = serde_json::from_reader(std::io::stdin().lock()).map_err(|_| {
        Fault::new(Reason::ServerOptions, "standard input is not a server configuration")
            .with_remedy("use the same version of morpheus and forest-agent")
    })?;
    if settings.operator.keys.is_empty() {
        let fault =
            Fault::new(Reason::ServerOptions, "this node ignores the spec, because it pins no operator key");
        return Err(fault.with_remedy("pin the key with `forest-agent pin`").into());
    }
    let variables = steps::cached_secrets(settings).map(|cached| cached.env).unwrap_or_default();
    let options = NodeServerOptions::resolve(settings, &config, &variables)?;
    let engine = configured_engine(settings);
    if engine.properties().reads_generated_config {
        // A separate binary for the other servers is downloaded only when one of them is needed.
        let auxiliary = engine.witness_binary(settings, environment.search_path())?.path;
        let auxiliary = if auxiliary.exists() { &auxiliary } else { &settings.engine.binary };
        block_on(futures::future::try_join3(
            options.validate(&settings.engine.binary, ConfiguredServer::Engine),
            options.validate(auxiliary, ConfiguredServer::Ingress),
            options.validate(auxiliary, ConfiguredServer::Witness),
        ))??;
    }
    print_json(&CheckOptionsOutput { overridden: options.overridden });
    Ok(ExitCode::SUCCESS)
}
