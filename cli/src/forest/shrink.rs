//! Removes nodes from a forest, one at a time. Each node leaves through its own agent. Its machine is then destroyed
//! and it is removed from the members. An interrupted shrink resumes when it is run again, because a node that has left
//! has a tombstone and no entry.
//!
//! Any node can forge tombstones and entries for another. An existing machine is therefore never destroyed on the
//! evidence of the registry alone: its own agent must confirm that it has been evacuated, or the operator must pass
//! `--force`.

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::take_out;
use jiff::Timestamp;

use super::agent;
use super::hosts::Host;
use super::provider::{Forest, Provider};
use super::record::{self, left};
use super::teardown::Fate;
use crate::failure::Failure;
use crate::ui::interrupt::Halfway;
use crate::ui::progress::Progress;

/// The result of a shrink.
#[derive(Debug, Default)]
pub(crate) struct Shrunk {
    /// The result for each processed node. Processing stops at the first failure.
    pub(crate) fates: Vec<Fate>,
    /// Streams that `--force` destroyed or left without a leader.
    pub(crate) lost: Vec<String>,
}

impl<P: Provider> Forest<'_, P> {
    /// Resolves the names of the nodes to remove, without duplicates.
    ///
    /// # Errors
    /// Returns a [`Failure`] if a name is unknown, or if no node would remain.
    pub(crate) fn leavers(&self, names: &[String]) -> Result<Vec<NodeId>, Failure> {
        let (forest, members) = (&self.plan.id, &self.plan.members);
        // Also accept nodes that have already left, so that an interrupted shrink can finish, and machines that belong
        // to no member.
        let mut known = members.clone();
        known.extend(left(&self.provider.read()?, forest));
        known.extend(self.nodes.hosts.iter().flat_map(|hosts| hosts.nodes().cloned()));
        known.sort();
        known.dedup();
        let leavers = chosen(forest, &known, names)?;
        let live = leavers.iter().filter(|node| members.contains(node));
        let live: Vec<String> = live.map(ToString::to_string).collect();
        if !live.is_empty() {
            // At least one member must remain.
            chosen(forest, members, &live)?;
        }
        Ok(leavers)
    }

    /// Removes these nodes one at a time, and stops at the first failure. `force` accepts data loss and abandons dead
    /// nodes.
    pub(crate) async fn shrink(&self, leavers: &[NodeId], force: bool, progress: &mut Progress) -> Shrunk {
        let mut shrunk = Shrunk::default();
        for node in leavers {
            let end = self.let_leave(node, force, progress, &mut shrunk.lost).await;
            progress.end(node.as_str(), if end.is_ok() { "removed" } else { "not removed" });
            let ip = self.nodes.hosts.as_ref().ok().and_then(|hosts| hosts.get(node)).map(Host::ip);
            let ip = ip.or(self.plan.address(node).map(Into::into)).map(|ip| ip.to_string());
            let failed = end.is_err();
            shrunk.fates.push((node.clone(), ip.unwrap_or_default(), end));
            if failed {
                break;
            }
        }
        shrunk
    }

    async fn let_leave(
        &self,
        node: &NodeId,
        force: bool,
        progress: &mut Progress,
        lost: &mut Vec<String>,
    ) -> Result<(), Failure> {
        let (provider, forest) = (self.provider, &self.plan.id);
        let hosts = self.nodes.hosts.as_ref().map_err(Clone::clone)?;
        let registry = provider.read()?;
        let is_in = registry.entries(forest).iter().any(|entry| entry.id == node.as_str());
        match registry.tombstone(forest, node) {
            None if !is_in && !force => {
                let message = format!(
                    "{node} cannot leave the forest because it has never registered; wait for it (see \
                     `morpheus status {forest}`), or remove it with --force"
                );
                return Err(Failure::new(Reason::AgentUnreachable, message));
            }
            _ if !is_in && (force || hosts.get(node).is_none()) => {}
            _ => lost.extend(self.leave(node, force, progress).await?),
        }
        // Write the tombstone before destroying the machine, so that a node that is still booting cannot register.
        provider.update(&mut |registry| Ok(take_out(registry, forest, node, Timestamp::now())))?;
        progress.at(node.as_str(), "removing the machine");
        provider.destroy(&self.plan, node).await?;
        provider.update(&mut |registry| {
            Ok(record::shrink::<P::Programs>(registry, forest, node, Timestamp::now()))
        })
    }

    /// Runs `leave` on the node, and returns the streams that were lost.
    async fn leave(
        &self,
        node: &NodeId,
        force: bool,
        progress: &mut Progress,
    ) -> Result<Vec<String>, Failure> {
        let words: &[&str] = if force { &["leave", "--force"] } else { &["leave"] };
        let is_there = self.host(node).is_ok();
        let unreached = match self.exec(node, words, node, progress).await {
            Ok(told) if force || agent::emptied(&told) => return Ok(agent::lost(&told)),
            Ok(_) => {
                let message = format!(
                    "{node} is marked as removed in the registry, which any node can write, but its agent \
                     does not confirm that its streams were evacuated; the machine was kept; pass --force \
                     to remove it and accept the loss of its data"
                );
                return Err(Failure::new(Reason::LeaveStreams, message));
            }
            Err(failure) if !is_there || failure.reason == Reason::SshFailed => failure,
            Err(failure) if failure.reason == Reason::AgentUnreachable && force => failure,
            Err(failure) => return Err(failure),
        };
        if !force {
            let message = format!(
                "{}; retry when the node is reachable, or pass --force to remove a dead node and lose any \
                 data that has no other replica",
                unreached.message
            );
            return Err(Failure::new(unreached.reason, message));
        }
        progress.at(node.as_str(), "unreachable; asking another node to peer-remove it");
        self.give_up(node, unreached, progress).await
    }

    /// Asks another node to peer-remove the dead one, and returns the streams that are left without a leader. That node
    /// refuses if the dead one turns out to be alive.
    async fn give_up(
        &self,
        dead: &NodeId,
        unreached: Failure,
        progress: &mut Progress,
    ) -> Result<Vec<String>, Failure> {
        let mut last = unreached;
        for other in self.plan.members.iter().filter(|other| *other != dead && self.host(other).is_ok()) {
            match self.exec(other, &["forget", dead.as_str()], dead, progress).await {
                Err(failure) if [Reason::SshFailed, Reason::AgentUnreachable].contains(&failure.reason) => {
                    last = failure;
                }
                ended => return ended.map(|told| agent::lost(&told)),
            }
        }
        let message = format!("no other node of forest {} is reachable to run the peer-remove: {}", self.plan.id, last.message);
        Err(Failure::new(last.reason, message))
    }
}

