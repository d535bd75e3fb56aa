//! Plans the next action for a leaving node and for the nodes that remain. Pure.
//!
//! Nothing is removed before its replacement is ready. The witness of the remaining nodes joins the meta group before a
//! voter is removed. Streams are current on other nodes before the engine stops. An engine is peer-removed only after
//! it has stopped, and by another node.

use std::collections::BTreeSet;

use forest_core::secrets::{Leaving, Record, Stage};

use crate::cluster::machine::{ENOUGH, staying};
use crate::jetstream::sys::Group;

/// Inputs of the leave plan.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// Id of this node.
    pub me: &'a str,
    /// The nodes of the forest, including the leaving node.
    pub nodes: &'a BTreeSet<String>,
    /// The cluster record.
    pub record: &'a Record,
    /// Whether `record` and `nodes` were read from the share recently.
    pub fresh: bool,
    /// `Some(force)` if this node has a leave request. `Some(true)` accepts data loss.
    pub wanted: Option<bool>,
    /// The meta group, as reported by its leader.
    pub group: Option<&'a Group>,
    /// Whether the local engine is running.
    pub engine_runs: bool,
    /// Whether the leaving node still has a registry entry or has no tombstone yet.
    pub listed: bool,
    /// Whether this node can send system account requests, in a cluster where not every node can (NimsForest). Any node
    /// that can then performs the peer-remove. `None` in other clusters.
    pub orders: Option<bool>,
}

/// The next action in the leave procedure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Do nothing, because no node is leaving or another node must act.
    Nothing,
    /// Refuse the request, because leaving would lose data or the quorum.
    Refuse(Refusal),
    /// Record that this node is leaving.
    Begin,
    /// Wait for a precondition.
    Wait(Wait),
    /// Evacuate the streams, step down if this node is the meta leader, and then record the `stopping` stage.
    Move,
    /// Record that the engine has stopped.
    NoteStopped,
    /// Peer-remove the named server from the meta group.
    RemovePeer(String),
    /// Write the named node's tombstone and delete its registry entry.
    Bury(String),
    /// Clear the leave from the cluster record, because the named node has left.
    Clear(String),
}

/// The precondition that the leave procedure is waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The registry and the cluster record must be read again.
    Registry,
    /// The named node must finish joining or leaving.
    Turn(String),
    /// The meta group must elect a leader.
    Leader,
    /// More voters must be reachable.
    Votes,
    /// A witness on one of the remaining nodes must join the meta group.
    Witness,
    /// The named witness on this node must be removed.
    OwnWitness(String),
    /// The local engine must stop.
    Engine,
    /// A remaining node must peer-remove this node.
    Removal,
}

/// The reason that a node cannot leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// It is the last node of the forest.
    LastNode,
    /// Too few reachable voters would remain for a quorum.
    Quorum {
        /// Number of remaining voters that are reachable.
        alive: usize,
        /// Total number of remaining voters.
        of: usize,
        /// The remaining nodes that are unreachable or not current.
        away: Vec<String>,
    },
}

/// Returns the next action for this node.
#[must_use]
pub fn next(inputs: &Inputs<'_>) -> Next {
    match &inputs.record.leaving {
        None => begin(inputs),
        Some(leaving) if leaving.node == inputs.me => leave(inputs, leaving),
        Some(leaving) => match take_out(inputs, leaving) {
            Next::Nothing if inputs.wanted.is_some() => Next::Wait(Wait::Turn(leaving.node.clone())),
            next => next,
        },
    }
}

fn begin(inputs: &Inputs<'_>) -> Next {
    let Some(force) = inputs.wanted else {
        return Next::Nothing;
    };
    if !inputs.fresh {
        return Next::Wait(Wait::Registry);
    }
    if let Some(turn) = inputs.record.joining.first() {
        return Next::Wait(Wait::Turn(turn.node.clone()));
    }
    match refusal(inputs, &others(inputs)) {
        Some(refusal) if !force => Next::Refuse(refusal),
        _ => Next::Begin,
    }
}

fn others(inputs: &Inputs<'_>) -> BTreeSet<String> {
    inputs.nodes.iter().filter(|node| *node != inputs.me).cloned().collect()
}

/// Returns the reason why the nodes in `remaining` could not continue alone, based on the meta group's state.
#[must_use]
pub fn refusal(inputs: &Inputs<'_>, stay: &BTreeSet<String>) -> Option<Refusal> {
    if stay.is_empty() {
        return Some(Refusal::LastNode);
    }
    let (here, away): (Vec<&String>, Vec<&String>) =
        stay.iter().partition(|node| inputs.group.is_some_and(|group| group.has_current(node)));
    let witness = usize::from(stay.len() < ENOUGH);
    let (alive, of) = (here.len() + if here.is_empty() { 0 } else { witness }, stay.len() + witness);
    // The leaving node counts as a voter until it is peer-removed.
    let too_few = alive * 2 <= of + 1;
    too_few.then(|| Refusal::Quorum { alive, of, away: away.into_iter().cloned().collect() })
}

