//! `morpheus shrink`: permanently removes nodes from a forest.

use clap::Args;

use crate::args::{ClientSafetyArgs, DataSafetyArgs};
use crate::commands::change::Change;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::CommandResult;

/// Arguments of `morpheus shrink`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus shrink grove grove-node-4 grove-node-5
  morpheus shrink grove grove-node-3 --dry-run
  morpheus shrink grove grove-node-3 --force")]
pub struct ShrinkForestArgs {
    /// Name of the forest
    pub forest: String,
    /// Nodes or hosts to remove, one at a time
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Remove the nodes even if they are dead; losing data or the quorum also requires --accept-data-loss
    #[arg(long)]
    pub force: bool,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// Whether clients may lose their last address
    #[command(flatten)]
    pub clients: ClientSafetyArgs,
}

impl ShrinkForestArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options =
            ExecutionOptions { clients: self.clients, safety: self.safety, ..ExecutionOptions::default() };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        let Change { target, observed, .. } = &mut change;
        let nodes = self.nodes.iter().map(|name| observed.resolve(name)).collect::<Result<Vec<_>, _>>()?;
        if self.force {
            target.remove_members_by_force(&nodes, observed)?;
        } else {
            target.remove_members(&nodes, observed)?;
        }
        Ok(change.run().await?.into_result())
    }
}
