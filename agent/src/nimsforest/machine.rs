//! What is next on this node, so that NimsForest runs on one node of the forest and on no other. Pure.
//!
//! ```text
//!  stands by ──► takes the claim ──► makes ready: sweeps, moves leaders, … ──► starts NimsForest ──► tends to it
//!      ▲                                   ▲                                        │
//!      └── gives the claim up ◄────────────┴──── NimsForest has ended, or is to ◄───┘
//! ```
//!
//! What the real one dies of, or loses messages by, is a rule here: it starts beside no other, on no node that is not
//! whole itself, with none of its earlier consumers left, never while anything is led by the server whose place it
//! takes; `RIVER` loses no copy while it is read; `decomposer` is never deleted, and no server taken out of the group.

use std::collections::BTreeSet;

use crate::jetstream::streams::Stream;
use crate::jetstream::sys::Group;
use crate::nimsforest::claim::ledger::STREAM as LEDGER;
use crate::nimsforest::claim::{Claim, Standing};
use crate::nimsforest::streams::{ALL, Change, Contents, RIVER};

/// From so many nodes on one can be lost, and another takes over.
pub const ENOUGH: usize = 3;
/// After so many starts that failed another node tries.
pub const TRIES: u32 = 6;

/// What has the node's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// Nothing that answers.
    Nothing,
    /// A nats-server of ours.
    Server,
    /// NimsForest.
    Nimsforest,
}

/// All that counts.
#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    /// This node.
    pub me: &'a str,
    /// The forest's nodes, without one that leaves.
    pub nodes: &'a BTreeSet<String>,
    /// The node that leaves, while anything may be left on it that has to be kept.
    pub leaver: Option<&'a str>,
    /// What runs here.
    pub program: Program,
    /// How the claim stands.
    pub standing: &'a Standing,
    /// The claim as it was read last.
    pub claim: Option<&'a Claim>,
    /// The node that a person wants to run NimsForest.
    pub wish: Option<&'a str>,
    /// The meta group, by its leader's word.
    pub group: Option<&'a Group>,
    /// What is in JetStream, the claim's own stream among it. Asked by the holder alone.
    pub contents: Option<&'a Contents>,
    /// Starts of NimsForest here that failed lately.
    pub tries: u32,
    /// Were the connections to the holder of before cut in this term?
    pub cut: bool,
    /// Does a NimsForest that is to end wait until its server does not lead the group any more?
    pub lingers: bool,
}

/// What is next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Nothing: all is as it should be here.
    Rest,
    /// It comes by itself, or another node has to do something.
    Wait(Wait),
    /// The claim is taken.
    Take,
    /// NimsForest ends here, and the nats-server takes its place.
    End(End),
    /// The claim goes to this node.
    GiveUp(String),
    /// NimsForest's streams are made, with so many copies.
    Make(usize),
    /// The consumers of earlier starts are deleted.
    Sweep,
    /// Connections to this node, which is dead or cut off, are closed: what it was bound to stays so as long as they do.
    Cut(String),
    /// This server leads something.
    Lead(Led, String),
    /// This stream gets so many copies.
    Raise(String, usize),
    /// This stream keeps its leader's copy alone.
    Lower(String),
    /// Of this stream this node, which leaves, gives its copy up to another.
    Release(String, String),
    /// NimsForest takes the nats-server's place.
    Start,
}

/// What has a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Led {
    /// The group of all servers.
    Meta,
    /// A stream.
    Stream(String),
    /// NimsForest's one lasting consumer.
    Decomposer,
}

/// What is waited for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The claim's leader does not answer.
    Claim,
    /// This node runs NimsForest, or is about to.
    StandsBy(String),
    /// The same, but it is silent, and with fewer than three nodes nobody takes over by itself.
    Silent(String),
    /// A nats-server is to answer on this node first.
    Server,
    /// This node is no current member of the group, or that has no leader.
    Group,
    /// Another node is to run it.
    Other(String),
    /// Another server is to lead the group before this one ends.
    Lead,
    /// A stream has no leader, or is being changed.
    Stream(String),
    /// Somebody is bound to `decomposer` still.
    Bound,
    /// None of the other nodes is there.
    Neighbours,
    /// The witness is in the group still: a copy that came to lie there would be gone with it.
    Witness,
}

/// Why NimsForest ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The claim could not be renewed in time.
    Lapsed,
    /// Nobody knows whose the claim is.
    Unclaimed,
    /// The claim is this node's.
    Anothers(String),
    /// This node is to run it from now on.
    HandsOver(String),
    /// A node leaves or has left: streams lose copies, which they must not while it reads them.
    Moving,
}

