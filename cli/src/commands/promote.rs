//! `morpheus node promote`: switches NimsForest over to another node. The agent of that node performs the switchover.

use clap::Args;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::commands::change::Change;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::task::Task;
use crate::ui::CommandResult;

/// Arguments of `morpheus node promote`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus node promote grove grove-node-2")]
pub struct PromoteStandbyNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// Node or host that should run NimsForest
    pub node: String,
    /// Whether to act, and whether to accept a loss of data
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// How long to wait for NimsForest to switch over to the node
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl PromoteStandbyNodeArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options =
            ExecutionOptions { timeout: self.timeout, safety: self.safety, ..ExecutionOptions::default() };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        let node = change.observed.resolve(&self.node)?;
        change.target.tasks.push(Task::Promote(node.clone()));
        let mut report = change.run().await?;
        let switchover = change.executor.results.tasks.switchover;
        if report.has_succeeded() {
            let outcome = match switchover.as_ref().and_then(|switchover| switchover.seconds) {
                Some(seconds) => format!("NimsForest now runs on {node}; the switchover took {seconds:.1} s"),
                None => format!("NimsForest already runs on {node}"),
            };
            report.text = outcome.into();
        }
        Ok(report.with_details(&switchover))
    }
}
