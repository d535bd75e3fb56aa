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

use forest_core::reason::Reason;
use forest_core::secrets::{Duty, Record, Turn, may_join};

use crate::cluster::marker::{Marker, Phase};
use crate::engine::store::Store;
use crate::fault::Fault;
use crate::jetstream::sys::Group;

/// Minimum number of nodes that needs no witness.
pub const ENOUGH: usize = 3;

#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub me: &'a str,
    /// The nodes of the forest: its registry entries, except those that were deliberately removed.
    pub nodes: &'a BTreeSet<String>,
    /// The cluster record, or `None` if it has never been read and is not cached.
    pub record: Option<&'a Record>,
    /// Whether `record` and `nodes` were read from the share recently. Otherwise they come from the cache.
    pub fresh: bool,
    /// This node's join marker.
    pub marker: Option<&'a Marker>,
    pub store: Store,
    pub engine_runs: bool,
    pub witness: WitnessState,
    /// Whether another node reports a meta leader.
    pub member_reports_leader: bool,
    /// Holders of a join slot that have been unreachable for a long time or have held the slot for too long.
    pub stale: &'a BTreeSet<String>,
    /// Whether the founder's wait for a bootstrap peer has timed out.
    pub overdue: bool,
    /// Whether this node's server reports a meta leader.
    pub own_reports_leader: bool,
    /// The meta group as reported by its leader, or `None` if there is no leader or it could not be queried.
    pub group: Option<&'a Group>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WitnessState {
    pub runs: bool,
    /// Whether the assigned witness has a store on this node.
    pub stored: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub engine: EnginePlan,
    pub witness: WitnessPlan,
    /// The phase to write to the join marker before anything is started.
    pub phase: Option<Phase>,
    /// Whether this node has joined and must release its join slot.
    pub ends_turn: bool,
    /// Whether this node is bootstrapping the meta group. Its servers then list no other nodes, except the one in
    /// `bootstrap_founder`.
    pub alone: bool,
    /// The founder, if this node is its bootstrap peer.
    pub beside: Option<String>,
    /// Number of voters that the engine must expect while it joins.
    pub expects: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnginePlan {
    Run,
    /// Acquire a join slot before starting, and revoke the slots of the listed nodes.
    TakeTurn(Vec<String>),
    /// Become the founder's bootstrap peer before starting.
    Pair,
    /// Stop the engine and join later, because it has not joined yet and the named node now holds the join slot.
    Yield(String),
    /// Do not start the engine. A running engine is left alone.
    Wait(Wait),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WitnessPlan {
    /// Change nothing, because it is unknown which node hosts the witness or whether it is still needed.
    Leave,
    /// Stop any witness on this node and delete its store.
    Absent,
    Run(Duty),
    /// The witness is assigned to this node but cannot be started yet.
    Wait(Wait),
    /// Assign the witness to this node.
    Take,
    /// Bootstrap with a witness on this node, because no bootstrap peer arrived or the named one is unreachable.
    FallBack(Option<String>),
    /// Peer-remove the named former witness, which is still a voter but has no server. Only the meta leader's node does
    /// this.
    RemoveGhost(String),
    /// Mark the witness as retiring in the cluster record.
    Retire(Duty),
    /// Make the witness step down, because it must not be the leader when it is removed.
    StepDown(Duty),
    /// Peer-remove the witness from the meta group.
    Remove(Duty),
    /// Stop the witness, which is no longer in the meta group.
    Stop(Duty),
    /// Delete the stopped witness's assignment, and then its store.
    Discharge(Duty),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The forest's credentials have never been read.
    Secrets,
    /// The store was written by a standalone server.
    Standalone,
    /// The store belongs to a previous forest with the same name.
    OtherFounding,
    /// The store is empty and no member reports a meta leader. Holds the founder's id.
    Founder(String),
    /// This node is the founder, its store is empty and no member reports a meta leader. The forest's data may be lost.
    FounderLost,
    /// This node is the founder and is waiting for a bootstrap peer.
    Partner,
    /// The named node must finish joining first.
    Turn(String),
    /// The named witness has no store, and the meta group has no leader.
    WitnessLost(String),
}

impl Wait {
    pub fn fault(&self) -> Fault {
        let (reason, message) = match self {
            Self::Secrets => (
                Reason::SecretsMissing,
                "the forest's credentials have not been read from the share and are not cached".to_owned(),
            ),
            Self::Standalone => (
                Reason::StandaloneStore,
                "the JetStream store was written by a standalone server; the engine is not started on it, \
                 because joining a cluster would delete its streams"
                    .to_owned(),
            ),
            Self::OtherFounding => (
                Reason::OtherFounding,
                "the JetStream store belongs to a previous forest with the same name".to_owned(),
            ),
            Self::Founder(founder) => (
                Reason::WaitsForFounder,
                format!("the store is empty and no node reports a meta leader yet (founder: {founder})"),
            ),
            Self::FounderLost => (
                Reason::FounderLost,
                "this node is the founder, but its store is empty and no node reports a meta leader".to_owned(),
            ),
            Self::Partner => {
                let message = "waiting for three nodes to register before bootstrapping the meta group";
                return Fault::new(Reason::WaitsForFounder, message)
                    .advise("wait; if they do not register in time, this node bootstraps with a witness");
            }
            Self::Turn(node) => (
                Reason::WaitsForFounder,
                format!("waiting for {node} to join the meta group and release its join slot"),
            ),
            Self::WitnessLost(name) => (
                Reason::QuorumLost,
                format!("the store of witness {name} is missing and the meta group has no leader"),
            ),
        };
        Fault::new(reason, message)
    }
}

pub fn decide(inputs: &Inputs<'_>) -> Plan {
    let Some(record) = inputs.record else {
        let engine = if inputs.engine_runs { EnginePlan::Run } else { EnginePlan::Wait(Wait::Secrets) };
        let witness = WitnessPlan::Leave;
        return Plan {
            engine,
            witness,
            phase: None,
            ends_turn: false,
            alone: false,
            beside: None,
            expects: None,
        };
    };
    let engine = engine(inputs, record);
    let witness = witness(inputs, record, &engine);
    let phase = phase(inputs, record, &engine);
    // A NimsForest node cannot always query the meta leader. It is then enough that its server follows one.
    let follows = inputs.group.map_or(inputs.own_reports_leader, |group| group.has_current(inputs.me));
    let joined = inputs.engine_runs && follows;
    let turn = record.joining.iter().find(|turn| turn.node == inputs.me);
    let ends_turn = joined && inputs.fresh && turn.is_some();
    // A bootstrap marker that is restored later must not cut a member off from its peers.
    let is_made = inputs.engine_runs && inputs.own_reports_leader;
    let expects = turn.and_then(|turn| turn.expects).filter(|_| !ends_turn);
    let beside = (is_partner(inputs, record) && !is_made).then(|| record.founder.clone());
    let alone = beside.is_some() || (founds(inputs, record) && !is_made);
    Plan { engine, witness, phase, ends_turn, alone, beside, expects }
}

/// Returns the number of voters that a server expects when it joins a forest of `nodes` nodes. This is more than twice
/// the number that can join at once, allowing for nodes that are not known yet.
///
/// Returns `None` if the store is not new, and the server must then join alone. Such a store keeps the number from its
/// first start, which is two for a bootstrap peer.
#[must_use]
pub fn expected(nodes: usize, is_new: bool) -> Option<usize> {
    is_new.then_some(2 * (nodes + 4))
}

/// Returns the phase in the join marker, if the marker has the current bootstrap id.
fn marked(inputs: &Inputs<'_>, record: &Record) -> Option<Phase> {
    inputs.marker.filter(|marker| marker.founding == record.founding).map(|marker| marker.phase)
}

/// Returns whether this node may start servers on empty stores to bootstrap the meta group.
fn founds(inputs: &Inputs<'_>, record: &Record) -> bool {
    record.founder == inputs.me && marked(inputs, record) == Some(Phase::Founding)
}

/// Returns whether this node is the bootstrap peer and has not been observed as a member yet.
fn is_partner(inputs: &Inputs<'_>, record: &Record) -> bool {
    record.partner() == Some(inputs.me) && marked(inputs, record) != Some(Phase::Member)
}

/// Returns whether this node may become the bootstrap peer. That takes three nodes, because two would need a witness
/// anyway.
fn may_pair(inputs: &Inputs<'_>, record: &Record) -> bool {
    let are_there = inputs.nodes.contains(&record.founder) && inputs.nodes.contains(inputs.me);
    let is_new = inputs.marker.is_none();
    inputs.fresh && record.seeks_partner() && is_new && are_there && inputs.nodes.len() >= ENOUGH
}

/// Returns whether this founder should give up on a bootstrap peer and start a witness. A peer that has voted is a
/// member of the meta group, and a witness cannot replace it.
fn falls_back(inputs: &Inputs<'_>, record: &Record) -> bool {
    let is_late = record.partner().map_or(inputs.overdue, |partner| inputs.stale.contains(partner));
    let has_voted = inputs.store == Store::Clustered || inputs.own_reports_leader;
    record.is_pairing && founds(inputs, record) && is_late && !has_voted
}

fn engine(inputs: &Inputs<'_>, record: &Record) -> EnginePlan {
    let foreign = inputs.marker.is_some_and(|marker| marker.founding != record.founding);
    let member = match inputs.store {
        Store::Clustered => true,
        Store::Begun => marked(inputs, record) != Some(Phase::Joining),
        Store::Empty | Store::Standalone => false,
    };
    match inputs.store {
        Store::Standalone => EnginePlan::Wait(Wait::Standalone),
        Store::Clustered | Store::Begun if foreign => EnginePlan::Wait(Wait::OtherFounding),
        // If started alone, the server would hold a failed election, and the next one follows 4 to 9 s later.
        Store::Empty if founds(inputs, record) && record.seeks_partner() => EnginePlan::Wait(Wait::Partner),
        _ if member || founds(inputs, record) => EnginePlan::Run,
        _ if inputs.fresh && is_partner(inputs, record) => EnginePlan::Run,
        _ if inputs.engine_runs => yields(inputs, record).map_or(EnginePlan::Run, EnginePlan::Yield),
        _ if inputs.member_reports_leader && inputs.fresh => join(inputs, record),
        _ if record.founder == inputs.me => EnginePlan::Wait(Wait::FounderLost),
        _ if may_pair(inputs, record) => EnginePlan::Pair,
        _ => EnginePlan::Wait(Wait::Founder(record.founder.clone())),
    }
}

/// Returns the node that holds the join slot if this node's server is still trying to join without one. Two such
/// servers could form a meta group of their own.
fn yields(inputs: &Inputs<'_>, record: &Record) -> Option<String> {
    let joining = marked(inputs, record) == Some(Phase::Joining) && !inputs.own_reports_leader;
    let mine = record.joining.iter().any(|turn| turn.node == inputs.me);
    let other = record.joining.first().filter(|_| inputs.fresh && joining && !mine);
    other.map(|turn| turn.node.clone())
}

/// Plans the start of a server on an empty store when a meta leader exists, based on who holds a join slot.
fn join(inputs: &Inputs<'_>, record: &Record) -> EnginePlan {
    let is_over = |turn: &Turn| inputs.stale.contains(&turn.node) || !inputs.nodes.contains(&turn.node);
    if record.joining.iter().any(|turn| turn.node == inputs.me) {
        return EnginePlan::Run;
    }
    let (over, at_it): (Vec<_>, Vec<_>) = record.joining.iter().cloned().partition(is_over);
    match at_it.first() {
        Some(turn) if !may_join(expected(inputs.nodes.len(), inputs.store == Store::Empty), &at_it) => {
            EnginePlan::Wait(Wait::Turn(turn.node.clone()))
        }
        _ => EnginePlan::TakeTurn(over.into_iter().map(|turn| turn.node).collect()),
    }
}

fn phase(inputs: &Inputs<'_>, record: &Record, engine: &EnginePlan) -> Option<Phase> {
    let before = marked(inputs, record);
    if *engine != EnginePlan::Run {
        return None;
    }
    let due = if inputs.engine_runs && inputs.own_reports_leader {
        Phase::Member
    } else if inputs.store == Store::Empty && !inputs.engine_runs && !founds(inputs, record) {
        Phase::Joining
    } else {
        return None;
    };
    (before != Some(due)).then_some(due)
}

fn witness(inputs: &Inputs<'_>, record: &Record, engine: &EnginePlan) -> WitnessPlan {
    if let Some(ghost) = ghost(inputs, record) {
        return WitnessPlan::RemoveGhost(ghost);
    }
    let staying = staying(inputs.nodes, record);
    let few = staying.len() < ENOUGH && staying.contains(inputs.me);
    if let Some(leaving) = record.leaving.as_ref().filter(|leaving| leaving.node == inputs.me)
        && let Some(duty) = &leaving.witness
    {
        return hand_over(inputs, record, duty.clone(), &staying);
    }
    let Some(duty) = record.witness.clone() else {
        return match inputs.fresh {
            true if falls_back(inputs, record) => WitnessPlan::FallBack(record.partner().map(str::to_owned)),
            true if few && inputs.group.is_some() => WitnessPlan::Take,
            true => WitnessPlan::Absent,
            false => WitnessPlan::Leave,
        };
    };
    let handed_on =
        record.leaving.as_ref().is_some_and(|leaving| leaving.node == duty.node && leaving.witness.is_none());
    if few && handed_on && inputs.fresh && inputs.group.is_some() {
        return WitnessPlan::Take;
    }
    if duty.node != inputs.me {
        return if inputs.fresh { WitnessPlan::Absent } else { WitnessPlan::Leave };
    }
    if let Some(group) = inputs.group.filter(|_| inputs.fresh) {
        let out = duty.retiring && !group.has(&duty.name);
        match enough(&staying, group) {
            true if !duty.retiring => return WitnessPlan::Retire(duty),
            // A witness that is already peer-removed is useless even if the forest has shrunk again. A new one replaces
            // it.
            enough if enough || out => return retire(duty, group, inputs.witness),
            _ => {}
        }
    }
    if inputs.witness.runs {
        return WitnessPlan::Run(duty);
    }
    let leader = inputs.member_reports_leader || inputs.own_reports_leader;
    let at_it = record.joining.iter().find(|turn| !inputs.stale.contains(&turn.node));
    match engine {
        EnginePlan::Wait(wait @ (Wait::Standalone | Wait::OtherFounding)) => WitnessPlan::Wait(wait.clone()),
        _ if inputs.witness.stored
            || founds(inputs, record)
            || (inputs.fresh && leader && at_it.is_none()) =>
        {
            WitnessPlan::Run(duty)
        }
        // The meta group works without the witness, which may have been removed since the record was last read.
        _ if leader && !inputs.fresh => WitnessPlan::Leave,
        _ => match at_it.filter(|_| leader) {
            Some(turn) => WitnessPlan::Wait(Wait::Turn(turn.node.clone())),
            None => WitnessPlan::Wait(Wait::WitnessLost(duty.name)),
        },
    }
}

/// Returns a previous witness that the meta group still counts as a voter.
fn ghost(inputs: &Inputs<'_>, record: &Record) -> Option<String> {
    let group = inputs.group.filter(|group| inputs.fresh && group.leader == inputs.me)?;
    let recorded = |name: &str| record.witness.as_ref().is_some_and(|duty| duty.name == name);
    let left_over = |name: &str| name.starts_with("w-") && !recorded(name) && !inputs.nodes.contains(name);
    let ghost = group.members.iter().find(|member| left_over(&member.name) && !member.current)?;
    enough(&staying(inputs.nodes, record), group).then(|| ghost.name.clone())
}

pub fn staying(nodes: &BTreeSet<String>, record: &Record) -> BTreeSet<String> {
    let leaves = |node: &&String| record.leaving.as_ref().is_some_and(|leaving| leaving.node == **node);
    nodes.iter().filter(|node| !leaves(node)).cloned().collect()
}

/// Returns the witness assignment that concerns `local_node`: its previous one while it is leaving, and otherwise the
/// current one.
pub fn kept_duty<'a>(record: &'a Record, me: &str) -> Option<&'a Duty> {
    let leaving = record.leaving.as_ref().filter(|leaving| leaving.node == me);
    leaving.and_then(|leaving| leaving.witness.as_ref()).or(record.witness.as_ref())
}

