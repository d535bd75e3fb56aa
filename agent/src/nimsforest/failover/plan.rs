//! Chooses this node's next action, so that NimsForest runs on exactly one node of the forest. This module does no I/O.
//!
//! ```text
//!  held ──► acquire the lease ──► prepare: clean up, move replicas ──► release NimsForest ──► supervise it
//!    ▲                               ▲                                          │
//!    └── release the lease ◄─────────┴───── NimsForest exited or must stop ◄────┘
//! ```
//!
//! The rules prevent the conditions under which NimsForest crashes or loses messages:
//!
//! - It never starts while another instance runs, or on a node that is not a current member of the meta group.
//! - It starts only after its old consumers have been deleted, and its streams have leaders.
//! - Only the lease holder deletes consumers or changes replicas.
//! - No stream loses a replica while NimsForest runs, and the streams that it writes to gain none.
//! - `decomposer` is never deleted, and no server is peer-removed.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::nats::meta_voters::MetaVoters;
pub use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_jetstream::mover::{ReplicaCountGoal, ReplicaGoal, ReplicaGoals};
use forest_jetstream::system::MetaGroup;

use super::lease::stream::LEASE_STREAM;
use super::lease::{LEASE_TTL, LeaderLease, LeaderLeaseState};
use crate::nimsforest::streams::{HUMUS, NIMSFOREST_STREAMS, NimsforestStreamAndConsumerState, SOIL};
use crate::placement::stream_status::StreamStatus;

/// Number of failed starts of NimsForest after which another node takes over.
pub const MAX_FAILED_STARTS: u32 = 6;
/// Time after a lease's expiry during which only the preferred successor acquires it.
const SUCCESSOR_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The streams that NimsForest writes to.
const OUTPUT_STREAMS: [&str; 2] = [HUMUS, SOIL];
/// The most replicas that a stream can have. A replica is certain to reach a node only if every node gets one.
const MAX_REPLICAS: usize = 5;

/// The state of the process that serves the node's JetStream store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunningEngineKind {
    /// No server responds on this node.
    Nothing,
    /// The server responds, and NimsForest's application has not been released.
    Standby,
    /// NimsForest has been released.
    Nimsforest,
}

/// Inputs for deciding this node's next NimsForest failover action.
#[derive(Debug, Clone, Copy)]
pub struct FailoverInputs<'a> {
    /// Name of this node.
    pub local_node: &'a str,
    /// All nodes of the forest except one that is leaving.
    pub nodes: &'a BTreeSet<String>,
    /// The leaving node, while it may still hold data that must be moved.
    pub leaving_node: Option<&'a str>,
    /// The state of the engine process on this node.
    pub process: RunningEngineKind,
    /// State of the leader lease, which says which node may run NimsForest.
    pub lease_state: &'a LeaderLeaseState,
    /// NimsForest's leader lease as it was last read.
    pub lease: Option<&'a LeaderLease>,
    /// Time for which the lease has been unchanged.
    pub lease_age: Duration,
    /// The node to which the operator has asked to move NimsForest.
    pub promote_target: Option<&'a str>,
    /// The meta group, as reported by its leader.
    pub group: Option<&'a MetaGroup>,
    /// Nodes that this agent has found to be down or shutting down. They do not count as current, whatever `group` says,
    /// because the meta leader reports a silent server as current for more than ten seconds.
    pub down_nodes: &'a BTreeSet<String>,
    /// NimsForest's streams and consumers, and the leader lease stream. Other nodes than the lease holder query them
    /// only to choose a successor.
    pub contents: Option<&'a NimsforestStreamAndConsumerState>,
    /// Whether NimsForest has finished its start on this node. An election before that would make its trees fail.
    pub has_started: bool,
    /// A node that must [become meta leader once](super::pending_leaders).
    pub pending_meta_leader: Option<&'a str>,
    /// Number of consecutive failed runs of NimsForest on this node.
    pub failed_starts: u32,
    /// Whether a planned stop of NimsForest should still wait for meta leadership to move away.
    pub awaits_leader_transfer: bool,
    /// Whether a start of NimsForest should still wait for its streams to be scaled up.
    pub awaits_scale_up: bool,
    /// Whether NimsForest was last started without a scale-up that was due, so that another stop would not help.
    pub has_scale_up_failed: bool,
    /// Whether an operation on NimsForest's streams keeps it stopped.
    pub is_suspended: bool,
    /// Whether this node's agent has been asked to stop.
    pub is_shutting_down: bool,
}

