//! `morpheus repair`: restarts stopped agents, recreates missing machines, and removes other drift between a forest's
//! record, its machines and its registry entries. The output has the same format as that of `grow`.

use std::time::Duration;

use clap::Args;
use forest_core::health::HealthStatus;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::streams::ServerOperation;
use forest_core::wait::Poller;
use jiff::Timestamp;

use super::grow::{DEFAULT_CPU_THRESHOLD, GrowOrRepairContext, POLL_INTERVAL, parse_percent};
use crate::args::{self, DataSafetyArgs, TimeoutArg};
use crate::converge::StepContext;
use crate::error::CliError;
use crate::forest::data_guard::{node_names, regression_error};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::plant_preview::{PlannedMachineInstall, PlannedStoreUse};
use crate::forest::provider::{MachineProvisioning, NodeAccess, ProviderExtras};
use crate::forest::provision::{ProvisionOutcome, update_record};
use crate::forest::record::{self, ForestRegistryRecord};
use crate::forest::report::{GrowCommandNodeEntry, GrowCommandReport};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Default wait for a forest to become healthy after a repair.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `morpheus repair`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus repair grove
  morpheus repair grove --timeout 5m")]
pub struct RepairForestArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Average CPU load, in percent, above which the JSON report calls the load high
    #[arg(long, value_name = "PERCENT", default_value_t = DEFAULT_CPU_THRESHOLD, value_parser = parse_percent)]
    pub threshold: f64,
    /// How long to wait until no node fails its health checks, and then until the replicas have caught up
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Binaries for recreated nodes, if the forest's own are no longer available
    #[command(flatten)]
    pub binaries: args::NodeBinaryAndMachineArgs,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl ExistingForestCommand for RepairForestArgs {
    async fn run<P: NodeAccess + MachineProvisioning + ProviderExtras>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate_live(provider, &record.id).await?;
        let mut emptied = provider.nodes_without_store(&forest, &self.binaries.machines).await?;
        emptied.retain(|node| may_have_had_data(&registry, &record.id, node));
        let nodes = node_names(&emptied);
        let guard = forest.guard_data(ServerOperation::Recreate { nodes }, self.safety, cx.ui).await;
        if let Some(dry_run) = guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        forest.refresh_signed_document().await?;
        let steps = StepContext {
            binaries: self.binaries.clone(),
            timeout: self.timeout,
            resume_command: resume_command(&record.id),
            ..StepContext::new(provider, &record.id, cx)
        };
        let operation = GrowOrRepairContext { steps, threshold: self.threshold };
        let outcome = restore_missing_nodes(&operation, &emptied).await?;
        let error = outcome.as_ref().and_then(|outcome| outcome.to_error(&resume_command(&record.id)));
        let mut report = match &error {
            None => wait_for_recovery(&operation).await?,
            // The original failure is more useful than the failure to probe the forest afterwards.
            Some(error) => operation.probe_load().await.map_err(|_| error.clone())?,
        };
        let error = match error.or_else(|| unhealthy_node_error(&report)) {
            None => wait_for_replicas(&operation, &report).await.err(),
            error => error,
        };
        let data_safety = match error {
            None => guard.compare(&forest, cx.ui).await,
            Some(_) => guard.report_without_comparison(),
        };
        let error = error.or_else(|| regression_error(&data_safety));
        if error.is_none() {
            // The first report still has the warnings from before the replicas caught up.
            report = operation.probe_settled_load().await?;
        }
        let data_notes = data_safety.render();
        report.data_safety = Some(data_safety);
        let is_repaired = error.is_none() && report.reachable_nodes == report.total_nodes;
        let mut output =
            operation.build_output(report.without_load_advice(), outcome.as_slice(), error).await;
        output.text.push_str(&data_notes);
        if is_repaired {
            output.text.push_str(&format!("\nrepair of {} finished: all nodes are running", record.id));
        }
        Ok(output)
    }
}

