//! `morpheus grow`: reports the load of a forest and adds nodes.

use std::time::Duration;

use clap::Args;
use forest_core::health::HealthStatus;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::time;
use forest_core::wait::Poller;
use jiff::Timestamp;
use serde_json::json;

use super::status::targets_from_entries;
use crate::args::{self, DataSafetyArgs, TimeoutArg};
use crate::config::EngineKind;
use crate::converge::StepContext;
use crate::converge::add_nodes::AddNodesStep;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::ingress::refresh_client_contexts;
use crate::forest::plant_preview::render_machine_installs;
use crate::forest::provider::{MachineProvisioning, NodeAccess, ProviderExtras};
use crate::forest::provision::ProvisionOutcome;
use crate::forest::record::{self, ForestRegistryRecord};
use crate::forest::report::{self, GrowCommandReport, cooldown_remaining, should_add_node};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::table::{or_dash, render_table};
use crate::ui::{CliCommandResult, pluralize};

/// Default average CPU load, in percent, above which a forest counts as highly loaded.
pub(super) const DEFAULT_CPU_THRESHOLD: f64 = 80.0;
/// Maximum wait for the other nodes to notice that a node has started. A warning that lasts longer is reported.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between health probes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `morpheus grow`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus grow grove --nodes 2
  morpheus grow grove --auto --max-nodes 5")]
pub struct GrowForestArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Add this many nodes
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub nodes: Option<u8>,
    /// Add a node if the CPU load is above the threshold; implies --json
    #[arg(long, conflicts_with = "nodes")]
    pub auto: bool,
    /// With --auto: maximum total number of nodes
    #[arg(long, value_name = "N", default_value_t = 10, requires = "auto")]
    pub max_nodes: u8,
    /// With --auto: minimum time between adding nodes
    #[arg(long, value_name = "DURATION", default_value = "300s", value_parser = parse_seconds, requires = "auto")]
    pub cooldown: u32,
    /// Average CPU load, in percent, above which the load counts as high
    #[arg(long, value_name = "PERCENT", default_value_t = DEFAULT_CPU_THRESHOLD, value_parser = parse_percent)]
    pub threshold: f64,
    /// Show which nodes would be added, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait until all nodes are healthy
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Binaries for new nodes, if the forest's own are no longer available
    #[command(flatten)]
    pub binaries: args::NodeBinaryAndMachineArgs,
}

pub(super) fn parse_percent(text: &str) -> Result<f64, CliError> {
    match text.parse::<f64>() {
        Ok(percent) if percent.is_finite() && percent >= 0.0 => Ok(percent),
        _ => Err(CliError::usage("expected a percentage, such as 80")),
    }
}

fn parse_seconds(text: &str) -> Result<u32, CliError> {
    u32::try_from(time::parse_duration(text)?.as_secs()).map_err(|err| CliError::usage(err.to_string()))
}

impl ExistingForestCommand for GrowForestArgs {
    async fn run<P: NodeAccess + MachineProvisioning + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let steps = StepContext {
            binaries: self.binaries.clone(),
            timeout: self.timeout,
            safety: DataSafetyArgs { dry_run: self.dry_run, accept_data_loss: false },
            // Without --nodes, at most one node is added.
            resume_command: format!("morpheus grow {} --nodes {}", record.id, self.nodes.unwrap_or(1)),
            ..StepContext::new(provider, &record.id, cx)
        };
        let operation = GrowOrRepairContext { steps, threshold: self.threshold };
        if self.dry_run {
            return Ok(operation.preview(self).await?.with_always_json(self.auto));
        }
        let mut reasons = Vec::new();
        let outcome = operation.add_nodes(self, &mut reasons).await?;
        let problem = outcome.as_ref().and_then(|outcome| outcome.to_error(&operation.steps.resume_command));
        let report = match outcome.is_some() && problem.is_none() {
            true => operation.probe_settled_load().await,
            false => operation.probe_load().await,
        };
        // The original failure is more useful than the failure to probe the forest afterwards.
        let mut report = report.map_err(|err| problem.clone().unwrap_or(err))?;
        if outcome.is_some() && !self.auto {
            report = report.without_load_advice();
        }
        report.reasons.append(&mut reasons);
        if problem.is_none() && outcome.iter().flat_map(ProvisionOutcome::ready_nodes).next().is_some() {
            report.reasons.push(format!(
                "to move existing streams to the new nodes, run `morpheus rebalance {}`",
                record.id
            ));
        }
        let output = operation.build_output(report, outcome.as_slice(), problem).await;
        Ok(output.with_always_json(self.auto))
    }

    /// Reports the load of a forest that morpheus did not plant. Adding nodes is refused.
    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        if self.nodes.is_some() || self.auto {
            return Err(crate::provider::unmanaged_forest_error(forest));
        }
        let probes =
            cx.unmanaged_probe_client(forest)?.probe_all(&targets_from_entries(registry, forest).0).await;
        let report = report::grow_report(forest.as_str(), &probes, self.threshold);
        Ok(CliCommandResult::new(&report, render_report(&report)))
    }
}

