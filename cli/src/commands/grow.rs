//! `morpheus grow`: reports the load of a forest and adds nodes.

pub(super) mod report;

use clap::Args;
use forest_basics::id::ForestId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::time;
use forest_core::diagnosis::{ForestState, Remedy, RemedyAction, diagnose};
use forest_core::spec::MachineProviderKind;
use jiff::Timestamp;

use crate::args::{self, TimeoutArg};
use crate::commands::change::{Change, ChangeReport, ChangeResult, ChangeSource};
use crate::commands::examination::node_states;
use crate::commands::grow::report::{GrowCommandReport, cooldown_remaining, should_add_node};
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::machines::{Provider, unmanaged_forest_error};
use crate::observe::node_result::NodeResultStatus;
use crate::record::ForestRecord;
use crate::ui::table::{Table, or_dash};
use crate::ui::{CliCommandResult, CommandResult, Text, pluralize};

/// Default load average per core, in percent, above which a forest counts as highly loaded.
const DEFAULT_CPU_THRESHOLD: f64 = 80.0;

/// Arguments of `morpheus grow`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus grow grove --nodes 2
  morpheus grow grove --auto --max-nodes 5")]
pub struct GrowForestArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Add this many nodes
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub nodes: Option<u8>,
    /// Add a node if the load is above the threshold, except to NimsForest; implies --json
    #[arg(long, conflicts_with = "nodes")]
    pub auto: bool,
    /// With --auto: maximum total number of nodes
    #[arg(long, value_name = "N", default_value_t = 10, requires = "auto", conflicts_with = "nodes")]
    pub max_nodes: u8,
    /// With --auto: minimum time between adding nodes
    #[arg(long, value_name = "DURATION", default_value = "300s", value_parser = parse_seconds, requires = "auto")]
    #[arg(conflicts_with = "nodes")]
    pub cooldown: u32,
    /// Five-minute load average per core, in percent, above which the load counts as high
    #[arg(long, value_name = "PERCENT", default_value_t = DEFAULT_CPU_THRESHOLD, value_parser = parse_percent)]
    #[arg(conflicts_with = "nodes")]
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

fn parse_percent(text: &str) -> Result<f64, CliError> {
    match text.parse::<f64>() {
        Ok(percent) if percent.is_finite() && percent >= 0.0 => Ok(percent),
        _ => Err(CliError::usage("expected a percentage, such as 80")),
    }
}

fn parse_seconds(text: &str) -> Result<u32, CliError> {
    u32::try_from(time::parse_duration_or_seconds(text)?.as_secs())
        .map_err(|err| CliError::usage(err.to_string()))
}

