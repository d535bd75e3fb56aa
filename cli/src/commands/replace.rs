//! `morpheus node replace`: adds a node, and then removes another one, whether it is running or dead.

use clap::Args;

use crate::commands::change::Change;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::CommandResult;

/// Arguments of `morpheus node replace`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus node replace grove grove-node-3
  morpheus node replace grove grove-node-3 --dry-run
  morpheus node replace grove grove-node-3 --machine root@d")]
pub struct ReplaceNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// Node or host to replace; it may be running or dead
    pub node: String,
    /// The timeout applies to the new node, and again to its replicas
    #[command(flatten)]
    pub(super) options: ExecutionOptions,
}

impl ReplaceNodeArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        self.options.binaries.require_machines_apply(opened.provider.kind())?;
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, self.options.clone()).await?;
        change.named = self.options.binaries.clone();
        change.target.replace_member(&change.observed.resolve(&self.node)?, &change.observed)?;
        Ok(change.run().await?.into_result())
    }
}
