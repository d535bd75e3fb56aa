//! Plans the next action for a leaving node and for the nodes that remain. Pure.
//!
//! Nothing is removed before its replacement is ready. The witness of the remaining nodes joins the meta group before a
//! voter is removed. Streams are current on other nodes before the engine stops. An engine is peer-removed only after
//! it has stopped, and by another node.

use std::collections::BTreeSet;

use forest_core::cluster_record::{LeavingNode, NodeLeaveStage, SharedClusterRecord};
use forest_core::nats::meta_voters::MetaVoters;
use forest_jetstream::system::MetaGroup;

use crate::membership::plan::{MIN_NODES_WITHOUT_WITNESS, remaining_nodes};

/// Inputs for planning the next action when a node leaves the forest.
#[derive(Debug, Clone, Copy)]
pub struct NodeLeaveInputs<'a> {
    /// Id of this node.
    pub local_node: &'a str,
    /// The nodes of the forest, including the leaving node.
    pub nodes: &'a BTreeSet<String>,
    /// The cluster record from the share, which says which node is leaving.
    pub record: &'a SharedClusterRecord,
    /// Whether `record` and `nodes` were read from the share recently.
    pub is_fresh: bool,
    /// How this node was asked to leave the forest, if it was.
    pub request: Option<NodeLeaveMode>,
    /// The meta group, as reported by its leader.
    pub group: Option<&'a MetaGroup>,
    /// Whether the local engine or ingress server is running.
    pub is_serving: bool,
    /// Whether the leaving node still has a registry entry or has no tombstone yet.
    pub needs_tombstone: bool,
    /// Whether the nodes have a nats-server for a witness, as far as this one shows.
    pub can_run_witness: bool,
}

/// Whether a leave may lose data or the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeLeaveMode {
    Safe,
    Forced,
}

/// The next action in removing a node from the forest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeLeaveAction {
    /// Do nothing, because no node is leaving or another node must act.
    Nothing,
    /// Refuse the request to leave the forest, because leaving would lose data or the quorum.
    Refuse(NodeLeaveRefusal),
    /// Write to the cluster record on the share that this node is leaving.
    Begin,
    /// Wait for a precondition of the node's leave.
    Wait(NodeLeaveWaitReason),
    /// Evacuate the streams, step down if this node is the meta leader, and then record the `stopping` stage.
    Evacuate,
    /// Write to the cluster record that the leaving node's engine has stopped.
    RecordStopped,
    /// Peer-remove the named server from the meta group.
    PeerRemove(String),
    /// Write the named node's tombstone and delete its registry entry.
    WriteTombstone(String),
    /// Clear the leave in progress from the cluster record on the share, because the named node has left.
    ClearLeave(String),
}

/// The precondition that a node's leave from the forest is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, displaydoc::Display)]
pub enum NodeLeaveWaitReason {
    /// The registry and the cluster record must be read again.
    #[displaydoc("waiting to read the registry and the cluster record before leaving")]
    FreshRegistry,
    /// The named node must finish joining or leaving.
    #[displaydoc("waiting for {0} to finish joining or leaving")]
    OtherNode(String),
    /// The meta group must elect a leader.
    #[displaydoc("waiting for a meta leader")]
    MetaLeader,
    /// More meta group voters must be reachable before the node can leave.
    #[displaydoc("waiting for the remaining servers to have a quorum")]
    Quorum,
    /// A witness on one of the remaining nodes must join the meta group.
    #[displaydoc("waiting for a remaining node to add a witness to the meta group")]
    ReplacementWitness,
    /// The named witness on this node must be removed.
    #[displaydoc("waiting for witness {0} to be removed from the meta group")]
    LocalWitnessRemoval(String),
    /// The local engine must stop before this node is removed from the forest.
    #[displaydoc("waiting for the engine to finish lame duck mode and stop")]
    EngineStop,
    /// A remaining node must peer-remove this node.
    #[displaydoc("waiting for a remaining node to remove this node from the meta group and the registry")]
    PeerRemoval,
}

/// The reason that a node cannot leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeLeaveRefusal {
    /// The node cannot leave because it is the last node of the forest.
    LastNode,
    /// The remaining nodes need a witness, and have no nats-server for it.
    NoWitness,
    /// Too few reachable voters would remain for a quorum.
    NoQuorum {
        /// Number of reachable meta group voters that would remain after the leave.
        reachable: usize,
        /// Total number of meta group voters that would remain after the leave.
        total: usize,
        /// The remaining nodes that are unreachable or not current.
        unreachable: Vec<String>,
    },
}

