//! `morpheus shrink`: permanently removes nodes from a forest.

use std::time::Duration;

use clap::Args;
use forest_core::registry::Registry;
use forest_core::streams::ServerOperation;

use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::forest::data_guard::regression_error;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::ingress::refresh_client_contexts;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::{MachineRemoval, NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::forest::shrink::{ShrinkOptions, resume_hint};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::{CliCommandResult, format_node_list};

/// Maximum wait for the remaining nodes to become healthy again after a node was removed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Arguments of `morpheus shrink`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus shrink grove grove-node-4 grove-node-5
  morpheus shrink grove grove-node-3 --dry-run
  morpheus shrink grove grove-node-3 --force")]
pub struct ShrinkForestArgs {
    /// Name of the forest
    pub forest: String,
    /// Nodes to remove, one at a time
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Remove the nodes even if they are dead; losing data or the quorum also requires --accept-data-loss
    #[arg(long)]
    pub force: bool,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl ExistingForestCommand for ShrinkForestArgs {
    async fn run<P: NodeAccess + MachineRemoval + ProviderExtras>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = record.id.clone();
        let force = self.force;
        let forest = ForestWithNodeAddresses::locate(
            provider,
            &registry,
            ForestRegistryRecord::require_live(&registry, &id)?,
        )
        .await;
        let leaving_nodes = forest.resolve_leaving_nodes(&self.nodes)?;
        let nodes = forest.nodes_with_data(&registry, &leaving_nodes, force);
        if !force {
            forest.require_machines(&nodes).await?;
        }
        let guard = forest.guard_data(ServerOperation::Remove { nodes }, self.safety, cx.ui).await;
        if !(force && self.safety.accept_data_loss) {
            guard.require_movable()?;
        }
        if let Some(dry_run) = guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        let prompt =
            format!("{} will be permanently removed from forest {id}", format_node_list(&leaving_nodes));
        cx.ui.confirm(&prompt, id.as_str())?;
        let _lock = provider.lock(&id)?;
        let options = ShrinkOptions { force, safety: self.safety };
        let mut progress = cx.ui.progress().with_resume_hint(resume_hint(&id, &self.nodes, options));
        let outcomes = forest.shrink(&leaving_nodes, options, &mut progress).await;
        let problem = outcomes.iter().find_map(|(_, _, result)| result.clone().err());
        if problem.is_none() && !force {
            // The remaining nodes normally recover within moments. If they do not, `status` shows the reason.
            let is_remaining = |target: &&NodeProbeAddress| !leaving_nodes.contains(&target.node);
            let remaining: Vec<NodeProbeAddress> =
                forest.nodes.targets.iter().filter(is_remaining).cloned().collect();
            let _ = forest
                .health_waiter(RECOVERY_TIMEOUT)
                .wait_until_healthy(&id, &remaining, &mut progress)
                .await;
        }
        let data_safety = match problem {
            None => guard.compare(&forest, cx.ui).await,
            Some(_) => guard.report_without_comparison(),
        };
        let problem = problem.or_else(|| regression_error(&data_safety));
        refresh_client_contexts(provider, &id, cx.env, cx.ui).await;
        let mut report =
            MultiNodeCommandReport::new(&id, "shrink", node_actions(&outcomes, "removed"), problem.as_ref());
        let mut text = report.render_table() + &data_safety.render();
        report.data_safety = Some(data_safety);
        let report = report.with_cost(provider.cost().await, &mut text);
        Ok(CliCommandResult::new(&report, text).with_error(problem))
    }
}
