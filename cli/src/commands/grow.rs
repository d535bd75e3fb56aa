//! `morpheus grow`: reports the load of a forest, adds nodes, and repairs drift between its record and its machines.

use std::time::Duration;

use clap::Args;
use forest_core::health::Status as Verdict;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::time;
use jiff::Timestamp;
use tokio::time::Instant;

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

/// Default wait for a forest to become healthy after a repair.
const SETTLES: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(500);

/// `grow`
#[derive(Debug, Args)]
pub struct Grow {
    /// The forest
    pub forest: String,
    /// Add this many nodes
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub nodes: Option<u8>,
    /// Add a node if the load asks for it; implies --json
    #[arg(long, conflicts_with = "nodes")]
    pub auto: bool,
    /// With --auto: never more than this many in all
    #[arg(long, value_name = "N", default_value_t = 10, requires = "auto")]
    pub max_nodes: u8,
    /// With --auto: no further node within so long after the last one that was added
    #[arg(long, value_name = "TIME", default_value = "300s", value_parser = seconds, requires = "auto")]
    pub cooldown: u32,
    /// The average CPU load, in percent, from which a forest counts as loaded
    #[arg(long, value_name = "PCT", default_value_t = 80.0, value_parser = percent)]
    pub threshold: f64,
    /// Start the agents that do not run, also after a reboot; of a provider's machines: bring record, machines and
    /// entries together again
    #[arg(long)]
    pub repair: bool,
    /// How long to wait until all nodes are healthy
    #[command(flatten)]
    pub timeout: Timeout,
    /// The programs of new nodes, where the forest's are not on the share any more
    #[command(flatten)]
    pub programs: args::Programs,
}

fn percent(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(percent) if percent.is_finite() && percent >= 0.0 => Ok(percent),
        _ => Err("not a percentage, like 80".to_owned()),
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
        Growing { provider, forest: &plan.id, args: self, ui: cx.ui, env: cx.env }.run().await
    }

    /// Reports the load of a forest that morpheus did not plant. Adding and repairing nodes is refused.
    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        if self.nodes.is_some() || self.auto || self.repair {
            return Err(crate::provider::others(forest));
        }
        let looks = Http::new()?.look(&strangers(registry, forest).0).await;
        let report = report::grow(forest.as_str(), &looks, self.threshold);
        Ok(Done::new(super::json(&report), text(&report)))
    }
}

struct Growing<'a, P: Provider> {
    provider: &'a P,
    forest: &'a ForestId,
    args: &'a Grow,
    ui: &'a Ui,
    env: &'a Environment,
}

