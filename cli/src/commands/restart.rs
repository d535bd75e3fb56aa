//! `morpheus restart`: restarts the engines of a forest, one node at a time.

use clap::Args;
use forest_core::registry::Registry;
use forest_core::streams::ServerOperation;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::error::CliError;
use crate::forest::data_guard;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::NodeAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus restart`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus restart grove
  morpheus restart grove grove-node-2
  morpheus restart grove --dry-run")]
pub struct RestartEnginesArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Nodes to restart; by default, all of them
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Whether to show the effect on streams only, and whether data may be lost
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// How long to wait for each node's memory streams to move, its engine to start, and its replicas to catch up
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl ExistingForestCommand for RestartEnginesArgs {
    async fn run<P: NodeAccess>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate_live(provider, &record.id).await?;
        let order = forest.restart_order(&self.select_targets(&forest)?).await;
        let timeout = self.timeout.unwrap_or(P::RESTART_TIMEOUT);
        forest.require_restartable(&order, timeout).await?;
        let nodes = data_guard::node_names(order.iter().map(|target| &target.node));
        let guard = forest.guard_data(ServerOperation::Restart { nodes }, self.safety, cx.ui).await;
        if let Some(dry_run) = guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        let outcomes = forest.restart(&order, timeout, self.safety, &mut cx.ui.progress()).await;
        let failure = outcomes.iter().enumerate().find_map(|(position, (node, _, result))| {
            let error = result.as_ref().err()?;
            let message = format!(
                "{}\nnext: check `morpheus logs {} {node}`, then continue with `{}`",
                error.message,
                record.id,
                forest.restart_command(&order[position..])
            );
            Some(CliError::new(error.reason, message))
        });
        let data = match failure {
            None => guard.finish_rolling_operation(&forest, cx.ui).await,
            Some(_) => guard.report_without_comparison(),
        };
        let problem = failure.or_else(|| data_guard::regression_error(&data));
        let mut report = MultiNodeCommandReport::new(
            &record.id,
            "restart",
            node_actions(&outcomes, "pass"),
            problem.as_ref(),
        );
        let text = report.render_table() + &data.render();
        report.data_safety = Some(data);
        Ok(CliCommandResult::new(&report, text).with_error(problem))
    }
}

impl RestartEnginesArgs {
    /// Returns the nodes that the command line names, each once, or all nodes if it names none.
    fn select_targets<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
    ) -> Result<Vec<NodeProbeAddress>, CliError> {
        if self.nodes.is_empty() {
            return Ok(forest.all_targets()?.to_vec());
        }
        let first_mentions =
            self.nodes.iter().enumerate().filter(|(position, node)| !self.nodes[..*position].contains(node));
        first_mentions.map(|(_, node)| forest.target(node)).collect()
    }
}
