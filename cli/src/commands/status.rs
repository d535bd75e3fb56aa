//! `morpheus status`: shows the health of a forest and of each node.

mod wide;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use forest_core::health::{Note, Role, Status as Verdict};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;
use serde_json::Value;

use super::plant::connect;
use crate::failure::Failure;
use crate::forest::diagnosis::cause;
use crate::forest::probe::{Http, Look, Target};
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::{self, Plan};
use crate::forest::report::{self, Orphan, StatusReport};
use crate::plain;
use crate::provider::{Context, OnForest, on};
use crate::ui::Done;
use crate::ui::table::{or_dash, table};

/// Arguments of `morpheus status`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus status grove
  morpheus status grove -o wide --watch")]
pub struct Status {
    /// Name of the forest
    pub forest: String,
    /// Refresh the status until Ctrl-C
    #[arg(long, short)]
    pub watch: bool,
}

/// Refresh interval of `--watch`.
const PAUSE: Duration = Duration::from_secs(2);

impl Status {
    /// Shows the status once, or repeatedly with `--watch`.
    pub(super) async fn told(&self, cx: &Context<'_>) -> Result<Done, Failure> {
        if !self.watch {
            return on(&self.forest, self, cx).await;
        }
        let mut interrupted = pin!(cx.ui.hears_interruptions()?);
        while cx.ui.replaces(&on(&self.forest, self, cx).await?)? {
            tokio::select! {
                () = &mut interrupted => break,
                () = tokio::time::sleep(PAUSE) => {}
            }
        }
        Ok(Done::new(Value::Null, ""))
    }
}

impl OnForest for Status {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = Forest::locate(provider, &registry, plan).await;
        let name = forest.plan.id.as_str();
        let fits = forest.nodes.orphans.is_empty()
            && forest
                .plan
                .members
                .iter()
                .all(|node| forest.nodes.hosts.is_err() || forest.host(node).is_ok());
        let looks = provider.http().look(&forest.nodes.targets).await;
        let next = match fits {
            _ if forest.plan.status == record::Status::Removing => {
                format!("the forest is partly torn down; run `morpheus teardown {name}` to finish")
            }
            true => match looks.iter().find(|look| look.health.is_err()) {
                Some(Look { target, .. }) => report::revival(name, target.node.as_str()),
                None => format!("run `morpheus logs {name}` or `morpheus connect {name}` to investigate"),
            },
            false => format!("run `morpheus repair {name}`, then check `morpheus logs {name}`"),
        };
        let report = report::status(name, &forest.plan.provider, &looks, forest.nodes.orphans);
        let report = report.with_absent(forest.nodes.absent);
        let way = match connect(&report.client_urls) {
            way if way.is_empty() => format!("\n\nclients:  morpheus connect {name}"),
            way => way,
        };
        Ok(shown(&report, &looks, &way, &next, cx.ui.wide()))
    }

    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let (targets, orphans) = strangers(registry, forest);
        let provider = registry.forest(forest).and_then(|record| record.get("provider")?.as_str());
        let looks = Http::new()?.look(&targets).await;
        let report = report::status(forest.as_str(), provider.unwrap_or("unknown"), &looks, orphans);
        let way = connect(&report.client_urls);
        Ok(shown(&report, &looks, &way, "investigate the unhealthy nodes listed above", cx.ui.wide()))
    }
}

/// Returns the probe targets of a forest from its registry entries alone. Entries with an invalid ID or address are
/// returned as orphans.
pub(super) fn strangers(registry: &Registry, forest: &ForestId) -> (Vec<Target>, Vec<Orphan>) {
    let entries = registry.entries(forest);
    let lost = entries.iter().filter(|entry| Target::of(entry).is_none());
    let lost = lost.map(|entry| Orphan { kind: "entry", id: entry.id.clone() });
    (entries.iter().filter_map(Target::of).collect(), lost.collect())
}

