//! `morpheus watch`: a live dashboard of a forest. Without a terminal it prints one line per change.

mod feed;
mod lines;
mod state;
mod tasks;
mod view;

use clap::Args;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use tokio::sync::mpsc;

use crate::error::CliError;
use crate::machines::Provider;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::{LocatedForest, NodeWithoutAddress};
use crate::observe::logs::stream_redacted_logs;
use crate::record::{ForestLifecycleStatus, ForestRecord};
use crate::sanitize;
use crate::transport::logs::{LogLine, LogQuery};
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::CliCommandResult;
use tasks::DashboardBackgroundResult;

/// Arguments of `morpheus watch`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus watch grove
  morpheus watch grove --json")]
pub struct WatchDashboardArgs {
    /// Name of the forest; optional if there is a default (see `morpheus config use`)
    pub forest: String,
}

/// The nodes of a watched forest: those that can be probed, and those without a known address.
#[derive(Debug, Default, Clone, PartialEq)]
struct DashboardNodeList {
    targets: Vec<NodeProbeAddress>,
    absent: Vec<NodeWithoutAddress>,
}

/// The source of a watched forest's nodes and logs. A call can block for a long time if a server is unreachable.
struct DashboardDataSource<'a> {
    provider: &'a Provider,
    forest: ForestId,
}

impl DashboardDataSource<'_> {
    async fn locate(&self) -> Option<LocatedForest<'_>> {
        let registry = self.provider.registry_client().read(&self.forest).ok()?;
        let record = ForestRecord::read(self.provider.registry_client(), &registry, &self.forest).ok()??;
        Some(LocatedForest::locate(self.provider, &registry, record).await)
    }

    fn http(&self) -> &NodeProbeHttpClient {
        self.provider.http()
    }

    /// Returns the current nodes, or `None` if the forest no longer exists or the registry cannot be read.
    async fn nodes(&self) -> Option<DashboardNodeList> {
        let nodes = self.locate().await?.nodes;
        Some(DashboardNodeList { targets: nodes.targets, absent: nodes.absent })
    }

    /// Sends the log lines of a node to `sender` until the receiver is dropped.
    async fn follow_logs(
        &self,
        node: NodeId,
        sender: mpsc::UnboundedSender<DashboardBackgroundResult>,
    ) -> Result<(), CliError> {
        if self.provider.kind().is_none() {
            let message = format!(
                "cannot show the logs of {node} because morpheus did not plant it; run `sudo journalctl -u \
                 forest-agent` on its machine"
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
        let Some(forest) = self.locate().await else { return Ok(()) };
        let query = LogQuery { from: None, follow: true, tail: None };
        let mut on_line = |line: LogLine| {
            let text = format!("{} | {}", line.source, sanitize::line(&line.text));
            Ok(sender.send(DashboardBackgroundResult::LogLine(line.node, text)).is_ok())
        };
        let on_warning = |warning: &str| {
            let _ = sender.send(DashboardBackgroundResult::LogLine(node.clone(), sanitize::line(warning)));
        };
        stream_redacted_logs(&forest, vec![node.clone()], query, &mut on_line, &on_warning).await
    }
}

impl WatchDashboardArgs {
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let OpenedForest { provider, record, .. } = &opened;
        let forest = record.id.clone();
        if record.status == ForestLifecycleStatus::Active
            && let Some(shutdown) = provider.machines.detect_shutdown(&forest)
        {
            return Err(shutdown.to_error(forest.as_str()));
        }
        let located = opened.locate().await.nodes;
        let nodes = DashboardNodeList { targets: located.targets, absent: located.absent };
        let source = &DashboardDataSource { provider, forest };
        let ui = cx.ui;
        let interrupted = ui.interrupt_signal()?;
        match ui.open_full_screen()? {
            Some(terminal) => {
                tasks::run(source, &self.forest, ui.suggestion_context(), nodes, terminal, interrupted)
                    .await?;
            }
            None => lines::print_changes(source, nodes, ui, interrupted).await?,
        }
        Ok(CliCommandResult::streamed())
    }
}