/// The next NimsForest failover action on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NimsforestFailoverAction {
    /// No failover action is needed.
    Idle,
    /// Wait for a condition that resolves on its own or depends on another node.
    Wait(FailoverWaitReason),
    /// Acquire the leader lease, which allows this node to run NimsForest.
    AcquireLease,
    /// Stop NimsForest and replace it with a held one.
    Stop(NimsforestStopReason),
    /// Release NimsForest's leader lease to the named successor.
    ReleaseLease(String),
    /// Create NimsForest's streams with this number of replicas.
    CreateStreams(usize),
    /// Delete the JetStream consumers left by previous runs of NimsForest.
    DeleteOldConsumers,
    /// Transfer meta leadership to the named server.
    TransferMetaLeader(String),
    /// Take streams one step towards these goals.
    MoveReplicas(ReplicaGoals),
    /// Release NimsForest on this node.
    Start,
    /// Let the agent finish its shutdown, because there is no lease that it can hand over.
    FinishShutdown,
}

/// The reason that NimsForest failover is waiting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailoverWaitReason {
    /// NimsForest's leader lease or the state of its streams cannot be read.
    StateUnknown,
    /// The named node runs NimsForest or is about to.
    ActiveElsewhere(String),
    /// The named holder of NimsForest's leader lease is unresponsive, and there is no automatic failover with fewer
    /// than three nodes.
    HolderUnresponsive(String),
    /// An operation on NimsForest's streams keeps it stopped.
    Suspended,
    /// The server on this node does not respond yet.
    StandbyStarting,
    /// This node is not a current member of the meta group, or the meta group has no leader.
    MetaGroup,
    /// The named node should acquire NimsForest's leader lease instead of this node.
    PreferredNode(String),
    /// Streams and consumers that are only in this server's memory must move before it stops.
    MemoryStateMove,
    /// The named stream has no leader, has a lagging replica, or is being changed.
    StreamUnsettled(String),
    /// NimsForest's `decomposer` consumer has no leader, or a subscriber is still bound to it.
    DecomposerBound,
    /// No other node is current in the meta group.
    NoPeerAvailable,
    /// The witness is still in the meta group. A replica placed on it would be lost when it is removed.
    WitnessRemoval,
}

/// The reason for stopping NimsForest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NimsforestStopReason {
    /// NimsForest's leader lease was not renewed in time.
    LeaseExpired,
    /// NimsForest's leader lease is unknown, or this node does not hold it.
    LeaseNotHeld,
    /// The named node holds NimsForest's leader lease.
    LeaseHeldByOther(String),
    /// NimsForest is being moved, in a planned switchover, to the named node.
    Switchover(String),
    /// The replicas of its streams must change in a way that loses messages while NimsForest runs.
    ReplicaChange,
}

/// Returns the next NimsForest failover action for this node.
#[must_use]
pub fn next_failover_action(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    let mut group = inputs.group.cloned();
    for member in group.iter_mut().flat_map(|group| &mut group.members) {
        member.current &= !inputs.down_nodes.contains(&member.name);
    }
    let inputs = &FailoverInputs { group: group.as_ref(), ..*inputs };

    let action = match plan_for_lease_state(inputs) {
        stop @ NimsforestFailoverAction::Stop(
            NimsforestStopReason::LeaseExpired
            | NimsforestStopReason::LeaseNotHeld
            | NimsforestStopReason::LeaseHeldByOther(_),
        ) => stop,
        _ if inputs.is_shutting_down => plan_shutdown(inputs),
        action => action,
    };

    let is_planned_stop = matches!(
        action,
        NimsforestFailoverAction::Stop(
            NimsforestStopReason::Switchover(_) | NimsforestStopReason::ReplicaChange
        )
    );
    if is_planned_stop
        && inputs.awaits_leader_transfer
        && let Some(transfer) = give_up_meta_leadership(inputs)
    {
        return transfer;
    }
    action
}