impl GrowForestArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let OpenedForest { provider, record, .. } = &opened;
        let id = &record.id;
        let is_managed = provider.kind().is_some();
        if !is_managed && (self.nodes.is_some() || self.auto) {
            return Err(unmanaged_forest_error(id));
        }
        self.binaries.require_machines_apply(provider.kind())?;

        if let Some(count) = self.nodes {
            return Ok(self.add_nodes(provider, id, count, cx).await?.into_result());
        }
        if !self.auto
            && let Some(option) = self.binaries.given_options().first()
        {
            let count = self.binaries.machines.len().max(1);
            let message = format!("{option} alone adds no node");
            let next = format!("add --nodes {count}");
            return Err(CliError::usage(message).with_next(next));
        }

        let mut load = self.probe_load(provider, id).await?;
        if self.auto {
            return self.grow_automatically(provider, record, load, cx).await;
        }

        if is_managed && cx.ui.can_prompt() && should_add_node(&load, self.max_nodes) {
            load.high_load_remedy = None;
            cx.ui.print_info(render_report(&load));
            let report = self.add_nodes(provider, id, 1, cx).await?;
            // The node was only offered, so declining it is no failure.
            return Ok(if report.result == ChangeResult::Refused {
                CliCommandResult::streamed()
            } else {
                report.into_result()
            });
        }
        Ok(CliCommandResult::new(&load, render_report(&load)))
    }

    async fn add_nodes(
        &self,
        provider: &Provider,
        id: &ForestId,
        count: u8,
        cx: &CliCommandContext<'_>,
    ) -> Result<ChangeReport, CliError> {
        cx.lock.acquire(provider.registry_client(), id).await?;
        let options = ExecutionOptions {
            timeout: self.timeout,
            binaries: self.binaries.clone(),
            ..ExecutionOptions::with_dry_run(self.dry_run)
        };
        let mut change = Change::open(provider, id, cx, options).await?;
        if self.auto {
            // Its machines are a pool, from which each run takes at most one.
            change.source = ChangeSource::Automatic;
        } else {
            change.named = self.binaries.clone();
        }
        change.target.add_members(count.into())?;
        change.run().await
    }

    async fn probe_load(&self, provider: &Provider, id: &ForestId) -> Result<GrowCommandReport, CliError> {
        let forest = LocatedForest::locate_live(provider, id).await?;
        forest.require_known_signer()?;
        let nodes = forest.nodes;
        let probes = provider.http().probe_all(&nodes.targets).await;

        let diagnosis =
            diagnose(&ForestState::new(id.as_str(), provider.kind(), node_states(&probes, &nodes.absent)));
        let mut load = report::grow_report(id.as_str(), &probes, &nodes.absent, self.threshold);
        if load.reachable_nodes < load.total_nodes {
            load.remedy = diagnosis.problems.into_iter().next().map(|problem| problem.remedy.next);
        }

        if load.cpu_high {
            let remedy = if load.runs_nimsforest {
                advise_larger_server(id, provider.kind())
            } else {
                advise_growth(provider, id, 1)
            };
            load.high_load_remedy = Some(remedy);
        }
        Ok(load)
    }

    /// Adds a node if the `load` calls for one. It never asks, and always prints the load report as JSON.
    async fn grow_automatically(
        &self,
        provider: &Provider,
        record: &ForestRecord,
        mut load: GrowCommandReport,
        cx: &CliCommandContext<'_>,
    ) -> CommandResult {
        let id = &record.id;
        let mut decision = decide_auto_grow(&load, record, provider.kind(), self, Timestamp::now());
        if decision.should_add {
            match cx.lock.acquire(provider.registry_client(), id).await {
                Ok(()) => {
                    if let Some(obstacle) = find_competing_change(provider, record).await? {
                        decision = AutoGrowDecision::blocked_by(&obstacle);
                    }
                }
                // An automatic run is repeated, so it has no need to fail while the forest is being changed.
                Err(error) if error.reason == Reason::Busy => {
                    decision = AutoGrowDecision { should_add: false, explanation: error.to_string() };
                }
                Err(error) => return Err(error),
            }
        }
        let AutoGrowDecision { should_add, explanation } = decision;

        let mut error = None;
        if should_add {
            let report = self.add_nodes(provider, id, 1, cx).await?;
            load = self.probe_load(provider, id).await.unwrap_or(load);
            load.added = report
                .results
                .nodes
                .into_iter()
                .filter(|node| node.status == NodeResultStatus::Pass)
                .map(|node| node.node_id)
                .collect();
            if self.dry_run {
                load.reasons.push(format!("would {}; nothing was changed", report.plan.headline()));
            }
            if !load.added.is_empty() {
                load.reasons
                    .push(format!("to move streams to the new node, run `morpheus stream rebalance {id}`"));
            }
            error = report.error;
        } else if load.cpu_high {
            cx.ui.print_info(&explanation);
        }

        load.reasons.push(explanation);
        load.error = error.as_ref().map(CliError::to_reported);
        Ok(CliCommandResult::new(&load, "").with_error(error).always_json())
    }
}

/// Returns the advice to add this number of `nodes`.
pub(super) fn advise_growth(provider: &Provider, id: &ForestId, nodes: usize) -> String {
    let needs_machine = provider.kind() == Some(MachineProviderKind::Ssh);
    Remedy::run(id.as_str(), RemedyAction::Grow { nodes, needs_machine }).next
}

/// Returns the advice for an overloaded NimsForest, which runs on one node at a time.
fn advise_larger_server(id: &ForestId, provider: Option<MachineProviderKind>) -> String {
    let next = match provider {
        Some(MachineProviderKind::Hetzner) => {
            format!("set a larger hetzner.server_type in the spec from `morpheus export {id}`, and apply it")
        }
        Some(MachineProviderKind::Ssh) => {
            format!("move to larger machines with `morpheus node replace {id} NODE --machine USER@HOST`")
        }
        _ => "use a larger machine".to_owned(),
    };
    format!("a NimsForest standby takes no load, so {next}")
}

/// Describes the command that has changed the members since `record` was read, or that is unfinished, if there is one.
async fn find_competing_change(
    provider: &Provider,
    record: &ForestRecord,
) -> Result<Option<String>, CliError> {
    let id = &record.id;
    if LocatedForest::locate_live(provider, id).await?.record.members != record.members {
        return Ok(Some("another command has just changed the members".to_owned()));
    }

    let document = provider.registry_client().documents().read_signed(id)?;
    let Some(operation) = document.unfinished_operations().next() else { return Ok(None) };
    Ok(Some(format!("`{}` is unfinished; run `morpheus doctor {id}`", operation.command)))
}

