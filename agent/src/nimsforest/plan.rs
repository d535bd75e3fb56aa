//! Chooses this node's next action, so that NimsForest runs on exactly one node of the forest. This module does no I/O.
//!
//! ```text
//!  standby ──► acquire the lease ──► prepare: clean up, move leaders, … ──► start NimsForest ──► supervise it
//!      ▲                                ▲                                          │
//!      └── release the lease ◄──────────┴──── NimsForest exited or must stop ◄─────┘
//! ```
//!
//! While the lease of a dead holder runs out, one standby node already transfers its leaderships, so that it can start
//! NimsForest as soon as it has the lease. A holder whose agent shuts down releases the lease to that same node.
//!
//! The rules prevent the conditions under which NimsForest crashes or loses messages:
//!
//! - It never starts while another instance runs, or on a node that is not a current member of the meta group.
//! - It starts only after its old consumers have been deleted and the standby server has transferred its leaderships.
//!   `output_leaders` takes two of them back afterwards. A leadership stays if no available peer has an intact replica.
//! - Only the lease holder deletes consumers or changes replicas.
//! - No stream loses a replica while NimsForest runs, and the streams that it writes to gain none.
//! - `decomposer` is never deleted, and no server is peer-removed.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::nats::meta_voters::MetaVoters;
pub use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_core::streams::{LeaderRefusal, StreamInventory};
use forest_jetstream::mover::{ReplicaCountGoal, ReplicaGoal, ReplicaGoals};
use forest_jetstream::system::MetaGroup;

use crate::nimsforest::lease::stream::LEASE_STREAM;
use crate::nimsforest::lease::{LEASE_TTL, LeaderLease, LeaderLeaseState};
use crate::nimsforest::stream_status::StreamStatus;
use crate::nimsforest::streams::{HUMUS, NIMSFOREST_STREAMS, NimsforestStreamAndConsumerState, RIVER, SOIL};

/// Number of failed starts of NimsForest after which another node takes over.
pub const MAX_FAILED_STARTS: u32 = 6;
/// Time after a lease's expiry during which only the preferred successor, which has prepared for it, acquires it.
const SUCCESSOR_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Which process serves the node's JetStream store: NimsForest, the standby nats-server, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunningEngineKind {
    /// Neither NimsForest nor the standby nats-server responds on this node.
    Nothing,
    /// The standby server: a plain nats-server that runs while NimsForest is on another node.
    Standby,
    /// NimsForest itself, with its embedded NATS server, runs on this node.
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
    /// Whether NimsForest or the standby nats-server is running on this node.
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
    /// only while the holder is down.
    pub contents: Option<&'a NimsforestStreamAndConsumerState>,
    /// The reports of the servers on their own replicas of those streams, if a leader may have to be chosen.
    pub replicas: Option<&'a StreamInventory>,
    /// Whether a transfer should still wait for a replica that counts as current but lacks the newest messages.
    pub awaits_copies: bool,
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
    /// Stop NimsForest and replace it with the standby server.
    Stop(NimsforestStopReason),
    /// Release NimsForest's leader lease to the named successor.
    ReleaseLease(String),
    /// Create NimsForest's streams with this number of replicas.
    CreateStreams(usize),
    /// Delete the JetStream consumers left by previous runs of NimsForest.
    DeleteOldConsumers,
    /// Transfer leadership of a Raft group to the named server.
    TransferLeader(RaftGroupId, String),
    /// Take streams one step towards these goals.
    MoveReplicas(ReplicaGoals),
    /// Replace the standby nats-server on this node with NimsForest.
    Start,
    /// Let the agent finish its shutdown, because there is no lease that it can hand over.
    FinishShutdown,
}

/// A Raft group whose leadership can be transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaftGroupId {
    /// The JetStream meta group.
    Meta,
    /// The Raft group of the named stream.
    Stream(String),
    /// `decomposer`, NimsForest's only permanent consumer.
    Decomposer,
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
    /// The standby server on this node does not respond yet.
    StandbyStarting,
    /// This node is not a current member of the meta group, or the meta group has no leader.
    MetaGroup,
    /// The named node should acquire NimsForest's leader lease instead of this node.
    PreferredNode(String),
    /// Meta leadership must move to another server before this one stops.
    MetaLeaderTransfer,
    /// Streams and consumers that are only in this server's memory must move before it stops.
    MemoryStateMove,
    /// The named stream has no leader, has a lagging replica, or is being changed.
    StreamUnsettled(String),
    /// The replica of the named stream that should take over lacks the newest messages.
    ReplicaCopy(String),
    /// A subscriber is still bound to NimsForest's `decomposer` consumer.
    DecomposerBound,
    /// No other node is current in the meta group and could take over a leadership.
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

    let is_leader = inputs.group.is_some_and(|group| group.leader == inputs.local_node)
        && current_peers(inputs).next().is_some();
    match action {
        NimsforestFailoverAction::Stop(
            NimsforestStopReason::Switchover(_) | NimsforestStopReason::ReplicaChange,
        ) if is_leader && inputs.awaits_leader_transfer => {
            NimsforestFailoverAction::Wait(FailoverWaitReason::MetaLeaderTransfer)
        }
        action => action,
    }
}