/// The context that `grow` and `repair` share. Both provision nodes and then report the forest's load.
pub(super) struct GrowOrRepairContext<'a, P> {
    pub(super) steps: StepContext<'a, P>,
    /// The average CPU load, in percent, above which the load report calls the load high.
    pub(super) threshold: f64,
}

impl<P: MachineProvisioning + ProviderExtras> GrowOrRepairContext<'_, P> {
    /// Builds the output of `grow` or `repair`. If nodes were added, it also refreshes the `nats` CLI contexts.
    pub(super) async fn build_output(
        &self,
        mut report: GrowCommandReport,
        outcomes: &[ProvisionOutcome],
        problem: Option<CliError>,
    ) -> CliCommandResult {
        report.added =
            outcomes.iter().flat_map(ProvisionOutcome::ready_nodes).map(ToString::to_string).collect();
        report.error = problem.as_ref().map(CliError::to_reported);
        if !report.added.is_empty() {
            refresh_client_contexts(
                self.steps.provider,
                self.steps.forest,
                self.steps.cx.env,
                self.steps.cx.ui,
            )
            .await;
        }
        let mut text = render_report(&report);
        if let Some(remedy) = &report.problems.unreachable_remedy {
            text.push_str(&format!("\nnext: {remedy}"));
        }
        let current_cost = if outcomes.is_empty() { None } else { self.steps.provider.cost().await };
        if let Some(line) = current_cost.and_then(|cost| cost.summary()) {
            text.push_str(&format!("\n{line}"));
        }
        CliCommandResult::new(&report, text).with_error(problem)
    }

    /// Runs all checks of `grow` and reports what it would add, without changing anything.
    async fn preview(&self, args: &GrowForestArgs) -> Result<CliCommandResult, CliError> {
        let mut report = self.probe_load().await?;
        let record = self.steps.read_record()?.1;
        let mut count = args.nodes.unwrap_or_default();
        if args.auto {
            let (should_add, explanation) = decide_auto_grow(&report, &record, args, Timestamp::now());
            report.reasons.push(explanation);
            count = u8::from(should_add);
        }
        let mut added = "no node".to_owned();
        if count > 0 {
            let AddNodesStep { record: updated, nodes, prepared } =
                AddNodesStep::plan(&self.steps, count).await?;
            report.reasons.extend_from_slice(self.steps.provider.notes(&prepared));
            report.reasons.extend(describe_registry_settings(&record));
            report.machines = self.steps.provider.describe_machines(&updated, &nodes, &prepared)?;
            added = nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        }
        report.reasons.push(format!("would add {added}; nothing was changed"));
        let mut text = render_report(&report);
        if !report.machines.is_empty() {
            text = format!("{text}\n\n{}", render_machine_installs(&report.machines));
        }
        Ok(CliCommandResult::new(&report, text))
    }

    /// Adds the requested number of nodes. Returns `None` if that number is zero.
    async fn add_nodes(
        &self,
        args: &GrowForestArgs,
        reasons: &mut Vec<String>,
    ) -> Result<Option<ProvisionOutcome>, CliError>
    where
        P: NodeAccess,
    {
        let last_grown_at = self.steps.read_record()?.1.grown_at;
        let count = self.count_nodes_to_add(args, reasons).await?;
        if count == 0 {
            return Ok(None);
        }
        match self.steps.cx.lock.acquire(self.steps.provider.registry_client(), self.steps.forest).await {
            // An automatic run is repeated, so it has no need to fail while the forest is being changed.
            Err(error) if args.auto && error.reason == Reason::Busy => {
                self.steps.cx.ui.print_info(&error.message);
                reasons.push(error.message);
                return Ok(None);
            }
            result => result?,
        }
        let step = AddNodesStep::plan(&self.steps, count).await?;
        // If two `--auto` runs see high load at the same time, only one of them adds a node.
        step.run(&self.steps, |record| !args.auto || record.grown_at == last_grown_at).await.map(Some)
    }

    /// Probes all nodes and returns their load and health.
    pub(super) async fn probe_load(&self) -> Result<GrowCommandReport, CliError> {
        let nodes = ForestWithNodeAddresses::locate_live(self.steps.provider, self.steps.forest).await?.nodes;
        let probes = self.steps.provider.http().probe_all(&nodes.targets).await;
        Ok(report::grow_report(self.steps.forest.as_str(), &probes, self.threshold).with_absent(nodes.absent))
    }

    /// Like [`Self::probe_load`], but first lets the warnings about a node that has just started clear, because each
    /// agent reports the result of its last periodic check. They cannot clear while a node is down.
    pub(super) async fn probe_settled_load(&self) -> Result<GrowCommandReport, CliError> {
        let timeout = self.steps.timeout.unwrap_or(SETTLE_TIMEOUT).min(SETTLE_TIMEOUT);
        let poller = Poller::new(timeout, POLL_INTERVAL);
        loop {
            let report = self.probe_load().await?;
            let may_improve =
                report.problems.has_transient_problem && report.reachable_nodes == report.total_nodes;
            if !may_improve || !poller.pause().await {
                return Ok(report);
            }
        }
    }

    /// Decides how many nodes to add. With `grow --auto`, it appends the explanation to `reasons`.
    async fn count_nodes_to_add(
        &self,
        args: &GrowForestArgs,
        reasons: &mut Vec<String>,
    ) -> Result<u8, CliError> {
        let GrowForestArgs { nodes, auto, max_nodes, .. } = *args;
        if nodes.is_some() || !auto && !self.steps.cx.ui.can_prompt() {
            return Ok(nodes.unwrap_or_default());
        }
        let report = self.probe_load().await?;
        let record = self.steps.read_record()?.1;
        if !auto {
            let can_grow = should_add_node(&report, max_nodes) && !is_single_node_only(&record);
            return Ok(u8::from(can_grow && self.steps.cx.ui.ask_yes_no(&add_node_prompt(&report))));
        }
        let (should_add, explanation) = decide_auto_grow(&report, &record, args, Timestamp::now());
        if report.cpu_high && !should_add {
            self.steps.cx.ui.print_info(&explanation);
        }
        reasons.push(explanation);
        Ok(u8::from(should_add))
    }
}