/// Renders the status report.
///
/// `client_hint` explains how clients connect, `advice` is the advice for an unhealthy forest, and `wide` adds the detailed
/// tables.
fn shown(report: &StatusReport, looks: &[Look], way: &str, next: &str, wide: bool) -> Done {
    let name = &report.forest_id;
    let has_roles = looks.iter().any(|look| look.role() != Role::None);
    let rows = report.nodes.iter().map(|node| {
        let look = looks.iter().find(|look| look.target.node.as_str() == node.node_id);
        let (status, what) =
            look.map_or_else(|| ("unreachable", node.error.clone().unwrap_or_default()), words);
        let mut row = vec![node.node_id.clone(), node.ip.clone(), status.to_owned(), what];
        if has_roles {
            row.insert(2, or_dash(look.map(|look| look.role().as_str().to_owned())));
        }
        row
    });
    let heads: &[&str] = if has_roles {
        &["node", "address", "role", "health", ""]
    } else {
        &["node", "address", "health", ""]
    };
    let mut text = format!("{name}: {}\n{}", word(report.status), table(heads, rows));
    if wide {
        text.push_str(&format!("\n\n{}\n", wide::text(looks)));
    }
    for orphan in &report.orphans {
        text.push_str(&format!("\norphaned: {} {}", orphan.kind, plain::line(&orphan.id)));
    }
    if let Some(encryption) = encryption(looks) {
        text.push_str(&format!("\n{encryption}"));
    }
    for note in notes(looks) {
        text.push_str(&format!("\nnote: {note}"));
    }
    text.push_str(way);
    let problem = (report.status != Verdict::Pass)
        .then(|| Failure::new(Reason::NotHealthy, format!("forest {name} is not healthy; next: {next}")));
    Done::new(super::json(report), text).with_problem(problem)
}

/// Returns a line with the CA and the shortest remaining certificate lifetime of the nodes that encrypt their routes.
/// Returns `None` if no node does, or if one of them reports no certificate.
fn encryption(looks: &[Look]) -> Option<String> {
    let reports = looks.iter().filter_map(|look| look.health.as_ref().ok()).map(|health| &health.report);
    let certificates: Option<Vec<_>> =
        reports.filter(|report| report.encrypts).map(|report| report.certificate.as_ref()).collect();
    let first = certificates?.into_iter().min_by_key(|certificate| certificate.until.clone())?;
    let until: Timestamp = first.until.parse().ok()?;
    let days = until.duration_since(Timestamp::now()).as_hours() / 24;
    Some(format!(
        "routes encrypted: CA {}, all certificates valid for at least {days} days",
        plain::line(&first.authority)
    ))
}

/// Returns the informational notes of all nodes, without duplicates.
fn notes(looks: &[Look]) -> BTreeSet<String> {
    let reports = looks.iter().filter_map(|look| look.health.as_ref().ok()).map(|health| &health.report);
    let words = |note: &Note| {
        let remedy = note.reason.known().map(|reason| format!("; {}", reason.remedy()));
        plain::line(&format!("{}{}", note.output, remedy.unwrap_or_default()))
    };
    reports.flat_map(|report| &report.notes).map(words).collect()
}

/// Returns a short health status for a node, and the reason for it.
pub(super) fn words(look: &Look) -> (&'static str, String) {
    match &look.health {
        Err(_) if look.varz.is_ok() => {
            ("no agent", "the agent is unreachable, but the NATS server is still running".to_owned())
        }
        Err(why) => ("unreachable", why.clone()),
        Ok(health) if health.report.status == Verdict::Pass => ("pass", String::new()),
        Ok(health) => (word(health.report.status), cause(&health.report)),
    }
}

/// Returns the display name of a health status.
pub(super) fn word(status: Verdict) -> &'static str {
    match status {
        Verdict::Pass => "pass",
        Verdict::Warn => "warn",
        Verdict::Fail => "fail",
    }
}

#[cfg(test)]
mod tests {
    use forest_core::registry::Document as _;

    use super::*;

    #[test]
    fn probe_targets_come_from_registry_entries_and_invalid_entries_are_orphans() {
        let text = r#"{"nodes":{"grove":[
            {"id":"grove-node-1","ip":"fd00::1","metadata":{"health_port":"9"}},{"id":"x","ip":"nowhere"}]}}"#;
        let registry = Registry::parse(text.as_bytes()).unwrap();
        let (targets, orphans) = strangers(&registry, &"grove".parse().unwrap());
        assert_eq!((targets.len(), targets[0].health_port, targets[0].monitor_port), (1, 9, 8222));
        assert_eq!(orphans, [Orphan { kind: "entry", id: "x".to_owned() }]);
    }
}