/// Returns the action of a node whose agent is shutting down. The holder switches over if the other nodes have a quorum
/// without it. It releases the lease through its standby server, which runs only after NimsForest has exited.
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

/// Returns the node that should succeed `holder`. It is the last current node, because the first standby node usually
/// leads the meta group and would have to transfer that leadership.
fn preferred_successor<'a>(inputs: &FailoverInputs<'a>, holder: &str) -> Option<&'a String> {
    let group = inputs.group?;
    inputs.nodes.iter().rfind(|node| *node != holder && group.has_current_member(node))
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
        LeaderLeaseState::HeldByOther(node) if inputs.down_nodes.contains(node) => {
            plan_succession(inputs, node)
        }
        LeaderLeaseState::HeldByOther(node) => plan_standby(inputs, node),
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

/// Returns the action of a standby node while the lease of `holder`, which is down, runs out. The preferred successor
/// transfers its leaderships. That is harmless even if NimsForest still runs on the holder.
fn plan_succession(inputs: &FailoverInputs<'_>, holder: &str) -> NimsforestFailoverAction {
    let is_successor = inputs.process == RunningEngineKind::Standby
        && preferred_successor(inputs, holder).is_some_and(|node| node == inputs.local_node);
    if is_successor
        && let Some(group) = inputs.group
        && let Some(contents) = inputs.contents
        && let Err(action) = transfer_leaderships(inputs, group, contents)
    {
        return action;
    }
    NimsforestFailoverAction::Wait(FailoverWaitReason::ActiveElsewhere(holder.to_owned()))
}

