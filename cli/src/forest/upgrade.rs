//! Rolling upgrade of a forest's binaries. Nodes are upgraded one at a time, and the next starts only when all are
//! healthy again.
//!
//! An interrupted upgrade resumes when it is run again, because the target binaries are recorded and nodes that already
//! run them are left unchanged.

use std::time::Duration;

use forest_core::binary::BinaryDownloadUrlAndDigest;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use jiff::Timestamp;

use super::agent_exec::IgnoredOutput;
use super::discovery::ForestWithNodeAddresses;
use super::probe::NodeProbeAddress;
use super::provider::{ArtifactDelivery, NodeAccess, UpgradeRestartOptions};
use super::record;
use super::teardown::NodeOutcome;
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for a killed server to come back before it counts as down.
const SERVER_RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

impl<P: NodeAccess + ArtifactDelivery> ForestWithNodeAddresses<'_, P> {
    /// Upgrades every node, and returns the result for each one processed. Stops at the first node that does not
    /// recover.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the upgrade cannot be started or recorded.
    pub(crate) async fn upgrade(
        &mut self,
        new_binaries: &P::UpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let targets = self.all_targets()?.to_vec();
        let interrupted_at = self.record.upgrading.clone();
        let down_nodes = match interrupted_at {
            // Start only from a healthy forest. An existing fault would be blamed on the new binary, and a second node
            // down could cost the quorum.
            None => {
                progress.set_status(self.record.id.as_str(), "checking the health of the nodes");
                self.health_waiter(restart.timeout)
                    .wait_until_healthy(&self.record.id, &targets, progress)
                    .await?;
                progress.clear();
                Vec::new()
            }
            Some(_) => {
                self.health_waiter(restart.timeout.min(SERVER_RECOVERY_TIMEOUT))
                    .wait_until_serving(&targets)
                    .await
            }
        };
        let upgrade_order = NodeUpgradeOrderInputs { interrupted_at, down_nodes };
        let previous = self.record.artifacts();
        let order = upgrade_order.sort(&targets, |target| &target.node);
        let nodes_to_check = upgrade_order.nodes_to_check(order.iter().map(|target| &target.node));
        self.record.binaries =
            self.provider.upload(self, &nodes_to_check, new_binaries, restart, progress).await?;
        let mut outcomes = Vec::new();
        for target in order {
            self.provider.registry_client().update(|registry| {
                let record = &self.record;
                let node = Some(&target.node);
                Ok(record::set_binaries(registry, &record.id, &record.binaries, node, Timestamp::now()))
            })?;
            let result =
                match self.provider.upgrade_node(self, &target.node, new_binaries, restart, progress).await {
                    Ok(()) if upgrade_order.is_down(&target.node) => {
                        self.wait_for_server(target, restart.timeout).await
                    }
                    Ok(()) => {
                        progress.set_status(target.node.as_str(), "rejoining the cluster");
                        self.health_waiter(restart.timeout)
                            .wait_until_healthy(&self.record.id, &targets, progress)
                            .await
                    }
                    err => err,
                };
            progress.finish(target.node.as_str(), if result.is_ok() { "upgraded" } else { "unhealthy" });
            let failed = result.is_err();
            outcomes.push((target.node.clone(), target.ip.to_string(), result));
            if failed {
                return Ok(outcomes);
            }
        }
        // Delete the previous binaries unless another forest uses them.
        self.provider.registry_client().update(|registry| {
            let record = &self.record;
            let next = record::set_binaries(registry, &record.id, &record.binaries, None, Timestamp::now());
            self.provider.delete_unused_artifacts(next.as_ref().unwrap_or(registry), &record.id, &previous);
            Ok(next)
        })?;
        Ok(outcomes)
    }

    /// Asks a node's agent whether it would accept the arguments of [`Self::run_agent_upgrade`]. The node is not changed.
    ///
    /// # Errors
    /// The agent's reason for refusing, or the reason that it is unreachable.
    pub(crate) async fn check_upgrade(
        &self,
        node: &NodeId,
        binaries: &[(&str, BinaryDownloadUrlAndDigest)],
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let arguments = upgrade_arguments(binaries, restart);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).chain(["--dry-run"]).collect();
        match self.exec::<IgnoredOutput>(node, &arguments, node, progress).await {
            Ok(_) => Ok(()),
            Err(error) => Err(CliError::new(error.reason, format!("{}; nothing was changed", error.message))),
        }
    }

    /// Asks a node's agent to fetch and switch to these binaries, which are named `agent` or `engine`.
    pub(crate) async fn run_agent_upgrade(
        &self,
        node: &NodeId,
        binaries: &[(&str, BinaryDownloadUrlAndDigest)],
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let args = upgrade_arguments(binaries, restart);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.exec::<IgnoredOutput>(node, &args, node, progress).await?;
        if binaries.iter().any(|(name, _)| *name == "agent")
            && let Err(error) = self.exec::<IgnoredOutput>(node, &["install"], node, progress).await
        {
            // This is not fatal: the agent keeps running under its previous systemd unit, with that unit's permissions.
            progress.print_line(node.as_str(), &error.message);
        }
        Ok(())
    }

    /// Waits until the server of a node that was down responds.
    async fn wait_for_server(&self, target: &NodeProbeAddress, timeout: Duration) -> Result<(), CliError> {
        match self.health_waiter(timeout).wait_until_serving(std::slice::from_ref(target)).await.pop() {
            None => Ok(()),
            Some((_, cause)) => Err(CliError::new(Reason::NotHealthy, cause)),
        }
    }
}