/// Returns the transfer of meta leadership off this node, if it has it and a peer could take it.
fn give_up_meta_leadership(inputs: &FailoverInputs<'_>) -> Option<NimsforestFailoverAction> {
    inputs.group.filter(|group| group.leader == inputs.local_node)?;
    let peer = current_peers(inputs).min_by_key(|node| Some(node.as_str()) == inputs.promote_target)?;
    Some(NimsforestFailoverAction::TransferMetaLeader(peer.clone()))
}

/// Returns the action of an active node whose streams are in order. It keeps meta leadership elsewhere, so that neither its
/// death nor its stop needs an election for that.
fn place_meta_leader(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    let transfer = match inputs.pending_meta_leader {
        _ if !inputs.has_started => None,
        Some(node) => Some(NimsforestFailoverAction::TransferMetaLeader(node.to_owned())),
        None => give_up_meta_leadership(inputs),
    };
    transfer.unwrap_or(NimsforestFailoverAction::Idle)
}

/// Returns the action of a node whose agent is shutting down. The holder switches over if the other nodes have a quorum
/// without it. It releases the lease through the held process that follows NimsForest.
fn plan_shutdown(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    let is_held = *inputs.lease_state == LeaderLeaseState::Held;
    // The lease still names this node after a release that failed.
    let is_own = *inputs.lease_state == LeaderLeaseState::Available
        && inputs.lease.is_some_and(|lease| lease.holder == inputs.local_node);
    let is_quorum = |up| MetaVoters { up, total: inputs.nodes.len() }.has_quorum();
    let is_live_peer = |node: &&String| *node != inputs.local_node && !inputs.down_nodes.contains(*node);
    if !(is_held || is_own) || !is_quorum(inputs.nodes.iter().filter(is_live_peer).count()) {
        return NimsforestFailoverAction::FinishShutdown;
    }

    let successor = if is_quorum(current_peers(inputs).count()) {
        preferred_successor(inputs, inputs.local_node).cloned()
    } else {
        None
    };
    match (inputs.process, successor) {
        (RunningEngineKind::Nimsforest, Some(successor)) if is_held => {
            NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover(successor))
        }
        (RunningEngineKind::Nimsforest, _) => NimsforestFailoverAction::FinishShutdown,
        (RunningEngineKind::Nothing, _) => {
            NimsforestFailoverAction::Wait(FailoverWaitReason::StandbyStarting)
        }
        (RunningEngineKind::Standby, None) => NimsforestFailoverAction::Wait(FailoverWaitReason::MetaGroup),
        (RunningEngineKind::Standby, Some(successor)) if is_held => {
            NimsforestFailoverAction::ReleaseLease(successor)
        }
        (RunningEngineKind::Standby, Some(_)) => NimsforestFailoverAction::AcquireLease,
    }
}

/// Returns the node that should succeed `holder`. It is the last current node with replicas of NimsForest's output, because
/// the first standby node usually leads the meta group.
fn preferred_successor<'a>(inputs: &FailoverInputs<'a>, holder: &str) -> Option<&'a String> {
    let group = inputs.group?;
    let candidates = inputs.nodes.iter().filter(|node| *node != holder && group.has_current_member(node));
    candidates.max_by_key(|node| has_output_replicas(inputs, node))
}

/// Returns whether `node` has a replica of each stream that NimsForest writes to, as far as that is known.
fn has_output_replicas(inputs: &FailoverInputs<'_>, node: &str) -> bool {
    let mut outputs = OUTPUT_STREAMS.iter().filter_map(|name| inputs.contents?.stream(name));
    outputs.all(|stream| stream.has_replica_on(node))
}

