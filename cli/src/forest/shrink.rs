//! Removes nodes from a forest, one at a time. Each node leaves through its own agent. Its machine is then destroyed
//! and it is removed from the members. An interrupted shrink resumes when it is run again, because a node that has left
//! has a tombstone and no entry.
//!
//! Any node can forge tombstones and entries for another. An existing machine is therefore never destroyed on the
//! evidence of the registry alone: its own agent must confirm that it has been evacuated, or the operator must pass
//! `--force`.

use forest_core::id::{ForestId, NodeId};
use forest_core::output::{ForgetOutput, LeaveOutput};
use forest_core::reason::Reason;
use forest_core::registry::remove_node;
use jiff::Timestamp;

use super::discovery::ForestWithNodeAddresses;
use super::hosts::ProviderReportedAddress;
use super::liveness::NodeLiveness;
use super::provider::{MachineRemoval, NodeAccess};
use super::record::{self, removed_nodes};
use super::teardown::NodeOutcome;
use crate::error::CliError;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;

/// The result of removing nodes from a forest with `morpheus shrink`.
#[derive(Debug, Default)]
pub(crate) struct ForestShrinkOutcome {
    /// The result for each node that `shrink` processed. Processing stops at the first failure.
    pub(crate) outcomes: Vec<NodeOutcome>,
    /// Streams that `--force` destroyed or left without a leader.
    pub(crate) lost_streams: Vec<String>,
}