/// Returns the arguments of `forest-agent` that upgrade a node to `binaries`.
fn upgrade_arguments(
    binaries: &[(&str, BinaryDownloadUrlAndDigest)],
    restart: UpgradeRestartOptions,
) -> Vec<String> {
    let mut args = vec!["upgrade".to_owned()];
    for (name, download) in binaries {
        args.extend([format!("--{name}"), download.url.to_string()]);
        args.extend([format!("--{name}-sha256"), download.sha256.to_string()]);
    }
    args.extend(["--wait".to_owned(), format!("{}s", restart.timeout.as_secs())]);
    args.extend(restart.allow_downgrade.then(|| "--downgrade".to_owned()));
    args.extend(restart.safety.agent_flag().map(str::to_owned));
    args
}

/// The state that determines the order of nodes when an upgrade is resumed.
#[derive(Debug, Default)]
struct NodeUpgradeOrderInputs {
    /// The node at which the previous upgrade run stopped.
    interrupted_at: Option<NodeId>,
    /// Nodes whose servers are down, with the reasons.
    down_nodes: Vec<(NodeId, String)>,
}

impl NodeUpgradeOrderInputs {
    fn is_down(&self, node: &NodeId) -> bool {
        self.down_nodes.iter().any(|(id, _)| id == node)
    }

    /// Returns the nodes that must accept the new binaries before they are stored in the forest record, given the
    /// upgrade's `order`.
    ///
    /// A node that is down is skipped unless it is first, so that it cannot block the recovery of the nodes before it.
    fn nodes_to_check<'a>(&self, order: impl Iterator<Item = &'a NodeId>) -> Vec<&'a NodeId> {
        let required = order.enumerate().filter(|(position, node)| *position == 0 || !self.is_down(node));
        required.map(|(_, node)| node).collect()
    }

    /// Sorts nodes into upgrade order. Nodes that are down come first, because they must be back before a working
    /// server is restarted. Next is the node at which the previous run stopped, which may be unhealthy. The rest keep
    /// their order.
    fn sort<'a, T>(&self, nodes: &'a [T], id: impl Fn(&T) -> &NodeId) -> Vec<&'a T> {
        let rank = |node: &&T| {
            let was_interrupted = self.interrupted_at.as_ref() == Some(id(node));
            (!self.is_down(id(node)), !was_interrupted)
        };
        let mut order: Vec<&T> = nodes.iter().collect();
        order.sort_by_key(rank);
        order
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolling_upgrade_starts_with_down_nodes_then_the_node_whose_upgrade_was_interrupted() {
        let ids: Vec<NodeId> = ["n-1", "n-2", "n-3", "n-4"].map(|id| id.parse().unwrap()).into();
        let order = |interrupted_at: Option<usize>, down_nodes: &[usize]| {
            let upgrade_order = NodeUpgradeOrderInputs {
                interrupted_at: interrupted_at.map(|index| ids[index].clone()),
                down_nodes: down_nodes
                    .iter()
                    .map(|index| (ids[*index].clone(), "unreachable".to_owned()))
                    .collect(),
            };
            upgrade_order.sort(&ids, |id| id).into_iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(order(None, &[]), ["n-1", "n-2", "n-3", "n-4"]);
        assert_eq!(order(Some(1), &[]), ["n-2", "n-1", "n-3", "n-4"]);
        assert_eq!(order(Some(1), &[3]), ["n-4", "n-2", "n-1", "n-3"]);
        assert_eq!(order(Some(3), &[0, 3]), ["n-4", "n-1", "n-2", "n-3"]);
    }

    #[test]
    fn rolling_upgrade_health_check_skips_all_down_nodes_except_the_first() {
        let ids: [NodeId; 3] = ["n-1", "n-2", "n-3"].map(|id| id.parse().unwrap());
        assert_eq!(NodeUpgradeOrderInputs::default().nodes_to_check(ids.iter()), [&ids[0], &ids[1], &ids[2]]);
        let down_nodes = ids[..2].iter().map(|id| (id.clone(), "down".to_owned())).collect();
        assert_eq!(
            NodeUpgradeOrderInputs { interrupted_at: None, down_nodes }.nodes_to_check(ids.iter()),
            [&ids[0], &ids[2]]
        );
    }
}
