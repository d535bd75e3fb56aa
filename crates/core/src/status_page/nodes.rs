//! The list of nodes on the status page. Each row expands to the node's health checks.

use std::cmp::Reverse;

use forest_basics::size::format_bytes;
use forest_basics::time::format_duration;
use maud::{Markup, html};

use super::widgets::{
    MISSING_VALUE, MessageRenderer, StatusTone, format_number, format_round_trip, render_panel,
};
use crate::diagnosis::{Diagnosis, ForestState, NodeState};
use crate::health::{HealthReport, PeerConnectivityReport, role_labels};
use crate::streams::StoreUsage;

/// Number of round-trip times that are listed for a node.
const MAX_ROUND_TRIPS: usize = 4;

/// A node with the state that the page shows for it.
pub(super) struct NodeRow<'a> {
    pub(super) name: &'a str,
    pub(super) tone: StatusTone,
    pub(super) is_leader: bool,
    host: Option<&'a str>,
    state: &'static str,
    report: Option<&'a HealthReport>,
    error: Option<&'a str>,
    /// The node's own most important problem.
    problem: Option<String>,
}

impl<'a> NodeRow<'a> {
    /// Returns the rows of all nodes, ordered so that `node-9` precedes `node-10`.
    pub(super) fn for_forest(
        forest: &'a ForestState<'a>,
        diagnosis: &Diagnosis,
        leader: Option<&str>,
    ) -> Vec<Self> {
        let mut rows: Vec<_> =
            forest.nodes.iter().map(|node| Self::new(forest, diagnosis, node, leader)).collect();
        rows.sort_by_key(|row| (row.name.trim_end_matches(char::is_numeric), row.name.len(), row.name));
        rows
    }

    fn new(
        forest: &'a ForestState<'a>,
        diagnosis: &Diagnosis,
        node: &'a NodeState<'a>,
        leader: Option<&str>,
    ) -> Self {
        let report = node.observation.report();
        let problem = diagnosis.problem_of(node.name).map(|problem| problem.message.clone());
        let (tone, state) = match (forest.is_down(node), report) {
            (true, Some(_)) => (StatusTone::Fail, "down"),
            (true, None) => (StatusTone::Fail, "unreachable"),
            (false, None) => (StatusTone::Warn, "no report"),
            (false, Some(_)) if problem.is_some() => (StatusTone::Warn, "warning"),
            (false, Some(_)) => (StatusTone::Pass, "up"),
        };
        Self {
            name: node.name,
            tone,
            is_leader: leader == Some(node.name) && tone != StatusTone::Fail,
            host: forest.hosts.get(node.name),
            state,
            report,
            error: node.error.as_deref(),
            problem: problem.or_else(|| report?.engine.recent_crash()),
        }
    }

    /// Returns what the node reports about its peers.
    pub(super) fn peers(&self) -> &'a [PeerConnectivityReport] {
        self.report.map(HealthReport::peers).unwrap_or_default()
    }

    fn render(&self, messages: MessageRenderer<'_>) -> Markup {
        let load_report = if self.tone == StatusTone::Fail { None } else { self.report };

        html! {
            details .node .(self.tone.class()) id={ "node-" (self.name) } {
                summary {
                    (self.tone.render_icon())
                    span .identity {
                        b { (self.name) @if let Some(host) = self.host { " (" (host) ")" } } " " (self.tone.render_badge(self.state))
                        small { (role_labels(self.report, self.is_leader).join(", ")) }
                    }
                    @if let Some(report) = load_report { (render_load(report)) }
                    @if let Some(problem) = &self.problem { span .problem { (messages.render_from(self.name, problem)) } }
                }
                div .inspector {
                    @if let Some(report) = self.report {
                        (render_checks(report, messages))
                        (self.render_facts(report))
                    } @else {
                        p { (self.error.unwrap_or("The agent did not respond in time.")) }
                    }
                }
            }
        }
    }

    fn render_facts(&self, report: &HealthReport) -> Markup {
        let mut round_trips: Vec<_> =
            self.peers().iter().filter_map(|peer| Some((peer.rtt_ms?, &peer.node_id))).collect();
        round_trips.sort_by(|first, second| second.0.total_cmp(&first.0));
        round_trips.truncate(MAX_ROUND_TRIPS);
        html! {
            dl .facts {
                dt { "nats-server" } dd { (report.engine.version.as_deref().unwrap_or(MISSING_VALUE)) }
                dt { "forest-agent" } dd { @if let Some(version) = &report.release_id { (version) ", " } "running for " (format_duration(report.uptime_seconds)) }
                @if let Some(usage) = &report.jetstream { dt { "File store" } dd { (usage.format_storage_usage()) } }
                @if let Some(certificate) = &report.certificate { dt { "Certificate" } dd { "valid until " (certificate.not_after) } }
                @if !round_trips.is_empty() {
                    dt { "Slowest routes" }
                    dd { @for (time, peer) in round_trips { div { (format_round_trip(time)) " to " (peer) } } }
                }
            }
        }
    }
}

