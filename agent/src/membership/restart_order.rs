//! Decides when this node's engine may be restarted to recover its store. Pure.
//!
//! All disks can fill up for the same reason and become free at the same moment. Nodes therefore restart one at a time,
//! using the join slots under the registry lease. A node that the quorum depends on waits for missing members. That
//! wait has a timeout, which differs from node to node.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::cluster_record::ClusterJoinSlot;
use forest_core::nats::meta_voters::MetaVoters;
use forest_jetstream::system::MetaGroup;

/// Maximum time that an engine restart waits for missing meta group members, or for the share that coordinates
/// restarts.
const RESTART_WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// Extra wait before an engine restart for each node that precedes this one by name. It covers one restart and the
/// following election.
const PER_NODE_STAGGER_DELAY: Duration = Duration::from_secs(120);
/// Length of each node's time slot for restarts, in seconds. While the registry is unavailable, nodes whose JetStream
/// API is unreachable restart in turn by wall-clock time.
const TIME_SLOT_SECS: u64 = 30;
/// Number of seconds at the start of a node's time slot during which its engine restart may begin.
const RESTART_WINDOW_SECS: u64 = 10;

#[derive(Debug, Clone, Copy)]
pub struct RollingRestartInputs<'a> {
    pub local_node: &'a str,
    pub nodes: &'a BTreeSet<String>,
    /// The join slots that are held. Each is one node's turn to join the meta group or to restart.
    pub join_slots: &'a [ClusterJoinSlot],
    /// Nodes that have held their join slot (their turn to join or restart) for too long.
    pub stale_slot_holders: &'a BTreeSet<String>,
    /// Whether `join_slots` and `nodes` were read from the share recently.
    pub is_fresh: bool,
    /// Whether this node's server follows a meta leader.
    pub follows_leader: bool,
    /// The meta group, as reported by its leader.
    pub group: Option<&'a MetaGroup>,
    /// Whether the restart is needed because JetStream API requests do not reach the meta leader.
    pub api_unreachable: bool,
    /// Whether this node's server has a route to every other node.
    pub fully_routed: bool,
    /// Time for which the engine restart has been pending.
    pub waited: Duration,
    /// Unix time in seconds, which all nodes are assumed to agree on.
    pub unix_time: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RollingRestartAction {
    /// Restart this node's engine now.
    Restart,
    /// Acquire a join slot (this node's turn to restart) before restarting the engine, and revoke the slots of the
    /// listed nodes.
    AcquireSlot(Vec<String>),
    /// Do not restart the engine yet. The text describes what is being waited for.
    Wait(String),
}

pub fn next_restart_action(inputs: &RollingRestartInputs<'_>) -> RollingRestartAction {
    let RollingRestartInputs { local_node, nodes, join_slots, is_fresh, .. } = *inputs;
    if join_slots.iter().any(|slot| slot.node == local_node) || nodes.iter().all(|node| node == local_node) {
        return RollingRestartAction::Restart;
    }

    let node_index = nodes.iter().take_while(|node| node.as_str() < local_node).count();
    let timed_out = inputs.waited
        >= RESTART_WAIT_TIMEOUT + PER_NODE_STAGGER_DELAY * u32::try_from(node_index).unwrap_or(u32::MAX);
    let is_expired = |slot: &&ClusterJoinSlot| {
        inputs.stale_slot_holders.contains(&slot.node) || !nodes.contains(&slot.node)
    };
    let active_slot = join_slots.iter().find(|slot| !is_expired(slot));

    if !is_fresh {
        if timed_out {
            return RollingRestartAction::Restart;
        }
        // Without the registry, only the clock keeps the nodes from restarting together.
        if active_slot.is_none()
            && inputs.api_unreachable
            && can_restart_safely(inputs)
            && is_in_time_slot(node_index, nodes.len(), inputs.unix_time)
        {
            return RollingRestartAction::Restart;
        }
        return RollingRestartAction::Wait(
            "the restart is waiting for the registry, which coordinates restarts".to_owned(),
        );
    }

    if let Some(slot) = active_slot {
        return RollingRestartAction::Wait(format!(
            "the restart is waiting for {} to finish joining or restarting",
            slot.node
        ));
    }
    if !timed_out && !can_restart_safely(inputs) {
        return RollingRestartAction::Wait(
            "the restart is waiting for missing meta group members to return".to_owned(),
        );
    }
    RollingRestartAction::AcquireSlot(join_slots.iter().map(|slot| slot.node.clone()).collect())
}

/// Returns whether the node at `node_index` may begin a restart at `unix_time`.
fn is_in_time_slot(node_index: usize, nodes: usize, unix_time: u64) -> bool {
    unix_time % TIME_SLOT_SECS < RESTART_WINDOW_SECS
        && usize::try_from(unix_time / TIME_SLOT_SECS).is_ok_and(|time_slot| time_slot % nodes == node_index)
}

/// Returns whether the other meta group members keep a quorum without this node, or there is no quorum to break.
fn can_restart_safely(inputs: &RollingRestartInputs<'_>) -> bool {
    if !inputs.follows_leader {
        return true;
    }
    // A node that cannot reach the leader cannot ask which members are missing, so it relies on its routes.
    let Some(group) = inputs.group else { return inputs.api_unreachable && inputs.fully_routed };
    let voters = MetaVoters::count(&group.members, |member| member.current);
    !group.has_current_member(inputs.local_node) || voters.tolerates_restart()
}

#[cfg(test)]
mod tests;
