//! Decides when this node's engine may be restarted to recover its store. Pure.
//!
//! All disks can fill up for the same reason and become free at the same moment. Nodes therefore restart one at a time,
//! using the join slots under the registry lease. A node that the quorum depends on waits for missing members. That
//! wait has a timeout, which differs from node to node.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::secrets::Turn;

use crate::jetstream::sys::Group;

/// Maximum wait for missing members, or for the share, which is needed to acquire a join slot.
const LONGEST: Duration = Duration::from_secs(600);
/// Extra wait for each node that precedes this one by name. It covers one restart and the following election.
const APART: Duration = Duration::from_secs(120);
/// Length of each node's time slot in seconds. While the registry is unavailable, nodes whose JetStream API is
/// unreachable restart in turn by wall-clock time.
const SLOT: u64 = 30;
/// Number of seconds at the start of a time slot during which a restart may begin.
const OPEN: u64 = 10;

#[derive(Debug, Clone, Copy)]
pub struct Inputs<'a> {
    pub me: &'a str,
    pub nodes: &'a BTreeSet<String>,
    /// The join slots that are held, whether for joining or for restarting.
    pub turns: &'a [Turn],
    /// Nodes that have held their join slot for too long.
    pub stale: &'a BTreeSet<String>,
    /// Whether `join_slots` and `nodes` were read from the share recently.
    pub fresh: bool,
    /// Whether this node's server follows a meta leader.
    pub follows: bool,
    /// The meta group, as reported by its leader.
    pub group: Option<&'a Group>,
    /// Whether the restart is needed because JetStream API requests do not reach the meta leader.
    pub deaf: bool,
    /// Whether this node's server has a route to every other node.
    pub routed: bool,
    /// Time for which the restart has been pending.
    pub waited: Duration,
    /// Unix time in seconds, which all nodes are assumed to agree on.
    pub clock: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Restart now.
    Go,
    /// Acquire a join slot before restarting, and revoke the slots of the listed nodes.
    Take(Vec<String>),
    /// Wait. The text describes what is being waited for.
    Wait(String),
}

pub fn next(inputs: &Inputs<'_>) -> Next {
    let Inputs { me, nodes, turns, fresh, .. } = *inputs;
    if turns.iter().any(|turn| turn.node == me) || nodes.iter().all(|node| node == me) {
        return Next::Go;
    }
    let before = nodes.iter().take_while(|node| node.as_str() < me).count();
    let late = inputs.waited >= LONGEST + APART * u32::try_from(before).unwrap_or(u32::MAX);
    let is_over = |turn: &&Turn| inputs.stale.contains(&turn.node) || !nodes.contains(&turn.node);
    match turns.iter().find(|turn| !is_over(turn)) {
        _ if !fresh && late => Next::Go,
        None if !fresh && inputs.deaf && is_spared(inputs) && has_slot(before, nodes.len(), inputs.clock) => {
            Next::Go
        }
        _ if !fresh => Next::Wait("the registry, which coordinates restarts".to_owned()),
        Some(turn) => Next::Wait(format!("{} to finish joining or restarting", turn.node)),
        _ if !late && !is_spared(inputs) => {
            Next::Wait("missing meta group members to return".to_owned())
        }
        None => Next::Take(turns.iter().map(|turn| turn.node.clone()).collect()),
    }
}

/// Returns whether the node at index `node_index` may begin a restart at the time `unix_time`.
fn has_slot(before: usize, nodes: usize, clock: u64) -> bool {
    clock % SLOT < OPEN && usize::try_from(clock / SLOT).is_ok_and(|slot| slot % nodes == before)
}

/// Returns whether the other members keep a quorum without this node, or there is no quorum to break.
fn is_spared(inputs: &Inputs<'_>) -> bool {
    if !inputs.follows {
        return true;
    }
    // A node that cannot reach the leader cannot ask which members are missing, so it relies on its routes.
    let Some(group) = inputs.group else { return inputs.deaf && inputs.routed };
    let others = group.members.iter().filter(|member| member.current && member.name != inputs.me).count();
    !group.has_current(inputs.me) || others * 2 > group.members.len()
}

#[cfg(test)]
mod tests;
