//! `morpheus shrink`: permanently removes nodes from a forest.

use std::time::Duration;

use clap::Args;
use forest_core::registry::Registry;

use crate::failure::Failure;
use crate::forest::outside::tell_clients_anew;
use crate::forest::probe::Target;
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::forest::report::{ActionReport, actions};
use crate::forest::shrink::halfway;
use crate::provider::{Context, OnForest};
use crate::ui::{Done, by_name};

/// Maximum wait for the remaining nodes to become healthy again.
const SETTLES: Duration = Duration::from_secs(20);

/// Arguments of `morpheus shrink`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus shrink grove grove-node-4 grove-node-5
  morpheus shrink grove grove-node-3 --force")]
pub struct Shrink {
    /// Name of the forest
    pub forest: String,
    /// Nodes to remove, one at a time
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
    /// Remove the nodes even if they are dead, or if streams or the quorum would be lost
    #[arg(long)]
    pub force: bool,
}

impl OnForest for Shrink {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let (id, force) = (plan.id.clone(), self.force);
        let forest = Forest::locate(provider, &registry, Plan::live(&registry, &id)?).await;
        let leavers = forest.leavers(&self.nodes)?;
        let loss = if force { ", and data that has no other replica will be lost" } else { "" };
        let question = format!("{} will be permanently removed from forest {id}{loss}", by_name(&leavers));
        cx.ui.confirm(&question, id.as_str())?;
        let _held = provider.hold(&id, false)?;
        let mut progress = cx.ui.progress().leaving(halfway(&id, &self.nodes, force));
        let shrunk = forest.shrink(&leavers, force, &mut progress).await;
        let problem = shrunk.fates.iter().find_map(|(_, _, end)| end.clone().err());
        if problem.is_none() && !force {
            // The remaining nodes normally recover within moments. If they do not, `status` shows the reason.
            let stays = |target: &&Target| !leavers.contains(&target.node);
            let stay: Vec<Target> = forest.nodes.targets.iter().filter(stays).cloned().collect();
            let _ = forest.patience(SETTLES).healthy(&id, &stay, &mut progress).await;
        }
        tell_clients_anew(provider, &id, cx.env, cx.ui).await;
        let mut report =
            ActionReport::new(&id, "shrink", actions(&shrunk.fates, "removed"), problem.as_ref());
        let mut text = report.table();
        if !shrunk.lost.is_empty() {
            text.push_str(&format!("\nstreams lost or left without a leader: {}", shrunk.lost.join(", ")));
        }
        report.lost = shrunk.lost;
        let report = report.billed(provider.bill().await, &mut text);
        Ok(Done::new(super::json(&report), text).with_problem(problem))
    }
}