/// Returns the action that this node takes next in the procedure for leaving the forest.
#[must_use]
pub fn next_leave_action(inputs: &NodeLeaveInputs<'_>) -> NodeLeaveAction {
    match &inputs.record.leaving {
        None => plan_begin(inputs),
        Some(leaving) if leaving.node == inputs.local_node => plan_own_leave(inputs, leaving),
        Some(leaving) => match plan_peer_removal(inputs, leaving) {
            NodeLeaveAction::Nothing if inputs.request.is_some() => {
                NodeLeaveAction::Wait(NodeLeaveWaitReason::OtherNode(leaving.node.clone()))
            }
            action => action,
        },
    }
}

fn plan_begin(inputs: &NodeLeaveInputs<'_>) -> NodeLeaveAction {
    let Some(mode) = inputs.request else {
        return NodeLeaveAction::Nothing;
    };
    if !inputs.is_fresh {
        return NodeLeaveAction::Wait(NodeLeaveWaitReason::FreshRegistry);
    }
    if let Some(slot) = inputs.record.join_slots.first() {
        return NodeLeaveAction::Wait(NodeLeaveWaitReason::OtherNode(slot.node.clone()));
    }
    match check_refusal(inputs, &other_nodes(inputs)) {
        Some(refusal) if mode == NodeLeaveMode::Safe => NodeLeaveAction::Refuse(refusal),
        _ => NodeLeaveAction::Begin,
    }
}

fn other_nodes(inputs: &NodeLeaveInputs<'_>) -> BTreeSet<String> {
    inputs.nodes.iter().filter(|node| *node != inputs.local_node).cloned().collect()
}

/// Returns the reason why the nodes in `remaining` could not continue alone, based on the meta group's state.
#[must_use]
pub fn check_refusal(inputs: &NodeLeaveInputs<'_>, remaining: &BTreeSet<String>) -> Option<NodeLeaveRefusal> {
    if remaining.is_empty() {
        return Some(NodeLeaveRefusal::LastNode);
    }
    if remaining.len() < MIN_NODES_WITHOUT_WITNESS && !inputs.can_run_witness {
        return Some(NodeLeaveRefusal::NoWitness);
    }
    let (current_nodes, unreachable): (Vec<&String>, Vec<&String>) =
        remaining.iter().partition(|node| inputs.group.is_some_and(|group| group.has_current_member(node)));
    let witness = usize::from(remaining.len() < MIN_NODES_WITHOUT_WITNESS);
    let reachable = current_nodes.len() + if current_nodes.is_empty() { 0 } else { witness };
    let total = remaining.len() + witness;
    // The leaving node counts as a voter until it is peer-removed.
    let voters = MetaVoters { up: reachable, total: total + 1 };
    if voters.has_quorum() {
        return None;
    }

    Some(NodeLeaveRefusal::NoQuorum {
        reachable,
        total,
        unreachable: unreachable.into_iter().cloned().collect(),
    })
}

fn plan_own_leave(inputs: &NodeLeaveInputs<'_>, leaving: &LeavingNode) -> NodeLeaveAction {
    let remaining = remaining_nodes(inputs.nodes, inputs.record);
    match leaving.stage {
        NodeLeaveStage::Moving if inputs.is_fresh => plan_moving_stage(inputs, leaving, &remaining),
        NodeLeaveStage::Moving => NodeLeaveAction::Wait(NodeLeaveWaitReason::FreshRegistry),
        NodeLeaveStage::Stopping | NodeLeaveStage::Stopped if inputs.is_serving => {
            NodeLeaveAction::Wait(NodeLeaveWaitReason::EngineStop)
        }
        NodeLeaveStage::Stopping => NodeLeaveAction::RecordStopped,
        // A forced leave may leave no node that is able to remove this one, so it writes its own tombstone.
        NodeLeaveStage::Stopped
            if inputs.is_fresh && inputs.needs_tombstone && must_write_own_tombstone(inputs, &remaining) =>
        {
            NodeLeaveAction::WriteTombstone(leaving.node.clone())
        }
        NodeLeaveStage::Stopped if inputs.is_fresh && remaining.is_empty() => {
            NodeLeaveAction::ClearLeave(leaving.node.clone())
        }
        NodeLeaveStage::Stopped => NodeLeaveAction::Wait(NodeLeaveWaitReason::PeerRemoval),
    }
}