fn leave(inputs: &Inputs<'_>, leaving: &Leaving) -> Next {
    let stay = staying(inputs.nodes, inputs.record);
    match leaving.stage {
        Stage::Moving if inputs.fresh => moving(inputs, leaving, &stay),
        Stage::Moving => Next::Wait(Wait::Registry),
        Stage::Stopping if inputs.engine_runs => Next::Wait(Wait::Engine),
        Stage::Stopping => Next::NoteStopped,
        Stage::Stopped if inputs.engine_runs => Next::Wait(Wait::Engine),
        // A forced leave may leave no node that is able to remove this one, so it writes its own tombstone.
        Stage::Stopped if inputs.fresh && inputs.listed && alone(inputs, &stay) => {
            Next::Bury(leaving.node.clone())
        }
        Stage::Stopped if inputs.fresh && stay.is_empty() => Next::Clear(leaving.node.clone()),
        Stage::Stopped => Next::Wait(Wait::Removal),
    }
}

fn alone(inputs: &Inputs<'_>, stay: &BTreeSet<String>) -> bool {
    stay.is_empty() || inputs.wanted == Some(true)
}

fn moving(inputs: &Inputs<'_>, leaving: &Leaving, stay: &BTreeSet<String>) -> Next {
    let force = inputs.wanted == Some(true);
    let Some(group) = inputs.group else {
        return if force { Next::Move } else { Next::Wait(Wait::Leader) };
    };
    if force && refusal(inputs, stay).is_some() {
        return Next::Move;
    }
    if !witnessed(inputs.record, group, stay) {
        return Next::Wait(Wait::Witness);
    }
    if let Some(duty) = &leaving.witness {
        return Next::Wait(Wait::OwnWitness(duty.name.clone()));
    }
    if let Some(duty) = inputs.record.witness.as_ref().filter(|duty| duty.node == leaving.node) {
        return Next::Wait(Wait::OwnWitness(duty.name.clone()));
    }
    Next::Move
}

/// Returns whether the remaining nodes have enough voters. Fewer than three need a current witness on one of them.
fn witnessed(record: &Record, group: &Group, stay: &BTreeSet<String>) -> bool {
    let theirs = record.witness.as_ref().filter(|duty| stay.contains(&duty.node));
    stay.len() >= ENOUGH || theirs.is_some_and(|duty| group.has_current(&duty.name))
}

/// Returns the next action for a remaining node once the leaving node's engine has stopped.
fn take_out(inputs: &Inputs<'_>, leaving: &Leaving) -> Next {
    let Inputs { me, record, .. } = inputs;
    let stay = staying(inputs.nodes, record);
    let Some(group) = inputs.group.filter(|_| inputs.fresh && leaving.stage == Stage::Stopped) else {
        return Next::Nothing;
    };
    if !inputs.orders.unwrap_or_else(|| acts(me, record, group, &stay)) {
        return Next::Nothing;
    }
    if !witnessed(record, group, &stay) {
        return Next::Wait(Wait::Witness);
    }
    let own = record.witness.as_ref().filter(|duty| duty.node == leaving.node);
    let names = [&leaving.node].into_iter().chain(leaving.witness.iter().chain(own).map(|duty| &duty.name));
    // Do not remove a replacement server that another node runs under the same name.
    let stands_in = |name: &str| {
        record.witness.as_ref().is_some_and(|duty| duty.name == name && duty.node != leaving.node)
    };
    let mut counted = names.filter(|name| group.has(name) && !stands_in(name));
    match counted.next() {
        Some(name) => Next::RemovePeer(name.clone()),
        None if inputs.listed => Next::Bury(leaving.node.clone()),
        None => Next::Clear(leaving.node.clone()),
    }
}

/// Returns whether this node performs the removal. That is the meta leader's node, or the host of the witness if the
/// witness leads, or otherwise the first remaining node that is current.
fn acts(me: &str, record: &Record, group: &Group, stay: &BTreeSet<String>) -> bool {
    if stay.contains(&group.leader) {
        return group.leader == me;
    }
    match record.witness.as_ref().filter(|duty| duty.name == group.leader && stay.contains(&duty.node)) {
        Some(duty) => duty.node == me,
        None => stay.iter().find(|node| group.has_current(node)).is_some_and(|first| first == me),
    }
}

#[cfg(test)]
mod tests;
