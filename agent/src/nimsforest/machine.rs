//! Chooses this node's next action, so that NimsForest runs on exactly one node of the forest. This module does no I/O.
//!
//! ```text
//!  standby ──► acquire the lease ──► prepare: clean up, move leaders, … ──► start NimsForest ──► supervise it
//!      ▲                                ▲                                          │
//!      └── release the lease ◄──────────┴──── NimsForest exited or must stop ◄─────┘
//! ```
//!
//! The rules prevent the conditions under which NimsForest crashes or loses messages:
//!
//! - It never starts while another instance runs, or on a node that is not a current member of the meta group.
//! - It starts only after its old consumers have been deleted and the standby server has transferred its leaderships.
//! - `RIVER` never loses a replica while it is being read.
//! - `decomposer` is never deleted, and no server is peer-removed.

use std::collections::BTreeSet;

use crate::jetstream::streams::Stream;
use crate::jetstream::sys::Group;
use crate::nimsforest::claim::ledger::STREAM;
use crate::nimsforest::claim::{Claim, Standing};
use crate::nimsforest::streams::{ALL, Change, Contents, RIVER};

/// Minimum number of nodes for automatic failover.
pub const ENOUGH: usize = 3;
/// Number of failed starts after which another node takes over.
pub const TRIES: u32 = 6;

/// The process that is running on the node's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// No process that responds.
    Nothing,
    /// The standby server.
    Server,
    /// NimsForest.
    Nimsforest,
}

/// Inputs of the decision.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// Name of this node.
    pub me: &'a str,
    /// All nodes of the forest except one that is leaving.
    pub nodes: &'a BTreeSet<String>,
    /// The leaving node, while it may still hold data that must be moved.
    pub leaver: Option<&'a str>,
    /// The process that is running on this node.
    pub program: Program,
    /// State of the leader lease.
    pub standing: &'a Standing,
    /// The lease as it was last read.
    pub claim: Option<&'a Claim>,
    /// The node named in the operator's promote request.
    pub wish: Option<&'a str>,
    /// The meta group, as reported by its leader.
    pub group: Option<&'a Group>,
    /// Streams and consumers, including the lease stream. Only the lease holder queries them.
    pub contents: Option<&'a Contents>,
    /// Number of consecutive failed runs of NimsForest on this node.
    pub tries: u32,
    /// Whether the connections to the previous lease holder have been closed.
    pub cut: bool,
    /// Whether a planned stop of NimsForest should still wait for meta leadership to move away.
    pub lingers: bool,
}

/// The next action on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Nothing to do.
    Rest,
    /// Wait for a condition that resolves on its own or depends on another node.
    Wait(Wait),
    /// Acquire the lease.
    Take,
    /// Stop NimsForest and replace it with the standby server.
    End(End),
    /// Release the lease to the named successor.
    GiveUp(String),
    /// Create NimsForest's streams with this number of replicas.
    Make(usize),
    /// Delete the consumers of previous runs.
    Sweep,
    /// Close the connections to the named node, which is dead or partitioned. Its consumer stays bound while they are
    /// open.
    Cut(String),
    /// Transfer a leadership to the named server.
    Lead(Led, String),
    /// Scale the named stream up to this number of replicas.
    Raise(String, usize),
    /// Scale the named stream down to its leader's replica.
    Lower(String),
    /// Move the replica of a stream (first field) off a leaving node (second field).
    Release(String, String),
    /// Replace the standby server with NimsForest.
    Start,
}

/// A Raft group whose leadership can be transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Led {
    /// The meta group.
    Meta,
    /// A stream.
    Stream(String),
    /// `decomposer`, NimsForest's only permanent consumer.
    Decomposer,
}

/// The reason for waiting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The lease or the state of the streams cannot be read.
    Claim,
    /// The named node runs NimsForest or is about to.
    StandsBy(String),
    /// The named lease holder is unresponsive, and there is no automatic failover with fewer than three nodes.
    Silent(String),
    /// The standby server on this node does not respond yet.
    Server,
    /// This node is not a current member of the meta group, or the meta group has no leader.
    Group,
    /// The named node should acquire the lease instead.
    Other(String),
    /// Meta leadership must move to another server before this one stops.
    Lead,
    /// The named stream has no leader, has a lagging replica, or is being changed.
    Stream(String),
    /// A subscriber is still bound to `decomposer`.
    Bound,
    /// No other node is available.
    Neighbours,
    /// The witness is still in the meta group. A replica placed on it would be lost when it is removed.
    Witness,
}

