//! `GET /`: a status page for the whole forest, as seen by this node. It is one self-contained document that loads no
//! external resources. Without its script it still shows the state at the time of the request.
//!
//! Data from nodes is never treated as markup: maud escapes it, and the browser runs only the page's own script.

mod streams;

use std::collections::BTreeMap;

use forest_core::health::{self, HealthReport, JetStreamReport, PeerReport, Status};
use maud::{DOCTYPE, Markup, PreEscaped, html};

use crate::node::EventRecord;

const STYLE: &str = include_str!("page/style.css");
const SCRIPT: &str = include_str!("page/live.js");
/// Centre of the diagram. The next constant holds the radii of the ring of nodes.
const MIDDLE: (f64, f64) = (160.0, 120.0);
const AWAY: (f64, f64) = (110.0, 78.0);
const RADIUS: f64 = 14.0;
/// Maximum number of nodes for which routes are labelled with their latency, because more labels would overlap. Also
/// limits the latencies listed per node.
const ROUTES_TOLD: usize = 5;
/// Number of events shown, newest first.
const EVENTS: usize = 30;

/// Column headings of the node table.
const HEADS: [&str; 9] =
    ["node", "health", "server", "CPU", "CPU, last hour", "memory", "clients", "stored", "certificate expires"];

/// The data that the page shows.
pub(super) struct Page<'a> {
    pub(super) forest: &'a str,
    /// The node that serves the page.
    pub(super) node: &'a str,
    pub(super) status: Status,
    /// Health report of each node, or `None` if the node did not respond in time.
    pub(super) nodes: &'a BTreeMap<String, Option<HealthReport>>,
    /// Recent events, each with the name of its node.
    pub(super) events: &'a [(&'a str, EventRecord)],
}

