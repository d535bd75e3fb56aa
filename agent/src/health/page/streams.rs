//! The stream section of the status page.

use forest_core::size;
use forest_core::streams::{
    DataAvailability, InventoryStream, StreamHealthReport, StreamInventory, format_count,
};
use maud::{Markup, html};

use super::{short_node_name, status_label};

/// Maximum number of streams shown on the status page.
const MAX_STREAMS: usize = 50;
const TABLE_HEADINGS: [&str; 7] =
    ["stream", "state", "replicas", "leader", "other replicas", "messages", "size"];

/// Renders the stream problems, and the table of streams if the caller may see the `inventory`. The section is omitted
/// if there is nothing to show.
pub(super) fn render_section(
    forest: &str,
    health: Option<&StreamHealthReport>,
    inventory: Option<&StreamInventory>,
) -> Markup {
    let problems = health.map_or(&[][..], |health| &health.problems);
    let streams = inventory.map(StreamInventory::streams_by_urgency).unwrap_or_default();
    let gaps = inventory.and_then(StreamInventory::describe_gaps);
    html! {
        @if !streams.is_empty() || !problems.is_empty() || gaps.is_some() { h2 { "Streams" } }
        @for problem in problems {
            p {
                @if problem.is_notice() { "note:" } @else { span class=(status_label(Some(problem.status))) { (status_label(Some(problem.status))) } }
                " " (problem.describe_with_nodes()) "; " (problem.remedy(forest))
            }
        }
        @if !streams.is_empty() {
            div .scrollable tabindex="0" {
                table {
                    thead { tr { @for head in TABLE_HEADINGS { th scope="col" { (head) } } } }
                    tbody { @for stream in streams.iter().take(MAX_STREAMS) { (render_row(forest, stream)) } }
                }
            }
        }
        @if streams.len() > MAX_STREAMS {
            p .muted { "Not shown: " (format_count((streams.len() - MAX_STREAMS) as u64, "stream")) ". To list all, run: morpheus streams " (forest) }
        }
        @if let Some(gaps) = gaps { p .warn { "Incomplete: " (gaps) } }
    }
}

fn render_row(forest: &str, stream: &InventoryStream) -> Markup {
    let replication = &stream.replication;
    let class = match replication.availability {
        DataAvailability::Offline | DataAvailability::Leaderless => "fail",
        DataAvailability::Unknown | DataAvailability::UnderReplicated => "warn",
        DataAvailability::Available if !stream.suspect_replicas().is_empty() => "warn",
        DataAvailability::Available => "pass",
    };
    html! {
        tr {
            th scope="row" { (stream.name) }
            td class=(class) { (replication.state_label()) }
            td { (replication.format_replica_count()) }
            td { (replication.leader.as_deref().map_or("-", |leader| short_node_name(leader, forest))) }
            td {
                @if replication.followers().next().is_none() { "-" }
                @for (n, replica) in replication.followers().enumerate() {
                    @if n > 0 { ", " }
                    (short_node_name(&replica.node_id, forest))
                    @if let Some(remark) = replica.remark() { " " span .warn { (remark) } }
                }
            }
            @if let Some(contents) = stream.contents {
                td { (contents.messages) }
                td { (size::format_bytes(contents.bytes)) }
            } @else { td { "-" } td { "-" } }
        }
    }
}