/// Returns whether the witness `name` can be removed, because enough nodes remain or another witness has replaced it.
pub fn spares(staying: &BTreeSet<String>, record: &Record, group: &Group, name: &str) -> bool {
    let heir = record.witness.as_ref().filter(|heir| heir.name != name);
    enough(staying, group)
        || (heir.is_some_and(|heir| group.has_current(&heir.name)) && survives(group, name))
}

/// Returns whether the meta group keeps its quorum without `name`. If another voter is down, `name` may be needed.
fn survives(group: &Group, name: &str) -> bool {
    let rest = group.members.iter().filter(|member| member.name != name);
    let (current, all) =
        rest.fold((0, 0), |(current, all), member| (current + usize::from(member.current), all + 1));
    current * 2 > all
}

/// Plans the witness of a leaving node after it was reassigned. It keeps running until its successor is in the meta
/// group.
fn hand_over(inputs: &Inputs<'_>, record: &Record, duty: Duty, staying: &BTreeSet<String>) -> WitnessPlan {
    let Some(group) = inputs.group.filter(|_| inputs.fresh) else {
        let there = inputs.witness.runs || inputs.witness.stored;
        return if there { WitnessPlan::Run(duty) } else { WitnessPlan::Leave };
    };
    if spares(staying, record, group, &duty.name) {
        return retire(duty, group, inputs.witness);
    }
    if inputs.witness.runs || inputs.witness.stored { WitnessPlan::Run(duty) } else { WitnessPlan::Leave }
}