fn plan_for_lease_state(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    let nimsforest_running = inputs.process == RunningEngineKind::Nimsforest;
    match inputs.lease_state {
        LeaderLeaseState::Held => plan_as_holder(inputs),
        LeaderLeaseState::Expired => NimsforestFailoverAction::Stop(NimsforestStopReason::LeaseExpired),
        // With fewer than three nodes there is no failover, so no second instance can start.
        LeaderLeaseState::Unknown if nimsforest_running && inputs.nodes.len() >= MIN_NODES_FOR_FAILOVER => {
            NimsforestFailoverAction::Stop(NimsforestStopReason::LeaseNotHeld)
        }
        LeaderLeaseState::Unknown => NimsforestFailoverAction::Wait(FailoverWaitReason::StateUnknown),
        LeaderLeaseState::HeldByOther(node) | LeaderLeaseState::HolderUnresponsive(node)
            if nimsforest_running =>
        {
            NimsforestFailoverAction::Stop(NimsforestStopReason::LeaseHeldByOther(node.clone()))
        }
        LeaderLeaseState::HeldByOther(node) => {
            NimsforestFailoverAction::Wait(FailoverWaitReason::ActiveElsewhere(node.clone()))
        }
        // A leaving holder releases the lease itself. A dead one stops counting as leaving once the operator declares
        // it dead.
        LeaderLeaseState::HolderUnresponsive(node)
            if inputs.nodes.contains(node) || inputs.leaving_node == Some(node.as_str()) =>
        {
            NimsforestFailoverAction::Wait(FailoverWaitReason::HolderUnresponsive(node.clone()))
        }
        // NimsForest runs, but its agent has lost the record of its lease.
        LeaderLeaseState::Available
            if nimsforest_running
                && inputs.lease.is_none()
                && inputs.nodes.len() >= MIN_NODES_FOR_FAILOVER
                && has_witness(inputs) =>
        {
            NimsforestFailoverAction::Wait(FailoverWaitReason::WitnessRemoval)
        }
        LeaderLeaseState::Available
            if nimsforest_running && inputs.lease.is_none_or(|lease| lease.holder == inputs.local_node) =>
        {
            NimsforestFailoverAction::AcquireLease
        }
        LeaderLeaseState::Available | LeaderLeaseState::HolderUnresponsive(_) if nimsforest_running => {
            NimsforestFailoverAction::Stop(NimsforestStopReason::LeaseNotHeld)
        }
        LeaderLeaseState::Available | LeaderLeaseState::HolderUnresponsive(_) => check_may_acquire(inputs)
            .map_or_else(NimsforestFailoverAction::Wait, |()| NimsforestFailoverAction::AcquireLease),
    }
}

/// Returns the other nodes that are current in the meta group. Each could run NimsForest or take over a leadership.
fn current_peers<'a>(inputs: &'a FailoverInputs<'_>) -> impl Iterator<Item = &'a String> {
    let current = |node: &&String| inputs.group.is_some_and(|group| group.has_current_member(node));
    inputs.nodes.iter().filter(|node| *node != inputs.local_node).filter(current)
}

