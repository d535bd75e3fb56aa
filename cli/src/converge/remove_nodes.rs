//! The step that permanently removes nodes from a forest, after moving their replicas to the others.

use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::streams::ServerOperation;

use super::StepContext;
use crate::error::CliError;
use crate::forest::data_guard::{CommandDataGuard, regression_error};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::ingress::refresh_client_contexts;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::{ForestAccess, MachineRemoval, NodeAccess, ProviderExtras};
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::forest::shrink::ShrinkOptions;
use crate::ui::CliCommandResult;

/// Maximum wait for the remaining nodes to become healthy again after a node was removed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A checked removal of nodes.
pub(crate) struct RemoveNodesStep<'a, P: ForestAccess> {
    forest: ForestWithNodeAddresses<'a, P>,
    pub(crate) leaving_nodes: Vec<NodeId>,
    force: bool,
    /// The effects on the streams, which the caller must approve.
    pub(crate) guard: CommandDataGuard,
}

impl<'a, P: NodeAccess + MachineRemoval + ProviderExtras> RemoveNodesStep<'a, P> {
    /// Plans the removal of the nodes with these `names`. With `force`, they may be dead.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a node is unknown, cannot be asked to leave, or has replicas that cannot be moved.
    pub(crate) async fn plan(
        context: &StepContext<'a, P>,
        names: &[String],
        force: bool,
    ) -> Result<Self, CliError> {
        let (registry, record) = context.read_record()?;
        let forest = ForestWithNodeAddresses::locate(context.provider, &registry, record).await;
        let leaving_nodes = forest.resolve_leaving_nodes(names)?;
        let nodes = forest.nodes_with_data(&registry, &leaving_nodes, force);
        if !force {
            forest.require_machines(&nodes).await?;
        }
        let guard = forest.guard_data(ServerOperation::Remove { nodes }, context.safety, context.cx.ui).await;
        if !(force && context.safety.accept_data_loss) {
            guard.require_movable()?;
        }
        Ok(Self { forest, leaving_nodes, force, guard })
    }

    /// Removes the nodes one at a time, and stops at the first failure.
    pub(crate) async fn run(self, context: &StepContext<'_, P>) -> CliCommandResult {
        let Self { forest, leaving_nodes, force, guard } = self;
        let StepContext { provider, forest: id, cx, safety, .. } = *context;
        let options = ShrinkOptions { force, safety };
        let mut progress =
            context.progress_with_notice("a node that has started to leave continues in the background");
        let outcomes = forest.shrink(&leaving_nodes, options, &mut progress).await;
        let problem = outcomes.iter().find_map(|(_, _, result)| result.clone().err());
        if problem.is_none() && !force {
            // The remaining nodes normally recover within moments. If they do not, `status` shows the reason.
            let is_remaining = |target: &&NodeProbeAddress| !leaving_nodes.contains(&target.node);
            let remaining: Vec<NodeProbeAddress> =
                forest.nodes.targets.iter().filter(is_remaining).cloned().collect();
            progress.set_status(id.as_str(), "checking the remaining nodes");
            let _ = forest
                .health_waiter(RECOVERY_TIMEOUT)
                .wait_until_healthy(id, &remaining, &mut progress)
                .await;
            progress.clear();
        }
        let data_safety = match problem {
            None => guard.compare(&forest, cx.ui).await,
            Some(_) => guard.report_without_comparison(),
        };
        let problem = problem.or_else(|| regression_error(&data_safety));
        context.record_nodes_after_refresh().await;
        refresh_client_contexts(provider, id, cx.env, cx.ui).await;
        let mut report =
            MultiNodeCommandReport::new(id, "shrink", node_actions(&outcomes, "removed"), problem.as_ref());
        let mut text = report.render_table() + &data_safety.render();
        report.data_safety = Some(data_safety);
        let report = report.with_cost(provider.cost().await, &mut text);
        CliCommandResult::new(&report, text).with_error(problem)
    }
}
