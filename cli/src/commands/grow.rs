//! `morpheus grow`: reports the load of a forest and adds nodes.

use clap::Args;
use forest_core::id::ForestId;
use forest_core::registry::Registry;
use forest_core::time;
use jiff::Timestamp;

use super::status::{strangers, word};
use crate::args::{self, Timeout};
use crate::config::EngineKind;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::forest::gifts::Brought;
use crate::forest::outside::tell_clients_anew;
use crate::forest::planting::{Outcome, Planting};
use crate::forest::probe::Http;
use crate::forest::provider::{Forest, Provider, change};
use crate::forest::record::{self, Plan, Worker};
use crate::forest::report::{self, GrowReport, cooling, wants_another};
use crate::forest::server_download::ServerDownloader;
use crate::provider::{Context, OnForest};
use crate::ui::interrupt::Halfway;
use crate::ui::progress::Progress;
use crate::ui::table::{or_dash, table};
use crate::ui::{Done, Ui, counted};

/// Default average CPU load, in percent, above which a forest counts as highly loaded.
pub(super) const DEFAULT_CPU_THRESHOLD: f64 = 80.0;

/// Arguments of `morpheus grow`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus grow grove --nodes 2
  morpheus grow grove --auto --max-nodes 5")]
pub struct Grow {
    /// Name of the forest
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
    #[arg(long, value_name = "DURATION", default_value = "300s", value_parser = seconds, requires = "auto")]
    pub cooldown: u32,
    /// Average CPU load, in percent, above which the load counts as high
    #[arg(long, value_name = "PCT", default_value_t = DEFAULT_CPU_THRESHOLD, value_parser = percent)]
    pub threshold: f64,
    /// How long to wait until all nodes are healthy
    #[command(flatten)]
    pub timeout: Timeout,
    /// Binaries for new nodes, if the forest's own are no longer on the share
    #[command(flatten)]
    pub programs: args::Programs,
}

pub(super) fn percent(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(percent) if percent.is_finite() && percent >= 0.0 => Ok(percent),
        _ => Err("expected a percentage, such as 80".to_owned()),
    }
}

fn seconds(text: &str) -> Result<u32, String> {
    u32::try_from(time::span(text)?.as_secs()).map_err(|err| err.to_string())
}

impl OnForest for Grow {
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
            binaries: &self.programs,
            timeout: self.timeout,
            threshold: self.threshold,
            ui: cx.ui,
            env: cx.env,
        };
        let mut outcomes = Vec::new();
        let mut reasons = Vec::new();
        let count = operation.add(self, &mut outcomes, &mut reasons).await?;
        let resume = resume_command(&plan.id, count);
        let problem = outcomes.iter().find_map(|outcome| outcome.problem(&resume));
        // The original failure is more useful than the failure to probe the forest afterwards.
        let mut report = operation.look().await.map_err(|err| problem.clone().unwrap_or(err))?;
        report.reasons.append(&mut reasons);
        let done = operation.build_output(report, &outcomes, problem).await;
        Ok(Done { always_json: self.auto, ..done })
    }

    /// Reports the load of a forest that morpheus did not plant. Adding nodes is refused.
    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        if self.nodes.is_some() || self.auto {
            return Err(crate::provider::others(forest));
        }
        let looks = Http::new()?.look(&strangers(registry, forest).0).await;
        let report = report::grow(forest.as_str(), &looks, self.threshold);
        Ok(Done::new(super::json(&report), text(&report)))
    }
}

/// The context and the steps that `grow` and `repair` share. Both provision nodes and then report the forest's load.
pub(super) struct Growing<'a, P: Provider> {
    pub(super) provider: &'a P,
    pub(super) forest: &'a ForestId,
    /// The binaries and machines that the command line names.
    pub(super) binaries: &'a args::Programs,
    pub(super) timeout: Timeout,
    /// The average CPU load, in percent, above which the report calls the load high.
    pub(super) threshold: f64,
    pub(super) ui: &'a Ui,
    pub(super) env: &'a Environment,
}