/// The reason for stopping NimsForest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The lease was not renewed in time.
    Lapsed,
    /// The lease is unknown, or this node does not hold it.
    Unclaimed,
    /// The named node holds the lease.
    Anothers(String),
    /// Switchover to the named node.
    HandsOver(String),
    /// A node is leaving or has left, so replicas must be removed. That is unsafe while NimsForest reads the streams.
    Moving,
}

/// Returns the next action for this node.
#[must_use]
pub fn decide(inputs: &Inputs<'_>) -> Next {
    let next = by_the_claim(inputs);
    let leads =
        inputs.group.is_some_and(|group| group.leader == inputs.me) && others(inputs).next().is_some();
    match next {
        Next::End(End::HandsOver(_) | End::Moving) if leads && inputs.lingers => Next::Wait(Wait::Lead),
        next => next,
    }
}

fn by_the_claim(inputs: &Inputs<'_>) -> Next {
    let runs = inputs.program == Program::Nimsforest;
    match inputs.standing {
        Standing::Mine => holds(inputs, runs),
        Standing::Lapsed => Next::End(End::Lapsed),
        // With fewer than three nodes there is no failover, so no second instance can start.
        Standing::Unread if runs && inputs.nodes.len() >= ENOUGH => Next::End(End::Unclaimed),
        Standing::Unread => Next::Wait(Wait::Claim),
        Standing::Others(node) | Standing::Silent(node) if runs => Next::End(End::Anothers(node.clone())),
        Standing::Others(node) => stand_by(inputs, node),
        // A leaving holder releases the lease itself. A dead one stops counting as leaving once the operator declares
        // it dead.
        Standing::Silent(node) if inputs.nodes.contains(node) || inputs.leaver == Some(node.as_str()) => {
            Next::Wait(Wait::Silent(node.clone()))
        }
        // NimsForest runs, but its agent has lost the record of its lease.
        Standing::Free
            if runs && inputs.claim.is_none() && inputs.nodes.len() >= ENOUGH && witness(inputs) =>
        {
            Next::Wait(Wait::Witness)
        }
        Standing::Free if runs && inputs.claim.is_none_or(|claim| claim.holder == inputs.me) => Next::Take,
        Standing::Free | Standing::Silent(_) if runs => Next::End(End::Unclaimed),
        Standing::Free | Standing::Silent(_) => may_take(inputs).map_or_else(Next::Wait, |()| Next::Take),
    }
}

/// Returns the action of a standby node. The first current node other than `holder` manages meta leadership. It moves
/// leadership from the holder to itself, or temporarily to the node named in the lease.
///
/// A restarted server replays from its last meta snapshot. It takes a snapshot once a minute, when it becomes leader,
/// and on shutdown unless it is a leader that is catching up a follower. If its snapshot shows it holding the only
/// replica of a stream, it briefly leads that stream although other replicas now exist. It then appends new messages to
/// its own replica without the ones that it has missed. Acknowledged messages are lost if that replica is used later
/// (seen with nats-server 2.12.8).
fn stand_by(inputs: &Inputs<'_>, holder: &str) -> Next {
    let stands_by = Next::Wait(Wait::StandsBy(holder.to_owned()));
    let Some(group) = inputs.group.filter(|_| inputs.program == Program::Server) else { return stands_by };
    let mut others = inputs.nodes.iter().filter(|node| *node != holder && group.has_current(node));
    if others.next().is_none_or(|first| first != inputs.me) {
        return stands_by;
    }
    let named = inputs.claim.map(|claim| &claim.lead).filter(|node| group.has_current(node));
    match named {
        Some(node) if group.leader != *node => Next::Lead(Led::Meta, node.clone()),
        None if group.leader == holder => Next::Lead(Led::Meta, inputs.me.to_owned()),
        _ => stands_by,
    }
}