impl<P: Provider> Growing<'_, P> {
    async fn run(&self) -> Result<Done, Failure> {
        let (mut outcomes, mut reasons) = (Vec::new(), Vec::new());
        if self.args.repair {
            outcomes.extend(self.repair().await?);
        }
        // After a failed or interrupted repair, do not create more machines that cost money.
        let stopped = outcomes.iter().any(|outcome| outcome.failure.is_some());
        let add = if stopped { 0 } else { self.add(&mut outcomes, &mut reasons).await? };
        let resume = format!("morpheus grow {} {}", self.forest, self.rest(add));
        let mut problem = outcomes.iter().find_map(|outcome| outcome.problem(&resume));
        let looked =
            if self.args.repair && problem.is_none() { self.settle().await } else { self.look().await };
        let mut report = match (looked, problem.as_ref()) {
            (Ok(report), _) => report,
            // The original failure is more useful than the failure to probe the forest afterwards.
            (Err(_), Some(problem)) => return Err(problem.clone()),
            (Err(unseen), None) => return Err(unseen),
        };
        if self.args.repair && problem.is_none() {
            problem = beyond_repair(&report);
        }
        report.reasons.append(&mut reasons);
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
        let done = Done::new(super::json(&report), text).with_problem(problem);
        Ok(Done { always_json: self.args.auto, ..done })
    }

    fn live(&self) -> Result<(Registry, Plan<P::Programs>), Failure> {
        let registry = self.provider.read()?;
        let plan = Plan::live(&registry, self.forest)?;
        Ok((registry, plan))
    }

    /// Adds the requested number of nodes, and returns that number.
    async fn add(&self, outcomes: &mut Vec<Outcome>, reasons: &mut Vec<String>) -> Result<u8, Failure> {
        let seen = self.live()?.1.grown_at;
        let add = self.wanted(reasons).await?;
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
        let progress = self.progress(add);
        let recorded = change(self.provider, |registry| {
            let plan = Plan::live(registry, self.forest)?;
            // If two `--auto` runs see high load at the same time, only one of them adds a node.
            match self.args.auto && plan.grown_at != seen {
                true => Ok((None, plan, Vec::new())),
                false => record::grow(registry, self.forest, add, &Worker::current()),
            }
        })?;
        outcomes.push(self.plant(recorded, &prepared, progress).await);
        Ok(add)
    }

    /// Repairs drift, and recreates or restarts the nodes that are missing. Returns `None` if none is missing.
    async fn repair(&self) -> Result<Option<Outcome>, Failure> {
        let _held = self.provider.hold(self.forest, false)?;
        let lost = self.provider.repair(self.forest, &self.args.programs, self.ui).await?;
        if lost.is_empty() {
            return Ok(None);
        }
        let (registry, plan) = self.live()?;
        let prepared = self.prepare(&registry, &plan, 0).await?;
        let progress = self.progress(0);
        let recorded = change(self.provider, |registry| {
            record::renew(registry, self.forest, &lost, &Worker::current())
        })?;
        Ok(Some(self.plant(recorded, &prepared, progress).await))
    }

    async fn plant(
        &self,
        recorded: (Plan<P::Programs>, Vec<forest_core::id::NodeId>),
        prepared: &P::Prepared,
        mut progress: Progress,
    ) -> Outcome {
        let (provider, brought, limit) = (self.provider, &Brought::default(), self.limit());
        Planting { provider, prepared, brought, limit }.run(recorded, &mut progress).await
    }

    async fn prepare(
        &self,
        registry: &Registry,
        plan: &Plan<P::Programs>,
        more: usize,
    ) -> Result<P::Prepared, Failure> {
        let named = &self.args.programs;
        let downloader = ServerDownloader { ui: self.ui, env: self.env, dry_run: false };
        let prepared =
            self.provider.prepare(registry, self.forest, Some(plan), more, named, downloader).await?;
        for note in self.provider.notes(&prepared) {
            self.ui.tell(&format!("note: {note}"));
        }
        Ok(prepared)
    }

    /// Returns the options that resume this command once `add` nodes have been recorded.
    fn rest(&self, add: u8) -> String {
        match (add, self.args.nodes) {
            (0, Some(nodes)) => format!("--repair --nodes {nodes}"),
            (0, None) => "--repair".to_owned(),
            (add, _) => format!("--nodes {add}"),
        }
    }

    /// Probes all nodes and returns their load and health.
    async fn look(&self) -> Result<GrowReport, Failure> {
        let (registry, plan) = self.live()?;
        let nodes = Forest::locate(self.provider, &registry, plan).await.nodes;
        let looks = self.provider.http().look(&nodes.targets).await;
        Ok(report::grow(self.forest.as_str(), &looks, self.args.threshold).with_absent(nodes.absent))
    }

    /// Probes until no node reports `fail` or the timeout expires, because a repaired node needs a few seconds to
    /// recover.
    async fn settle(&self) -> Result<GrowReport, Failure> {
        let until = Instant::now() + self.args.timeout.or(SETTLES);
        let mut progress = self.progress(0);
        loop {
            let report = self.look().await?;
            match ill(&report) {
                Some(node) if Instant::now() < until => progress.at(&node.node_id, "is not well yet"),
                _ => return Ok(report),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Decides how many nodes to add. With `--auto`, it appends the explanation to `reasons`.
    async fn wanted(&self, reasons: &mut Vec<String>) -> Result<u8, Failure> {
        let Grow { nodes, repair, auto, max_nodes, .. } = *self.args;
        if nodes.is_some() || !auto && (repair || !self.ui.may_ask()) {
            return Ok(nodes.unwrap_or_default());
        }
        let (report, plan) = (self.look().await?, self.live()?.1);
        if !auto {
            let may = wants_another(&report, max_nodes) && !is_alone(&plan);
            return Ok(u8::from(may && self.ui.ask(&question(&report))));
        }
        let (due, why) = automatic(&report, &plan, self.args, Timestamp::now());
        if report.cpu_high && !due {
            self.ui.tell(&why);
        }
        reasons.push(why);
        Ok(u8::from(due))
    }

    fn progress(&self, add: u8) -> Progress {
        self.ui.progress().leaving(Halfway {
            rest: P::rest(self.forest),
            next: format!("morpheus grow {} {}", self.forest, self.rest(add)),
            undo: None,
        })
    }

    fn limit(&self) -> Duration {
        self.args.timeout.or(P::PLANTING)
    }
}

/// Returns the first node that responds with the health status `fail`.
fn ill(report: &GrowReport) -> Option<&report::NodeLoad> {
    report.nodes.iter().find(|node| node.health == Some(Verdict::Fail))
}

/// Returns an error for a node that is still unhealthy although its machine and agent are running.
fn beyond_repair(report: &GrowReport) -> Option<Failure> {
    let node = ill(report)?;
    let why = node.error.as_deref().unwrap_or("its checks say why");
    let message = format!(
        "{0} is not well, and not for want of a machine or an agent: {why}\nnext: morpheus logs {1} {0}",
        node.node_id, report.forest_id
    );
    Some(Failure::new(Reason::NotHealthy, message))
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
        (false, ..) => (false, "no node is added: the load does not ask for one".to_owned()),
        _ if is_alone(plan) => {
            (false, "no node is added: this machine has room for one NimsForest".to_owned())
        }
        (true, false, _) => (false, format!("no node is added: there are --max-nodes {max} already")),
        (true, true, Some(left)) => {
            let left = counted(usize::try_from(left).unwrap_or_default(), "second");
            (false, format!("no node is added: the last one came just now, and there is no other for {left}"))
        }
        (true, true, None) => (true, "one node is added: the load asks for it".to_owned()),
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
        "{table}\n\n{} of {} answer; {}, the agents' own among them; {} MB on average",
        report.reachable_nodes,
        counted(report.total_nodes, "node"),
        counted(usize::try_from(report.total_connections).unwrap_or(usize::MAX), "client"),
        report.avg_mem_mb,
    );
    for reason in &report.reasons {
        text.push_str(&format!("\n- {reason}"));
    }
    if report.cpu_high {
        text.push_str(&format!("\nthe load is high: morpheus grow {} --nodes 1", report.forest_id));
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
            json!({"id": "grove", "status": "active", "planting": "p", "next_node": 4, "members": []});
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
        assert!(decide(&report, &plan, "--auto").1.contains("no other for 185 seconds"));
        assert!(decide(&report, &plan, "--auto --cooldown 60").0);
    }
}