/// Decides.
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
        // Where nobody takes over, none can run beside it.
        Standing::Unread if runs && inputs.nodes.len() >= ENOUGH => Next::End(End::Unclaimed),
        Standing::Unread => Next::Wait(Wait::Claim),
        Standing::Others(node) | Standing::Silent(node) if runs => Next::End(End::Anothers(node.clone())),
        Standing::Others(node) => stand_by(inputs, node),
        // One that leaves gives it up itself; a dead one leaves no more once a person has said that it is dead.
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

/// Beside `holder` the first of the others sees to who leads the group: itself, or for a moment the node that the claim
/// names.
///
/// A server begins again with what was decided before it last wrote that down: once a minute, when it comes to lead, and
/// when it ends, but for a leader that is just bringing another up to date. One that had the only copy of a stream then leads
/// that stream for a moment though others have copies by now, and writes into its own what belongs behind all that it has
/// missed: acknowledged messages are lost where that copy is used later (seen with nats-server 2.12.8).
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

/// The other nodes that are whole: each could run NimsForest, or lead what it needs.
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
    // The first claim is the founder's, also where that is to leave.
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
    // Where nobody may take over what is still this node's, it takes it anew, to give it up.
    let is_own = inputs.claim.is_some_and(|claim| claim.holder == inputs.me);
    match other {
        Some(node) if (unfit || wished) && !is_own => Err(Wait::Other(node.clone())),
        _ => Ok(()),
    }
}

/// Who is to run NimsForest in this node's place, if another is to.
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

/// Beside a NimsForest that runs its streams get the copies that they lack, and lose none.
fn tend(inputs: &Inputs<'_>) -> Next {
    let Some(contents) = inputs.contents else { return Next::Rest };
    let is_read = |stream: &&Stream| stream.name != LEDGER;
    if contents.streams.iter().filter(is_read).any(|stream| is_out_of_place(inputs, stream)) {
        return Next::End(End::Moving);
    }
    let ledger = contents.stream(LEDGER);
    if inputs.nodes.len() < ENOUGH {
        return ledger.and_then(|ledger| gather(inputs, ledger).err()).unwrap_or(Next::Rest);
    }
    if let Some(leaver) = inputs.leaver {
        // A new copy might come to lie there.
        return ledger.and_then(|ledger| release(inputs, ledger, leaver).err()).unwrap_or(Next::Rest);
    }
    if others(inputs).count() + 1 < ENOUGH || witness(inputs) {
        return Next::Rest;
    }
    raise(contents).unwrap_or(Next::Rest)
}

/// Has it copies that are to go? With fewer than three nodes what there is lies where NimsForest runs, and on one that
/// leaves there is nothing.
fn is_out_of_place(inputs: &Inputs<'_>, stream: &Stream) -> bool {
    if inputs.nodes.len() < ENOUGH {
        return stream.replicas > 1 || stream.leader.as_ref().is_some_and(|leader| leader != inputs.me);
    }
    inputs.leaver.is_some_and(|leaver| stream.is_on(leaver))
}

/// Is a server in the group that is no node's?
fn witness(inputs: &Inputs<'_>) -> bool {
    inputs.group.is_some_and(|group| group.members.iter().any(|member| member.name.starts_with("w-")))
}

/// The first stream that has too few copies; one at a time.
fn raise(contents: &Contents) -> Option<Next> {
    let few = |stream: &&Stream| stream.replicas < ENOUGH;
    // The claim first: nobody else can take over without it.
    let names = std::iter::once(LEDGER).chain(ALL);
    let stream = names.filter_map(|name| contents.stream(name)).find(few)?;
    let settles = contents.streams.iter().find(|stream| stream.settling || stream.leader.is_none());
    Some(match settles {
        Some(settles) => Next::Wait(Wait::Stream(settles.name.clone())),
        None => Next::Raise(stream.name.clone(), ENOUGH),
    })
}

/// All that has to be so before NimsForest takes the server's place; `Err`: what is missing first.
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
        // A witness alone beside it gets the lead at the swap.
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

/// Fewer than three nodes: what there is lies here, where NimsForest runs, and nothing waits for another node.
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

/// A node that leaves has no copy any more, and another node has it in its place.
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

/// The server here is about to end for a moment: nothing is led by it then. Where a copy is missing with its node, `RIVER`
/// is on the one that keeps the lead alone: a new consumer waits for no vote there.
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
        // What lies here alone goes on with NimsForest's own server.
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
    /// What is asked of a stream, where it is that.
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
