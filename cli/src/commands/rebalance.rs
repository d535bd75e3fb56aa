//! `morpheus stream rebalance`: evens out the replicas and leaders of a forest's nodes.

use clap::Args;
use forest_core::rpc;

use crate::args::TimeoutArg;
use crate::commands::change::Change;
use crate::execute::ExecutionOptions;
use crate::execute::task::REBALANCE_TIMEOUT;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::summary::ChangeAction;
use crate::plan::task::Task;
use crate::plan::{Operation, Target, journal};
use crate::ui::CommandResult;

/// Arguments of `morpheus stream rebalance`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stream rebalance grove --dry-run
  morpheus stream rebalance grove")]
#[command(mut_arg("limit", |arg| arg.help("Maximum time in which no messages are copied (default: 1h)")))]
pub struct RebalanceForestArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Show what would move, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// How long the moves may go without progress
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl RebalanceForestArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options =
            ExecutionOptions { timeout: self.timeout, ..ExecutionOptions::with_dry_run(self.dry_run) };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        let timeout = self.timeout.unwrap_or(REBALANCE_TIMEOUT);
        let request = rpc::Rebalance { dry_run: true, timeout, ..rpc::Rebalance::default() };
        let planned = change.executor.forest.rebalance(request, cx.ui).await?;

        let Target { summary, tasks, .. } = &mut change.target;
        summary.notes.push(planned.render(if self.dry_run { "would move" } else { "will move" }));
        if !planned.is_empty() {
            summary.add(
                ChangeAction::Move,
                "replicas and leaders",
                "each stream or consumer pauses briefly when its leader changes",
            );
        }

        // The servers may have finished the moves of an interrupted run, whose record must end too.
        let is_resumed = journal::resumable(&change.observed.document)
            .any(|operation| operation == Operation::Task(Task::Rebalance));
        if is_resumed || !planned.is_empty() {
            tasks.push(Task::Rebalance);
        }

        let report = change.run().await?;
        Ok(report.with_details(&change.executor.results.tasks.moves.unwrap_or(planned)))
    }
}