/// Describes the settings for new nodes that the registry holds, so that the operator can check them after a compromise.
fn describe_registry_settings<P: record::ForestBinariesSpec>(
    record: &ForestRegistryRecord<P>,
) -> [String; 2] {
    let stored = json!(record);
    ["binaries", "launch_options"].map(|key| match stored.get(key) {
        Some(value) => format!("registry setting {key}: {value}"),
        None => format!("registry setting {key}: not set"),
    })
}

/// Returns whether the forest is limited to one node. That applies to a local NimsForest, whose monitoring port is
/// machine-wide.
fn is_single_node_only<P: record::ForestBinariesSpec>(record: &ForestRegistryRecord<P>) -> bool {
    record.network.is_some() && record.binaries.engine_kind() == Some(EngineKind::Nimsforest)
}

/// Decides whether `grow --auto` adds a node, and returns the explanation. It does no I/O.
fn decide_auto_grow<P: record::ForestBinariesSpec>(
    report: &GrowCommandReport,
    record: &ForestRegistryRecord<P>,
    args: &GrowForestArgs,
    now: Timestamp,
) -> (bool, String) {
    let max = args.max_nodes;
    match (
        report.cpu_high,
        should_add_node(report, max),
        cooldown_remaining(record.grown_at, args.cooldown, now),
    ) {
        (false, ..) => (false, "not adding a node: the CPU load is not above the threshold".to_owned()),
        _ if is_single_node_only(record) => {
            (false, "not adding a node: only one NimsForest node can run on this machine".to_owned())
        }
        (true, false, _) => (false, format!("not adding a node: the forest has reached --max-nodes {max}")),
        (true, true, Some(remaining)) => {
            let remaining = pluralize(usize::try_from(remaining).unwrap_or_default(), "second");
            (false, format!("not adding a node: the cooldown after the last added node ends in {remaining}"))
        }
        (true, true, None) => (true, "adding one node: the CPU load is above the threshold".to_owned()),
    }
}

