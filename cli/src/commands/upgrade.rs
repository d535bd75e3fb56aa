//! `morpheus upgrade`: performs a rolling upgrade of a forest's agent or engine binaries.

use std::path::PathBuf;

use clap::Args;
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::args::Timeout;
use crate::failure::Failure;
use crate::forest::engines::{self, After, Before, Change};
use crate::forest::provider::{Files, Forest, Provider, Restart};
use crate::forest::record::Plan;
use crate::forest::report::{ActionReport, actions};
use crate::forest::teardown::Fate;
use crate::provider::{Context, OnForest};
use crate::ui::table::{or_dash, table};
use crate::ui::{Done, counted};

/// Arguments of `morpheus upgrade`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus upgrade grove --engine-binary ./nats-server
  morpheus upgrade grove --agent-binary ./forest-agent")]
pub struct Upgrade {
    /// Name of the forest
    pub forest: String,
    /// Path of the new forest-agent binary
    #[arg(long, value_name = "FILE")]
    pub agent: Option<PathBuf>,
    /// Path of the new nats-server binary
    #[arg(long, value_name = "FILE")]
    pub engine: Option<PathBuf>,
    /// Allow an older nats-server, provided that it can read all streams
    #[arg(long, requires = "engine_binary")]
    pub downgrade: bool,
    /// How long to wait after each node until the forest is healthy again
    #[command(flatten)]
    pub timeout: Timeout,
}

impl OnForest for Upgrade {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        _: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let id = plan.id;
        let _held = provider.hold(&id, false)?;
        let registry = provider.read()?;
        let plan = Plan::live(&registry, &id)?;
        let files = Files { agent: self.agent.as_deref(), engine: self.engine.as_deref() };
        let newer = provider.newer(&plan, files).await?;
        let mut forest = Forest::locate(provider, &registry, plan).await;
        let targets = forest.all()?.to_vec();
        let before = match &self.engine {
            Some(engine) => {
                let before = Before::look(provider.http(), &targets, &registry, &id).await;
                if let Some(next) = engines::version(engine).await {
                    before.allows(next, self.downgrade)?;
                }
                Some(before)
            }
            None => None,
        };
        let restart = Restart { limit: self.timeout.or(P::RESTART), downgrade: self.downgrade };
        let mut progress = cx.ui.progress().leaving(cx.ui.upgrade_leaves());
        let fates = forest.upgrade(&newer, restart, &mut progress).await?;
        // Compare server versions and stream contents only if every node came back.
        let after = match before {
            Some(before) if fates.iter().all(|(_, _, end)| end.is_ok()) => {
                before.compare(provider.http(), &targets).await
            }
            _ => After::default(),
        };
        Ok(self.done(&forest, &fates, &after))
    }
}

impl Upgrade {
    /// Builds the output of the command.
    fn done<P: Provider>(&self, forest: &Forest<'_, P>, fates: &[Fate], after: &After) -> Done {
        let left = counted(forest.plan.members.len().saturating_sub(fates.len()), "node");
        let problem = fates.iter().find_map(|(node, _, end)| {
            let failure = end.as_ref().err()?;
            if failure.reason == Reason::StateFormat {
                // The node is still running. It was skipped by the initial check, or its state changed afterwards.
                let message = format!(
                    "{}; {left} not upgraded; the forest still records the new agent for new nodes, so run \
                     `morpheus upgrade {} --agent-binary FILE` with an agent that every node accepts",
                    failure.message, self.forest
                );
                return Some(Failure::new(failure.reason, message));
            }
            let message = format!(
                "{node} did not recover after the upgrade: {}; {left} not upgraded\nnext: check `morpheus \
                 logs {} {node}`, then run the upgrade again to resume; to roll back, run it with the \
                 previous binaries, which works only if no newer server has written to the stores",
                failure.message, self.forest
            );
            Some(Failure::new(failure.reason, message))
        });
        let problem = problem.or_else(|| after.problem());
        let report = ActionReport::new(&forest.plan.id, "upgrade", actions(fates, "pass"), problem.as_ref());
        let mut json = super::json(&report);
        json["engines"] = after.changes.iter().map(Change::json).collect();
        json["stream_losses"] = after.fewer.clone().into();
        Done::new(json, text(&report, after)).with_problem(problem)
    }
}

fn text(report: &ActionReport, after: &After) -> String {
    if after.changes.is_empty() {
        return report.table();
    }
    let rows = report.nodes.iter().map(|node| {
        let engine = or_dash(after.of_node(&node.node_id));
        vec![node.node_id.clone(), node.ip.clone(), node.status.clone(), engine]
    });
    let mut text = table(&["node", "address", "status", "engine"], rows);
    if let Some(why) = &after.uncounted {
        text.push_str(&format!("\ncould not check the streams for data loss: {why}"));
    }
    text
}
