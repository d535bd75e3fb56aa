//! Removes nodes from a forest, one at a time. Each node leaves through its own agent. Its machine is then destroyed
//! and it is removed from the members. An interrupted shrink resumes when it is run again, because a node that has left
//! has a tombstone and no entry.
//!
//! Any node can forge tombstones and entries for another. An existing machine is therefore never destroyed on the
//! evidence of the registry alone: its own agent must confirm that it has been evacuated, or the operator must pass
//! `--force`.

use forest_core::id::{ForestId, NodeId};
use forest_core::output::LeaveOutput;
use forest_core::reason::Reason;
use forest_core::registry::{Registry, remove_node};
use jiff::Timestamp;

use super::agent_exec::IgnoredOutput;
use super::data_guard::node_names;
use super::discovery::ForestWithNodeAddresses;
use super::hosts::ProviderReportedAddress;
use super::liveness::NodeLiveness;
use super::provider::{MachineRemoval, NodeAccess};
use super::record::{self, removed_nodes};
use super::teardown::NodeOutcome;
use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;

/// The operator's options for removing nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ShrinkOptions {
    /// Whether dead nodes are abandoned, and nodes leave even if the quorum is lost with them.
    pub(crate) force: bool,
    /// The options for the safety check, which the agents repeat for each node.
    pub(crate) safety: DataSafetyArgs,
}

impl ShrinkOptions {
    /// Returns the options as arguments of `morpheus shrink` or `forest-agent leave`.
    fn flags(self) -> impl Iterator<Item = &'static str> {
        self.force.then_some("--force").into_iter().chain(self.safety.agent_flag())
    }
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

    /// Returns those of `leaving_nodes` whose removal can affect data. A node that never registered has none. Neither
    /// has one that has left, but only its agent can confirm that, and `force` does without the confirmation.
    pub(crate) fn nodes_with_data(
        &self,
        registry: &Registry,
        leaving_nodes: &[NodeId],
        force: bool,
    ) -> Vec<String> {
        let forest = &self.record.id;
        let entries = registry.entries(forest);
        let may_have_data = |node: &&NodeId| {
            entries.iter().any(|entry| entry.id == node.as_str())
                || (force && registry.tombstone(forest, node).is_some() && self.host(node).is_ok())
        };
        node_names(leaving_nodes.iter().filter(may_have_data))
    }

    /// Checks that each of the registered `nodes` has a machine on which it can be asked to leave.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the first node that only `--force` can remove.
    pub(crate) async fn require_machines(&self, nodes: &[String]) -> Result<(), CliError> {
        self.nodes.hosts.as_ref().map_err(Clone::clone)?;
        for node in
            self.record.members.iter().filter(|member| nodes.iter().any(|node| node == member.as_str()))
        {
            if let Err(error) = self.host(node) {
                return Err(self.unreachable_node_error(node, &error).await);
            }
        }
        Ok(())
    }

    /// Adds the ways to proceed to the error of a node that cannot be asked to leave.
    async fn unreachable_node_error(&self, node: &NodeId, cause: &CliError) -> CliError {
        let probes = self.provider.http().probe_all(&self.nodes.targets).await;
        let advice = match NodeLiveness::of(node.as_str(), &probes) {
            NodeLiveness::Down => "pass --force to remove a dead node",
            _ => "run `morpheus doctor FOREST` to find the cause; the node may still be running",
        };
        CliError::new(
            cause.reason,
            format!("{}; retry when the node is reachable, or {advice}", cause.message),
        )
    }

    /// Removes these nodes one at a time, stops at the first failure, and returns the result for each node processed.
    pub(crate) async fn shrink(
        &self,
        leaving_nodes: &[NodeId],
        options: ShrinkOptions,
        progress: &mut ProgressReporter,
    ) -> Vec<NodeOutcome> {
        let mut outcomes = Vec::new();
        for node in leaving_nodes {
            let result = self.remove_node(node, options, progress).await;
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
            outcomes.push((node.clone(), ip.unwrap_or_default(), result));
            if failed {
                break;
            }
        }
        outcomes
    }

    async fn remove_node(
        &self,
        node: &NodeId,
        options: ShrinkOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let force = options.force;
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
            _ => self.run_leave(node, options, progress).await?,
        }
        // Write the tombstone before destroying the machine, so that a node that is still booting cannot register.
        registry_client.update(|registry| Ok(remove_node(registry, forest, node, Timestamp::now())))?;
        progress.set_status(node.as_str(), "removing the node");
        self.provider.destroy_node(&self.record, node).await?;
        registry_client.update(|registry| {
            Ok(record::remove_member::<P::Binaries>(registry, forest, node, Timestamp::now()))
        })
    }

    /// Runs `forest-agent leave` on the node, or has another node forget it if it is dead.
    async fn run_leave(
        &self,
        node: &NodeId,
        options: ShrinkOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let force = options.force;
        let args: Vec<&str> = ["leave"].into_iter().chain(options.flags()).collect();
        let has_machine = self.host(node).is_ok();
        let unreachable_error = match self.exec(node, &args, node, progress).await {
            Ok(LeaveOutput { evacuated, .. }) if force || evacuated => return Ok(()),
            Ok(_) => {
                let message = format!(
                    "{node} is marked as removed in the registry, which any node can write, but its agent \
                     does not confirm that its streams were evacuated; the machine was kept; pass --force \
                     to remove it anyway"
                );
                return Err(CliError::new(Reason::LeaveStreams, message));
            }
            Err(error) if !has_machine || error.reason == Reason::SshFailed => error,
            Err(error) if force && is_agent_unavailable(error.reason) => error,
            Err(error) => return Err(error),
        };
        if !force {
            return Err(self.unreachable_node_error(node, &unreachable_error).await);
        }
        progress.set_status(node.as_str(), "the node is unreachable; asking another node to peer-remove it");
        self.peer_remove_dead_node(node, options.safety, unreachable_error, progress).await
    }

    /// Asks another node to peer-remove the dead one. That node refuses if the dead one turns out to be alive.
    async fn peer_remove_dead_node(
        &self,
        dead: &NodeId,
        safety: DataSafetyArgs,
        unreachable_error: CliError,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let args: Vec<&str> = ["forget", dead.as_str()].into_iter().chain(safety.agent_flag()).collect();
        let mut last_error = unreachable_error;
        for other in self.record.members.iter().filter(|other| *other != dead && self.host(other).is_ok()) {
            match self.exec::<IgnoredOutput>(other, &args, dead, progress).await {
                Err(error) if is_agent_unavailable(error.reason) => last_error = error,
                result => return result.map(drop),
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

/// Returns the command with which the operator resumes an interrupted shrink.
pub(crate) fn resume_command(forest: &ForestId, nodes: &[String], options: ShrinkOptions) -> String {
    let arguments: Vec<String> = nodes.iter().cloned().chain(options.flags().map(str::to_owned)).collect();
    format!("morpheus shrink {forest} {}", arguments.join(" "))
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
