//! `morpheus logs`: prints the logs of a forest's agents and engines.

use clap::Args;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;
use serde_json::Value;

use crate::failure::Failure;
use crate::forest::logs::{Line, since};
use crate::forest::provider::{Forest, Provider, Span};
use crate::forest::record::Plan;
use crate::plain;
use crate::provider::{Context, OnForest};
use crate::ui::Done;

/// Arguments of `morpheus logs`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus logs grove --follow
  morpheus logs grove grove-node-2 --since 10m")]
pub struct Logs {
    /// Name of the forest
    pub forest: String,
    /// Show only the logs of this node
    pub node: Option<String>,
    /// Keep printing new lines
    #[arg(long, short)]
    pub follow: bool,
    /// Show only lines since this time: a duration such as 10m or 2h, or a timestamp such as
    /// 2026-11-22T20:16:55Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Show only this many of the newest lines of each node
    #[arg(long, short = 'n', value_name = "LINES")]
    pub tail: Option<usize>,
}

impl OnForest for Logs {
    /// Streams the log line by line. JSON output has one object per line.
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let from = self.since.as_deref().map(|text| since(text, Timestamp::now())).transpose();
        let from = from.map_err(|message| Failure::new(Reason::Usage, message))?;
        let forest = Forest::locate(provider, &registry, plan).await;
        let nodes = match &self.node {
            Some(name) => vec![forest.one(name)?.node],
            None => {
                for absent in &forest.nodes.absent {
                    cx.ui.tell(&format!("{}: {}", absent.node_id, absent.error));
                }
                forest.nodes.targets.iter().map(|target| target.node.clone()).collect()
            }
        };
        let mut tell = |line: Line| {
            let Line { node, source, text, .. } = &line;
            cx.ui.stream(&line.json(), &format!("{node} {source} | {}", plain::line(text)))
        };
        let span = Span { from, follow: self.follow, tail: self.tail };
        provider.logs(&forest, nodes, span, &mut tell).await?;
        // Everything was printed already.
        Ok(Done::new(Value::Null, ""))
    }
}