/// Renders the list of nodes, with the worst first.
pub(super) fn render_section(rows: &[NodeRow<'_>], messages: MessageRenderer<'_>) -> Markup {
    let mut rows: Vec<_> = rows.iter().collect();
    rows.sort_by_key(|row| Reverse(row.tone));
    render_panel(
        "nodes",
        "Nodes",
        "Select a node to see its checks",
        &html! { @for row in rows { (row.render(messages)) } },
    )
}

fn render_load(report: &HealthReport) -> Markup {
    let store = report
        .jetstream
        .as_ref()
        .map(|usage| StoreUsage { used_bytes: usage.storage_bytes, limit_bytes: usage.storage_limit_bytes });
    let metrics = [
        (
            "CPU",
            report.load.cpu_percent.map(|percent| format!("{percent:.0} %")),
            render_cpu_chart(&report.cpu_history),
        ),
        ("Memory", report.load.mem_mb.map(|megabytes| format!("{megabytes:.0} MB")), None),
        ("Clients", report.load.connections.map(format_number), None),
        ("Stored", store.map(|store| format_bytes(store.used_bytes)), store.and_then(render_store_gauge)),
    ];
    html! {
        span .load {
            @for (label, value, chart) in metrics {
                span {
                    small { (label) } " " (value.as_deref().unwrap_or(MISSING_VALUE))
                    @if let Some(chart) = chart { (chart) }
                }
            }
        }
    }
}

/// Renders the peak CPU load of each minute. The scale goes up to the busiest minute, and at least to one full core.
fn render_cpu_chart(minutes: &[u16]) -> Option<Markup> {
    if minutes.len() < 2 {
        return None;
    }

    let peak = minutes.iter().copied().max()?;
    let scale = peak.max(100);
    let points: Vec<_> =
        minutes.iter().enumerate().map(|(minute, load)| format!("{minute},{}", scale - load)).collect();
    Some(html! {
        svg .chart viewBox={ "0 0 " (minutes.len() - 1) " " (scale) } preserveAspectRatio="none" role="img" {
            title { "CPU peaked at " (peak) " % in the last " (minutes.len()) " minutes" }
            polyline points=(points.join(" ")) {}
        }
    })
}

fn render_store_gauge(store: StoreUsage) -> Option<Markup> {
    let percent = store.used_bytes.saturating_mul(100).checked_div(store.limit_bytes)?;
    let tone = if store.is_nearly_full() { StatusTone::Warn } else { StatusTone::Pass };
    Some(html! {
        svg .gauge .(tone.class()) role="img" {
            title { (percent) " % of " (format_bytes(store.limit_bytes)) }
            rect width={ (percent) "%" } height="100%" {}
        }
    })
}

fn render_checks(report: &HealthReport, messages: MessageRenderer<'_>) -> Markup {
    html! {
        ul .checks {
            @for (name, check) in report.checks.iter() {
                li {
                    (StatusTone::from(check.status).render_labelled_icon())
                    b { (name.as_str()) }
                    p { (messages.render_from(report.node_id.as_str(), check.cause())) @if let Some(reason) = &check.reason { " " code { (reason.as_str()) } } }
                }
            }
            @for note in &report.notes {
                li { (StatusTone::Info.render_icon()) b { "note" } p { (messages.render_from(report.node_id.as_str(), &note.output)) } }
            }
        }
    }
}
