//! The stream table of the status page.

use std::collections::BTreeMap;

use forest_core::health::{HealthReport, JetStreamUsageReport, ReplicaReport, StreamReport, merge_streams};
use forest_core::size;
use maud::{Markup, html};

use super::short_node_name;

/// Maximum number of streams shown on the status page.
const MAX_STREAMS: usize = 50;

/// Renders the status page's table of streams. It is omitted if there are no streams or the caller may not see their
/// names.
pub(super) fn render_table(forest: &str, nodes: &BTreeMap<String, Option<HealthReport>>) -> Markup {
    let streams = merge_streams(nodes.values().flatten());
    let mut jetstream_reports = nodes.values().flatten().filter_map(|report| report.jetstream.as_ref());
    let is_complete = jetstream_reports.all(JetStreamUsageReport::lists_all_streams);
    let is_unreachable = |node: &str| nodes.get(node).is_some_and(Option::is_none);
    html! {
        @if !streams.is_empty() {
            h2 { "Streams" }
            div .scrollable tabindex="0" {
                table {
                    thead { tr { @for head in ["stream", "leader", "other replicas", "messages", "size"] { th scope="col" { (head) } } } }
                    tbody { @for stream in streams.iter().take(MAX_STREAMS) { (render_row(forest, stream, &is_unreachable)) } }
                }
            }
            @if streams.len() > MAX_STREAMS || !is_complete { p .muted { "Only the largest streams are shown." } }
        }
    }
}

fn render_row(forest: &str, stream: &StreamReport, is_unreachable: &dyn Fn(&str) -> bool) -> Markup {
    html! {
        tr {
            th scope="row" { (stream.name) }
            @match &stream.leader {
                Some(leader) => td { (short_node_name(leader, forest)) @if is_unreachable(leader) { " " span .warn { "unreachable" } } },
                None => td .fail { "none (cannot accept messages)" },
            }
            td {
                @if stream.replicas.is_empty() { "-" }
                @for (n, replica) in stream.replicas.iter().enumerate() { @if n > 0 { ", " } (render_replica(forest, replica, is_unreachable(&replica.node_id))) }
            }
            td { (stream.messages) }
            td { (size::format_bytes(stream.bytes)) }
        }
    }
}

fn render_replica(forest: &str, replica: &ReplicaReport, is_unreachable: bool) -> Markup {
    html! {
        (short_node_name(&replica.node_id, forest))
        @if is_unreachable { " " span .warn { "unreachable" } } @else if !replica.current { " " span .warn { @if replica.lag > 0 { (replica.lag) " behind" } @else { "behind" } } }
    }
}
