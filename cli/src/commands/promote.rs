//! `morpheus promote`: switches NimsForest over to another node. The agent of that node performs the switchover.

use clap::Args;
use forest_core::output::PromoteOutput;
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::args::TimeoutArg;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::NodeAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::{MultiNodeCommandReport, PerNodeCommandResult};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus promote`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus promote grove grove-node-2")]
pub struct PromoteStandbyNodeArgs {
    /// Name of the forest
    pub forest: String,
    /// Node that should run NimsForest
    pub node: String,
    /// How long to wait for NimsForest to switch over to the node
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

impl ExistingForestCommand for PromoteStandbyNodeArgs {
    async fn run<P: NodeAccess>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        let target = forest.target(&self.node)?;
        let mut progress = cx.ui.progress();
        let node = &target.node;
        let unreachable_error = |cause| CliError::new(Reason::AgentUnreachable, format!("{node}: {cause}"));
        provider.http().health(&target).await.map_err(unreachable_error)?;
        let wait_arg = format!("{}s", self.timeout.unwrap_or(P::RESTART_TIMEOUT).as_secs());
        let PromoteOutput { seconds, .. } =
            forest.exec(node, &["promote", "--wait", &wait_arg], node, &mut progress).await?;
        let text = match seconds {
            Some(seconds) => {
                format!("NimsForest now runs on {node}; the switchover took {seconds:.1} s")
            }
            None => format!("NimsForest already runs on {node}"),
        };
        let node_id = node.to_string();
        let ip = target.ip.to_string();
        let status = "pass".to_owned();
        let nodes = vec![PerNodeCommandResult { node_id, ip, status }];
        let mut report = MultiNodeCommandReport::new(&forest.record.id, "promote", nodes, None);
        report.seconds = Some(seconds);
        Ok(CliCommandResult::new(&report, text))
    }
}
