//! `morpheus restart`: restarts the engines of a forest, one node at a time.

use clap::Args;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::dispatch::{CliCommandContext, OpenedForest};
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

impl RestartEnginesArgs {
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let options =
            ExecutionOptions { safety: self.safety, timeout: self.timeout, ..ExecutionOptions::default() };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        for name in &self.nodes {
            change.target.restarted.push(change.executor.forest.target(name)?.node);
        }
        if self.nodes.is_empty() {
            change.target.restarted = change.observed.members();
        }
        Ok(change.run().await?.into_result())
    }
}
