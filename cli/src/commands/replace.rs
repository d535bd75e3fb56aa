//! `morpheus replace`: adds a node, and then removes another one, whether it is running or dead.

use clap::Args;
use forest_core::id::NodeId;
use forest_core::registry::Registry;

use crate::args::{self, DataSafetyArgs, TimeoutArg};
use crate::converge::StepContext;
use crate::converge::replace_node::ReplaceNodeStep;
use crate::error::CliError;
use crate::forest::provider::{MachineProvisioning, MachineRemoval, NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::shell_quote;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus replace`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus replace grove grove-node-3
  morpheus replace grove grove-node-3 --dry-run
  morpheus replace grove grove-node-3 --machine root@d")]
pub struct ReplaceNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// Node to replace; it may be running or dead
    pub node: String,
    /// The check of the forest's data
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// How long to wait for the new node, and again for its replicas
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// The binaries and the machine for the new node
    #[command(flatten)]
    pub binaries: args::NodeBinaryAndMachineArgs,
}

impl ExistingForestCommand for ReplaceNodeArgs {
    async fn run<P: NodeAccess + MachineProvisioning + MachineRemoval + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &record.id;
        let context = StepContext {
            binaries: self.binaries.clone(),
            timeout: self.timeout,
            safety: self.safety,
            resume_command: self.resume_command(),
            ..StepContext::new(provider, id, cx)
        };
        let step = ReplaceNodeStep::plan(&context, &self.node).await?;
        if let Some(dry_run) = step.guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        let successor = step.recorded_successor.as_ref().map_or("a new node", NodeId::as_str);
        let prompt =
            format!("{} will be replaced by {successor} and permanently removed from forest {id}", self.node);
        cx.ui.confirm(&prompt, id.as_str())?;
        step.run(&context).await
    }
}

impl ReplaceNodeArgs {
    /// Returns the command that resumes this one.
    fn resume_command(&self) -> String {
        let mut command = format!("morpheus replace {} {}", self.forest, self.node);
        let machines =
            self.binaries.machines.iter().map(|machine| format!("--machine {}", shell_quote::quote(machine)));
        for argument in machines.chain(self.safety.agent_flag().map(str::to_owned)) {
            command.push(' ');
            command.push_str(&argument);
        }
        command
    }
}