/// Returns the action of a standby node. The first current node that neither runs NimsForest nor is about to manages meta
/// leadership. It moves leadership from those two to itself, or temporarily to the node named in the lease.
///
/// A restarted server replays from its last meta snapshot. It takes a snapshot once a minute, when it becomes leader,
/// and on shutdown unless it is a leader that is catching up a follower. If its snapshot shows it holding the only
/// replica of a stream, it briefly leads that stream although other replicas now exist. It then appends new messages to
/// its own replica without the ones that it has missed. Acknowledged messages are lost if that replica is used later
/// (seen with nats-server 2.12.8).
fn plan_standby(inputs: &FailoverInputs<'_>, holder: &str) -> NimsforestFailoverAction {
    let standby_wait = NimsforestFailoverAction::Wait(FailoverWaitReason::ActiveElsewhere(holder.to_owned()));
    if inputs.process != RunningEngineKind::Standby {
        return standby_wait;
    }
    let Some(group) = inputs.group else {
        return standby_wait;
    };
    let is_promoted = |node: &str| inputs.promote_target == Some(node);
    let others = inputs.nodes.iter().filter(|node| *node != holder && group.has_current_member(node));
    if others.min_by_key(|node| is_promoted(node)).is_none_or(|first| first != inputs.local_node) {
        return standby_wait;
    }

    let requested_leader =
        inputs.lease.map(|lease| &lease.requested_meta_leader).filter(|node| group.has_current_member(node));
    match requested_leader {
        Some(node) if group.leader != *node => {
            NimsforestFailoverAction::TransferLeader(RaftGroupId::Meta, node.clone())
        }
        None if group.leader == holder || (is_promoted(&group.leader) && !is_promoted(inputs.local_node)) => {
            NimsforestFailoverAction::TransferLeader(RaftGroupId::Meta, inputs.local_node.to_owned())
        }
        _ => standby_wait,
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
    if is_unsuitable { current_peers(inputs).next().cloned() } else { None }
}

fn plan_as_holder(inputs: &FailoverInputs<'_>) -> NimsforestFailoverAction {
    match (inputs.process, choose_successor(inputs)) {
        // NimsForest may be about to start, or may not have exited yet.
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
    if current_peers(inputs).count() + 1 < MIN_NODES_FOR_FAILOVER || has_witness(inputs) {
        return NimsforestFailoverAction::Idle;
    }

    // A scale-up drops the writes that arrive at that moment. Publishers repeat theirs, but NimsForest does not.
    let must_stop = |goals: &ReplicaGoals| {
        contents.decomposer.is_some() && [HUMUS, SOIL].iter().any(|name| goals.contains_key(*name))
    };
    match plan_scale_up(contents) {
        Some(NimsforestFailoverAction::MoveReplicas(goals))
            if must_stop(&goals) && !inputs.has_scale_up_failed =>
        {
            NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
        }
        action => action.unwrap_or(NimsforestFailoverAction::Idle),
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

/// Returns the action that scales up the under-replicated streams.
fn plan_scale_up(contents: &NimsforestStreamAndConsumerState) -> Option<NimsforestFailoverAction> {
    let goal = ReplicaGoal::with_count(ReplicaCountGoal::Exactly(MIN_NODES_FOR_FAILOVER));
    let under_replicated = contents.streams.iter().filter(|stream| stream.replicas < MIN_NODES_FOR_FAILOVER);
    let mut goals: ReplicaGoals =
        under_replicated.map(|stream| (stream.name.clone(), goal.clone())).collect();
    if goals.is_empty() {
        return None;
    }

    // The lease stream comes first, because failover depends on it.
    if goals.contains_key(LEASE_STREAM) {
        goals.retain(|name, _| name == LEASE_STREAM);
    }
    Some(NimsforestFailoverAction::MoveReplicas(goals))
}

/// Returns the scale-up that should precede a start of NimsForest, if one is due and possible.
pub(super) fn scale_up_before_start(inputs: &FailoverInputs<'_>) -> Option<NimsforestFailoverAction> {
    let is_possible =
        inputs.leaving_node.is_none() && current_peers(inputs).count() + 1 >= MIN_NODES_FOR_FAILOVER;
    if !is_possible {
        return None;
    }
    plan_scale_up(inputs.contents?)
}

/// Checks the preconditions for replacing the standby server with NimsForest. `Err` holds the failover action for the
/// first unmet one.
fn plan_start(inputs: &FailoverInputs<'_>) -> Result<NimsforestFailoverAction, NimsforestFailoverAction> {
    let group = inputs
        .group
        .filter(|group| group.has_current_member(inputs.local_node))
        .ok_or(NimsforestFailoverAction::Wait(FailoverWaitReason::MetaGroup))?;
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
    if contents.decomposer.as_ref().is_some_and(|decomposer| decomposer.bound) {
        // The controller closes the routes to a dead holder meanwhile, which unbinds the consumer.
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::DecomposerBound));
    }
    move_misplaced_replicas(inputs, contents)?;

    if !has_failover {
        // If the witness is the only other member, it becomes leader during the swap.
        if group.leader == inputs.local_node
            && let Some(successor) = current_peers(inputs).next()
        {
            return Err(NimsforestFailoverAction::TransferLeader(RaftGroupId::Meta, successor.clone()));
        }
        return Ok(NimsforestFailoverAction::Start);
    }

    if inputs.awaits_scale_up
        && let Some(action) = scale_up_before_start(inputs)
    {
        return Err(action);
    }
    transfer_leaderships(inputs, group, contents)?;
    scale_down_degraded_river(inputs, group, contents)?;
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

/// Returns the nodes that have a replica of `stream`.
fn replica_nodes(stream: &StreamStatus) -> impl Iterator<Item = &String> {
    stream.leader.iter().chain(stream.followers.iter().map(|(node, _)| node))
}

/// Returns whether the plan of the standby server on `local_node` may have to choose the leader of a stream.
pub(super) fn depends_on_replicas(
    local_node: &str,
    contents: &NimsforestStreamAndConsumerState,
    down_nodes: &BTreeSet<String>,
) -> bool {
    let mut replicated = contents.streams.iter().filter(|stream| stream.replicas > 1);
    leads_decomposer(local_node, contents)
        || replicated.any(|stream| {
            stream.leader.as_deref() == Some(local_node)
                || (stream.name == RIVER
                    && replica_nodes(stream)
                        .any(|node| down_nodes.contains(node) || !stream.has_current_replica_on(node)))
        })
}

fn leads_decomposer(node: &str, contents: &NimsforestStreamAndConsumerState) -> bool {
    contents.decomposer.as_ref().is_some_and(|decomposer| decomposer.leader.as_deref() == Some(node))
}

/// Returns the peers that can take over this server's leaderships. Those with a replica of `RIVER` come first.
fn receiving_peers<'a>(
    inputs: &'a FailoverInputs<'_>,
    contents: &NimsforestStreamAndConsumerState,
) -> Vec<&'a str> {
    let mut peers: Vec<_> = current_peers(inputs).map(String::as_str).collect();
    peers.sort_by_key(|node| !contents.stream(RIVER).is_some_and(|river| river.has_replica_on(node)));
    peers
}

/// Returns the peer that should lead `stream`, or `None` if waiting would not make any of them fit. `Err` holds the wait.
fn choose_stream_leader<'a>(
    inputs: &FailoverInputs<'_>,
    stream: &StreamStatus,
    peers: &[&'a str],
) -> Result<Option<&'a str>, NimsforestFailoverAction> {
    let reason = match stream.choose_leader(peers.iter().copied(), inputs.replicas) {
        Ok(peer) => return Ok(Some(peer)),
        Err(LeaderRefusal::NotCurrent) => FailoverWaitReason::StreamUnsettled(stream.name.clone()),
        Err(LeaderRefusal::Incomplete) if inputs.awaits_copies => {
            FailoverWaitReason::ReplicaCopy(stream.name.clone())
        }
        Err(LeaderRefusal::Incomplete | LeaderRefusal::Suspect | LeaderRefusal::NoCandidate) => {
            return Ok(None);
        }
    };
    Err(NimsforestFailoverAction::Wait(reason))
}