fn check_may_acquire(inputs: &FailoverInputs<'_>) -> Result<(), FailoverWaitReason> {
    if inputs.process != RunningEngineKind::Standby {
        return Err(FailoverWaitReason::StandbyStarting);
    }
    let Some(group) = inputs.group.filter(|group| group.has_current_member(inputs.local_node)) else {
        return Err(FailoverWaitReason::MetaGroup);
    };

    // The first lease goes to the founder, even if it is leaving.
    let founder = inputs
        .promote_target
        .filter(|promote_target| inputs.lease.is_none() && *promote_target != inputs.local_node);
    if let Some(founder) = founder
        && group.has_current_member(founder)
    {
        return Err(FailoverWaitReason::PreferredNode(founder.to_owned()));
    }

    let expired_holder = inputs.lease.map(|lease| lease.holder.as_str()).filter(|holder| {
        !holder.is_empty()
            && *holder != inputs.local_node
            && inputs.promote_target.is_none()
            && inputs.lease_age < LEASE_TTL + SUCCESSOR_GRACE_PERIOD
    });
    let successor = expired_holder.and_then(|holder| preferred_successor(inputs, holder));
    if let Some(successor) = successor
        && successor != inputs.local_node
    {
        return Err(FailoverWaitReason::PreferredNode(successor.clone()));
    }

    let other = match inputs.promote_target {
        Some(promote_target) if promote_target != inputs.local_node => {
            current_peers(inputs).find(|node| *node == promote_target)
        }
        Some(_) => None,
        None => current_peers(inputs).next(),
    };
    if inputs.lease.is_none() && inputs.nodes.len() >= MIN_NODES_FOR_FAILOVER && has_witness(inputs) {
        return Err(FailoverWaitReason::WitnessRemoval);
    }

    let is_unsuitable =
        !inputs.nodes.contains(inputs.local_node) || inputs.failed_starts >= MAX_FAILED_STARTS;
    let other_promoted =
        inputs.promote_target.is_some_and(|promote_target| promote_target != inputs.local_node);
    // If the lease still names this node, others may be unable to take it. Reacquire it in order to release it.
    let is_own = inputs.lease.is_some_and(|lease| lease.holder == inputs.local_node);
    match other {
        Some(node) if (is_unsuitable || other_promoted) && !is_own => {
            Err(FailoverWaitReason::PreferredNode(node.clone()))
        }
        _ => Ok(()),
    }
}

/// Returns the successor if NimsForest should move: on the operator's request, when this node leaves, or after too many
/// failed starts.
fn choose_successor(inputs: &FailoverInputs<'_>) -> Option<String> {
    if let Some(target) = current_peers(inputs).find(|node| Some(node.as_str()) == inputs.promote_target) {
        return Some(target.clone());
    }

    let is_leaving = !inputs.nodes.contains(inputs.local_node);
    let is_unsuitable = is_leaving
        || (inputs.failed_starts >= MAX_FAILED_STARTS && inputs.nodes.len() >= MIN_NODES_FOR_FAILOVER);
    if !is_unsuitable {
        return None;
    }
    current_peers(inputs).min_by_key(|node| !has_output_replicas(inputs, node)).cloned()
}

fn plan_as_holder(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    match (inputs.process, choose_successor(inputs)) {
        // NimsForest may not have exited yet.
        (RunningEngineKind::Nothing, _) => {
            NimsforestFailoverAction::Wait(FailoverWaitReason::StandbyStarting)
        }
        (RunningEngineKind::Nimsforest, Some(successor)) => {
            NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover(successor))
        }
        (RunningEngineKind::Nimsforest, None) => plan_while_running(inputs),
        (RunningEngineKind::Standby, Some(successor)) => NimsforestFailoverAction::ReleaseLease(successor),
        // The streams belong to the operation, unless a node waits for them to move before it leaves.
        (RunningEngineKind::Standby, None) if inputs.is_suspended => {
            if inputs.leaving_node.is_some()
                && let Some(contents) = inputs.contents
                && let Err(action) = move_misplaced_replicas(inputs, contents)
            {
                return action;
            }
            NimsforestFailoverAction::Wait(FailoverWaitReason::Suspended)
        }
        (RunningEngineKind::Standby, None) => plan_start(inputs).unwrap_or_else(|action| action),
    }
}

