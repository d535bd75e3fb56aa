//! Cluster membership plan: decides from the observed state what this node does with its engine and witness. Pure.
//!
//! Each of these rules prevents a split meta group or a lost quorum:
//!
//! - A server starts on an empty store in only two cases, because two empty servers can form a meta group of their own.
//!   Either this node is the founder and its own join marker confirms that, or a member reports a meta leader and this
//!   node holds a join slot. A join slot is permission to join, written to the cluster record under the registry lease.
//! - Several nodes can join at once, because each expects more than twice as many voters as there are joining nodes.
//!   Empty servers never elect a leader that has less than half of the voters it expects (measured with three servers
//!   that expect seven).
//! - The servers that bootstrap the meta group list no other routes. A server on an empty store expects as many voters
//!   as it lists, and founder and witness are only two, however many nodes are waiting.
//! - If three or more nodes are planted together, one of them replaces the witness as the founder's bootstrap peer and
//!   holds an exclusive join slot. If they do not arrive in time, the founder starts a witness after all.
//! - No server is started on a standalone store, because joining a cluster would delete its streams.
//! - A leaving node no longer counts towards the forest's size and passes the witness to a remaining node. Its own
//!   witness is removed once the new one is in the meta group.
//! - The witness is removed only when there are at least three nodes and all are current, and never while it is the
//!   leader. It is marked as retiring, peer-removed and stopped, and then its record and its store are deleted. This
//!   order never leaves an orphaned voter, or a running witness outside the meta group if a node leaves meanwhile.

use std::collections::BTreeSet;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{
    ClusterJoinSlot, ClusterRecordFile, QuorumWitnessAssignment, SharedClusterRecord, may_join,
};
use forest_core::nats::meta_voters::MetaVoters;
use forest_jetstream::system::MetaGroup;

use crate::membership::join_marker::{MetaGroupJoinPhase, MetaGroupJoinProgress};
use crate::servers::engine::store::JetStreamStoreContentKind;

/// Minimum number of nodes that needs no witness.
pub const MIN_NODES_WITHOUT_WITNESS: usize = 3;

