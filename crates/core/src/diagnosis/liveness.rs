//! Tells a node that is down from one that the observer merely cannot query.
//!
//! A failed request proves nothing about the node: the cause may be a clock, a firewall or the observer's network. A node
//! is therefore removed as dead, and its replacement is advised, only if its peers confirm that it is down.

use super::NodeObservation;
use crate::health::HealthReport;

/// The strongest sign of life of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeLiveness {
    /// Something responds at the agent's address.
    Responding,
    /// The node's NATS server responds, although its agent does not.
    ServerOnly,
    /// Nothing responds to the observer, but a peer reaches the node.
    SeenByPeers,
    /// Nothing responds, and no peer can confirm that.
    Unconfirmed,
    /// Neither the observer nor any responding peer reaches the node.
    Down,
}

impl NodeLiveness {
    /// Judges `node` from its own `observation` and the `reports` of the whole forest.
    pub fn of<'a>(
        node: &str,
        observation: NodeObservation<'_>,
        reports: impl Iterator<Item = &'a HealthReport>,
    ) -> Self {
        let sightings = reports.flat_map(HealthReport::peers).filter(|peer| peer.node_id == node);
        match (observation, sightings.map(|peer| peer.tcp || peer.route).max()) {
            (NodeObservation::Reported(_) | NodeObservation::Unverified, _) => Self::Responding,
            (NodeObservation::ServerOnly, _) => Self::ServerOnly,
            (NodeObservation::Silent, Some(true)) => Self::SeenByPeers,
            (NodeObservation::Silent, Some(false)) => Self::Down,
            (NodeObservation::Silent, None) => Self::Unconfirmed,
        }
    }
}
