//! Assembles the input of the diagnosis from what this node knows, for the page, the metrics and the notifications.

use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::diagnosis::{ForestState, NodeState};
use forest_core::health::HealthReport;

use crate::node::{AcceptedDocument, NodeStatus};

/// Number of nodes that watch the forest. With all of them, the requests would grow with the square of its size.
const WATCHING_NODES: usize = 3;

/// Returns whether this node is one of those that regularly ask all others for their health.
pub(super) fn is_watching(node_status: &NodeStatus) -> bool {
    let earlier = node_status.peers().filter(|peer| {
        peer.has_route && !peer.is_down() && peer.node.as_str() < node_status.agent.node.as_str()
    });
    earlier.count() < WATCHING_NODES
}

/// Returns the state of the forest, given each node's name and its report if it has responded.
pub(super) fn forest_state<'a>(
    node_status: &'a NodeStatus,
    responses: impl Iterator<Item = (&'a str, Option<&'a HealthReport>)>,
) -> ForestState<'a> {
    let nodes = responses.map(|(name, report)| NodeState::new(name, report.into())).collect();
    let document = node_status.cluster.signed_document.as_ref().map(AcceptedDocument::content);
    let is_unfinished = document.is_some_and(|document| document.unfinished_operations().next().is_some());
    let provider = node_status.authorized_spec().and_then(|spec| spec.provider);
    ForestState {
        document,
        hosts: document.map(NodeHosts::of).unwrap_or_default(),
        is_command_running: is_unfinished && !node_status.cluster.has_interrupted_operation,
        observer: node_status.agent.node.as_str(),
        ..ForestState::new(node_status.agent.forest.as_str(), provider, nodes)
    }
}
