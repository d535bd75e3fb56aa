//! Tells a node that is down from one that this machine merely cannot query, and chooses the advice for each.
//!
//! A failed request proves nothing about the node: the cause may be a clock, a firewall or this machine's network.
//! Advice that removes or replaces a node must therefore come from [`remedy`], which gives it only if the node's peers
//! confirm that it is down.

use forest_core::health::HealthCheckName;

use crate::transport::probe::{NodeProbeError, NodeProbeResult};

/// What is known about a node whose health report could not be fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeLiveness {
    /// Something responds at the agent's address, but not with the node's health report.
    Responding,
    /// The node's NATS server responds, although its agent does not.
    ServerOnly,
    /// Nothing responds to this machine, but a peer reaches the node.
    SeenByPeers,
    /// Nothing responds, and no peer can confirm that.
    Unconfirmed,
    /// Neither this machine nor any responding peer reaches the node.
    Down,
}

impl NodeLiveness {
    /// Judges `node` from the probes of the whole forest. The node itself need not be among them.
    pub fn of(node: &str, probes: &[NodeProbeResult]) -> Self {
        let own_probe = probes.iter().find(|probe| probe.target.node.as_str() == node);
        match own_probe.map(|probe| (&probe.health, probe.varz.is_ok())) {
            Some((
                Ok(_)
                | Err(
                    NodeProbeError::TlsRejected { .. }
                    | NodeProbeError::NoCertificate { .. }
                    | NodeProbeError::TooLarge { .. }
                    | NodeProbeError::InvalidJson { .. }
                    | NodeProbeError::InvalidReport { .. },
                ),
                _,
            )) => return Self::Responding,
            Some((Err(_), true)) => return Self::ServerOnly,
            _ => {}
        }
        let reports = probes.iter().filter_map(|probe| probe.health.as_ref().ok());
        let peers = reports
            .flat_map(|health| health.report.checks[HealthCheckName::PeersReachable].peers.iter().flatten());
        let is_reached = peers.filter(|peer| peer.node_id == node).map(|peer| peer.tcp || peer.route);
        match is_reached.max() {
            Some(true) => Self::SeenByPeers,
            Some(false) => Self::Down,
            None => Self::Unconfirmed,
        }
    }
}

/// Returns the next step for `node`, whose health report could not be fetched. `probes` covers the whole forest.
pub fn remedy(forest: &str, node: &str, probes: &[NodeProbeResult]) -> String {
    let has_other_key = |probe: &NodeProbeResult| {
        probe.target.node.as_str() == node && matches!(probe.health, Err(NodeProbeError::TlsRejected { .. }))
    };
    match NodeLiveness::of(node, probes) {
        NodeLiveness::Responding if probes.iter().any(has_other_key) => format!(
            "if {node} has lost its key, run `morpheus node repair {forest}`; otherwise check `morpheus logs {forest} {node}`"
        ),
        NodeLiveness::Responding => format!("{node} responds, so check `morpheus logs {forest} {node}`"),
        NodeLiveness::ServerOnly => format!("run `morpheus node repair {forest}`"),
        NodeLiveness::SeenByPeers => format!(
            "its peers reached {node} at their last check, so check the network from this machine; if the node \
             has just stopped, run `morpheus node repair {forest}`, and if it hangs, restart its machine"
        ),
        NodeLiveness::Unconfirmed => format!(
            "run `morpheus node repair {forest}`; if {node} is running, test this machine's network with `morpheus config check`"
        ),
        NodeLiveness::Down => unreachable_node_remedy(forest, node),
    }
}

/// Returns the suggested commands for a node that is known to be down. The warning is unconditional, because the
/// stream health can be late or incomplete.
pub(crate) fn unreachable_node_remedy(forest: &str, node: &str) -> String {
    format!(
        "run `morpheus node repair {forest}`; if the machine is permanently lost, check `morpheus stream list \
         {forest}` first, because offline streams and consumers are lost with it, and then run `morpheus \
         node replace {forest} {node}`"
    )
}
