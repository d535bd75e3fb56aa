//! The name and the monitoring address of a node's ingress server.

use std::net::{Ipv4Addr, SocketAddr};

use forest_core::id::NodeId;

use crate::config::AgentSettings;
use crate::engine::EngineProperties;

/// The ingress server's monitoring port. It is fixed, like the ports of NimsForest.
const MONITOR_PORT: u16 = 8224;

/// Returns the loopback address of the ingress server's monitoring port. It has one only if the agent cannot ask it
/// through the engine's system account.
pub fn ingress_monitor_address(settings: &AgentSettings) -> Option<SocketAddr> {
    (!EngineProperties::of(settings).has_system_user).then(|| (Ipv4Addr::LOCALHOST, MONITOR_PORT).into())
}

/// Returns the server name of a node's ingress server, the nats-server that accepts external clients.
pub fn ingress_server_name(node: &NodeId) -> String {
    format!("{INGRESS_NAME_PREFIX}{node}")
}

/// The text that precedes the node id in the name of an ingress server.
pub const INGRESS_NAME_PREFIX: &str = "i-";
