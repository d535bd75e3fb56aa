//! `morpheus repair`: restarts stopped agents, recreates missing machines, and removes other drift between a forest's
//! record, its machines and its registry entries. The output has the same format as that of `grow`.

use std::time::Duration;

use clap::Args;
use forest_core::health::Status;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use tokio::time::Instant;

use super::grow::{DEFAULT_CPU_THRESHOLD, Growing, percent};
use crate::args::{self, Timeout};
use crate::failure::Failure;
use crate::forest::planting::Outcome;
use crate::forest::provider::{Provider, change};
use crate::forest::record::{self, Plan, Worker};
use crate::forest::report::{GrowReport, NodeLoad};
use crate::provider::{Context, OnForest};
use crate::ui::Done;

/// Default wait for a forest to become healthy after a repair.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `morpheus repair`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus repair grove
  morpheus repair grove --timeout 5m")]
pub struct RepairArgs {
    /// Name of the forest
    pub forest: String,
    /// Average CPU load, in percent, above which the final report calls the load high
    #[arg(long, value_name = "PCT", default_value_t = DEFAULT_CPU_THRESHOLD, value_parser = percent)]
    pub threshold: f64,
    /// How long to wait until all nodes are healthy
    #[command(flatten)]
    pub timeout: Timeout,
    /// Binaries for recreated nodes, if the forest's own are no longer available
    #[command(flatten)]
    pub binaries: args::Programs,
}

impl OnForest for RepairArgs {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        _: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let operation = Growing {
            provider,
            forest: &plan.id,
            binaries: &self.binaries,
            timeout: self.timeout,
            threshold: self.threshold,
            ui: cx.ui,
            env: cx.env,
        };
        let outcome = restore_missing_nodes(&operation).await?;
        let error = outcome.as_ref().and_then(|outcome| outcome.problem(&resume_command(&plan.id)));
        let report = match &error {
            None => wait_for_recovery(&operation).await?,
            // The original failure is more useful than the failure to probe the forest afterwards.
            Some(error) => operation.look().await.map_err(|_| error.clone())?,
        };
        let error = error.or_else(|| unhealthy_node_error(&report));
        Ok(operation.build_output(report, outcome.as_slice(), error).await)
    }
}

/// Repairs drift, and recreates or restarts the nodes that are missing. Returns `None` if none is missing.
async fn restore_missing_nodes<P: Provider>(operation: &Growing<'_, P>) -> Result<Option<Outcome>, Failure> {
    let provider = operation.provider;
    let forest = operation.forest;
    let _lock = provider.hold(forest, false)?;
    let missing = provider.repair(forest, operation.binaries, operation.ui).await?;
    if missing.is_empty() {
        return Ok(None);
    }
    let (registry, plan) = operation.live()?;
    let prepared = operation.prepare(&registry, &plan, 0).await?;
    let progress = operation.progress(resume_command(forest));
    let recorded =
        change(provider, |registry| record::renew(registry, forest, &missing, &Worker::current()))?;
    Ok(Some(operation.plant(recorded, &prepared, progress).await))
}

/// Probes until no node reports `fail` or the timeout expires, because a repaired node needs a few seconds to recover.
async fn wait_for_recovery<P: Provider>(operation: &Growing<'_, P>) -> Result<GrowReport, Failure> {
    let deadline = Instant::now() + operation.timeout.or(RECOVERY_TIMEOUT);
    let mut progress = operation.progress(resume_command(operation.forest));
    loop {
        let report = operation.look().await?;
        match first_failing_node(&report) {
            Some(node) if Instant::now() < deadline => progress.at(&node.node_id, "not healthy yet"),
            _ => return Ok(report),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the command that resumes an interrupted repair.
fn resume_command(forest: &ForestId) -> String {
    format!("morpheus repair {forest}")
}

/// Returns the first node that responds with the health status `fail`.
fn first_failing_node(report: &GrowReport) -> Option<&NodeLoad> {
    report.nodes.iter().find(|node| node.health == Some(Status::Fail))
}

/// Returns an error for a node that is still unhealthy although its machine and agent are running.
fn unhealthy_node_error(report: &GrowReport) -> Option<Failure> {
    let node = first_failing_node(report)?;
    let cause = node.error.as_deref().unwrap_or("a health check fails");
    let message = format!(
        "{0} is still unhealthy although its machine and agent are running: {cause}\n\
         next: morpheus logs {1} {0}",
        node.node_id, report.forest_id
    );
    Some(Failure::new(Reason::NotHealthy, message))
}