#[derive(Debug, Clone, Copy)]
pub struct MembershipPlanInputs<'a> {
    pub local_node: &'a str,
    /// The nodes of the forest: its registry entries, except those that were deliberately removed.
    pub nodes: &'a BTreeSet<String>,
    /// The cluster record from the share, or `None` if it has never been read and is not cached.
    pub record: Option<&'a SharedClusterRecord>,
    /// Whether `record` and `nodes` were read from the share recently. Otherwise they come from the cache.
    pub is_fresh: bool,
    /// This node's join marker, the file that records its progress towards meta group membership.
    pub marker: Option<&'a MetaGroupJoinProgress>,
    pub store: JetStreamStoreContentKind,
    pub engine_running: bool,
    pub witness: LocalQuorumWitnessState,
    /// Whether this node has peers, and is a standby node of NimsForest.
    pub peer_runs_nimsforest: bool,
    /// Whether another node reports a meta leader.
    pub peer_reports_leader: bool,
    /// Nodes with a join slot (a turn to join the meta group) that have been unreachable for a long time or have held
    /// the slot for too long.
    pub stale_slot_holders: &'a BTreeSet<String>,
    /// Whether the founder's wait for a second node to bootstrap with has timed out.
    pub bootstrap_peer_overdue: bool,
    /// Whether this node has a nats-server for a witness. Three or more nodes of NimsForest need none.
    pub can_run_witness: bool,
    /// Whether this node's server reports a meta leader.
    pub local_reports_leader: bool,
    /// The meta group as reported by its leader, or `None` if there is no leader or it could not be queried.
    pub group: Option<&'a MetaGroup>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalQuorumWitnessState {
    pub running: bool,
    /// Whether the assigned witness has a store on this node.
    pub has_store: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipPlan {
    pub engine: NextClusterJoinAction,
    pub witness: QuorumWitnessPlan,
    /// The join progress to write to this node's state file before any server is started.
    pub phase: Option<MetaGroupJoinPhase>,
    /// Whether this node has joined the meta group and must release its join slot (its turn to join).
    pub releases_join_slot: bool,
    /// The nodes whose granted join slots have expired, if this node must withdraw them.
    pub expired_grants: Vec<String>,
    /// Whether this node is bootstrapping the meta group. Its servers then list no other nodes, except the one in
    /// `bootstrap_founder`.
    pub is_bootstrapping: bool,
    /// The founder, if this node bootstraps the meta group together with the founder.
    pub bootstrap_founder: Option<String>,
    /// Number of voters that the engine must expect while it joins.
    pub expected_voters: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextClusterJoinAction {
    Run,
    /// Acquire a join slot (a turn to join the meta group) before starting the engine, and revoke the slots of the
    /// listed nodes.
    AcquireJoinSlot(Vec<String>),
    /// Become the node that bootstraps the meta group with the founder, before starting the engine.
    BecomeBootstrapPeer,
    /// Stop the engine and join later, because it has not joined yet and the named node now holds the join slot (the
    /// turn to join the meta group).
    YieldJoinSlot(String),
    /// Do not start the engine. A running engine is left alone.
    Wait(ClusterJoinWaitReason),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QuorumWitnessPlan {
    /// Leave the witness unchanged, because it is unknown which node hosts the witness or whether it is still needed.
    NoChange,
    /// Stop any witness on this node and delete its store.
    Absent,
    Run(QuorumWitnessAssignment),
    /// The witness is assigned to this node but cannot be started yet.
    Wait(ClusterJoinWaitReason),
    /// Assign the witness to this node.
    AssignHere,
    /// Bootstrap with a witness on this node, because no second node arrived to bootstrap with or the named one is
    /// unreachable.
    BootstrapWithWitness(Option<String>),
    /// Peer-remove the named former witness, which is still a voter but has no server. Only the meta leader's node does
    /// this.
    PeerRemoveOrphan(String),
    /// Mark the witness as retiring in the cluster record.
    MarkRetiring(QuorumWitnessAssignment),
    /// Make the witness step down, because it must not be the leader when it is removed.
    StepDown(QuorumWitnessAssignment),
    /// Peer-remove the witness from the meta group.
    PeerRemove(QuorumWitnessAssignment),
    /// Stop the witness, which is no longer in the meta group.
    Stop(QuorumWitnessAssignment),
    /// Delete the stopped witness's assignment from the cluster record, and then its store.
    Unassign(QuorumWitnessAssignment),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterJoinWaitReason {
    /// The cluster record has never been read.
    CredentialsMissing,
    /// The store was written by a standalone server.
    StandaloneStore,
    /// The store belongs to a previous forest with the same name.
    BootstrapIdMismatch,
    /// The store is empty and no member reports a meta leader. Holds the founder's id.
    NoMetaLeader(String),
    /// This node is the founder, its store is empty and no member reports a meta leader. The forest's data may be lost.
    FounderStoreLost,
    /// This node is the founder and is waiting for a second node to bootstrap the meta group with.
    BootstrapPeer,
    /// The named node must finish joining the meta group first.
    JoinSlotHeld(String),
    /// The named witness has no store, and the meta group has no leader.
    WitnessStoreLost(String),
}

impl ClusterJoinWaitReason {
    pub fn to_fault(&self) -> Fault {
        let (reason, message) = match self {
            Self::CredentialsMissing => (
                Reason::SecretsMissing,
                "the cluster record has not been read from the share and is not cached".to_owned(),
            ),
            Self::StandaloneStore => (
                Reason::StandaloneStore,
                "the JetStream store was written by a standalone server; the engine is not started on it, \
                 because joining a cluster would delete its streams"
                    .to_owned(),
            ),
            Self::BootstrapIdMismatch => (
                Reason::BootstrapMismatch,
                "the JetStream store belongs to a previous forest with the same name".to_owned(),
            ),
            Self::NoMetaLeader(founder) => (
                Reason::WaitsForFounder,
                format!("the store is empty and no node reports a meta leader yet (first node: {founder})"),
            ),
            Self::FounderStoreLost => (
                Reason::FounderLost,
                "this node bootstrapped the forest, but its store is empty and no node reports a meta leader"
                    .to_owned(),
            ),
            Self::BootstrapPeer => {
                let message = "waiting for three nodes to register before bootstrapping the meta group";
                return Fault::new(Reason::WaitsForFounder, message).with_remedy(
                    "wait for them; a node that has a nats-server bootstraps with a witness if they are late",
                );
            }
            Self::JoinSlotHeld(node) => (
                Reason::WaitsForFounder,
                format!("waiting for {node} to join the meta group and release its join slot"),
            ),
            Self::WitnessStoreLost(name) => (
                Reason::QuorumLost,
                format!("the store of witness {name} is missing and the meta group has no leader"),
            ),
        };
        Fault::new(reason, message)
    }
}

pub fn plan_membership(inputs: &MembershipPlanInputs<'_>) -> MembershipPlan {
    let Some(record) = inputs.record else {
        let engine = if inputs.engine_running {
            NextClusterJoinAction::Run
        } else {
            NextClusterJoinAction::Wait(ClusterJoinWaitReason::CredentialsMissing)
        };
        let witness = QuorumWitnessPlan::NoChange;
        return MembershipPlan {
            engine,
            witness,
            phase: None,
            releases_join_slot: false,
            expired_grants: Vec::new(),
            is_bootstrapping: false,
            bootstrap_founder: None,
            expected_voters: None,
        };
    };

    let engine = plan_engine(inputs, record);
    let witness = plan_witness(inputs, record, &engine);
    let phase = next_marker_phase(inputs, record, &engine);

    // A NimsForest node cannot always query the meta leader. It is then enough that its server follows one.
    let follows_leader =
        inputs.group.map_or(inputs.local_reports_leader, |group| group.has_current_member(inputs.local_node));
    let joined = inputs.engine_running && follows_leader;
    let slot = record.join_slots.iter().find(|slot| slot.node == inputs.local_node);
    let releases_join_slot = joined && inputs.is_fresh && slot.is_some();
    let expected_voters = if releases_join_slot { None } else { slot.and_then(|slot| slot.expected_voters) };

    // A bootstrap marker that is restored later must not cut a member off from its peers.
    let is_bootstrapped = inputs.engine_running && inputs.local_reports_leader;
    let bootstrap_founder = if is_bootstrap_peer(inputs, record) && !is_bootstrapped {
        Some(record.founder.clone())
    } else {
        None
    };
    let is_bootstrapping =
        bootstrap_founder.is_some() || (is_bootstrapping_founder(inputs, record) && !is_bootstrapped);

    MembershipPlan {
        engine,
        witness,
        phase,
        releases_join_slot,
        expired_grants: expired_grants(inputs, record),
        is_bootstrapping,
        bootstrap_founder,
        expected_voters,
    }
}

/// Returns the number of voters that a server expects when it joins a forest of `nodes` nodes. This is more than twice
/// the number that can join at once, allowing for nodes that are not known yet.
///
/// Returns `None` if the store is not new, and the server must then join alone. Such a store keeps the number from its
/// first start, which is two for a bootstrap peer.
#[must_use]
pub fn expected_voter_count(nodes: usize, is_new: bool) -> Option<usize> {
    if is_new { Some(2 * (nodes + 4)) } else { None }
}

/// Returns the nodes that have not used their granted join slots in time, if this is the meta leader's node. Their slots
/// would otherwise hold up leaves and rotations indefinitely.
fn expired_grants(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> Vec<String> {
    if !inputs.is_fresh || inputs.group.is_none_or(|group| group.leader != inputs.local_node) {
        return Vec::new();
    }
    let granted = record.join_slots.iter().filter(|slot| slot.is_granted).map(|slot| slot.node.clone());
    granted.filter(|node| inputs.stale_slot_holders.contains(node)).collect()
}

/// Releases the join slot of `node`, which has joined the meta group. Returns `None` if it holds none.
///
/// The bootstrap peer gives the other registered `nodes` their slots in the same update, so that they need not queue for
/// the registry lease. No server has been allowed to start on their stores yet, so each will expect the voters that its
/// slot names. A slot alone starts nothing: its holder still waits until a member reports a meta leader.
///
/// Any other node also releases the granted slots of the current members of `group`, whose stores are no longer empty.
pub fn complete_join(
    file: &ClusterRecordFile,
    node: &NodeId,
    nodes: &BTreeSet<String>,
    group: Option<&MetaGroup>,
) -> Option<ClusterRecordFile> {
    let record = file.record()?;
    let released = file.release_join_slot(node)?;
    if record.bootstrap_peer() != Some(node.as_str()) {
        let members = group.iter().flat_map(|group| &group.members).filter(|member| member.current);
        let joined: Vec<_> = members.map(|member| member.name.clone()).collect();
        return Some(released.withdraw_granted_slots(&joined).unwrap_or(released));
    }
    let expected_voters = expected_voter_count(nodes.len(), true);
    let waiting = nodes.iter().filter(|other| **other != record.founder && other.as_str() != node.as_str());
    Some(
        waiting
            .filter_map(|other| other.parse::<NodeId>().ok())
            .fold(released, |file, other| file.grant_join_slot(&other, expected_voters).unwrap_or(file)),
    )
}

/// Returns this node's recorded join progress, if it was recorded for the forest's current bootstrap.
fn marker_phase(
    inputs: &MembershipPlanInputs<'_>,
    record: &SharedClusterRecord,
) -> Option<MetaGroupJoinPhase> {
    inputs.marker.filter(|marker| marker.bootstrap_id == record.bootstrap_id).map(|marker| marker.phase)
}

/// Returns whether this node may start servers on empty stores to bootstrap the meta group.
fn is_bootstrapping_founder(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> bool {
    record.founder == inputs.local_node
        && marker_phase(inputs, record) == Some(MetaGroupJoinPhase::Bootstrapping)
}

/// Returns whether this node bootstraps the meta group with the founder and has not been observed as a member yet.
fn is_bootstrap_peer(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> bool {
    record.bootstrap_peer() == Some(inputs.local_node)
        && marker_phase(inputs, record) != Some(MetaGroupJoinPhase::Member)
}

/// Returns whether this node may bootstrap the meta group together with the founder. That takes three nodes, because
/// two would need a witness anyway.
fn may_become_bootstrap_peer(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> bool {
    let both_registered = inputs.nodes.contains(&record.founder) && inputs.nodes.contains(inputs.local_node);
    let is_new = inputs.marker.is_none();
    inputs.is_fresh
        && record.needs_bootstrap_peer()
        && is_new
        && both_registered
        && inputs.nodes.len() >= MIN_NODES_WITHOUT_WITNESS
}

/// Returns whether this founder should give up on a second node to bootstrap with and start a witness. A peer that has
/// voted is a member of the meta group, and a witness cannot replace it.
fn should_fall_back_to_witness(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> bool {
    let is_late = record
        .bootstrap_peer()
        .map_or(inputs.bootstrap_peer_overdue, |peer| inputs.stale_slot_holders.contains(peer));
    let has_voted = inputs.store == JetStreamStoreContentKind::Clustered || inputs.local_reports_leader;
    let is_waiting = record.is_pair_bootstrap && is_bootstrapping_founder(inputs, record);
    is_waiting && is_late && !has_voted && inputs.can_run_witness
}

fn plan_engine(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> NextClusterJoinAction {
    let is_previous_forest = inputs.marker.is_some_and(|marker| marker.bootstrap_id != record.bootstrap_id);
    let member = match inputs.store {
        JetStreamStoreContentKind::Clustered => true,
        JetStreamStoreContentKind::NeverJoined => {
            marker_phase(inputs, record) != Some(MetaGroupJoinPhase::Joining)
        }
        JetStreamStoreContentKind::Empty | JetStreamStoreContentKind::Standalone => false,
    };

    match inputs.store {
        JetStreamStoreContentKind::Standalone => {
            NextClusterJoinAction::Wait(ClusterJoinWaitReason::StandaloneStore)
        }
        JetStreamStoreContentKind::Clustered | JetStreamStoreContentKind::NeverJoined
            if is_previous_forest =>
        {
            NextClusterJoinAction::Wait(ClusterJoinWaitReason::BootstrapIdMismatch)
        }
        // If started alone, the server would hold a failed election, and the next one follows 4 to 9 s later.
        JetStreamStoreContentKind::Empty
            if is_bootstrapping_founder(inputs, record) && record.needs_bootstrap_peer() =>
        {
            NextClusterJoinAction::Wait(ClusterJoinWaitReason::BootstrapPeer)
        }
        _ if member || is_bootstrapping_founder(inputs, record) => NextClusterJoinAction::Run,
        _ => plan_engine_of_non_member(inputs, record),
    }
}

/// Plans the engine of a node that has yet to join the meta group, and is not bootstrapping it as the founder.
fn plan_engine_of_non_member(
    inputs: &MembershipPlanInputs<'_>,
    record: &SharedClusterRecord,
) -> NextClusterJoinAction {
    if inputs.is_fresh && is_bootstrap_peer(inputs, record) {
        return NextClusterJoinAction::Run;
    }
    if inputs.engine_running {
        return match competing_slot_holder(inputs, record) {
            Some(holder) => NextClusterJoinAction::YieldJoinSlot(holder),
            None => NextClusterJoinAction::Run,
        };
    }
    if inputs.peer_reports_leader && inputs.is_fresh {
        return plan_join(inputs, record);
    }

    if record.founder == inputs.local_node {
        return NextClusterJoinAction::Wait(ClusterJoinWaitReason::FounderStoreLost);
    }
    if may_become_bootstrap_peer(inputs, record) {
        return NextClusterJoinAction::BecomeBootstrapPeer;
    }
    NextClusterJoinAction::Wait(ClusterJoinWaitReason::NoMetaLeader(record.founder.clone()))
}

/// Returns the node that holds the join slot (the turn to join the meta group) if this node's server is still trying to
/// join without one. Two such servers could form a meta group of their own.
fn competing_slot_holder(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> Option<String> {
    let joining =
        marker_phase(inputs, record) == Some(MetaGroupJoinPhase::Joining) && !inputs.local_reports_leader;
    let holds_slot = record.join_slots.iter().any(|slot| slot.node == inputs.local_node);
    if !inputs.is_fresh || !joining || holds_slot {
        return None;
    }
    record.join_slots.first().map(|slot| slot.node.clone())
}

/// Plans the start of a server on an empty store when a meta leader exists, based on who holds a join slot (a turn to
/// join).
fn plan_join(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> NextClusterJoinAction {
    let is_expired = |slot: &ClusterJoinSlot| {
        inputs.stale_slot_holders.contains(&slot.node) || !inputs.nodes.contains(&slot.node)
    };
    if record.join_slots.iter().any(|slot| slot.node == inputs.local_node) {
        return NextClusterJoinAction::Run;
    }
    let (expired, active): (Vec<_>, Vec<_>) = record.join_slots.iter().cloned().partition(is_expired);
    let voters = expected_voter_count(inputs.nodes.len(), inputs.store == JetStreamStoreContentKind::Empty);
    match active.first() {
        Some(slot) if !may_join(voters, &active) => {
            NextClusterJoinAction::Wait(ClusterJoinWaitReason::JoinSlotHeld(slot.node.clone()))
        }
        _ => NextClusterJoinAction::AcquireJoinSlot(expired.into_iter().map(|slot| slot.node).collect()),
    }
}

fn next_marker_phase(
    inputs: &MembershipPlanInputs<'_>,
    record: &SharedClusterRecord,
    engine: &NextClusterJoinAction,
) -> Option<MetaGroupJoinPhase> {
    let previous = marker_phase(inputs, record);
    if *engine != NextClusterJoinAction::Run {
        return None;
    }

    let desired = if inputs.engine_running && inputs.local_reports_leader {
        MetaGroupJoinPhase::Member
    } else if inputs.store == JetStreamStoreContentKind::Empty
        && !inputs.engine_running
        && !is_bootstrapping_founder(inputs, record)
    {
        MetaGroupJoinPhase::Joining
    } else {
        return None;
    };
    if previous == Some(desired) { None } else { Some(desired) }
}

fn plan_witness(
    inputs: &MembershipPlanInputs<'_>,
    record: &SharedClusterRecord,
    engine: &NextClusterJoinAction,
) -> QuorumWitnessPlan {
    if let Some(orphan) = orphaned_witness(inputs, record) {
        return QuorumWitnessPlan::PeerRemoveOrphan(orphan);
    }

    let remaining = remaining_nodes(inputs.nodes, record);
    let needs_witness = remaining.len() < MIN_NODES_WITHOUT_WITNESS && remaining.contains(inputs.local_node);
    if let Some(leaving) = record.leaving.as_ref().filter(|leaving| leaving.node == inputs.local_node)
        && let Some(assignment) = &leaving.witness
    {
        return plan_leaving_witness(inputs, record, assignment.clone(), &remaining);
    }

    let Some(assignment) = record.witness.clone() else {
        return if !inputs.is_fresh {
            QuorumWitnessPlan::NoChange
        } else if should_fall_back_to_witness(inputs, record) {
            QuorumWitnessPlan::BootstrapWithWitness(record.bootstrap_peer().map(str::to_owned))
        } else if needs_witness && inputs.group.is_some() {
            plan_witness_assignment(inputs)
        } else {
            QuorumWitnessPlan::Absent
        };
    };

    let host_is_leaving = record
        .leaving
        .as_ref()
        .is_some_and(|leaving| leaving.node == assignment.node && leaving.witness.is_none());
    if needs_witness && host_is_leaving && inputs.is_fresh && inputs.group.is_some() {
        return plan_witness_assignment(inputs);
    }
    if assignment.node != inputs.local_node {
        return if inputs.is_fresh { QuorumWitnessPlan::Absent } else { QuorumWitnessPlan::NoChange };
    }

    if inputs.is_fresh
        && let Some(group) = inputs.group
    {
        let is_peer_removed = assignment.retiring && !group.has_member(&assignment.name);
        let has_enough_nodes = has_enough_current_nodes(&remaining, group);
        if has_enough_nodes && !assignment.retiring {
            return QuorumWitnessPlan::MarkRetiring(assignment);
        }
        // A witness that is already peer-removed is useless even if the forest has shrunk again. A new one replaces it.
        if has_enough_nodes || is_peer_removed {
            return plan_witness_retirement(assignment, group, inputs.witness);
        }
    }

    if inputs.witness.running {
        return QuorumWitnessPlan::Run(assignment);
    }
    plan_witness_start(inputs, record, engine, assignment)
}

/// Plans a witness that needs a host. With fewer than three nodes, all of NimsForest's data is on the node that runs it,
/// so the witness belongs there too.
fn plan_witness_assignment(inputs: &MembershipPlanInputs<'_>) -> QuorumWitnessPlan {
    if inputs.peer_runs_nimsforest || !inputs.can_run_witness {
        QuorumWitnessPlan::NoChange
    } else {
        QuorumWitnessPlan::AssignHere
    }
}

/// Plans a witness that is assigned to this node but is not running.
fn plan_witness_start(
    inputs: &MembershipPlanInputs<'_>,
    record: &SharedClusterRecord,
    engine: &NextClusterJoinAction,
    assignment: QuorumWitnessAssignment,
) -> QuorumWitnessPlan {
    if let NextClusterJoinAction::Wait(wait) = engine
        && matches!(wait, ClusterJoinWaitReason::StandaloneStore | ClusterJoinWaitReason::BootstrapIdMismatch)
    {
        return QuorumWitnessPlan::Wait(wait.clone());
    }

    let has_leader = inputs.peer_reports_leader || inputs.local_reports_leader;
    let active_slot = record.join_slots.iter().find(|slot| !inputs.stale_slot_holders.contains(&slot.node));
    if inputs.witness.has_store
        || is_bootstrapping_founder(inputs, record)
        || is_only_node_with_its_store(inputs)
        || (inputs.is_fresh && has_leader && active_slot.is_none())
    {
        return QuorumWitnessPlan::Run(assignment);
    }

    // The meta group works without the witness, which may have been removed since the record was last read.
    if has_leader && !inputs.is_fresh {
        return QuorumWitnessPlan::NoChange;
    }
    if has_leader && let Some(slot) = active_slot {
        return QuorumWitnessPlan::Wait(ClusterJoinWaitReason::JoinSlotHeld(slot.node.clone()));
    }
    QuorumWitnessPlan::Wait(ClusterJoinWaitReason::WitnessStoreLost(assignment.name))
}

/// Returns whether this is the forest's only node and still has its store, as after a reinstall that kept the data
/// volume. Its engine was part of every quorum, so an empty witness cannot help elect a server that lacks an entry.
fn is_only_node_with_its_store(inputs: &MembershipPlanInputs<'_>) -> bool {
    inputs.is_fresh
        && inputs.store == JetStreamStoreContentKind::Clustered
        && inputs.nodes.iter().eq([inputs.local_node])
}

/// Returns a previous witness that the meta group still counts as a voter.
fn orphaned_witness(inputs: &MembershipPlanInputs<'_>, record: &SharedClusterRecord) -> Option<String> {
    let group = inputs.group?;
    if !inputs.is_fresh || group.leader != inputs.local_node {
        return None;
    }

    let recorded = |name: &str| record.witness.as_ref().is_some_and(|assignment| assignment.name == name);
    let is_leftover = |name: &str| name.starts_with("w-") && !recorded(name) && !inputs.nodes.contains(name);
    let orphan = group.members.iter().find(|member| is_leftover(&member.name) && !member.current)?;
    if !has_enough_current_nodes(&remaining_nodes(inputs.nodes, record), group) {
        return None;
    }
    Some(orphan.name.clone())
}

pub fn remaining_nodes(nodes: &BTreeSet<String>, record: &SharedClusterRecord) -> BTreeSet<String> {
    let is_leaving = |node: &&String| record.leaving.as_ref().is_some_and(|leaving| leaving.node == **node);
    nodes.iter().filter(|node| !is_leaving(node)).cloned().collect()
}

/// Returns the witness assignment that concerns `local_node`: its previous one while it is leaving, and otherwise the
/// current one.
pub fn witness_assignment_for<'a>(
    record: &'a SharedClusterRecord,
    local_node: &str,
) -> Option<&'a QuorumWitnessAssignment> {
    let leaving = record.leaving.as_ref().filter(|leaving| leaving.node == local_node);
    leaving.and_then(|leaving| leaving.witness.as_ref()).or(record.witness.as_ref())
}

/// Returns whether the witness `name` can be removed, because enough nodes remain or another witness has replaced it.
pub fn can_remove_witness(
    remaining: &BTreeSet<String>,
    record: &SharedClusterRecord,
    group: &MetaGroup,
    name: &str,
) -> bool {
    let successor = record.witness.as_ref().filter(|successor| successor.name != name);
    has_enough_current_nodes(remaining, group)
        || (successor.is_some_and(|successor| group.has_current_member(&successor.name))
            && keeps_quorum_without(group, name))
}

/// Returns whether the meta group keeps its quorum without `name`. If another voter is down, `name` may be needed.
fn keeps_quorum_without(group: &MetaGroup, name: &str) -> bool {
    let other_members = group.members.iter().filter(|member| member.name != name);
    MetaVoters::count(other_members, |member| member.current).has_quorum()
}

/// Plans the witness of a leaving node after it was reassigned. It keeps running until its successor is in the meta
/// group.
fn plan_leaving_witness(
    inputs: &MembershipPlanInputs<'_>,
    record: &SharedClusterRecord,
    assignment: QuorumWitnessAssignment,
    remaining: &BTreeSet<String>,
) -> QuorumWitnessPlan {
    if inputs.is_fresh
        && let Some(group) = inputs.group
        && can_remove_witness(remaining, record, group, &assignment.name)
    {
        return plan_witness_retirement(assignment, group, inputs.witness);
    }
    if inputs.witness.running || inputs.witness.has_store {
        return QuorumWitnessPlan::Run(assignment);
    }
    QuorumWitnessPlan::NoChange
}

/// Returns whether there are enough nodes to need no witness, and all of them are current.
pub fn has_enough_current_nodes(nodes: &BTreeSet<String>, group: &MetaGroup) -> bool {
    nodes.len() >= MIN_NODES_WITHOUT_WITNESS && nodes.iter().all(|node| group.has_current_member(node))
}

fn plan_witness_retirement(
    assignment: QuorumWitnessAssignment,
    group: &MetaGroup,
    witness: LocalQuorumWitnessState,
) -> QuorumWitnessPlan {
    if group.leader == assignment.name {
        QuorumWitnessPlan::StepDown(assignment)
    } else if group.has_member(&assignment.name) {
        QuorumWitnessPlan::PeerRemove(assignment)
    } else if witness.running {
        QuorumWitnessPlan::Stop(assignment)
    } else {
        QuorumWitnessPlan::Unassign(assignment)
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