/// Transfers the leaderships off this server, which is about to stop briefly. One that no peer may take stays here, and
/// continues on NimsForest's embedded server. `Err` holds the next action.
fn transfer_leaderships(
    inputs: &FailoverInputs<'_>,
    group: &MetaGroup,
    contents: &NimsforestStreamAndConsumerState,
) -> Result<(), NimsforestFailoverAction> {
    let transfer =
        |raft_group, peer: &str| Err(NimsforestFailoverAction::TransferLeader(raft_group, peer.to_owned()));

    let peers = receiving_peers(inputs, contents);
    let Some(first_peer) = peers.first() else {
        return Err(NimsforestFailoverAction::Wait(FailoverWaitReason::NoPeerAvailable));
    };
    if group.leader == inputs.local_node {
        return transfer(RaftGroupId::Meta, first_peer);
    }

    for stream in &contents.streams {
        if stream.leader.as_deref() == Some(inputs.local_node)
            && let Some(peer) = choose_stream_leader(inputs, stream, &peers)?
        {
            return transfer(RaftGroupId::Stream(stream.name.clone()), peer);
        }
    }

    // A consumer's leader delivers from its own replica of the stream.
    if leads_decomposer(inputs.local_node, contents)
        && let Some(humus) = contents.stream(HUMUS).filter(|humus| humus.replicas > 1)
        && let Some(peer) = choose_stream_leader(inputs, humus, &peers)?
    {
        return transfer(RaftGroupId::Decomposer, peer);
    }
    Ok(())
}

/// Describes each stream that this server still leads at the start of NimsForest, because the other replicas are damaged.
pub(super) fn describe_kept_leaderships(inputs: &FailoverInputs<'_>) -> Vec<String> {
    let Some(contents) = inputs.contents else { return Vec::new() };
    let peers = receiving_peers(inputs, contents);

    let mut descriptions = Vec::new();
    for stream in contents.streams.iter().filter(|stream| stream.leader.as_deref() == Some(inputs.local_node))
    {
        if let Err(refusal @ (LeaderRefusal::Suspect | LeaderRefusal::Incomplete)) =
            stream.choose_leader(peers.iter().copied(), inputs.replicas)
        {
            descriptions.push(format!("the leader of {} stays on this node, because {refusal}", stream.name));
        }
    }
    descriptions
}

/// Scales `RIVER` down to its replica on a peer if a node with a replica is down, so that creating a consumer needs no
/// election. It keeps its replicas if that one would be damaged. `Err` holds the next action.
fn scale_down_degraded_river(
    inputs: &FailoverInputs<'_>,
    group: &MetaGroup,
    contents: &NimsforestStreamAndConsumerState,
) -> Result<(), NimsforestFailoverAction> {
    let Some(river) = contents.stream(RIVER).filter(|stream| stream.replicas > 1) else { return Ok(()) };
    if replica_nodes(river).all(|node| group.has_current_member(node)) {
        return Ok(());
    }

    let Some(peer) = choose_stream_leader(inputs, river, &receiving_peers(inputs, contents))? else {
        return Ok(());
    };
    if river.leader.as_deref() != Some(peer) {
        let raft_group = RaftGroupId::Stream(RIVER.to_owned());
        return Err(NimsforestFailoverAction::TransferLeader(raft_group, peer.to_owned()));
    }
    Err(NimsforestFailoverAction::MoveReplicas([(RIVER.to_owned(), single_replica_on(peer))].into()))
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