/// Returns whether there are enough nodes to need no witness, and all of them are current.
pub fn enough(nodes: &BTreeSet<String>, group: &Group) -> bool {
    nodes.len() >= ENOUGH && nodes.iter().all(|node| group.has_current(node))
}

fn retire(duty: Duty, group: &Group, witness: WitnessState) -> WitnessPlan {
    if group.leader == duty.name {
        WitnessPlan::StepDown(duty)
    } else if group.has(&duty.name) {
        WitnessPlan::Remove(duty)
    } else if witness.runs {
        WitnessPlan::Stop(duty)
    } else {
        WitnessPlan::Discharge(duty)
    }
}

/// The action to take on the cluster record on the share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretsDue {
    /// Do nothing, because the record exists.
    Nothing,
    /// Restore the record from the local cache.
    PutBack,
    /// Bootstrap the forest by creating the record.
    Found,
    /// Refuse, because the record is lost but other nodes use its credentials. New credentials would split the forest.
    Refuse,
}

/// Decides what to do about the cluster record. `on_share` and `in_cache` say whether the share and the local cache
/// have one. `has_other_nodes` says whether other nodes are registered.
pub fn secrets_due(shared: bool, kept: bool, others: bool) -> SecretsDue {
    match (shared, kept, others) {
        (true, _, _) => SecretsDue::Nothing,
        (false, true, _) => SecretsDue::PutBack,
        (false, false, false) => SecretsDue::Found,
        (false, false, true) => SecretsDue::Refuse,
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
