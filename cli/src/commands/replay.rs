//! `morpheus stream replay`: makes a work queue deliver its failed jobs again.

use clap::Args;
use forest_core::rpc::ReplayJobs;

use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::{CliCommandResult, CommandResult, Text};

/// Arguments of `morpheus stream replay`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stream replay grove JOBS --dry-run
  morpheus stream replay grove JOBS")]
pub struct ReplayJobsArgs {
    /// Name of the forest
    pub forest: String,
    /// Name of the work queue; ACCOUNT/NAME in a named account
    pub stream: String,
    /// Count the failed jobs, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl ReplayJobsArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let forest = opened.locate().await;
        let node = forest.select_working_node("replay the jobs").await?;
        let request = ReplayJobs { stream: self.stream.clone(), dry_run: self.dry_run };
        let output = forest.call(&node, request, &mut cx.ui.progress()).await?;
        Ok(CliCommandResult::new(&output, Text::from_iter(output.describe())))
    }
}