/// Returns the other nodes that are current in the meta group. Each could run NimsForest or take over a leadership.
fn others<'a>(inputs: &'a Inputs<'_>) -> impl Iterator<Item = &'a String> {
    let current = |node: &&String| inputs.group.is_some_and(|group| group.has_current(node));
    inputs.nodes.iter().filter(|node| *node != inputs.me).filter(current)
}

fn may_take(inputs: &Inputs<'_>) -> Result<(), Wait> {
    if inputs.program != Program::Server {
        return Err(Wait::Server);
    }
    let Some(group) = inputs.group.filter(|group| group.has_current(inputs.me)) else {
        return Err(Wait::Group);
    };
    // The first lease goes to the founder, even if it is leaving.
    let founder = inputs.wish.filter(|wish| inputs.claim.is_none() && *wish != inputs.me);
    if let Some(founder) = founder.filter(|founder| group.has_current(founder)) {
        return Err(Wait::Other(founder.to_owned()));
    }
    let other = match inputs.wish {
        Some(wish) if wish != inputs.me => others(inputs).find(|node| *node == wish),
        Some(_) => None,
        None => others(inputs).next(),
    };
    if inputs.claim.is_none() && inputs.nodes.len() >= ENOUGH && witness(inputs) {
        return Err(Wait::Witness);
    }
    let unfit = !inputs.nodes.contains(inputs.me) || inputs.tries >= TRIES;
    let wished = inputs.wish.is_some_and(|wish| wish != inputs.me);
    // If the lease still names this node, others may be unable to take it. Reacquire it in order to release it.
    let is_own = inputs.claim.is_some_and(|claim| claim.holder == inputs.me);
    match other {
        Some(node) if (unfit || wished) && !is_own => Err(Wait::Other(node.clone())),
        _ => Ok(()),
    }
}

/// Returns the successor if NimsForest should move: on a promote request, when this node leaves, or after too many
/// failed starts.
fn heir(inputs: &Inputs<'_>) -> Option<String> {
    let wish = others(inputs).find(|node| Some(node.as_str()) == inputs.wish);
    let goes = !inputs.nodes.contains(inputs.me);
    let unfit = goes || (inputs.tries >= TRIES && inputs.nodes.len() >= ENOUGH);
    wish.or_else(|| others(inputs).next().filter(|_| unfit)).cloned()
}

fn holds(inputs: &Inputs<'_>, runs: bool) -> Next {
    if let Some(heir) = heir(inputs) {
        return if runs { Next::End(End::HandsOver(heir)) } else { Next::GiveUp(heir) };
    }
    match inputs.program {
        Program::Nothing => Next::Wait(Wait::Server),
        Program::Nimsforest => tend(inputs),
        Program::Server => prepare(inputs).unwrap_or_else(|next| next),
    }
}

/// Returns the action while NimsForest is running. Its streams may be scaled up, but it must stop before they lose a
/// replica.
fn tend(inputs: &Inputs<'_>) -> Next {
    let Some(contents) = inputs.contents else { return Next::Rest };
    let is_read = |stream: &&Stream| stream.name != STREAM;
    if contents.streams.iter().filter(is_read).any(|stream| is_out_of_place(inputs, stream)) {
        return Next::End(End::Moving);
    }
    let ledger = contents.stream(STREAM);
    if inputs.nodes.len() < ENOUGH {
        return ledger.and_then(|ledger| gather(inputs, ledger).err()).unwrap_or(Next::Rest);
    }
    if let Some(leaver) = inputs.leaver {
        // Do not scale up, because a new replica could be placed on the leaving node.
        return ledger.and_then(|ledger| release(inputs, ledger, leaver).err()).unwrap_or(Next::Rest);
    }
    if others(inputs).count() + 1 < ENOUGH || witness(inputs) {
        return Next::Rest;
    }
    raise(contents).unwrap_or(Next::Rest)
}

