//! Tells a node that is down from one that the observer merely cannot query.
//!
//! A failed request proves nothing about the node: the cause may be a clock, a firewall or the observer's network. A node
//! is therefore removed as dead, and its replacement is advised, only if its peers confirm that it is down.

use crate::health::HealthReport;

/// The result of asking one node for its health.
#[derive(Debug, Clone, Copy)]
pub enum NodeObservation<'a> {
    /// The agent returned this report.
    Reported(&'a HealthReport),
    /// Something responds at the agent's address, but not with a report that could be authenticated and read.
    Unverified,
    /// The node's server responds, but its agent does not.
    ServerOnly,
    /// Nothing responds.
    Silent,
}

impl<'a> From<Option<&'a HealthReport>> for NodeObservation<'a> {
    fn from(report: Option<&'a HealthReport>) -> Self {
        report.map_or(Self::Silent, Self::Reported)
    }
}

impl<'a> NodeObservation<'a> {
    /// Returns the report of the agent, if there is one.
    #[must_use]
    pub fn report(self) -> Option<&'a HealthReport> {
        match self {
            Self::Reported(report) => Some(report),
            Self::Unverified | Self::ServerOnly | Self::Silent => None,
        }
    }
}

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