/// Whether `grow --auto` adds a node, and why.
struct AutoGrowDecision {
    should_add: bool,
    explanation: String,
}

impl AutoGrowDecision {
    fn blocked_by(obstacle: &str) -> Self {
        Self { should_add: false, explanation: format!("not adding a node: {obstacle}") }
    }
}

/// Decides whether `grow --auto` adds a node. It does no I/O.
fn decide_auto_grow(
    report: &GrowCommandReport,
    record: &ForestRecord,
    provider: Option<MachineProviderKind>,
    args: &GrowForestArgs,
    now: Timestamp,
) -> AutoGrowDecision {
    let max = args.max_nodes;
    let obstacle = if !report.cpu_high {
        "the load is not above the threshold".to_owned()
    } else if report.runs_nimsforest {
        advise_larger_server(&record.id, provider)
    } else if !should_add_node(report, max) {
        format!("the forest has reached --max-nodes {max}")
    } else if let Some(remaining) = cooldown_remaining(record.grown_at, args.cooldown, now) {
        let remaining = pluralize(usize::try_from(remaining).unwrap_or_default(), "second");
        format!("the cooldown after the last order ends in {remaining}")
    } else if report.healthy_nodes < report.total_nodes {
        // The fault may be the cause of the load, and a new node does not repair it.
        format!("not all nodes are healthy; run `morpheus doctor {}`", record.id)
    } else {
        let explanation = "adding one node: the load is above the threshold".to_owned();
        return AutoGrowDecision { should_add: true, explanation };
    };
    AutoGrowDecision::blocked_by(&obstacle)
}

fn render_report(report: &GrowCommandReport) -> Text {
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
    let table = Table::new(&["node", "address", "health", "load %", "mem MB", "clients", ""], rows)
        .with_optional(&["address", "mem MB", "clients"])
        .with_status("health");

    let mut text = Text::from(table);
    text.push_paragraph(format!(
        "{} of {} reachable; {}; average memory {} MB",
        report.reachable_nodes,
        pluralize(report.total_nodes, "node"),
        pluralize(usize::try_from(report.total_connections).unwrap_or(usize::MAX), "client"),
        report.avg_mem_mb,
    ));
    text.extend(report.reasons.iter().map(|reason| format!("- {reason}")));
    text.extend(report.remedy.iter().map(|remedy| Text::labelled("next: ", remedy)));
    if let Some(remedy) = &report.high_load_remedy {
        text.push(format!("the load is high; {remedy}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::commands::{Cli, Command};

    fn parse_args(line: &str) -> GrowForestArgs {
        let command_line = format!("morpheus grow grove {line}");
        match Cli::try_parse_from(command_line.split_whitespace()).unwrap().command {
            Command::Grow(args) => args,
            _ => unreachable!(),
        }
    }

    #[test]
    fn auto_grow_adds_a_node_only_under_load_below_the_node_limit_and_after_the_cooldown() {
        let stored =
            json!({"id": "grove", "status": "active", "provisioning": "p", "next_node": 4, "members": []});
        let mut record: ForestRecord = serde_json::from_value(stored).unwrap();
        let mut report = report::grow_report("grove", &[], &[], 80.0);
        let now: Timestamp = "2026-11-22T20:16:55Z".parse().unwrap();
        let decide = |report: &GrowCommandReport, record: &ForestRecord, line: &str| {
            decide_auto_grow(report, record, Some(MachineProviderKind::Hetzner), &parse_args(line), now)
        };
        assert!(!decide(&report, &record, "--auto").should_add);
        report.cpu_high = true;
        report.total_nodes = 3;
        report.healthy_nodes = 2;
        let AutoGrowDecision { should_add, explanation } = decide(&report, &record, "--auto");
        assert!(!should_add && explanation.contains("`morpheus doctor grove`"), "{explanation}");
        report.healthy_nodes = 3;
        assert!(decide(&report, &record, "--auto").should_add);
        assert!(decide(&report, &record, "--auto --max-nodes 3").explanation.contains("--max-nodes 3"));
        record.grown_at = "2026-11-22T20:15:00Z".parse().ok();
        assert!(decide(&report, &record, "--auto").explanation.contains("ends in 185 seconds"));
        assert!(decide(&report, &record, "--auto --cooldown 60").should_add);
        report.runs_nimsforest = true;
        let AutoGrowDecision { should_add, explanation } = decide(&report, &record, "--auto --cooldown 60");
        assert!(!should_add && explanation.contains("larger hetzner.server_type"), "{explanation}");
    }
}