/// Returns whether the stream has replicas that must be removed or moved. With fewer than three nodes, the only replica
/// belongs on the active node. A leaving node must hold none.
fn is_out_of_place(inputs: &Inputs<'_>, stream: &Stream) -> bool {
    if inputs.nodes.len() < ENOUGH {
        return stream.replicas > 1 || stream.leader.as_ref().is_some_and(|leader| leader != inputs.me);
    }
    inputs.leaver.is_some_and(|leaver| stream.is_on(leaver))
}

/// Returns whether a witness is a member of the meta group.
fn witness(inputs: &Inputs<'_>) -> bool {
    inputs.group.is_some_and(|group| group.members.iter().any(|member| member.name.starts_with("w-")))
}

/// Returns the action that scales up the first under-replicated stream. Streams are scaled one at a time.
fn raise(contents: &Contents) -> Option<Next> {
    let few = |stream: &&Stream| stream.replicas < ENOUGH;
    // Scale the lease stream first, because failover depends on it.
    let names = std::iter::once(STREAM).chain(ALL);
    let stream = names.filter_map(|name| contents.stream(name)).find(few)?;
    let settles = contents.streams.iter().find(|stream| stream.settling || stream.leader.is_none());
    Some(match settles {
        Some(settles) => Next::Wait(Wait::Stream(settles.name.clone())),
        None => Next::Raise(stream.name.clone(), ENOUGH),
    })
}

/// Checks the preconditions for replacing the standby server with NimsForest. `Err` holds the action for the first
/// unmet one.
fn prepare(inputs: &Inputs<'_>) -> Result<Next, Next> {
    let group = inputs.group.filter(|group| group.has_current(inputs.me)).ok_or(Next::Wait(Wait::Group))?;
    let contents = inputs.contents.ok_or(Next::Wait(Wait::Claim))?;
    let (several, others) = (inputs.nodes.len() >= ENOUGH, others(inputs).count());
    if several && others == 0 {
        return Err(Next::Wait(Wait::Neighbours));
    }
    if several && others + 1 >= ENOUGH && witness(inputs) {
        return Err(Next::Wait(Wait::Witness));
    }
    if ALL.iter().any(|name| contents.stream(name).is_none()) {
        return Err(Next::Make(if others + 1 >= ENOUGH { ENOUGH } else { 1 }));
    }
    let leaderless = contents.streams.iter().find(|stream| stream.leader.is_none() || stream.settling);
    if let Some(stream) = leaderless {
        return Err(Next::Wait(Wait::Stream(stream.name.clone())));
    }
    if !contents.observers.is_empty() {
        return Err(Next::Sweep);
    }
    if contents.decomposer.as_ref().is_some_and(|decomposer| decomposer.bound) {
        let before = inputs.claim.map_or("", |claim| &claim.before);
        let is_gone = !before.is_empty() && !group.has_current(before);
        return Err(if is_gone && !inputs.cut {
            Next::Cut(before.to_owned())
        } else {
            Next::Wait(Wait::Bound)
        });
    }
    if !several {
        contents.streams.iter().try_for_each(|stream| gather(inputs, stream))?;
        // If the witness is the only other member, it becomes leader during the swap.
        let leads = group.leader == inputs.me;
        let heir = self::others(inputs).next().filter(|_| leads);
        return heir.map_or(Ok(Next::Start), |heir| Err(Next::Lead(Led::Meta, heir.clone())));
    }
    if let Some(leaver) = inputs.leaver {
        contents.streams.iter().try_for_each(|stream| release(inputs, stream, leaver))?;
    } else if others + 1 >= ENOUGH
        && let Some(next) = raise(contents)
    {
        return Err(next);
    }
    leave_the_lead(inputs, group, contents)?;
    Ok(Next::Start)
}

/// Moves the stream to a single replica on this node. This applies with fewer than three nodes, so that NimsForest
/// depends on no other node. `Err` holds the next action.
fn gather(inputs: &Inputs<'_>, stream: &Stream) -> Result<(), Next> {
    let leads = stream.leader.as_deref() == Some(inputs.me);
    let name = stream.name.clone();
    let copy = stream.others.iter().find(|(node, _)| node == inputs.me);
    match copy {
        _ if stream.settling || stream.leader.is_none() => Err(Next::Wait(Wait::Stream(name))),
        _ if leads && stream.replicas <= 1 => Ok(()),
        _ if leads => Err(Next::Lower(name)),
        Some((_, true)) => Err(Next::Lead(Led::Stream(name), inputs.me.to_owned())),
        Some((_, false)) => Err(Next::Wait(Wait::Stream(name))),
        None => Err(Next::Raise(name, stream.replicas + 1)),
    }
}

