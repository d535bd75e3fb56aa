//! The part of the health report that describes the WireGuard tunnel for NimsForest's routes.

use forest_basics::error::ReportedError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One node's end of the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TunnelReport {
    /// The use of the tunnel on this node.
    pub state: TunnelState,
    /// The tunnel's UDP port.
    pub port: u16,
    /// The peers with which this node has shaken hands in the last three minutes.
    pub connected: Vec<String>,
    /// Why the tunnel could not be set up, or `null`.
    pub error: Option<ReportedError>,
}

/// The use of the tunnel on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TunnelState {
    /// `engine.encrypt_routes` is `false`.
    Off,
    /// The node shakes hands with its peers, but does not send its routes through the tunnel yet.
    Preparing,
    /// The routes can use only the tunnel.
    Active,
}

impl TunnelReport {
    /// Returns whether this node has recently shaken hands with `peer`.
    #[must_use]
    pub fn is_connected_to(&self, peer: &str) -> bool {
        self.connected.iter().any(|node| node == peer)
    }
}
