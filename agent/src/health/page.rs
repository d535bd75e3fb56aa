//! `GET /`: a status page for the whole forest, as seen by this node. It is one self-contained document that loads no
//! external resources. Without its script it still shows the state at the time of the request.
//!
//! Data from nodes is never treated as markup: maud escapes it, and the browser runs only the page's own script.

mod streams;

use std::collections::BTreeMap;

use forest_core::health::{self, HealthReport, HealthStatus, JetStreamUsageReport, PeerConnectivityReport};
use forest_core::output::AgentEventLogEntry;
use forest_core::streams::{StreamHealthReport, StreamInventory, format_count};
use maud::{DOCTYPE, Markup, PreEscaped, html};

const STYLE: &str = include_str!("page/style.css");
const SCRIPT: &str = include_str!("page/live.js");
/// Centre of the status page's diagram of nodes.
const DIAGRAM_CENTRE: (f64, f64) = (160.0, 120.0);
/// Horizontal and vertical radius of the ring of nodes in the status page's diagram.
const RING_RADII: (f64, f64) = (110.0, 78.0);
const NODE_RADIUS: f64 = 14.0;
/// Maximum number of nodes for which routes on the status page are labelled with their latency, because more labels
/// would overlap. Also limits the latencies listed per node.
const MAX_LATENCY_LABELS: usize = 5;
/// Number of events shown on the status page, newest first.
const MAX_EVENTS: usize = 30;

/// Column headings of the status page's node table.
const NODE_TABLE_HEADINGS: [&str; 9] =
    ["node", "health", "server", "CPU", "CPU (1 h)", "memory", "clients", "stored", "cert expiry"];

/// The data that the HTML status page shows.
pub(super) struct StatusPage<'a> {
    pub(super) forest: &'a str,
    /// The node that serves the status page.
    pub(super) node: &'a str,
    pub(super) status: HealthStatus,
    /// Health report of each node, or `None` if the node did not respond in time.
    pub(super) nodes: &'a BTreeMap<String, Option<HealthReport>>,
    /// The forest's streams, or `None` if the caller may not see their names.
    pub(super) streams: Option<&'a StreamInventory>,
    /// Recent events, each with the name of its node.
    pub(super) events: &'a [(&'a str, AgentEventLogEntry)],
}

