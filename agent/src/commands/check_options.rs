//! Checks whether this node could follow a server configuration. morpheus asks every node before a rollout.

use forest_core::spec::server_config::{CheckOptionsOutput, ServerConfig};

use super::{CommandResult, try_block_on};
use crate::config::AgentSettings;
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::store::options::JetStreamStoreOptions;
use crate::servers::engine::{configured_engine, nats_server};
use crate::share;

pub(super) fn perform(settings: &AgentSettings, config: &ServerConfig) -> CommandResult<CheckOptionsOutput> {
    let variables = share::cached_forest_state(settings).map(|cached| cached.env).unwrap_or_default();
    let options = NodeServerOptions::resolve(settings, config, &variables)?;

    let engine = configured_engine(settings);
    if engine.properties().reads_generated_config {
        try_block_on(nats_server::check_options(&options, &settings.engine.binary))?;
    }

    let store =
        JetStreamStoreOptions::for_section(settings, &settings.engine.jetstream.or(config.jetstream))?;
    Ok(CheckOptionsOutput {
        overridden: options.overridden,
        max_file_bytes: store.max_file,
        max_memory_bytes: store.max_memory,
    })
}