/// Returns the prompt that offers to add a node when the load is high.
fn add_node_prompt(report: &GrowCommandReport) -> String {
    format!("{}: add a node to {}?", report.reasons.first().map_or("", String::as_str), report.forest_id)
}

fn render_report(report: &GrowCommandReport) -> String {
    let rows = report.nodes.iter().map(|node| {
        vec![
            node.node_id.clone(),
            node.ip.clone(),
            node.health.map_or("unreachable", HealthStatus::as_str).to_owned(),
            or_dash(node.cpu_percent),
            or_dash(node.mem_mb),
            or_dash(node.connections),
            node.error.clone().unwrap_or_default(),
        ]
    });
    let table = render_table(&["node", "address", "health", "cpu %", "mem MB", "clients", ""], rows);
    let mut text = format!(
        "{table}\n\n{} of {} reachable; {}; average memory {} MB",
        report.reachable_nodes,
        pluralize(report.total_nodes, "node"),
        pluralize(usize::try_from(report.total_connections).unwrap_or(usize::MAX), "client"),
        report.avg_mem_mb,
    );
    for reason in &report.reasons {
        text.push_str(&format!("\n- {reason}"));
    }
    if let Some(remedy) = &report.problems.high_load_remedy {
        text.push_str(&format!("\nthe load is high; {remedy}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::commands::{Cli, Command};
    use crate::forest::artifacts::NodeBinariesOnShare;

    fn parse_args(line: &str) -> GrowForestArgs {
        let command_line = format!("morpheus grow grove {line}");
        match Cli::try_parse_from(command_line.split_whitespace()).unwrap().command {
            Command::Grow(args) => args,
            _ => unreachable!(),
        }
    }

    #[test]
    fn auto_grow_adds_a_node_only_under_cpu_load_below_the_node_limit_and_after_the_cooldown() {
        let stored =
            json!({"id": "grove", "status": "active", "provisioning": "p", "next_node": 4, "members": []});
        let mut record: ForestRegistryRecord<Option<NodeBinariesOnShare>> =
            serde_json::from_value(stored).unwrap();
        let mut report = report::grow_report("grove", &[], 80.0);
        let now: Timestamp = "2026-11-22T20:16:55Z".parse().unwrap();
        let decide = |report: &GrowCommandReport, record: &ForestRegistryRecord<_>, line: &str| {
            decide_auto_grow(report, record, &parse_args(line), now)
        };
        assert!(!decide(&report, &record, "--auto").0);
        report.cpu_high = true;
        report.total_nodes = 3;
        assert!(decide(&report, &record, "--auto").0);
        assert!(decide(&report, &record, "--auto --max-nodes 3").1.contains("--max-nodes 3"));
        record.grown_at = "2026-11-22T20:15:00Z".parse().ok();
        assert!(decide(&report, &record, "--auto").1.contains("ends in 185 seconds"));
        assert!(decide(&report, &record, "--auto --cooldown 60").0);
    }
}