impl StatusPage<'_> {
    /// Renders the status page as HTML. `nonce` is the Content Security Policy nonce for the inline style and script.
    pub(super) fn render(&self, nonce: &str) -> Markup {
        let label = status_label(Some(self.status));
        html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.forest) ": " (label) }
                    style nonce=(nonce) { (PreEscaped(STYLE)) }
                }
                body {
                    p #offline role="status" { (self.node) " is not responding. The data below may be out of date." }
                    (self.render_main(label))
                    script nonce=(nonce) { (PreEscaped(SCRIPT)) }
                }
            }
        }
    }

    fn render_main(&self, label: &str) -> Markup {
        let stream_health =
            StreamHealthReport::select(self.nodes.values().flatten()).map(|(_, health)| health);
        html! {
            main {
                h1 { (self.forest) ": " span class=(label) { (label) } }
                p .muted { "as seen from " (self.node) }
                div .parts { (self.render_diagram()) (self.render_node_table()) }
                (streams::render_section(self.forest, stream_health, self.streams))
                h2 { "Health checks by node" }
                @for (node, report) in self.nodes { (self.render_checks(node, report.as_ref())) }
                @if !self.events.is_empty() { (self.render_events()) }
            }
        }
    }

    /// Draws the nodes in a ring, with the routes between their servers.
    fn render_diagram(&self) -> Markup {
        let positions: BTreeMap<&str, (f64, f64)> = self
            .nodes
            .keys()
            .enumerate()
            .map(|(n, node)| (node.as_str(), node_position(n, self.nodes.len())))
            .collect();
        let leader = self.meta_leader();
        let description = format!(
            "{}; {}",
            format_count(positions.len() as u64, "node"),
            leader.map_or("no meta leader".to_owned(), |name| format!("{name} is the meta leader"))
        );
        html! {
            svg viewBox="0 0 320 250" role="img" aria-label=(description) {
                @for route in self.routes() {
                    @if let (Some(from), Some(to)) = (positions.get(route.first), positions.get(route.second)) {
                        line .(if route.is_up { "route" } else { "route-down" })
                            x1=(format_coordinate(from.0)) y1=(format_coordinate(from.1)) x2=(format_coordinate(to.0)) y2=(format_coordinate(to.1)) {}
                        @if let Some(rtt) = route.rtt_ms && route.is_up && positions.len() <= MAX_LATENCY_LABELS {
                            text .rtt x=(format_coordinate(f64::midpoint(from.0, to.0))) y=(format_coordinate(f64::midpoint(from.1, to.1) + 3.0)) {
                                (format_millis(rtt))
                            }
                        }
                    }
                }
                @for (node, report) in self.nodes {
                    @let (x, y) = positions[node.as_str()];
                    g .(status_label(report.as_ref().map(|report| report.status))) {
                        circle .node cx=(format_coordinate(x)) cy=(format_coordinate(y)) r=(format_coordinate(NODE_RADIUS)) {}
                        @if leader == Some(node.as_str()) {
                            circle .leader cx=(format_coordinate(x)) cy=(format_coordinate(y)) r=(format_coordinate(NODE_RADIUS + 5.0)) {}
                        }
                        text x=(format_coordinate(x)) y=(format_coordinate(y + NODE_RADIUS + 18.0)) { (short_node_name(node, self.forest)) }
                    }
                }
            }
        }
    }

    /// Returns one route per pair of nodes, for the status page's diagram. A route is up unless either node reports it
    /// down.
    fn routes(&self) -> Vec<RouteDiagramEdge<'_>> {
        let mut routes = BTreeMap::new();
        for (node, report) in self.nodes {
            let peers = report
                .iter()
                .flat_map(|report| report.checks.iter())
                .filter_map(|(_, check)| check.peers.as_ref());
            for peer in peers.flatten() {
                let first = node.as_str().min(&peer.node_id);
                let second = node.as_str().max(&peer.node_id);
                let new_route = RouteDiagramEdge { first, second, is_up: true, rtt_ms: None };
                let route = routes.entry((first, second)).or_insert(new_route);
                route.is_up &= peer.route;
                route.rtt_ms = route.rtt_ms.or(peer.rtt_ms);
            }
        }
        routes.into_values().collect()
    }

    fn meta_leader(&self) -> Option<&str> {
        self.nodes.values().flatten().find_map(|report| report.leader.as_deref())
    }

    fn render_node_table(&self) -> Markup {
        let leader = self.meta_leader();
        html! {
            div .scrollable tabindex="0" {
                table {
                    caption { "Nodes" }
                    thead { tr { @for head in NODE_TABLE_HEADINGS { th scope="col" { (head) } } } }
                    tbody {
                        @for (node, report) in self.nodes {
                            @let status = status_label(report.as_ref().map(|report| report.status));
                            tr {
                                th scope="row" { (short_node_name(node, self.forest)) (render_roles(report.as_ref(), leader == Some(node.as_str()))) }
                                td class=(status) { (status) }
                                @if let Some(HealthReport { engine, load, cpu_history, jetstream, certificate, .. }) = report {
                                    td { (engine.version.as_deref().unwrap_or("-")) }
                                    td { (format_measurement(load.cpu_percent, " %")) }
                                    td { (render_cpu_sparkline(cpu_history)) }
                                    td { (format_measurement(load.mem_mb, " MB")) }
                                    td { (load.connections.map_or("-".to_owned(), |count| count.to_string())) }
                                    td { (jetstream.as_ref().map_or("-".to_owned(), JetStreamUsageReport::format_storage_usage)) }
                                    td { (certificate.as_ref().and_then(|certificate| certificate.not_after.get(..10)).unwrap_or("-")) }
                                } @else { td colspan=(NODE_TABLE_HEADINGS.len() - 2) { "no response" } }
                            }
                        }
                    }
                }
            }
        }
    }

    /// Renders all health checks of a node on the status page. The section is expanded unless the node passes.
    fn render_checks(&self, node: &str, report: Option<&HealthReport>) -> Markup {
        let status = report.map(|report| report.status);
        html! {
            details id={ "node-" (node) } open[status != Some(HealthStatus::Pass)] {
                summary { span .status .(status_label(status)) { (status_label(status)) } " " (node) }
                @if let Some(report) = report {
                    p .muted { "forest-agent " (report.release_id) }
                    ul {
                        @for (name, check) in report.checks.iter() {
                            li {
                                span class=(status_label(Some(check.status))) { (status_label(Some(check.status))) } " " (name)
                                @if let Some(reason) = &check.reason { " (" (reason) ")" }
                                @if !check.output.is_empty() { ": " (check.output) }
                                (render_latencies(check.peers.as_deref().unwrap_or_default(), self.forest))
                            }
                        }
                        @for note in &report.notes { li { "note: " (note.output) } }
                    }
                } @else {
                    p { "The agent did not respond in time. To repair the node, run: morpheus repair " (self.forest) }
                }
            }
        }
    }

    fn render_events(&self) -> Markup {
        let mut events: Vec<_> = self.events.iter().collect();
        events.sort_by(|(_, first), (_, second)| second.time.cmp(&first.time));
        html! {
            details #events {
                summary { "Recent events" }
                ol {
                    @for (node, event) in events.into_iter().take(MAX_EVENTS) {
                        li {
                            time datetime=(event.time) { (event.time) } " " (short_node_name(node, self.forest)) " " (event.step) " " span class=(event.status) { (event.status) }
                            @if let Some(reason) = &event.reason { " (" (reason.as_str()) ")" }
                            @if !event.message.is_empty() { ": " (event.message) }
                        }
                    }
                }
            }
        }
    }
}