fn must_write_own_tombstone(inputs: &NodeLeaveInputs<'_>, remaining: &BTreeSet<String>) -> bool {
    remaining.is_empty() || inputs.request == Some(NodeLeaveMode::Forced)
}

fn plan_moving_stage(
    inputs: &NodeLeaveInputs<'_>,
    leaving: &LeavingNode,
    remaining: &BTreeSet<String>,
) -> NodeLeaveAction {
    let force = inputs.request == Some(NodeLeaveMode::Forced);
    if force && (inputs.group.is_none() || check_refusal(inputs, remaining).is_some()) {
        return NodeLeaveAction::Evacuate;
    }
    let Some(group) = inputs.group else { return NodeLeaveAction::Wait(NodeLeaveWaitReason::MetaLeader) };
    if !has_enough_voters(inputs, group, remaining) {
        return NodeLeaveAction::Wait(NodeLeaveWaitReason::ReplacementWitness);
    }
    let hosted = inputs.record.witness.as_ref().filter(|assignment| assignment.node == leaving.node);
    if let Some(assignment) = leaving.witness.as_ref().or(hosted) {
        return NodeLeaveAction::Wait(NodeLeaveWaitReason::LocalWitnessRemoval(assignment.name.clone()));
    }
    NodeLeaveAction::Evacuate
}

/// Returns whether the remaining nodes have enough meta group voters after a leave. Fewer than three nodes need a
/// current witness on one of them. A revoked or dead node must be removable even if they cannot run one.
fn has_enough_voters(inputs: &NodeLeaveInputs<'_>, group: &MetaGroup, remaining: &BTreeSet<String>) -> bool {
    let remaining_witness =
        inputs.record.witness.as_ref().filter(|assignment| remaining.contains(&assignment.node));
    remaining.len() >= MIN_NODES_WITHOUT_WITNESS
        || !inputs.can_run_witness
        || remaining_witness.is_some_and(|assignment| group.has_current_member(&assignment.name))
}

/// Returns the next action for a remaining node once the leaving node's engine has stopped.
fn plan_peer_removal(inputs: &NodeLeaveInputs<'_>, leaving: &LeavingNode) -> NodeLeaveAction {
    let NodeLeaveInputs { local_node, record, .. } = inputs;
    let remaining = remaining_nodes(inputs.nodes, record);
    if !inputs.is_fresh || leaving.stage != NodeLeaveStage::Stopped {
        return NodeLeaveAction::Nothing;
    }
    let Some(group) = inputs.group else {
        return NodeLeaveAction::Nothing;
    };

    if !is_removal_coordinator(local_node, record, group, &remaining) {
        return NodeLeaveAction::Nothing;
    }
    if !has_enough_voters(inputs, group, &remaining) {
        return NodeLeaveAction::Wait(NodeLeaveWaitReason::ReplacementWitness);
    }

    let leaving_witness = record.witness.as_ref().filter(|assignment| assignment.node == leaving.node);
    let names = [&leaving.node]
        .into_iter()
        .chain(leaving.witness.iter().chain(leaving_witness).map(|assignment| &assignment.name));
    // Do not remove a replacement server that another node runs under the same name.
    let is_replacement = |name: &str| {
        record
            .witness
            .as_ref()
            .is_some_and(|assignment| assignment.name == name && assignment.node != leaving.node)
    };

    let mut voters = names.filter(|name| group.has_member(name) && !is_replacement(name));
    match voters.next() {
        Some(name) => NodeLeaveAction::PeerRemove(name.clone()),
        None if inputs.needs_tombstone => NodeLeaveAction::WriteTombstone(leaving.node.clone()),
        None => NodeLeaveAction::ClearLeave(leaving.node.clone()),
    }
}

/// Returns whether this node peer-removes the leaving node. That is the meta leader's node, or the host of the witness
/// if the witness leads, or otherwise the first remaining node that is current.
fn is_removal_coordinator(
    local_node: &str,
    record: &SharedClusterRecord,
    group: &MetaGroup,
    remaining: &BTreeSet<String>,
) -> bool {
    let leading_witness = record.witness.as_ref().filter(|assignment| assignment.name == group.leader);
    remaining
        .get(&group.leader)
        .or_else(|| remaining.get(&leading_witness?.node))
        .or_else(|| remaining.iter().find(|node| group.has_current_member(node)))
        .is_some_and(|coordinator| coordinator == local_node)
}

#[cfg(test)]
mod tests;