/// Repairs provider resources that have drifted from the forest record, and recreates or restarts the nodes that are
/// missing. Returns `None` if none is missing. `emptied` holds the nodes that the approved plan starts without a store.
async fn restore_missing_nodes<P: MachineProvisioning + ProviderExtras>(
    operation: &GrowOrRepairContext<'_, P>,
    emptied: &[NodeId],
) -> Result<Option<ProvisionOutcome>, CliError> {
    let provider = operation.steps.provider;
    let forest = operation.steps.forest;
    let missing = provider.repair(forest, &operation.steps.binaries, operation.steps.cx.ui).await?;
    if missing.is_empty() {
        return Ok(None);
    }
    let (registry, record) = operation.steps.read_record()?;
    let prepared = operation.steps.prepare(&registry, &record, 0).await?;
    // A machine that could not be inspected for the plan may have become reachable since.
    let unplanned = provider.describe_machines(&record, &missing, &prepared)?.into_iter().find(|install| {
        install.store != PlannedStoreUse::Reuse
            && !emptied.contains(&install.node_id)
            && may_have_had_data(&registry, forest, &install.node_id)
    });
    if let Some(PlannedMachineInstall { node_id, destination, .. }) = unplanned {
        let message = format!(
            "{destination} does not hold the store of {node_id}, which was not known when the plan was made; no \
             node was started; run `{}` again",
            resume_command(forest)
        );
        return Err(CliError::new(Reason::StoreMissing, message));
    }
    let progress = operation.steps.progress();
    let recorded = update_record(provider.registry_client(), |registry| {
        record::mark_for_recreation(registry, forest, &missing, Timestamp::now())
    })?;
    let outcome = operation.steps.provision(recorded, &prepared, progress).await;
    operation.steps.record_nodes();
    Ok(Some(outcome))
}

/// Returns whether `node` has ever registered. If not, it has had no data.
fn may_have_had_data(registry: &Registry, forest: &ForestId, node: &NodeId) -> bool {
    registry.entries(forest).iter().any(|entry| entry.id == node.as_str())
}

/// Probes the nodes until all of them respond and none reports `fail`, or until the timeout expires, because a repaired
/// node needs a few seconds to recover.
async fn wait_for_recovery<P: MachineProvisioning + ProviderExtras>(
    operation: &GrowOrRepairContext<'_, P>,
) -> Result<GrowCommandReport, CliError> {
    let poller = Poller::new(operation.steps.timeout.unwrap_or(RECOVERY_TIMEOUT), POLL_INTERVAL);
    let mut progress = operation.steps.progress();
    loop {
        let report = operation.probe_load().await?;
        match first_failing_node(&report) {
            Some(node) if !poller.has_timed_out() => {
                progress.set_status(&node.node_id, "recovering");
            }
            Some(_) => return Ok(report),
            None => {
                for node in &report.nodes {
                    progress.finish_if_shown(&node.node_id, "recovered");
                }
                return Ok(report);
            }
        }
        poller.pause().await;
    }
}

/// Waits until the replicas on the responding nodes have caught up, because the forest does not survive the next
/// failure before that. If the streams cannot be read, as without ssh access, the repair is still complete.
async fn wait_for_replicas<P: NodeAccess + MachineProvisioning + ProviderExtras>(
    operation: &GrowOrRepairContext<'_, P>,
    report: &GrowCommandReport,
) -> Result<(), CliError> {
    let forest =
        ForestWithNodeAddresses::locate_live(operation.steps.provider, operation.steps.forest).await?;
    let responding = report.nodes.iter().filter(|node| node.health.is_some());
    let nodes: Vec<NodeId> = responding.filter_map(|node| node.node_id.parse().ok()).collect();
    let mut progress = operation.steps.progress();
    let timeout = operation.steps.timeout.unwrap_or(P::RESTART_TIMEOUT);
    match forest.wait_for_replicas(&nodes, timeout, &mut progress).await {
        Err(error) if error.reason != Reason::ReplicasBehind => {
            operation
                .steps
                .cx
                .ui
                .print_info(&format!("could not check that the replicas have caught up: {}", error.message));
            Ok(())
        }
        result => result,
    }
}

/// Returns the command that resumes an interrupted repair.
fn resume_command(forest: &ForestId) -> String {
    format!("morpheus repair {forest}")
}

/// Returns the first node that reports the health status `fail` or does not respond. A node without an address is
/// skipped, because another command is still creating it.
fn first_failing_node(report: &GrowCommandReport) -> Option<&GrowCommandNodeEntry> {
    report
        .nodes
        .iter()
        .find(|node| node.health.map_or(!node.ip.is_empty(), |health| health == HealthStatus::Fail))
}

/// Returns an error for a node that is still unreachable or unhealthy.
fn unhealthy_node_error(report: &GrowCommandReport) -> Option<CliError> {
    let node = first_failing_node(report)?;
    let cause = node.error.as_deref().unwrap_or("a health check fails");
    let name = &node.node_id;
    let forest = &report.forest_id;
    let message = match node.reachable {
        true => format!(
            "{name} is still unhealthy although its machine and agent are running: {cause}\n\
             next: morpheus logs {forest} {name}"
        ),
        false => format!("{name} is still unreachable: {cause}\nnext: morpheus doctor {forest}"),
    };
    Some(CliError::new(Reason::NotHealthy, message))
}