/// A route between two nodes, which are ordered by name.
struct RouteDiagramEdge<'a> {
    first: &'a str,
    second: &'a str,
    is_up: bool,
    /// Round-trip time in milliseconds.
    rtt_ms: Option<f64>,
}

/// Renders a node's roles, such as meta leader, in parentheses.
fn render_roles(report: Option<&HealthReport>, is_leader: bool) -> Markup {
    let roles = health::role_labels(report, is_leader);
    html! { @if !roles.is_empty() { " " span .muted { "(" (roles.join(", ")) ")" } } }
}

/// Renders the round-trip times to the peers, highest first.
fn render_latencies(peers: &[PeerConnectivityReport], forest: &str) -> Markup {
    let mut measured: Vec<_> = peers.iter().filter_map(|peer| Some((peer.rtt_ms?, &peer.node_id))).collect();
    measured.sort_by(|first, second| second.0.total_cmp(&first.0));
    let labels: Vec<_> = measured
        .iter()
        .take(MAX_LATENCY_LABELS)
        .map(|(rtt, node)| format!("{} {}", short_node_name(node, forest), format_millis(*rtt)))
        .collect();
    html! { @if !labels.is_empty() { "; round-trip times: " (labels.join(", ")) } }
}

fn format_millis(rtt: f64) -> String {
    if rtt < 0.05 { "<0.1 ms".to_owned() } else { format!("{rtt:.1} ms") }
}

/// Returns the position of the `n`th of `count` nodes on the status diagram's ring. The first is at the top.
fn node_position(n: usize, count: usize) -> (f64, f64) {
    if count < 2 {
        return DIAGRAM_CENTRE;
    }
    #[expect(clippy::cast_precision_loss, reason = "node counts are small")]
    let angle = std::f64::consts::TAU * (n as f64 / count as f64 - 0.25);
    (DIAGRAM_CENTRE.0 + RING_RADII.0 * angle.cos(), DIAGRAM_CENTRE.1 + RING_RADII.1 * angle.sin())
}

