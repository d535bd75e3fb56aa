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

/// `logs`
#[derive(Debug, Args)]
pub struct Logs {
    /// The forest
    pub forest: String,
    /// One of its nodes
    pub node: Option<String>,
    /// Go on with what is being written
    #[arg(long, short)]
    pub follow: bool,
    /// Only what is not older: 10m, 2h, or a time like 2026-11-22T20:16:55Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Only so many of the newest lines of each node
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
