//! `morpheus watch`: a live dashboard of a forest. Without a terminal it prints one line per change.

mod feed;
mod lines;
mod state;
mod tasks;
mod view;

use clap::Args;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde_json::Value;
use tokio::sync::mpsc;

use super::status::targets_from_entries;
use crate::error::CliError;
use crate::forest::logs::LogLine;
use crate::forest::probe::{ProbeClient, ProbeTarget};
use crate::forest::provider::{LocatedForest, LogQuery, Provider};
use crate::forest::record::ForestRecord;
use crate::forest::report::AbsentNode;
use crate::provider::{CommandContext, ForestCommand};
use crate::sanitize;
use crate::ui::{CommandOutput, Ui};
use tasks::BackgroundResult;

/// Arguments of `morpheus watch`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus watch grove
  morpheus watch grove --json")]
pub struct WatchArgs {
    /// Name of the forest
    pub forest: String,
}

/// The nodes of a watched forest: those that can be probed, and those without a known address.
#[derive(Debug, Default, Clone, PartialEq)]
struct WatchedNodes {
    targets: Vec<ProbeTarget>,
    absent: Vec<AbsentNode>,
}

/// The source of a watched forest's nodes and logs. A call can block for a long time if a server is unreachable.
trait WatchSource {
    fn http(&self) -> &ProbeClient;

    /// Returns the watched forest's current nodes, or `None` if the forest no longer exists or the registry cannot be
    /// read.
    async fn nodes(&self) -> Option<WatchedNodes>;

    /// Sends the log lines of a node to `sender` until the receiver is dropped.
    async fn follow_logs(
        &self,
        node: NodeId,
        sender: mpsc::UnboundedSender<BackgroundResult>,
    ) -> Result<(), CliError>;
}

struct ManagedForestSource<'a, P> {
    provider: &'a P,
    forest: ForestId,
}

impl<P: Provider> ManagedForestSource<'_, P> {
    async fn locate(&self) -> Option<LocatedForest<'_, P>> {
        let registry = self.provider.registry_client().read().ok()?;
        let record = ForestRecord::find(&registry, &self.forest)?;
        Some(LocatedForest::locate(self.provider, &registry, record).await)
    }
}

impl<P: Provider> WatchSource for ManagedForestSource<'_, P> {
    fn http(&self) -> &ProbeClient {
        self.provider.http()
    }

    async fn nodes(&self) -> Option<WatchedNodes> {
        let nodes = self.locate().await?.nodes;
        Some(WatchedNodes { targets: nodes.targets, absent: nodes.absent })
    }

    async fn follow_logs(
        &self,
        node: NodeId,
        sender: mpsc::UnboundedSender<BackgroundResult>,
    ) -> Result<(), CliError> {
        let Some(forest) = self.locate().await else { return Ok(()) };
        let query = LogQuery { from: None, follow: true, tail: None };
        let mut on_line = |line: LogLine| {
            let text = format!("{} | {}", line.source, sanitize::line(&line.text));
            Ok(sender.send(BackgroundResult::LogLine(line.node, text)).is_ok())
        };
        self.provider.stream_logs(&forest, vec![node], query, &mut on_line).await
    }
}

/// A forest of self-registered nodes, which morpheus did not plant.
struct UnmanagedForestSource {
    http: ProbeClient,
    nodes: WatchedNodes,
}

impl WatchSource for UnmanagedForestSource {
    fn http(&self) -> &ProbeClient {
        &self.http
    }

    async fn nodes(&self) -> Option<WatchedNodes> {
        Some(self.nodes.clone())
    }

    async fn follow_logs(
        &self,
        node: NodeId,
        _: mpsc::UnboundedSender<BackgroundResult>,
    ) -> Result<(), CliError> {
        let message = format!(
            "cannot show the logs of {node} because morpheus did not plant it; run `journalctl -u \
                 forest-agent` on its machine"
        );
        Err(CliError::new(Reason::NotSupported, message))
    }
}

impl ForestCommand for WatchArgs {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRecord<P::Binaries>,
        cx: &CommandContext<'_>,
    ) -> Result<CommandOutput, CliError> {
        let forest = record.id.clone();
        let located = LocatedForest::locate(provider, &registry, record).await.nodes;
        let nodes = WatchedNodes { targets: located.targets, absent: located.absent };
        self.watch(&ManagedForestSource { provider, forest }, nodes, cx.ui).await
    }

    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CommandContext<'_>,
    ) -> Result<CommandOutput, CliError> {
        let nodes = WatchedNodes { targets: targets_from_entries(registry, forest).0, absent: Vec::new() };
        self.watch(&UnmanagedForestSource { http: ProbeClient::new()?, nodes: nodes.clone() }, nodes, cx.ui)
            .await
    }
}

impl WatchArgs {
    async fn watch(
        &self,
        source: &impl WatchSource,
        nodes: WatchedNodes,
        ui: &Ui,
    ) -> Result<CommandOutput, CliError> {
        let interrupted = ui.interrupt_signal()?;
        match ui.open_full_screen()? {
            Some(terminal) => tasks::run(source, &self.forest, nodes, terminal, interrupted).await?,
            None => lines::print_changes(source, nodes, ui, interrupted).await?,
        }
        Ok(CommandOutput::new(Value::Null, ""))
    }
}