impl<P: Provider> Growing<'_, P> {
    /// Builds the output of the command. If nodes were added, it also refreshes the client contexts.
    pub(super) async fn build_output(
        &self,
        mut report: GrowReport,
        outcomes: &[Outcome],
        problem: Option<Failure>,
    ) -> Done {
        report.added = outcomes.iter().flat_map(Outcome::ready).map(ToString::to_string).collect();
        report.error = problem.as_ref().map(Failure::json);
        if !report.added.is_empty() {
            tell_clients_anew(self.provider, self.forest, self.env, self.ui).await;
        }
        let mut text = text(&report);
        if let Some(silent) = report.nodes.iter().find(|node| !node.reachable) {
            text.push_str(&format!("\nnext: {}", report::revival(self.forest.as_str(), &silent.node_id)));
        }
        let costs = if outcomes.is_empty() { None } else { self.provider.bill().await };
        if let Some(line) = costs.and_then(|bill| bill.in_words()) {
            text.push_str(&format!("\n{line}"));
        }
        Done::new(super::json(&report), text).with_problem(problem)
    }

    /// Reads the registry and the forest's current record. Fails if the forest is being torn down.
    pub(super) fn live(&self) -> Result<(Registry, Plan<P::Programs>), Failure> {
        let registry = self.provider.read()?;
        let plan = Plan::live(&registry, self.forest)?;
        Ok((registry, plan))
    }

    /// Adds the requested number of nodes, and returns that number.
    async fn add(
        &self,
        args: &Grow,
        outcomes: &mut Vec<Outcome>,
        reasons: &mut Vec<String>,
    ) -> Result<u8, Failure> {
        let seen = self.live()?.1.grown_at;
        let add = self.wanted(args, reasons).await?;
        if add == 0 {
            return Ok(0);
        }
        let _held = self.provider.hold(self.forest, false)?;
        let (registry, plan) = self.live()?;
        let prepared = self.prepare(&registry, &plan, usize::from(add)).await?;
        // Check the names before recording them, because a node whose name is taken would never get a machine.
        let (_, planned, nodes) = record::grow(&registry, self.forest, add, &Worker::current())?;
        self.provider.is_free(&planned, &nodes).await?;
        // Register the resume hint first, because the recorded nodes outlast an interruption.
        let progress = self.progress(resume_command(self.forest, add));
        let recorded = change(self.provider, |registry| {
            let plan = Plan::live(registry, self.forest)?;
            // If two `--auto` runs see high load at the same time, only one of them adds a node.
            match args.auto && plan.grown_at != seen {
                true => Ok((None, plan, Vec::new())),
                false => record::grow(registry, self.forest, add, &Worker::current()),
            }
        })?;
        outcomes.push(self.plant(recorded, &prepared, progress).await);
        Ok(add)
    }

    /// Provisions the recorded nodes and waits until they are healthy.
    pub(super) async fn plant(
        &self,
        recorded: (Plan<P::Programs>, Vec<forest_core::id::NodeId>),
        prepared: &P::Prepared,
        mut progress: Progress,
    ) -> Outcome {
        let brought = &Brought::default();
        let limit = self.timeout.or(P::PLANTING);
        Planting { provider: self.provider, prepared, brought, limit }.run(recorded, &mut progress).await
    }

    /// Runs the provider's preflight checks for the given number of additional nodes, and prints its notes.
    pub(super) async fn prepare(
        &self,
        registry: &Registry,
        plan: &Plan<P::Programs>,
        more: usize,
    ) -> Result<P::Prepared, Failure> {
        let named = self.binaries;
        let downloader = ServerDownloader { ui: self.ui, env: self.env, dry_run: false };
        let prepared =
            self.provider.prepare(registry, self.forest, Some(plan), more, named, downloader).await?;
        for note in self.provider.notes(&prepared) {
            self.ui.tell(&format!("note: {note}"));
        }
        Ok(prepared)
    }

    /// Probes all nodes and returns their load and health.
    pub(super) async fn look(&self) -> Result<GrowReport, Failure> {
        let (registry, plan) = self.live()?;
        let nodes = Forest::locate(self.provider, &registry, plan).await.nodes;
        let looks = self.provider.http().look(&nodes.targets).await;
        Ok(report::grow(self.forest.as_str(), &looks, self.threshold).with_absent(nodes.absent))
    }

    /// Decides how many nodes to add. With `--auto`, it appends the explanation to `reasons`.
    async fn wanted(&self, args: &Grow, reasons: &mut Vec<String>) -> Result<u8, Failure> {
        let Grow { nodes, auto, max_nodes, .. } = *args;
        if nodes.is_some() || !auto && !self.ui.may_ask() {
            return Ok(nodes.unwrap_or_default());
        }
        let (report, plan) = (self.look().await?, self.live()?.1);
        if !auto {
            let may = wants_another(&report, max_nodes) && !is_alone(&plan);
            return Ok(u8::from(may && self.ui.ask(&question(&report))));
        }
        let (due, why) = automatic(&report, &plan, args, Timestamp::now());
        if report.cpu_high && !due {
            self.ui.tell(&why);
        }
        reasons.push(why);
        Ok(u8::from(due))
    }

    /// Returns a progress display that suggests the command `resume` after an interruption.
    pub(super) fn progress(&self, resume: String) -> Progress {
        self.ui.progress().leaving(Halfway { rest: P::rest(self.forest), next: resume, undo: None })
    }
}

