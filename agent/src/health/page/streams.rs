//! The stream table of the status page.

use std::collections::BTreeMap;

use forest_core::health::{CopyReport, HealthReport, JetStreamReport, StreamReport, streams};
use forest_core::size;
use maud::{Markup, html};

use super::short;

/// Maximum number of streams shown.
const MOST: usize = 50;

/// Renders the table. It is omitted if there are no streams or the caller may not see their names.
pub(super) fn table(forest: &str, nodes: &BTreeMap<String, Option<HealthReport>>) -> Markup {
    let streams = streams(nodes.values().flatten());
    let mut held = nodes.values().flatten().filter_map(|report| report.jetstream.as_ref());
    let all_told = held.all(JetStreamReport::tells_all);
    let is_silent = |node: &str| nodes.get(node).is_some_and(Option::is_none);
    html! {
        @if !streams.is_empty() {
            h2 { "Streams" }
            div .scrollable tabindex="0" {
                table {
                    thead { tr { @for head in ["stream", "leader", "other replicas", "messages", "size"] { th scope="col" { (head) } } } }
                    tbody { @for stream in streams.iter().take(MOST) { (row(forest, stream, &is_silent)) } }
                }
            }
            @if streams.len() > MOST || !all_told { p .muted { "Only the largest streams are shown." } }
        }
    }
}

fn row(forest: &str, stream: &StreamReport, is_silent: &dyn Fn(&str) -> bool) -> Markup {
    html! {
        tr {
            th scope="row" { (stream.name) }
            @match &stream.leader {
                Some(leader) => td { (short(leader, forest)) @if is_silent(leader) { " " span .warn { "unreachable" } } },
                None => td .fail { "none (cannot accept messages)" },
            }
            td {
                @if stream.copies.is_empty() { "-" }
                @for (n, copy) in stream.copies.iter().enumerate() { @if n > 0 { ", " } (place(forest, copy, is_silent(&copy.node_id))) }
            }
            td { (stream.messages) }
            td { (size::human(stream.bytes)) }
        }
    }
}

fn place(forest: &str, copy: &CopyReport, is_silent: bool) -> Markup {
    html! {
        (short(&copy.node_id, forest))
        @if is_silent { " " span .warn { "unreachable" } } @else if !copy.current { " " span .warn { @if copy.lag > 0 { (copy.lag) " behind" } @else { "behind" } } }
    }
}