fn format_coordinate(length: f64) -> String {
    format!("{length:.0}")
}

fn format_measurement(value: Option<f64>, unit: &str) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}{unit}"))
}

/// Renders the last hour of CPU load as a sparkline with one point per minute. The scale goes up to the busiest minute,
/// and at least to one full core.
fn render_cpu_sparkline(minutes: &[u16]) -> Markup {
    let peak = minutes.iter().copied().max().unwrap_or_default();
    let height = |load: u16| 15.0 - 14.0 * f64::from(load) / f64::from(peak.max(100));
    let first_minute = 60usize.saturating_sub(minutes.len());
    let points: Vec<_> = minutes
        .iter()
        .enumerate()
        .map(|(n, load)| format!("{},{:.1}", first_minute + n, height(*load)))
        .collect();
    html! {
        @if minutes.len() < 2 { "-" } @else {
            svg .curve viewBox="0 0 60 16" role="img" aria-label={ "CPU peaked at " (peak) " % in the last " (minutes.len()) " minutes" } {
                polyline points=(points.join(" ")) {}
            }
        }
    }
}

/// Strips the forest prefix from a node name: `grove-node-1` in forest `grove` becomes `node-1`.
fn short_node_name<'a>(node: &'a str, forest: &str) -> &'a str {
    node.strip_prefix(forest).and_then(|rest| rest.strip_prefix('-')).unwrap_or(node)
}