/// Returns the failover action while NimsForest is running. It must stop before a stream loses a replica, and
/// before one that it writes to gains any.
fn plan_while_running(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    let Some(contents) = inputs.contents else { return NimsforestFailoverAction::Idle };
    let is_nimsforest_stream = |stream: &&StreamStatus| NIMSFOREST_STREAMS.contains(&stream.name.as_str());
    if contents
        .streams
        .iter()
        .filter(is_nimsforest_stream)
        .any(|stream| has_misplaced_replicas(inputs, stream))
    {
        return NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange);
    }

    // No stream is scaled up while a node leaves, because a new replica could be placed on it.
    if inputs.nodes.len() < MIN_NODES_FOR_FAILOVER || inputs.leaving_node.is_some() {
        return move_misplaced_replicas(inputs, contents).err().unwrap_or(NimsforestFailoverAction::Idle);
    }
    if has_witness(inputs) {
        return NimsforestFailoverAction::Idle;
    }
    if current_peers(inputs).count() + 1 < MIN_NODES_FOR_FAILOVER {
        return place_meta_leader(inputs);
    }

    // A scale-up drops the writes that arrive at that moment. Publishers repeat theirs, but NimsForest does not.
    let scale_up = scale_up_goals(contents);
    let changes_output = OUTPUT_STREAMS.iter().any(|name| scale_up.contains_key(*name))
        || !output_goals(inputs, contents).is_empty();
    if changes_output && contents.decomposer.is_some() && !inputs.has_scale_up_failed {
        return NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange);
    }
    if scale_up.is_empty() {
        place_meta_leader(inputs)
    } else {
        NimsforestFailoverAction::MoveReplicas(scale_up)
    }
}

/// Returns whether the stream has replicas that must be removed or moved. With fewer than three nodes, the only replica
/// belongs on the active node. A leaving node must hold none.
fn has_misplaced_replicas(inputs: &FailoverInputs<'_>, stream: &StreamStatus) -> bool {
    if inputs.nodes.len() < MIN_NODES_FOR_FAILOVER {
        return !stream.is_only_on(inputs.local_node);
    }
    inputs.leaving_node.is_some_and(|leaving_node| stream.has_replica_on(leaving_node))
}

/// Returns whether a witness is a member of the meta group.
fn has_witness(inputs: &FailoverInputs<'_>) -> bool {
    inputs.group.is_some_and(|group| group.members.iter().any(|member| member.name.starts_with("w-")))
}

/// Returns the goals that scale up the under-replicated streams.
fn scale_up_goals(contents: &NimsforestStreamAndConsumerState) -> ReplicaGoals {
    let goal = ReplicaGoal::with_count(ReplicaCountGoal::Exactly(MIN_NODES_FOR_FAILOVER));
    let under_replicated = contents.streams.iter().filter(|stream| stream.replicas < MIN_NODES_FOR_FAILOVER);
    let mut goals: ReplicaGoals =
        under_replicated.map(|stream| (stream.name.clone(), goal.clone())).collect();

    // The lease stream comes first, because failover depends on it.
    if goals.contains_key(LEASE_STREAM) {
        goals.retain(|name, _| name == LEASE_STREAM);
    }
    goals
}

/// Returns the goals that give this node a replica of each stream that NimsForest writes to. The mover adds replicas until
/// one lands here, and then drops the surplus, so every node must be able to take one.
fn output_goals(inputs: &FailoverInputs<'_>, contents: &NimsforestStreamAndConsumerState) -> ReplicaGoals {
    if inputs.nodes.len() > MAX_REPLICAS || current_peers(inputs).count() + 1 < inputs.nodes.len() {
        return ReplicaGoals::new();
    }

    let is_misplaced = |stream: &&StreamStatus| {
        let has_surplus =
            stream.replicas > MIN_NODES_FOR_FAILOVER && inputs.process == RunningEngineKind::Standby;
        stream.leader.is_some() && (has_surplus || !stream.has_replica_on(inputs.local_node))
    };
    let goal =
        ReplicaGoal::with_count(ReplicaCountGoal::Exactly(MIN_NODES_FOR_FAILOVER)).led_by(inputs.local_node);
    let misplaced = OUTPUT_STREAMS.iter().filter_map(|name| contents.stream(name)).filter(is_misplaced);
    misplaced.map(|stream| (stream.name.clone(), goal.clone())).collect()
}

