//! The fixed facts about an engine on which other modules base their decisions.
//!
//! Each field names one property. If new code depends on a difference that no field describes, add a field for it
//! instead of using one that happens to have the right values.

use std::time::Duration;

use crate::config::AgentSettings;
use crate::servers::engine::configured_engine;

/// What an [`super::Engine`] supports and requires.
#[derive(Debug)]
pub struct EngineProperties {
    /// The engine's name in configuration files and reports. It is for output, and must not be compared.
    pub name: &'static str,
    /// The engine's name in a sentence.
    pub display_name: &'static str,
    /// Whether the binary is a nats-server that reads the configuration that the agent generates. The agent then
    /// chooses the server's name, limits and expected voters, and can validate and reload the configuration.
    pub reads_generated_config: bool,
    /// Whether the engine has an application that runs on one node at a time, and is held on the others.
    pub has_standby_server: bool,
    /// Whether the server has a user in the system account. Without one, system requests need another local server.
    pub has_system_user: bool,
    /// Whether routes can use TLS with pinned keys. This applies to every server in the engine's cluster.
    pub secures_routes: bool,
    /// Whether the server has placement tags, with which streams can be directed away from a node.
    pub has_placement_tags: bool,
    /// Whether the server listens on `listen.client`. Otherwise it picks a random port on all addresses and reports it
    /// in `/varz`, and the agent proxies `listen.client` to that port.
    pub has_fixed_client_port: bool,
    /// The subjects on which the agents coordinate, and that no external client may use.
    pub internal_subjects: &'static [&'static str],
    /// Time for which a restarted engine must stay healthy before the restart counts as successful, unless it shows that its
    /// start has ended.
    pub stabilization_delay: Duration,
    /// The streams that only the node that runs the engine may move or scale, because it must stop the engine to do so.
    pub self_managed_streams: &'static [&'static str],
}

impl EngineProperties {
    /// Returns the properties of the engine that agent.yaml selects.
    pub fn of(settings: &AgentSettings) -> &'static Self {
        configured_engine(settings).properties()
    }
}