/// Returns the label of a health status, which is also its CSS class.
fn status_label(status: Option<HealthStatus>) -> &'static str {
    match status {
        Some(HealthStatus::Pass) => "pass",
        Some(HealthStatus::Warn) => "warn",
        Some(HealthStatus::Fail) => "fail",
        None => "unreachable",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use forest_core::streams::{
        DataAvailability, InventoryReplica, InventoryStream, ReplicaState, ReplicationState,
    };
    use jiff::Timestamp;

    use super::*;
    use crate::health::{HttpCallerTrustLevel, build_report, test_snapshot};

    fn render_page(
        nodes: &BTreeMap<String, Option<HealthReport>>,
        events: &[(&str, AgentEventLogEntry)],
    ) -> String {
        render_page_with_streams(nodes, events, Vec::new())
    }

    fn render_page_with_streams(
        nodes: &BTreeMap<String, Option<HealthReport>>,
        events: &[(&str, AgentEventLogEntry)],
        streams: Vec<InventoryStream>,
    ) -> String {
        let inventory = StreamInventory { streams, ..StreamInventory::default() };
        let page = StatusPage {
            forest: "grove",
            node: "grove-node-1",
            status: HealthStatus::Warn,
            nodes,
            streams: Some(&inventory),
            events,
        };
        page.render("n0nce").into_string()
    }

    fn healthy_report() -> HealthReport {
        let now = Instant::now();
        let report =
            build_report(&test_snapshot(now), HttpCallerTrustLevel::Trusted, now, Timestamp::UNIX_EPOCH);
        HealthReport { cpu_history: vec![0, 130, 50], ..report }
    }

    fn stream(name: &str, leader: Option<&str>) -> InventoryStream {
        let replica = |node: &str, state, lag| InventoryReplica {
            node_id: node.to_owned(),
            state,
            lag,
            contents: None,
            deliveries: None,
            suspicion: None,
        };
        let replication = ReplicationState {
            availability: leader.map_or(DataAvailability::Leaderless, |_| DataAvailability::UnderReplicated),
            desired_replicas: Some(3),
            leader: leader.map(str::to_owned),
            replicas: vec![
                replica("grove-node-2", ReplicaState::Behind, 12),
                replica("grove-node-3", ReplicaState::Unreachable, 0),
            ],
            ..ReplicationState::default()
        };
        InventoryStream {
            name: name.to_owned(),
            replication,
            settings: None,
            contents: None,
            message_times: forest_core::streams::StreamMessageTimes::default(),
            silent_origins: Vec::new(),
            consumers: Vec::new(),
        }
    }

    #[test]
    fn html_status_page_shows_every_node_and_expands_unreachable_ones() {
        let nodes =
            [("grove-node-1".to_owned(), Some(healthy_report())), ("grove-node-2".to_owned(), None)].into();
        let page = render_page(&nodes, &[]);
        assert!(page.contains("id=\"node-grove-node-2\" open"), "{page}");
        assert!(!page.contains("id=\"node-grove-node-1\" open"), "{page}");
        assert!(page.contains("class=\"route\""), "{page}");
        assert!(
            page.contains("CPU peaked at 130 % in the last 3 minutes")
                && page.contains("57,15.0 58,1.0 59,9.6"),
            "{page}"
        );
        assert!(
            page.contains(">0.3 ms</text>") && page.contains("round-trip times: node-2 0.3 ms"),
            "{page}"
        );
        assert!(
            page.len() < 100_000 && !page.contains("http:"),
            "the page should be small and self-contained"
        );
    }

    #[test]
    fn html_status_page_escapes_all_text_from_nodes() {
        let injection = "</style><script>alert(1)</script>\" onload=\"x";
        let mut report = healthy_report();
        report.notes.push(health::InformationalHealthNotice {
            reason: forest_core::reason::Reason::RoutesUnencrypted.into(),
            output: injection.to_owned(),
        });
        report.engine.version = Some(injection.to_owned());
        let event = AgentEventLogEntry {
            time: injection.to_owned(),
            step: injection.to_owned(),
            status: injection.to_owned(),
            reason: None,
            message: injection.to_owned(),
        };
        let nodes = [(injection.to_owned(), Some(report))].into();
        let page =
            render_page_with_streams(&nodes, &[(injection, event)], vec![stream(injection, Some(injection))]);
        assert_eq!(page.matches("<script").count(), 1, "{page}");
        assert!(!page.contains("\" onload=\"x"), "{page}");
    }

    #[test]
    fn html_status_page_lists_leaderless_streams_first_and_shows_replica_lag() {
        let streams = vec![stream("ORDERS", Some("grove-node-1")), stream("LOST", None)];
        let jetstream =
            Some(JetStreamUsageReport { storage_limit_bytes: 5_000_000_000, ..Default::default() });
        let nodes = [(
            "grove-node-1".to_owned(),
            Some(HealthReport { jetstream, founder: true, ..healthy_report() }),
        )]
        .into();
        let page = render_page_with_streams(&nodes, &[], streams);
        assert!(page.contains("node-3 <span class=\"warn\">unreachable</span>"), "{page}");
        assert!(page.contains("<span class=\"warn\">12 behind</span>"), "{page}");
        assert!(page.find(">leaderless<").unwrap() < page.find("ORDERS").unwrap(), "{page}");
        assert!(page.contains("0 kB of 5.0 GB") && page.contains("(founder)"), "{page}");
    }

    #[test]
    fn html_status_page_with_fifty_nodes_fits_its_diagram_and_size_limit() {
        let positions: Vec<_> = (0..50).map(|n| node_position(n, 50)).collect();
        assert!(positions.iter().all(|(x, y)| (0.0..320.0).contains(x) && (0.0..250.0).contains(y)));
        let nodes = (0..50).map(|n| (format!("grove-node-{n}"), Some(healthy_report()))).collect();
        let page = render_page(&nodes, &[]);
        assert!(page.len() < 200_000);
        // `make pictures` renders this file in a browser.
        if let Some(file) = std::env::var_os("FOREST_PAGE") {
            std::fs::write(file, page).unwrap();
        }
    }
}
