//! `morpheus auth admit`: lists the key of a node that was set up by hand, or that has lost its key, in the signed
//! document.

use clap::Args;
use forest_core::id::NodeId;
use forest_core::node_key::NodePublicKey;

use crate::args::TimeoutArg;
use crate::commands::change::Change;
use crate::commands::operator::pin_command;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus auth admit`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus auth admit grove edge-1 KEY")]
pub struct AdmitNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// Name of the node
    pub node: NodeId,
    /// The node's public key, as `sudo forest-agent key` prints it there
    pub key: String,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait for the members to accept the key
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl AdmitNodeArgs {
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let Self { forest, node, .. } = self;
        // clap would repeat an invalid argument, which may be the private key.
        let key: NodePublicKey = self.key.parse().map_err(|err| CliError::usage(format!("KEY is {err}")))?;
        let options =
            ExecutionOptions { timeout: self.timeout, ..ExecutionOptions::with_dry_run(self.dry_run) };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        change.target.admit_key(node, &key, &change.observed)?;
        let mut report = change.run().await?;
        if report.has_succeeded() {
            report.add_line(&format!("{node} is a member of {forest}"));
            if !change.observed.node(node).is_registered {
                let pin = pin_command(&change.executor.document);
                report.add_line(&format!(
                    "next: unless {node} pins the operator keys already, run there: sudo {pin}"
                ));
            }
        }
        Ok(report.into_result())
    }
}