/// Returns the change of replicas that should precede a start of NimsForest, if one is due and possible.
pub(super) fn scale_up_before_start(inputs: &FailoverInputs<'_>) -> Option<NimsforestFailoverAction> {
    if inputs.leaving_node.is_some() || current_peers(inputs).count() + 1 < MIN_NODES_FOR_FAILOVER {
        return None;
    }

    let contents = inputs.contents?;
    let mut goals = scale_up_goals(contents);
    if goals.is_empty() {
        goals = output_goals(inputs, contents);
    }
    if goals.is_empty() { None } else { Some(NimsforestFailoverAction::MoveReplicas(goals)) }
}

/// Checks the preconditions for releasing NimsForest. `Err` holds the failover action for the
/// first unmet one.
fn plan_start(inputs: &FailoverInputs<'_>) -> Result<NimsforestFailoverAction, NimsforestFailoverAction> {
    if !inputs.group.is_some_and(|group| group.has_current_member(inputs.local_node)) {
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::MetaGroup));
    }
    let contents = inputs.contents.ok_or(NimsforestFailoverAction::Wait(FailoverWaitReason::StateUnknown))?;

    let has_failover = inputs.nodes.len() >= MIN_NODES_FOR_FAILOVER;
    let peer_count = current_peers(inputs).count();
    if has_failover && peer_count == 0 {
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::NoPeerAvailable));
    }
    if has_failover && peer_count + 1 >= MIN_NODES_FOR_FAILOVER && has_witness(inputs) {
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::WitnessRemoval));
    }

    if NIMSFOREST_STREAMS.iter().any(|name| contents.stream(name).is_none()) {
        let replicas = if peer_count + 1 >= MIN_NODES_FOR_FAILOVER { MIN_NODES_FOR_FAILOVER } else { 1 };
        return Err(NimsforestFailoverAction::CreateStreams(replicas));
    }
    let leaderless =
        contents.streams.iter().find(|stream| stream.leader.is_none() || stream.is_reconfiguring);
    if let Some(stream) = leaderless {
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::StreamUnsettled(stream.name.clone())));
    }

    if !contents.observers.is_empty() {
        return Err(NimsforestFailoverAction::DeleteOldConsumers);
    }
    if contents.decomposer.as_ref().is_some_and(|decomposer| !decomposer.is_free()) {
        // The controller closes the routes to a dead holder meanwhile, which unbinds the consumer.
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::DecomposerBound));
    }
    move_misplaced_replicas(inputs, contents)?;

    if inputs.awaits_scale_up
        && let Some(action) = scale_up_before_start(inputs)
    {
        return Err(action);
    }
    Ok(NimsforestFailoverAction::Start)
}

/// Takes the streams off a leaving node. With fewer than three nodes, each gets a single replica on this one, so that
/// NimsForest depends on no other. `Err` holds the next action.
fn move_misplaced_replicas(
    inputs: &FailoverInputs<'_>,
    contents: &NimsforestStreamAndConsumerState,
) -> Result<(), NimsforestFailoverAction> {
    let goal = |stream: &StreamStatus| match inputs.nodes.len() {
        ..MIN_NODES_FOR_FAILOVER => single_replica_on(inputs.local_node),
        nodes => ReplicaGoal::with_count(ReplicaCountGoal::Exactly(stream.replicas.min(nodes)))
            .avoiding(inputs.leaving_node),
    };
    let misplaced = contents.streams.iter().filter(|stream| has_misplaced_replicas(inputs, stream));
    let goals: ReplicaGoals = misplaced.map(|stream| (stream.name.clone(), goal(stream))).collect();
    if goals.is_empty() { Ok(()) } else { Err(NimsforestFailoverAction::MoveReplicas(goals)) }
}

/// Returns the goal that leaves a stream with one replica, on `node`.
pub(crate) fn single_replica_on(node: &str) -> ReplicaGoal {
    ReplicaGoal::with_count(ReplicaCountGoal::Exactly(1)).led_by(node)
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