/// Moves the stream's replica from the leaving node to another node. `Err` holds the next action.
fn release(inputs: &Inputs<'_>, stream: &Stream, leaver: &str) -> Result<(), Next> {
    if !stream.is_on(leaver) {
        return Ok(());
    }
    let (name, leads) = (stream.name.clone(), stream.leader.as_deref() == Some(leaver));
    let stays = |(node, _): &&(String, bool)| inputs.nodes.contains(node);
    let heir = stream.others.iter().filter(stays).find(|(_, current)| *current);
    let all_current = stream.others.iter().filter(stays).all(|(_, current)| *current);
    Err(match heir {
        _ if stream.settling || stream.leader.is_none() => Next::Wait(Wait::Stream(name)),
        Some((heir, _)) if leads => Next::Lead(Led::Stream(name), heir.clone()),
        None if leads && !stream.others.iter().any(|other| stays(&other)) => {
            Next::Raise(name, stream.replicas + 1)
        }
        _ if leads || !all_current => Next::Wait(Wait::Stream(name)),
        _ => Next::Release(name, leaver.to_owned()),
    })
}

/// Transfers all leaderships off this server, which is about to stop briefly. If a node with a `RIVER` replica is down,
/// `RIVER` is scaled down to the new leader's replica, so that creating a consumer needs no election. `Err` holds the
/// next action.
fn leave_the_lead(inputs: &Inputs<'_>, group: &Group, contents: &Contents) -> Result<(), Next> {
    let holders = |stream: &Stream| {
        let others = stream.others.iter().map(|(node, _)| node.clone());
        stream.leader.iter().cloned().chain(others).collect::<BTreeSet<String>>()
    };
    let river = contents.stream(RIVER).map(holders).unwrap_or_default();
    let Some(keeper) = others(inputs).find(|node| river.contains(*node)).or_else(|| others(inputs).next())
    else {
        return Err(Next::Wait(Wait::Neighbours));
    };
    let keeps = |led| Err(Next::Lead(led, keeper.clone()));
    if group.leader == inputs.me {
        return keeps(Led::Meta);
    }
    for stream in contents.streams.iter().filter(|stream| stream.leader.as_deref() == Some(inputs.me)) {
        // A stream without a replica on the target node stays here and continues on NimsForest's embedded server.
        match stream.others.iter().find(|(node, _)| node == keeper) {
            Some((_, true)) => return keeps(Led::Stream(stream.name.clone())),
            Some((_, false)) => return Err(Next::Wait(Wait::Stream(stream.name.clone()))),
            None => {}
        }
    }
    let leads = |decomposer: &super::streams::Decomposer| decomposer.leader.as_deref() == Some(inputs.me);
    let shared = contents.stream(super::streams::HUMUS).is_some_and(|humus| humus.replicas > 1);
    if shared && contents.decomposer.as_ref().is_some_and(leads) {
        return keeps(Led::Decomposer);
    }
    let Some(stream) = contents.stream(RIVER).filter(|stream| stream.replicas > 1) else { return Ok(()) };
    if river.iter().all(|node| group.has_current(node)) {
        return Ok(());
    }
    match stream.leader.as_deref() == Some(keeper) {
        true => Err(Next::Lower(RIVER.to_owned())),
        false => keeps(Led::Stream(RIVER.to_owned())),
    }
}

impl Next {
    /// Returns the stream and the change to request, if this action changes a stream.
    #[must_use]
    pub fn change(&self) -> Option<(&str, Change<'_>)> {
        match self {
            Self::Lead(Led::Stream(name), to) => Some((name, Change::Lead(to))),
            Self::Raise(name, count) => Some((name, Change::Raise(*count))),
            Self::Lower(name) => Some((name, Change::Lower(1))),
            Self::Release(name, node) => Some((name, Change::Release(node))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