/// Resolves names to members, without duplicates. Fails if a name is unknown or all members are named.
fn chosen(forest: &ForestId, members: &[NodeId], nodes: &[String]) -> Result<Vec<NodeId>, Failure> {
    let mut leavers: Vec<NodeId> = Vec::new();
    for node in nodes {
        let Some(member) = members.iter().find(|member| member.as_str() == node) else {
            let known: Vec<String> = members.iter().map(ToString::to_string).collect();
            return Err(Failure::unknown(Reason::NodeUnknown, node, &known));
        };
        if !leavers.contains(member) {
            leavers.push(member.clone());
        }
    }
    if leavers.len() == members.len() {
        let message =
            format!("cannot remove every node of forest {forest}; to destroy it, run `morpheus teardown \
                 {forest}`");
        return Err(Failure::new(Reason::LeaveLastNode, message));
    }
    Ok(leavers)
}

/// Returns the resume hint for an interrupted shrink.
pub(crate) fn halfway(forest: &ForestId, nodes: &[String], force: bool) -> Halfway {
    let force = if force { " --force" } else { "" };
    Halfway {
        rest: "a node that has started to leave continues in the background".to_owned(),
        next: format!("morpheus shrink {forest} {}{force}", nodes.join(" ")),
        undo: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_to_remove_are_deduplicated_known_and_not_all_members() {
        let grove: ForestId = "grove".parse().unwrap();
        let members: Vec<NodeId> =
            ["grove-node-1", "grove-node-2"].iter().map(|name| name.parse().unwrap()).collect();
        let choose = |nodes: &[&str]| {
            let nodes: Vec<String> = nodes.iter().map(|node| (*node).to_owned()).collect();
            chosen(&grove, &members, &nodes).map_err(|failure| failure.reason)
        };
        assert_eq!(choose(&["grove-node-2", "grove-node-2"]), Ok(vec![members[1].clone()]));
        assert_eq!(choose(&["grove-node-3"]), Err(Reason::NodeUnknown));
        assert_eq!(choose(&["grove-node-1", "grove-node-2"]), Err(Reason::LeaveLastNode));
    }
}
