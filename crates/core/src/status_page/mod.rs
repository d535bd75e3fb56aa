//! Renders the status page of a forest as one self-contained HTML document.
//!
//! Each agent serves the page with what the health reports contain. `morpheus open` serves the same page with additional
//! sections, whose code and styles are in morpheus so that the daemon does not carry them.
//!
//! Data from nodes is never treated as markup: maud escapes it, and the browser runs only the page's own script. Without
//! that script, the page shows the state at the time of the request.

mod application;
mod nodes;
mod routes;
pub mod widgets;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use forest_basics::binary::Sha256;
use forest_basics::reason::HealthStatus;
use forest_basics::size::format_bytes;
use forest_basics::time::rfc3339;
use jiff::Timestamp;
use maud::{DOCTYPE, Markup, PreEscaped, html};
use nodes::NodeRow;
use widgets::{MISSING_VALUE, MessageRenderer, StatusTone, format_number, render_age, render_panel};

use crate::diagnosis::{Diagnosis, ForestState, Problem};
use crate::health::ApplicationSummary;
use crate::output::AgentEventLogEntry;

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("live.js");
const ICONS: &str = include_str!("icons.svg");
/// Number of nodes above which the page uses a denser layout.
const MAX_SPACIOUS_NODES: usize = 7;
/// Number of events that the page shows.
const MAX_EVENTS: usize = 30;
/// Number of events that are visible before the list is expanded.
const VISIBLE_EVENTS: usize = 5;

/// The data that the status page shows. The caller removes whatever the viewer may not see.
pub struct StatusPage<'a> {
    /// The forest and its nodes.
    pub state: ForestState<'a>,
    /// The diagnosis of that state.
    pub diagnosis: Diagnosis,
    /// The program that serves the page.
    pub server: StatusPageServer<'a>,
    /// Recent events in the order in which each node recorded them, each with the name of its node.
    pub events: Vec<(&'a str, &'a AgentEventLogEntry)>,
    /// The time from which ages are computed.
    pub now: Timestamp,
    /// The renderer of every message that may suggest a command.
    pub messages: MessageRenderer<'a>,
}

/// The program that serves a status page.
pub enum StatusPageServer<'a> {
    /// The agent of the node with this id.
    Agent(&'a str),
    /// `morpheus open`.
    Morpheus {
        /// The time at which the nodes were probed.
        probed_at: Timestamp,
        /// Why no node is expected to respond, if that is so.
        halt: Option<ForestHalt>,
        /// An observation besides the diagnosis that speaks against a healthy forest.
        doubt: Option<String>,
        /// The number of clients that the servers list, which includes those of nodes whose agents are down.
        client_count: Option<u64>,
        /// The sections that follow the nodes.
        sections: Markup,
        /// The CSS for those sections.
        style: &'static str,
    },
}

/// A state of a forest in which its nodes are silent on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForestHalt {
    /// The operator or a reboot has stopped the nodes.
    Stopped,
    /// A teardown is running, or was interrupted.
    PartlyTornDown,
    /// The forest no longer exists.
    TornDown,
}

impl ForestHalt {
    /// Returns the name of the state.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Stopped => "Stopped",
            Self::PartlyTornDown => "Partly torn down",
            Self::TornDown => "Torn down",
        }
    }
}

/// Returns the source expression with which a Content Security Policy allows an element with this `text`.
///
/// A nonce would not do. The script parses each new page under the policy of the first, which lacks the new nonce.
fn policy_source(text: &str) -> String {
    format!("'sha256-{}'", STANDARD.encode(Sha256::digest(text).0))
}

