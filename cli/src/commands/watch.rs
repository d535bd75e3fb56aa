//! `morpheus watch`: a live dashboard of a forest. Without a terminal it prints one line per change.

mod board;
mod errands;
mod feed;
mod lines;
mod view;

use clap::Args;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde_json::Value;
use tokio::sync::mpsc;

use super::status::strangers;
use crate::failure::Failure;
use crate::forest::logs::Line;
use crate::forest::probe::{Http, Target};
use crate::forest::provider::{Forest, Provider, Span};
use crate::forest::record::Plan;
use crate::forest::report::Absent;
use crate::plain;
use crate::provider::{Context, OnForest};
use crate::ui::{Done, Ui};
use errands::Found;

/// Arguments of `morpheus watch`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus watch grove
  morpheus watch grove --json")]
pub struct Watch {
    /// Name of the forest
    pub forest: String,
}

/// The nodes of a forest: the probe targets, and the nodes without a known address.
#[derive(Debug, Default, Clone, PartialEq)]
struct Nodes {
    targets: Vec<Target>,
    absent: Vec<Absent>,
}

/// The source of a watched forest's nodes and logs. A call can block for a long time if a server is unreachable.
trait Ground {
    fn http(&self) -> &Http;

    /// Returns the current nodes, or `None` if the forest no longer exists or the registry cannot be read.
    async fn nodes(&self) -> Option<Nodes>;

    /// Sends the log lines of a node to `sender` until the receiver is dropped.
    async fn write(&self, node: NodeId, to: mpsc::UnboundedSender<Found>) -> Result<(), Failure>;
}

struct Planted<'a, P> {
    provider: &'a P,
    forest: ForestId,
}

impl<P: Provider> Planted<'_, P> {
    async fn located(&self) -> Option<Forest<'_, P>> {
        let registry = self.provider.store().read().ok()?;
        let plan = Plan::find(&registry, &self.forest)?;
        Some(Forest::locate(self.provider, &registry, plan).await)
    }
}

impl<P: Provider> Ground for Planted<'_, P> {
    fn http(&self) -> &Http {
        self.provider.http()
    }

    async fn nodes(&self) -> Option<Nodes> {
        let nodes = self.located().await?.nodes;
        Some(Nodes { targets: nodes.targets, absent: nodes.absent })
    }

    async fn write(&self, node: NodeId, to: mpsc::UnboundedSender<Found>) -> Result<(), Failure> {
        let Some(forest) = self.located().await else { return Ok(()) };
        let span = Span { from: None, follow: true, tail: None };
        let mut tell = |line: Line| {
            let text = format!("{} | {}", line.source, plain::line(&line.text));
            Ok(to.send(Found::Line(line.node, text)).is_ok())
        };
        self.provider.logs(&forest, vec![node], span, &mut tell).await
    }
}

/// A forest of self-registered nodes, which morpheus did not plant.
struct Strangers {
    http: Http,
    nodes: Nodes,
}

impl Ground for Strangers {
    fn http(&self) -> &Http {
        &self.http
    }

    async fn nodes(&self) -> Option<Nodes> {
        Some(self.nodes.clone())
    }

    async fn write(&self, node: NodeId, _: mpsc::UnboundedSender<Found>) -> Result<(), Failure> {
        let message =
            format!("cannot show the logs of {node} because morpheus did not plant it; run `journalctl -u \
                 forest-agent` on its machine");
        Err(Failure::new(Reason::NotSupported, message))
    }
}

impl OnForest for Watch {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = plan.id.clone();
        let found = Forest::locate(provider, &registry, plan).await.nodes;
        let nodes = Nodes { targets: found.targets, absent: found.absent };
        self.told(&Planted { provider, forest }, nodes, cx.ui).await
    }

    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let nodes = Nodes { targets: strangers(registry, forest).0, absent: Vec::new() };
        self.told(&Strangers { http: Http::new()?, nodes: nodes.clone() }, nodes, cx.ui).await
    }
}

impl Watch {
    async fn told(&self, ground: &impl Ground, nodes: Nodes, ui: &Ui) -> Result<Done, Failure> {
        let interrupted = ui.hears_interruptions()?;
        match ui.screen()? {
            Some(terminal) => errands::run(ground, &self.forest, nodes, terminal, interrupted).await?,
            None => lines::tell(ground, nodes, ui, interrupted).await?,
        }
        Ok(Done::new(Value::Null, ""))
    }
}
