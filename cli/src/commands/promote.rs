//! `morpheus promote`: switches NimsForest over to another node. The agent of that node performs the switchover.

use clap::Args;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde_json::json;

use crate::args::Timeout;
use crate::failure::Failure;
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::forest::report::{ActionReport, NodeAction};
use crate::provider::{Context, OnForest};
use crate::ui::Done;

/// Arguments of `morpheus promote`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus promote grove grove-node-2")]
pub struct Promote {
    /// Name of the forest
    pub forest: String,
    /// Node that should run NimsForest
    pub node: String,
    /// How long to wait for the switchover
    #[command(flatten)]
    pub timeout: Timeout,
}

impl OnForest for Promote {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = Forest::locate(provider, &registry, plan).await;
        let (target, mut progress) = (forest.one(&self.node)?, cx.ui.progress());
        let node = &target.node;
        let silent = |why: String| Failure::new(Reason::AgentUnreachable, format!("{node}: {why}"));
        provider.http().health(&target).await.map_err(silent)?;
        let seconds = format!("{}s", self.timeout.or(P::RESTART).as_secs());
        let told = forest.exec(node, &["promote", "--wait", &seconds], node, &mut progress).await?;
        // The duration is absent if NimsForest was already running on the node.
        let took = told["seconds"].as_f64();
        let text = match took {
            Some(took) => format!("NimsForest now runs on {node}; the switchover took {took:.1} s"),
            None => format!("NimsForest already runs on {node}"),
        };
        let (node_id, ip, status) = (node.to_string(), target.ip.to_string(), "pass".to_owned());
        let nodes = vec![NodeAction { node_id, ip, status }];
        let mut told = super::json(&ActionReport::new(&forest.plan.id, "promote", nodes, None));
        told["seconds"] = json!(took);
        Ok(Done::new(told, text))
    }
}
