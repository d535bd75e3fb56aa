//! `morpheus node restart`: restarts the engines of a forest or reboots its machines, one node at a time.

use clap::Args;
use forest_basics::reason::Reason;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::record::node_lookup::node_name_in;
use crate::ui::CommandResult;

/// Arguments of `morpheus node restart`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus node restart grove
  morpheus node restart grove grove-node-2
  morpheus node restart grove --reboot --if-required
  morpheus node restart grove --dry-run")]
pub struct RestartEnginesArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Nodes or hosts to restart; by default, all of them
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Reboot the machines, and wait up to 15 minutes for each to come back
    #[arg(long)]
    pub reboot: bool,
    /// Reboot only the machines on which an update has created /run/reboot-required
    #[arg(long, requires = "reboot")]
    pub if_required: bool,
    /// Whether to show the effect on streams only, and whether data may be lost
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// How long to wait for each node's memory streams to move, its engine to start, and its replicas to catch up
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl RestartEnginesArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        if self.reboot && opened.provider.is_local() {
            let message = "a local forest has no machines of its own to reboot";
            let next = "run `morpheus node restart FOREST`";
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let options =
            ExecutionOptions { safety: self.safety, timeout: self.timeout, ..ExecutionOptions::default() };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;

        let mut nodes = if self.nodes.is_empty() { change.observed.members() } else { Vec::new() };
        for name in &self.nodes {
            let node = node_name_in(&change.observed.document, name)?;
            nodes.push(change.executor.forest.target(&node)?.node);
        }
        match self.reboot {
            true => change.target.reboot(nodes, self.if_required, &change.observed)?,
            false => change.target.restarted = nodes,
        }

        Ok(change.run().await?.into_result())
    }
}
