//! `morpheus shrink`: permanently removes nodes from a forest.

use clap::Args;
use forest_core::registry::Registry;

use crate::args::DataSafetyArgs;
use crate::converge::StepContext;
use crate::converge::remove_nodes::RemoveNodesStep;
use crate::error::CliError;
use crate::forest::provider::{MachineRemoval, NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::forest::shrink::{ShrinkOptions, resume_command};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::{CliCommandResult, format_node_list};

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
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &record.id;
        let options = ShrinkOptions { force: self.force, safety: self.safety };
        let context = StepContext {
            safety: self.safety,
            resume_command: resume_command(id, &self.nodes, options),
            ..StepContext::new(provider, id, cx)
        };
        let step = RemoveNodesStep::plan(&context, &self.nodes, self.force).await?;
        if let Some(dry_run) = step.guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        let prompt =
            format!("{} will be permanently removed from forest {id}", format_node_list(&step.leaving_nodes));
        cx.ui.confirm(&prompt, id.as_str())?;
        Ok(step.run(&context).await)
    }
}