/// Returns the command that resumes an interrupted `grow` once `count` nodes have been recorded.
fn resume_command(forest: &ForestId, count: u8) -> String {
    format!("morpheus grow {forest} --nodes {count}")
}

/// Returns whether the forest is limited to one node. That applies to a local NimsForest, whose monitoring port is
/// machine-wide.
fn is_alone<P: record::Programs>(plan: &Plan<P>) -> bool {
    plan.network.is_some() && plan.programs.engine() == Some(EngineKind::Nimsforest)
}

/// Decides whether `--auto` adds a node, and returns the explanation. It does no I/O.
fn automatic<P: record::Programs>(
    report: &GrowReport,
    plan: &Plan<P>,
    args: &Grow,
    now: Timestamp,
) -> (bool, String) {
    let max = args.max_nodes;
    match (report.cpu_high, wants_another(report, max), cooling(plan.grown_at, args.cooldown, now)) {
        (false, ..) => (false, "not adding a node: the CPU load is not above the threshold".to_owned()),
        _ if is_alone(plan) => {
            (false, "not adding a node: only one NimsForest node can run on this machine".to_owned())
        }
        (true, false, _) => (false, format!("not adding a node: the forest has reached --max-nodes {max}")),
        (true, true, Some(left)) => {
            let left = counted(usize::try_from(left).unwrap_or_default(), "second");
            (false, format!("not adding a node: the cooldown after the last added node ends in {left}"))
        }
        (true, true, None) => (true, "adding one node: the CPU load is above the threshold".to_owned()),
    }
}

/// Returns the prompt that offers to add a node when the load is high.
fn question(report: &GrowReport) -> String {
    format!("{}: add a node to {}?", report.reasons.first().map_or("", String::as_str), report.forest_id)
}

fn text(report: &GrowReport) -> String {
    let rows = report.nodes.iter().map(|node| {
        vec![
            node.node_id.clone(),
            node.ip.clone(),
            node.health.map_or("unreachable", word).to_owned(),
            or_dash(node.cpu_percent),
            or_dash(node.mem_mb),
            or_dash(node.connections),
            node.error.clone().unwrap_or_default(),
        ]
    });
    let table = table(&["node", "address", "health", "cpu %", "mem MB", "clients", ""], rows);
    let mut text = format!(
        "{table}\n\n{} of {} reachable; {} (including the agents' connections); average memory {} MB",
        report.reachable_nodes,
        counted(report.total_nodes, "node"),
        counted(usize::try_from(report.total_connections).unwrap_or(usize::MAX), "client"),
        report.avg_mem_mb,
    );
    for reason in &report.reasons {
        text.push_str(&format!("\n- {reason}"));
    }
    if report.cpu_high {
        text.push_str(&format!("\nthe load is high; add a node with `morpheus grow {} --nodes 1`", report.forest_id));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::commands::{Cli, Command};
    use crate::forest::shelf::Programs;

    fn args(line: &str) -> Grow {
        let words = format!("morpheus grow grove {line}");
        match Cli::try_parse_from(words.split_whitespace()).unwrap().command {
            Command::Grow(args) => args,
            _ => unreachable!(),
        }
    }

    #[test]
    fn auto_adds_a_node_only_under_load_below_the_maximum_and_after_the_cooldown() {
        let record =
            json!({"id": "grove", "status": "active", "provisioning": "p", "next_node": 4, "members": []});
        let mut plan: Plan<Option<Programs>> = serde_json::from_value(record).unwrap();
        let mut report = report::grow("grove", &[], 80.0);
        let now: Timestamp = "2026-11-22T20:16:55Z".parse().unwrap();
        let decide =
            |report: &GrowReport, plan: &Plan<_>, line: &str| automatic(report, plan, &args(line), now);
        assert!(!decide(&report, &plan, "--auto").0);
        (report.cpu_high, report.total_nodes) = (true, 3);
        assert!(decide(&report, &plan, "--auto").0);
        assert!(decide(&report, &plan, "--auto --max-nodes 3").1.contains("--max-nodes 3"));
        plan.grown_at = "2026-11-22T20:15:00Z".parse().ok();
        assert!(decide(&report, &plan, "--auto").1.contains("ends in 185 seconds"));
        assert!(decide(&report, &plan, "--auto --cooldown 60").0);
    }
}