impl Page<'_> {
    /// Renders the document. `nonce` is the Content Security Policy nonce for the inline style and script.
    pub(super) fn render(&self, nonce: &str) -> Markup {
        let word = word(Some(self.status));
        html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.forest) ": " (word) }
                    style nonce=(nonce) { (PreEscaped(STYLE)) }
                }
                body {
                    p #offline role="status" { (self.node) " is not responding. The data below may be out of date." }
                    (self.content(word))
                    script nonce=(nonce) { (PreEscaped(SCRIPT)) }
                }
            }
        }
    }

    fn content(&self, verdict: &str) -> Markup {
        html! {
            main {
                h1 { (self.forest) ": " span class=(verdict) { (verdict) } }
                p .muted { "as seen from " (self.node) }
                div .parts { (self.picture()) (self.table()) }
                (streams::table(self.forest, self.nodes))
                h2 { "Health checks by node" }
                @for (node, report) in self.nodes { (self.checks(node, report.as_ref())) }
                @if !self.events.is_empty() { (self.history()) }
            }
        }
    }

    /// Draws the nodes in a ring, with the routes between their servers.
    fn picture(&self) -> Markup {
        let places: BTreeMap<&str, (f64, f64)> = self
            .nodes
            .keys()
            .enumerate()
            .map(|(n, node)| (node.as_str(), place(n, self.nodes.len())))
            .collect();
        let leader = self.leader();
        let said = format!(
            "{} nodes; {}",
            places.len(),
            leader.map_or("no meta leader".to_owned(), |it| format!("{it} is the meta leader"))
        );
        html! {
            svg viewBox="0 0 320 250" role="img" aria-label=(said) {
                @for route in self.routes() {
                    @if let (Some(from), Some(to)) = (places.get(route.one), places.get(route.other)) {
                        line .(if route.stands { "route" } else { "route-down" })
                            x1=(whole(from.0)) y1=(whole(from.1)) x2=(whole(to.0)) y2=(whole(to.1)) {}
                        @if let Some(rtt) = route.rtt_ms && route.stands && places.len() <= ROUTES_TOLD {
                            text .rtt x=(whole(f64::midpoint(from.0, to.0))) y=(whole(f64::midpoint(from.1, to.1) + 3.0)) {
                                (milliseconds(rtt))
                            }
                        }
                    }
                }
                @for (node, report) in self.nodes {
                    @let (x, y) = places[node.as_str()];
                    g .(word(report.as_ref().map(|report| report.status))) {
                        circle .node cx=(whole(x)) cy=(whole(y)) r=(whole(RADIUS)) {}
                        @if leader == Some(node.as_str()) {
                            circle .leader cx=(whole(x)) cy=(whole(y)) r=(whole(RADIUS + 5.0)) {}
                        }
                        text x=(whole(x)) y=(whole(y + RADIUS + 18.0)) { (short(node, self.forest)) }
                    }
                }
            }
        }
    }

    /// Returns one route per pair of nodes. A route is up unless either node reports it down.
    fn routes(&self) -> Vec<Route<'_>> {
        let mut routes = BTreeMap::new();
        for (node, report) in self.nodes {
            let peers = report
                .iter()
                .flat_map(|report| report.checks.iter())
                .filter_map(|(_, check)| check.peers.as_ref());
            for peer in peers.flatten() {
                let (one, other) = (node.as_str().min(&peer.node_id), node.as_str().max(&peer.node_id));
                let unseen = Route { one, other, stands: true, rtt_ms: None };
                let route = routes.entry((one, other)).or_insert(unseen);
                route.stands &= peer.route;
                route.rtt_ms = route.rtt_ms.or(peer.rtt_ms);
            }
        }
        routes.into_values().collect()
    }

    fn leader(&self) -> Option<&str> {
        self.nodes.values().flatten().find_map(|report| report.leader.as_deref())
    }

    fn table(&self) -> Markup {
        let leader = self.leader();
        html! {
            div .scrollable tabindex="0" {
                table {
                    caption { "Nodes" }
                    thead { tr { @for head in HEADS { th scope="col" { (head) } } } }
                    tbody {
                        @for (node, report) in self.nodes {
                            @let status = word(report.as_ref().map(|report| report.status));
                            tr {
                                th scope="row" { (short(node, self.forest)) (duties(report.as_ref(), leader == Some(node.as_str()))) }
                                td class=(status) { (status) }
                                @if let Some(HealthReport { engine, load, cpu_hour, jetstream, certificate, .. }) = report {
                                    td { (engine.version.as_deref().unwrap_or("-")) }
                                    td { (measured(load.cpu_percent, " %")) }
                                    td { (curve(cpu_hour)) }
                                    td { (measured(load.mem_mb, " MB")) }
                                    td { (load.connections.map_or("-".to_owned(), |count| count.to_string())) }
                                    td { (jetstream.as_ref().map_or("-".to_owned(), JetStreamReport::stored)) }
                                    td { (certificate.as_ref().and_then(|it| it.until.get(..10)).unwrap_or("-")) }
                                } @else { td colspan=(HEADS.len() - 2) { "no response" } }
                            }
                        }
                    }
                }
            }
        }
    }

    /// Renders all checks of a node. The section is expanded unless the node passes.
    fn checks(&self, node: &str, report: Option<&HealthReport>) -> Markup {
        let status = report.map(|report| report.status);
        html! {
            details id={ "node-" (node) } open[status != Some(Status::Pass)] {
                summary { span .status .(word(status)) { (word(status)) } " " (node) }
                @if let Some(report) = report {
                    p .muted { "forest-agent " (report.release_id) }
                    ul {
                        @for (name, check) in report.checks.iter() {
                            li {
                                span class=(word(Some(check.status))) { (word(Some(check.status))) } " " (name)
                                @if let Some(reason) = &check.reason { " (" (reason) ")" }
                                @if !check.output.is_empty() { ": " (check.output) }
                                (latencies(check.peers.as_deref().unwrap_or_default(), self.forest))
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

    fn history(&self) -> Markup {
        let mut events: Vec<_> = self.events.iter().collect();
        events.sort_by(|(_, one), (_, other)| other.time.cmp(&one.time));
        html! {
            details #events {
                summary { "Recent events" }
                ol {
                    @for (node, event) in events.into_iter().take(EVENTS) {
                        li {
                            time datetime=(event.time) { (event.time) } " " (short(node, self.forest)) " " (event.step) " " span class=(event.status) { (event.status) }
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
struct Route<'a> {
    one: &'a str,
    other: &'a str,
    stands: bool,
    /// Round-trip time in milliseconds.
    rtt_ms: Option<f64>,
}

/// Renders a node's roles in parentheses.
fn duties(report: Option<&HealthReport>, leads: bool) -> Markup {
    let duties = health::duties(report, leads);
    html! { @if !duties.is_empty() { " " span .muted { "(" (duties.join(", ")) ")" } } }
}

/// Renders the round-trip times to the peers, highest first.
fn latencies(peers: &[PeerReport], forest: &str) -> Markup {
    let mut known: Vec<_> = peers.iter().filter_map(|peer| Some((peer.rtt_ms?, &peer.node_id))).collect();
    known.sort_by(|one, other| other.0.total_cmp(&one.0));
    let told: Vec<_> = known
        .iter()
        .take(ROUTES_TOLD)
        .map(|(rtt, node)| format!("{} {}", short(node, forest), milliseconds(*rtt)))
        .collect();
    html! { @if !told.is_empty() { "; round-trip times: " (told.join(", ")) } }
}

fn milliseconds(rtt: f64) -> String {
    if rtt < 0.05 { "<0.1 ms".to_owned() } else { format!("{rtt:.1} ms") }
}

/// Returns the position of the `n`th of `count` nodes. The first is at the top.
fn place(n: usize, count: usize) -> (f64, f64) {
    if count < 2 {
        return MIDDLE;
    }
    #[expect(clippy::cast_precision_loss, reason = "node counts are small")]
    let angle = std::f64::consts::TAU * (n as f64 / count as f64 - 0.25);
    (MIDDLE.0 + AWAY.0 * angle.cos(), MIDDLE.1 + AWAY.1 * angle.sin())
}

fn whole(length: f64) -> String {
    format!("{length:.0}")
}

fn measured(value: Option<f64>, unit: &str) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}{unit}"))
}

/// Renders the last hour of CPU load as a sparkline with one point per minute. The scale goes up to the busiest minute,
/// and at least to one full core.
fn curve(minutes: &[u16]) -> Markup {
    let most = minutes.iter().copied().max().unwrap_or_default();
    let height = |load: u16| 15.0 - 14.0 * f64::from(load) / f64::from(most.max(100));
    let begins = 60usize.saturating_sub(minutes.len());
    let points: Vec<_> =
        minutes.iter().enumerate().map(|(n, load)| format!("{},{:.1}", begins + n, height(*load))).collect();
    html! {
        @if minutes.len() < 2 { "-" } @else {
            svg .curve viewBox="0 0 60 16" role="img" aria-label={ "CPU peaked at " (most) " % in the last " (minutes.len()) " minutes" } {
                polyline points=(points.join(" ")) {}
            }
        }
    }
}

/// Strips the forest prefix from a node name: `grove-node-1` in forest `grove` becomes `node-1`.
fn short<'a>(node: &'a str, forest: &str) -> &'a str {
    node.strip_prefix(forest).and_then(|rest| rest.strip_prefix('-')).unwrap_or(node)
}

/// Returns the label of a status, which is also its CSS class.
fn word(status: Option<Status>) -> &'static str {
    match status {
        Some(Status::Pass) => "pass",
        Some(Status::Warn) => "warn",
        Some(Status::Fail) => "fail",
        None => "unreachable",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use forest_core::health::{CopyReport, StreamReport};
    use jiff::Timestamp;

    use super::*;
    use crate::health::{Audience, report, some_snapshot};

    fn page(nodes: &BTreeMap<String, Option<HealthReport>>, events: &[(&str, EventRecord)]) -> String {
        let page = Page { forest: "grove", node: "grove-node-1", status: Status::Warn, nodes, events };
        page.render("n0nce").into_string()
    }

    fn well() -> HealthReport {
        let now = Instant::now();
        let report = report(&some_snapshot(now), Audience::Trusted, now, Timestamp::UNIX_EPOCH);
        HealthReport { cpu_hour: vec![0, 130, 50], ..report }
    }

    fn stream(name: &str, leader: Option<&str>) -> StreamReport {
        let copies = vec![CopyReport { node_id: "grove-node-2".to_owned(), current: false, lag: 12 }];
        StreamReport {
            name: name.to_owned(),
            leader: leader.map(str::to_owned),
            copies,
            ..StreamReport::default()
        }
    }

    #[test]
    fn page_shows_every_node_and_expands_unreachable_ones() {
        let nodes = [("grove-node-1".to_owned(), Some(well())), ("grove-node-2".to_owned(), None)].into();
        let page = page(&nodes, &[]);
        assert!(page.contains("id=\"node-grove-node-2\" open"), "{page}");
        assert!(!page.contains("id=\"node-grove-node-1\" open"), "{page}");
        assert!(page.contains("class=\"route\""), "{page}");
        assert!(
            page.contains("CPU peaked at 130 % in the last 3 minutes") && page.contains("57,15.0 58,1.0 59,9.6"),
            "{page}"
        );
        assert!(page.contains(">0.3 ms</text>") && page.contains("round-trip times: node-2 0.3 ms"), "{page}");
        assert!(page.len() < 100_000 && !page.contains("http:"), "the page should be small and self-contained");
    }

    #[test]
    fn page_escapes_all_text_from_nodes() {
        let evil = "</style><script>alert(1)</script>\" onload=\"x";
        let mut report = well();
        report.notes.push(health::Note {
            reason: forest_core::reason::Reason::RoutesInClear.into(),
            output: evil.to_owned(),
        });
        report.engine.version = Some(evil.to_owned());
        let details = vec![stream(evil, Some(evil))];
        report.jetstream = Some(JetStreamReport { details, ..JetStreamReport::default() });
        let event = EventRecord {
            time: evil.to_owned(),
            step: evil.to_owned(),
            status: evil.to_owned(),
            reason: None,
            message: evil.to_owned(),
        };
        let nodes = [(evil.to_owned(), Some(report))].into();
        let page = page(&nodes, &[(evil, event)]);
        assert_eq!(page.matches("<script").count(), 1, "{page}");
        assert!(!page.contains("\" onload=\"x"), "{page}");
    }

    #[test]
    fn stream_table_shows_leaderless_streams_first_and_replica_lag() {
        let details = vec![stream("ORDERS", Some("grove-node-1")), stream("LOST", None)];
        let jetstream =
            Some(JetStreamReport { storage_limit_bytes: 5_000_000_000, details, ..Default::default() });
        let nodes =
            [("grove-node-1".to_owned(), Some(HealthReport { jetstream, founder: true, ..well() }))].into();
        let page = page(&nodes, &[]);
        assert!(page.contains("<span class=\"warn\">12 behind</span>"), "{page}");
        assert!(page.find("none (cannot accept messages)") < page.find("ORDERS"), "{page}");
        assert!(page.contains("0 kB of 5.0 GB") && page.contains("(founder)"), "{page}");
    }

    #[test]
    fn fifty_nodes_fit_the_diagram_and_the_page_size_limit() {
        let places: Vec<_> = (0..50).map(|n| place(n, 50)).collect();
        assert!(places.iter().all(|(x, y)| (0.0..320.0).contains(x) && (0.0..250.0).contains(y)));
        let nodes = (0..50).map(|n| (format!("grove-node-{n}"), Some(well()))).collect();
        let page = page(&nodes, &[]);
        assert!(page.len() < 200_000);
        // `make pictures` renders this file in a browser.
        if let Some(file) = std::env::var_os("FOREST_PAGE") {
            std::fs::write(file, page).unwrap();
        }
    }
}