impl<P: NodeAccess + MachineRemoval> ForestWithNodeAddresses<'_, P> {
    /// Resolves the names of the nodes to remove, without duplicates.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a name is unknown, or if no node would remain.
    pub(crate) fn resolve_leaving_nodes(&self, names: &[String]) -> Result<Vec<NodeId>, CliError> {
        let forest = &self.record.id;
        let members = &self.record.members;
        // Also accept nodes that have already left, so that an interrupted shrink can finish, and machines that belong
        // to no member.
        let mut known = members.clone();
        known.extend(removed_nodes(&self.provider.registry_client().read()?, forest));
        known.extend(self.nodes.hosts.iter().flat_map(|hosts| hosts.nodes().cloned()));
        known.sort();
        known.dedup();
        let leaving_nodes = select_nodes(forest, &known, names)?;
        let live = leaving_nodes.iter().filter(|node| members.contains(node));
        let live: Vec<String> = live.map(ToString::to_string).collect();
        if !live.is_empty() {
            // At least one member must remain.
            select_nodes(forest, members, &live)?;
        }
        Ok(leaving_nodes)
    }

    /// Removes these nodes one at a time, and stops at the first failure. `force` accepts data loss and abandons dead
    /// nodes.
    pub(crate) async fn shrink(
        &self,
        leaving_nodes: &[NodeId],
        force: bool,
        progress: &mut ProgressReporter,
    ) -> ForestShrinkOutcome {
        let mut outcome = ForestShrinkOutcome::default();
        for node in leaving_nodes {
            let result = self.remove_node(node, force, progress, &mut outcome.lost_streams).await;
            progress.finish(node.as_str(), if result.is_ok() { "removed" } else { "not removed" });
            let ip = self
                .nodes
                .hosts
                .as_ref()
                .ok()
                .and_then(|hosts| hosts.get(node))
                .map(ProviderReportedAddress::ip);
            let ip = ip.or(self.record.address(node).map(Into::into)).map(|ip| ip.to_string());
            let failed = result.is_err();
            outcome.outcomes.push((node.clone(), ip.unwrap_or_default(), result));
            if failed {
                break;
            }
        }
        outcome
    }

    async fn remove_node(
        &self,
        node: &NodeId,
        force: bool,
        progress: &mut ProgressReporter,
        lost_streams: &mut Vec<String>,
    ) -> Result<(), CliError> {
        let registry_client = self.provider.registry_client();
        let forest = &self.record.id;
        let hosts = self.nodes.hosts.as_ref().map_err(Clone::clone)?;
        let registry = registry_client.read()?;
        let is_registered = registry.entries(forest).iter().any(|entry| entry.id == node.as_str());
        match registry.tombstone(forest, node) {
            None if !is_registered && !force => {
                let message = format!(
                    "{node} cannot leave the forest because it has never registered; wait for it (see \
                     `morpheus status {forest}`), or remove it with --force"
                );
                return Err(CliError::new(Reason::AgentUnreachable, message));
            }
            _ if !is_registered && (force || hosts.get(node).is_none()) => {}
            _ => lost_streams.extend(self.run_leave(node, force, progress).await?),
        }
        // Write the tombstone before destroying the machine, so that a node that is still booting cannot register.
        registry_client.update(|registry| Ok(remove_node(registry, forest, node, Timestamp::now())))?;
        progress.set_status(node.as_str(), "removing the node");
        self.provider.destroy_node(&self.record, node).await?;
        registry_client.update(|registry| {
            Ok(record::remove_member::<P::Binaries>(registry, forest, node, Timestamp::now()))
        })
    }

    /// Runs `forest-agent leave` on the node, and returns the streams that were lost.
    async fn run_leave(
        &self,
        node: &NodeId,
        force: bool,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<String>, CliError> {
        let args: &[&str] = if force { &["leave", "--force"] } else { &["leave"] };
        let has_machine = self.host(node).is_ok();
        let unreachable_error = match self.exec(node, args, node, progress).await {
            Ok(LeaveOutput { evacuated, lost, .. }) if force || evacuated => return Ok(lost),
            Ok(_) => {
                let message = format!(
                    "{node} is marked as removed in the registry, which any node can write, but its agent \
                     does not confirm that its streams were evacuated; the machine was kept; pass --force \
                     to remove it and accept the loss of its data"
                );
                return Err(CliError::new(Reason::LeaveStreams, message));
            }
            Err(error) if !has_machine || error.reason == Reason::SshFailed => error,
            Err(error) if force && is_agent_unavailable(error.reason) => error,
            Err(error) => return Err(error),
        };
        if !force {
            let probes = self.provider.http().probe_all(&self.nodes.targets).await;
            let advice = match NodeLiveness::of(node.as_str(), &probes) {
                NodeLiveness::Down => {
                    "pass --force to remove a dead node and lose any data that has no other replica"
                }
                _ => "run `morpheus doctor` to find the cause; the node may still be running",
            };
            let message =
                format!("{}; retry when the node is reachable, or {advice}", unreachable_error.message);
            return Err(CliError::new(unreachable_error.reason, message));
        }
        progress.set_status(node.as_str(), "the node is unreachable; asking another node to peer-remove it");
        self.peer_remove_dead_node(node, unreachable_error, progress).await
    }

    /// Asks another node to peer-remove the dead one, and returns the streams that are left without a leader. That node
    /// refuses if the dead one turns out to be alive.
    async fn peer_remove_dead_node(
        &self,
        dead: &NodeId,
        unreachable_error: CliError,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<String>, CliError> {
        let mut last_error = unreachable_error;
        for other in self.record.members.iter().filter(|other| *other != dead && self.host(other).is_ok()) {
            match self.exec(other, &["forget", dead.as_str()], dead, progress).await {
                Err(error) if is_agent_unavailable(error.reason) => last_error = error,
                result => return result.map(|output: ForgetOutput| output.leaderless),
            }
        }
        let message = format!(
            "no other node of forest {} is reachable to run the peer-remove: {}",
            self.record.id, last_error.message
        );
        Err(CliError::new(last_error.reason, message))
    }
}

/// Returns whether a command failed with `reason` because it did not reach the node's own daemon.
fn is_agent_unavailable(reason: Reason) -> bool {
    matches!(reason, Reason::SshFailed | Reason::AgentUnreachable | Reason::NoAgent | Reason::OtherAgent)
}

/// Resolves node names to members of the forest, without duplicates. Fails if a name is unknown or all members are
/// named.
fn select_nodes(forest: &ForestId, members: &[NodeId], nodes: &[String]) -> Result<Vec<NodeId>, CliError> {
    let mut leaving_nodes: Vec<NodeId> = Vec::new();
    for node in nodes {
        let Some(member) = members.iter().find(|member| member.as_str() == node) else {
            let known: Vec<String> = members.iter().map(ToString::to_string).collect();
            return Err(CliError::not_found(Reason::NodeUnknown, node, &known));
        };
        if !leaving_nodes.contains(member) {
            leaving_nodes.push(member.clone());
        }
    }
    if leaving_nodes.len() == members.len() {
        let message = format!(
            "cannot remove every node of forest {forest}; to destroy it, run `morpheus teardown \
                 {forest}`"
        );
        return Err(CliError::new(Reason::LeaveLastNode, message));
    }
    Ok(leaving_nodes)
}

/// Returns the message and the command with which the operator resumes an interrupted shrink.
pub(crate) fn resume_hint(forest: &ForestId, nodes: &[String], force: bool) -> InterruptedCommandHint {
    let force = if force { " --force" } else { "" };
    InterruptedCommandHint {
        notice: "a node that has started to leave continues in the background".to_owned(),
        resume_command: format!("morpheus shrink {forest} {}{force}", nodes.join(" ")),
        undo_command: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrink_deduplicates_node_arguments_and_refuses_unknown_nodes_or_removing_all_nodes() {
        let grove: ForestId = "grove".parse().unwrap();
        let members: Vec<NodeId> =
            ["grove-node-1", "grove-node-2"].iter().map(|name| name.parse().unwrap()).collect();
        let choose = |nodes: &[&str]| {
            let nodes: Vec<String> = nodes.iter().map(|node| (*node).to_owned()).collect();
            select_nodes(&grove, &members, &nodes).map_err(|error| error.reason)
        };
        assert_eq!(choose(&["grove-node-2", "grove-node-2"]), Ok(vec![members[1].clone()]));
        assert_eq!(choose(&["grove-node-3"]), Err(Reason::NodeUnknown));
        assert_eq!(choose(&["grove-node-1", "grove-node-2"]), Err(Reason::LeaveLastNode));
    }
}
