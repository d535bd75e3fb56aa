//! Restarts the engines of a forest one at a time. Each agent moves its memory streams first, and reports success only
//! when its replicas have caught up, so at most one node is behind at any time.

use std::time::Duration;

use forest_core::health::NimsforestRole;
use forest_core::id::NodeId;
use forest_core::reason::Reason;

use super::agent_exec::IgnoredOutput;
use super::discovery::ForestWithNodeAddresses;
use super::probe::{NodeProbeAddress, NodeProbeResult};
use super::provider::NodeAccess;
use super::teardown::NodeOutcome;
use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::ui::interrupt::InterruptedCommandHint;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for a server that is starting, before it counts as down.
const SERVER_RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's place in a rolling restart. Nodes restart in the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NodeRestartRank {
    /// The server does not respond. It must be back before a working one stops.
    Down,
    Follower,
    /// Meta leadership then changes only once, and goes to a server that has already restarted.
    MetaLeader,
    /// NimsForest then moves only once.
    ActiveNimsforest,
}

impl NodeRestartRank {
    fn of(probe: &NodeProbeResult) -> Self {
        match &probe.health {
            Ok(health) if health.report.engine.pid.is_none() => Self::Down,
            Ok(health) if health.report.role == NimsforestRole::Active => Self::ActiveNimsforest,
            Ok(health) if health.report.leader.as_deref() == Some(probe.target.node.as_str()) => {
                Self::MetaLeader
            }
            Ok(_) => Self::Follower,
            Err(_) => Self::Down,
        }
    }
}

/// Returns whether a forest of `size` nodes, of which `down` do not work, loses its quorum through the restart of a
/// working node. With no node down, a forest of one or two nodes has no better choice.
fn restart_costs_quorum(size: usize, down: usize) -> bool {
    down > 0 && size.saturating_sub(down + 1) * 2 <= size
}

impl<P: NodeAccess> ForestWithNodeAddresses<'_, P> {
    /// Returns `targets` in the order in which they should restart.
    pub(crate) async fn restart_order(&self, targets: &[NodeProbeAddress]) -> Vec<NodeProbeAddress> {
        let mut probes = self.provider.http().probe_all(targets).await;
        probes.sort_by_key(NodeRestartRank::of);
        probes.into_iter().map(|probe| probe.target).collect()
    }

    /// Checks that a restart of `order` can begin. Later nodes depend on the earlier restarts, so their effect on the
    /// quorum is checked when their turn comes.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a node is missing or not running, or if the first restart would cost the quorum.
    pub(crate) async fn require_restartable(
        &self,
        order: &[NodeProbeAddress],
        timeout: Duration,
    ) -> Result<(), CliError> {
        for target in order {
            self.host(&target.node)?;
        }
        match order.first() {
            Some(first) => self.require_quorum_without(&first.node, timeout).await,
            None => Ok(()),
        }
    }

    /// Restarts the engines of `order`, and returns the result for each node processed. Stops at the first failure.
    /// `timeout` limits each stage of a node's restart.
    pub(crate) async fn restart(
        &self,
        order: &[NodeProbeAddress],
        timeout: Duration,
        safety: DataSafetyArgs,
        progress: &mut ProgressReporter,
    ) -> Vec<NodeOutcome> {
        let mut outcomes = Vec::new();
        for (position, target) in order.iter().enumerate() {
            let node = &target.node;
            progress.set_resume_hint(InterruptedCommandHint {
                notice: format!("if the engine of {node} has been asked to restart, it finishes doing so"),
                resume_command: self.restart_command(&order[position..]),
                undo_command: None,
            });
            let result = self.restart_node(node, timeout, safety, progress).await;
            let failed = result.is_err();
            progress.finish(node.as_str(), if failed { "failed" } else { "restarted" });
            outcomes.push((node.clone(), target.ip.to_string(), result));
            if failed {
                break;
            }
        }
        outcomes
    }

    /// Restarts the engine of `node`, unless that would cost the quorum while other nodes are down.
    pub(crate) async fn restart_node(
        &self,
        node: &NodeId,
        timeout: Duration,
        safety: DataSafetyArgs,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        self.require_quorum_without(node, timeout).await?;
        let wait = format!("{}s", timeout.as_secs());
        let mut args = vec!["restart", "--wait", &wait];
        args.extend(safety.agent_flag());
        self.exec::<IgnoredOutput>(node, &args, node, progress).await.map(drop)
    }

    /// Returns the command that restarts `targets`.
    pub(crate) fn restart_command(&self, targets: &[NodeProbeAddress]) -> String {
        let nodes: Vec<_> = targets.iter().map(|target| target.node.as_str()).collect();
        format!("morpheus restart {} {}", self.record.id, nodes.join(" "))
    }

    async fn require_quorum_without(&self, node: &NodeId, timeout: Duration) -> Result<(), CliError> {
        let size = self.record.members.len();
        let absent = self.nodes.absent.len();
        let find_down = |timeout| async move {
            self.health_waiter(timeout).wait_until_serving(&self.nodes.targets).await
        };
        let is_safe = |down: &[(NodeId, String)]| {
            down.iter().any(|(id, _)| id == node) || !restart_costs_quorum(size, down.len() + absent)
        };
        if is_safe(&find_down(Duration::ZERO).await) {
            return Ok(());
        }
        let down = find_down(timeout.min(SERVER_RECOVERY_TIMEOUT)).await;
        if is_safe(&down) {
            return Ok(());
        }
        let absent = self.nodes.absent.iter().map(|absent| format!("{}: {}", absent.node_id, absent.error));
        let causes: Vec<_> = down.iter().map(|(id, cause)| format!("{id}: {cause}")).chain(absent).collect();
        let message = format!(
            "{node} was not restarted, because the forest would have no quorum while other nodes are down ({}); run \
             `morpheus repair {}` first",
            causes.join("; "),
            self.record.id
        );
        Err(CliError::new(Reason::NotHealthy, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_is_refused_only_if_other_nodes_are_down_and_no_majority_would_remain() {
        for (size, down, expected) in [
            (1, 0, false),
            (2, 0, false),
            (2, 1, true),
            (3, 1, true),
            (4, 1, true),
            (5, 1, false),
            (5, 2, true),
        ] {
            assert_eq!(restart_costs_quorum(size, down), expected, "{down} of {size} down");
        }
    }
}
