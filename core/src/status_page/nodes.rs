//! The list of nodes on the status page. Each row expands to the node's health checks.

use std::cmp::Reverse;

use maud::{Markup, html};

use super::widgets::{
    MISSING_VALUE, MessageRenderer, StatusTone, format_number, format_round_trip, render_panel,
};
use super::{StatusPage, StatusPageNode};
use crate::health::{
    CONSEQUENCES_OF_AN_OUTAGE, HealthCheckName, HealthReport, HealthStatus, NodeObservation,
    PeerConnectivityReport, ReportedHealthCheckResult, role_labels, unreachable_seconds,
};
use crate::size::format_bytes;
use crate::streams::StoreUsage;
use crate::time::format_duration;

/// Number of round-trip times that are listed for a node.
const MAX_ROUND_TRIPS: usize = 4;

/// A node with the state that the page shows for it.
pub(super) struct NodeRow<'a> {
    pub(super) name: &'a str,
    pub(super) tone: StatusTone,
    pub(super) is_leader: bool,
    state: &'static str,
    report: Option<&'a HealthReport>,
    error: Option<&'a str>,
    /// The node's own most important problem.
    problem: Option<String>,
}

impl<'a> NodeRow<'a> {
    /// Returns the rows of all nodes, ordered so that `node-9` precedes `node-10`.
    pub(super) fn for_page(page: &'a StatusPage<'a>, has_outage: bool) -> Vec<Self> {
        let leader = page.meta_leader();
        let mut rows: Vec<_> =
            page.nodes.iter().map(|node| Self::new(page, node, has_outage, leader)).collect();
        rows.sort_by_key(|row| (row.name.trim_end_matches(char::is_numeric), row.name.len(), row.name));
        rows
    }

    fn new(
        page: &StatusPage<'_>,
        node: &'a StatusPageNode<'a>,
        has_outage: bool,
        leader: Option<&str>,
    ) -> Self {
        let (tone, state, problem) = match node.observation {
            NodeObservation::Reported(report) => {
                match (report.status, find_own_problem(report, has_outage)) {
                    (HealthStatus::Fail, problem) => (StatusTone::Fail, "down", problem),
                    (_, Some(problem)) => (StatusTone::Warn, "warning", Some(problem)),
                    (_, None) => (StatusTone::Pass, "up", report.engine.recent_crash()),
                }
            }
            NodeObservation::Silent => {
                let problem = match unreachable_seconds(node.name, page.reports()) {
                    Some(seconds) => format!("No response for {}", format_duration(seconds)),
                    None => "No response from its agent".to_owned(),
                };
                (StatusTone::Fail, "unreachable", Some(problem))
            }
            NodeObservation::Responding | NodeObservation::Unverified => {
                (StatusTone::Warn, "no report", node.error.clone())
            }
        };
        Self {
            name: node.name,
            tone,
            is_leader: leader == Some(node.name) && tone != StatusTone::Fail,
            state,
            report: node.observation.report(),
            error: node.error.as_deref(),
            problem,
        }
    }

    /// Returns what the node reports about its peers.
    pub(super) fn peers(&self) -> &'a [PeerConnectivityReport] {
        self.report
            .and_then(|report| report.checks[HealthCheckName::PeersReachable].peers.as_deref())
            .unwrap_or_default()
    }

    fn render(&self, messages: MessageRenderer<'_>) -> Markup {
        html! {
            details .node .(self.tone.class()) id={ "node-" (self.name) } {
                summary {
                    (self.tone.render_icon())
                    span .identity {
                        b { (self.name) } " " (self.tone.render_badge(self.state))
                        small { (role_labels(self.report, self.is_leader).join(", ")) }
                    }
                    @if let Some(report) = self.report.filter(|_| self.tone != StatusTone::Fail) { (render_load(report)) }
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

/// Describes a node's worst check. Like the headline, it ignores the consequences of an outage, because one dead node
/// would otherwise make all the others look unhealthy.
fn find_own_problem(report: &HealthReport, has_outage: bool) -> Option<String> {
    let is_consequence = |check: &ReportedHealthCheckResult| {
        has_outage && CONSEQUENCES_OF_AN_OUTAGE.iter().any(|reason| check.has_reason(*reason))
    };
    let (name, check) = report
        .checks
        .iter()
        .into_iter()
        .filter(|(_, check)| check.status != HealthStatus::Pass && !is_consequence(check))
        .min_by_key(|(_, check)| Reverse(check.status))?;
    Some(format!("{name}: {}", check.output))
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
    let peak = minutes.iter().copied().max().filter(|_| minutes.len() > 1)?;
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
                    p { (messages.render_from(report.node_id.as_str(), &check.output)) @if let Some(reason) = &check.reason { " " code { (reason.as_str()) } } }
                }
            }
            @for note in &report.notes {
                li { (StatusTone::Info.render_icon()) b { "note" } p { (messages.render_from(report.node_id.as_str(), &note.output)) } }
            }
        }
    }
}