impl StatusPage<'_> {
    /// Returns the HTTP headers and the body of the page. Its Content Security Policy allows only its own style and
    /// script, and requests only to its own server.
    #[must_use]
    pub fn to_http_response(&self) -> ([(&'static str, String); 5], String) {
        let style = match &self.server {
            StatusPageServer::Agent(_) => STYLE.to_owned(),
            StatusPageServer::Morpheus { style, .. } => [STYLE, style].concat(),
        };
        let policy = format!(
            "default-src 'none'; style-src {}; script-src {}; connect-src 'self'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
            policy_source(&style),
            policy_source(SCRIPT)
        );
        let headers = [
            ("content-type", "text/html; charset=utf-8".to_owned()),
            ("cache-control", "no-store".to_owned()),
            ("content-security-policy", policy),
            ("x-content-type-options", "nosniff".to_owned()),
            ("referrer-policy", "no-referrer".to_owned()),
        ];
        (headers, self.render_html(&style).into_string())
    }

    /// Returns the meta leader that most nodes name. A node that is cut off may still name a former one.
    fn meta_leader(&self) -> Option<&str> {
        let mut votes = BTreeMap::<&str, usize>::new();
        for leader in self.state.reports().filter_map(|report| report.leader.as_deref()) {
            *votes.entry(leader).or_default() += 1;
        }
        votes.into_iter().max_by_key(|(_, count)| *count).map(|(leader, _)| leader)
    }

    fn render_html(&self, style: &str) -> Markup {
        let rows = NodeRow::for_forest(&self.state, &self.diagnosis, self.meta_leader());
        let (server_name, halt) = match &self.server {
            StatusPageServer::Agent(node) => (*node, None),
            StatusPageServer::Morpheus { halt, .. } => ("morpheus open", *halt),
        };
        // A client of the share can feign a teardown, which must not hide the nodes that respond.
        let halt = halt.filter(|_| self.state.reports().next().is_none());
        let title = halt.map_or_else(|| self.diagnosis.headline(), |halt| halt.label().to_lowercase());

        html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    title { (self.state.forest) ": " (title) }
                    style { (PreEscaped(style)) }
                }
                body {
                    (PreEscaped(ICONS))
                    aside #stale data-time=(rfc3339(self.now)) {
                        span #offline role="alert" { (server_name) " is not responding. " }
                        "This page shows the state of " span #stale-age {} " ago."
                    }
                    noscript { p .notice { "This page shows the state at " (rfc3339(self.now)) ". Reload it to update it." } }
                    (self.render_top_bar())
                    @if let Some(halt) = halt {
                        main { (self.render_halt(halt)) }
                    } @else {
                        main {
                            (self.render_headline())
                            @if let Some(summary) = ApplicationSummary::of(self.state.reports()) {
                                (application::render_section(summary, self.now))
                            }
                            (self.render_totals())
                            div .cluster .dense[rows.len() > MAX_SPACIOUS_NODES] {
                                (nodes::render_section(&rows, self.messages))
                                (routes::render_section(&rows))
                            }
                            @if let StatusPageServer::Morpheus { sections, .. } = &self.server { (sections) }
                            (self.render_events())
                            @if let StatusPageServer::Agent(_) = &self.server {
                                p .footnote { "To see streams, clients and backups, run " code { "morpheus open " (self.state.forest) } }
                            }
                        }
                    }
                    script { (PreEscaped(SCRIPT)) }
                }
            }
        }
    }

    fn render_top_bar(&self) -> Markup {
        html! {
            header #top-bar {
                p .forest { svg .icon aria-hidden="true" { use href="#icon-forest" {} } (self.state.forest) }
                p .source {
                    @match &self.server {
                        StatusPageServer::Agent(node) => { "As seen from " (self.state.hosts.label(node)) }
                        StatusPageServer::Morpheus { probed_at, .. } => { "Updated " (render_age(*probed_at, self.now)) }
                    }
                }
            }
        }
    }

    fn render_halt(&self, halt: ForestHalt) -> Markup {
        let (tone, explanation, next) = match halt {
            ForestHalt::Stopped => (
                StatusTone::Info,
                "The nodes were stopped on request or by a reboot.",
                "`morpheus node start FOREST`",
            ),
            ForestHalt::PartlyTornDown => (
                StatusTone::Warn,
                "A teardown is running or was interrupted. The remaining machines may still cost money.",
                "`morpheus teardown FOREST`",
            ),
            ForestHalt::TornDown => (StatusTone::Info, "The forest no longer exists.", "`morpheus list`"),
        };
        html! {
            div #headline .panel {
                div .verdict .(tone.class()) {
                    (tone.render_icon())
                    div { h1 aria-live="polite" { (halt.label()) } p { (explanation) } }
                    p .next-step { small { "Next step" } (self.messages.render(next)) }
                }
            }
        }
    }

    fn doubt(&self) -> Option<&str> {
        match &self.server {
            StatusPageServer::Agent(_) => None,
            StatusPageServer::Morpheus { doubt, .. } => doubt.as_deref(),
        }
    }

    /// Returns the tone of the headline, and the word for a forest without problems. The diagnosis gives each fault a grace
    /// period, so the absence of problems alone does not make a forest healthy.
    fn verdict(&self) -> (StatusTone, &'static str) {
        let Diagnosis { status, problems, expected, is_inconclusive, .. } = &self.diagnosis;
        let has_unavailable_streams = self
            .state
            .streams
            .is_some_and(|health| health.streams_offline > 0 || health.streams_without_leader > 0);

        if *status != HealthStatus::Pass {
            ((*status).into(), "Failing")
        } else if !problems.is_empty()
            || *is_inconclusive
            || has_unavailable_streams
            || self.doubt().is_some()
        {
            // The problem of an application leaves the forest's status as it is, but must not appear in green.
            (StatusTone::Warn, "Not confirmed healthy")
        } else if !expected.is_empty() {
            (StatusTone::Info, "Changing")
        } else {
            (StatusTone::Pass, "Healthy")
        }
    }

    fn render_headline(&self) -> Markup {
        let Diagnosis { problems, expected, notices, node_summary, stream_summary, .. } = &self.diagnosis;
        let (tone, label) = self.verdict();

        html! {
            div #headline .panel {
                div .verdict .(tone.class()) {
                    (tone.render_icon())
                    div {
                        @if let Some(most_urgent) = problems.first() {
                            h1 .cause aria-live="polite" aria-atomic="true" { (self.messages.render(&most_urgent.describe())) }
                            p {
                                @if problems.len() > 1 { (problems.len()) " problems; " }
                                (self.diagnosis.headline())
                            }
                        } @else {
                            h1 aria-live="polite" aria-atomic="true" { span { (label) ":" } " " (node_summary) }
                            p { @if let Some(doubt) = self.doubt() { (self.messages.render(doubt)) } @else { (stream_summary) } }
                        }
                    }
                }
                @for (index, problem) in problems.iter().enumerate() { (self.render_problem(index, problem)) }
                @if !expected.is_empty() {
                    (self.messages.render_notice(StatusTone::Info, "A command is changing the forest."))
                }
                @for notice in notices {
                    (self.messages.render_notice(StatusTone::Info, &format!("{}; {}", notice.describe(), notice.remedy.next)))
                }
            }
        }
    }

    fn render_problem(&self, index: usize, problem: &Problem) -> Markup {
        html! {
            div .notice {
                (StatusTone::from(problem.status).render_labelled_icon())
                div .finding {
                    p {
                        // The headline already names a single problem.
                        @if self.diagnosis.problems.len() > 1 { strong { (self.messages.render(&problem.describe())) } }
                        @if let Some(since) = problem.since { " " span .muted { "began " (render_age(since, self.now)) } }
                    }
                    p { span .muted { "Effect: " } (problem.effect) }
                    p { span .muted { "Next: " } (self.messages.render(&problem.remedy.next)) }
                    @if !problem.symptoms.is_empty() {
                        details id={ "symptoms-" (index) } {
                            summary .muted { "Symptoms" }
                            @for symptom in &problem.symptoms { p { (symptom.describe()) } }
                        }
                    }
                }
            }
        }
    }

    fn render_totals(&self) -> Markup {
        let reports = || self.state.reports();
        let versions: BTreeSet<_> = reports().filter_map(|report| report.engine.version.as_deref()).collect();
        let versions = Vec::from_iter(versions).join(", ");
        let clients = match &self.server {
            StatusPageServer::Morpheus { client_count: Some(count), .. } => Some(*count),
            _ => reports().filter_map(|report| report.load.connections).reduce(u64::saturating_add),
        };
        let stored = reports()
            .filter_map(|report| report.jetstream.as_ref())
            .map(|usage| usage.storage_bytes)
            .reduce(u64::saturating_add);
        let rate = reports()
            .filter_map(|report| report.load.client_messages_per_second)
            .reduce(|sum, rate| sum + rate);

        let totals = [
            ("leader", "Meta leader", self.meta_leader().map(str::to_owned)),
            ("versions", "nats-server", Some(versions).filter(|versions| !versions.is_empty())),
            ("client-count", "Clients", clients.map(format_number)),
            ("message-rate", "Client messages", rate.map(|rate| format!("{rate:.0}/s"))),
            ("stored", "Stored, all replicas", stored.map(format_bytes)),
        ];
        html! {
            dl .totals {
                @for (id, label, value) in totals {
                    div .panel { dt { (label) } dd id=(id) { (value.as_deref().unwrap_or(MISSING_VALUE)) } }
                }
            }
        }
    }

    fn render_events(&self) -> Markup {
        let mut events = self.events.clone();
        // The sort is stable, so events within one second keep their order until the list is reversed.
        events.sort_by_key(|(_, event)| event.time);
        events.reverse();
        events.truncate(MAX_EVENTS);
        let (visible, older) = events.split_at(VISIBLE_EVENTS.min(events.len()));
        let body = html! {
            @if visible.is_empty() { p .empty { "No events to show." } } @else { (self.render_event_list(visible)) }
            @if !older.is_empty() {
                details #older-events { summary { "Older events" } (self.render_event_list(older)) }
            }
        };
        render_panel("events", "Recent events", "", &body)
    }

    fn render_event_list(&self, events: &[(&str, &AgentEventLogEntry)]) -> Markup {
        html! {
            ol .events {
                @for (node, event) in events {
                    li {
                        (StatusTone::from(event.status).render_labelled_icon())
                        span .muted { (render_age(event.time, self.now)) }
                        b { (node) }
                        p {
                            // Untrusted viewers get no message.
                            @if event.message.is_empty() {
                                (event.step) " " (event.status)
                            } @else {
                                (self.messages.render_from(node, &event.message))
                            }
                            @if let Some(reason) = &event.reason { " " code { (reason.as_str()) } }
                        }
                    }
                }
            }
        }
    }
}
