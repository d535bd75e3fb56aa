//! `status -o wide`: details of each node, and the placement of each stream.

use forest_core::health::{self, JetStreamReport, StreamReport, streams};
use forest_core::id::NodeId;
use forest_core::size;

use crate::forest::probe::Look;
use crate::ui::table::{or_dash, table};

/// Maximum number of characters shown of a stream name.
const LONGEST: usize = 40;

/// Renders the node table, followed by the stream table if there are streams.
pub(super) fn text(looks: &[Look]) -> String {
    let reports = || looks.iter().filter_map(|look| look.health.as_ref().ok()).map(|health| &health.report);
    let leader = reports().find_map(|report| report.leader.as_deref());
    let heads =
        ["node", "roles", "agent", "server", "cpu %", "MB", "clients", "streams", "stored", "certificate expiry"];
    let nodes = table(&heads, looks.iter().map(|look| node(look, leader)));
    let streams = streams(reports());
    let held = || reports().filter_map(|report| report.jetstream.as_ref());
    let all_told = held().all(JetStreamReport::tells_all);
    if streams.is_empty() {
        let hidden = "nodes report stream details only to their own machines; run `forest-agent status --json` on a \
             node";
        return if all_told { nodes } else { format!("{nodes}\n\n{hidden}") };
    }
    let silent: Vec<_> =
        looks.iter().filter(|look| look.health.is_err()).map(|look| &look.target.node).collect();
    let heads = ["stream", "leader", "other replicas", "messages", "size"];
    let streams = table(&heads, streams.iter().map(|told| stream(told, &silent)));
    let more = if all_told { "" } else { "\nonly the largest streams are shown" };
    format!("{nodes}\n\n{streams}{more}")
}

fn node(look: &Look, leader: Option<&str>) -> Vec<String> {
    let report = look.health.as_ref().ok().map(|health| &health.report);
    let told = look.varz.as_ref().ok().map(|varz| varz.version.clone());
    let load = look.load();
    let held = report.and_then(|report| report.jetstream.as_ref());
    let until = report.and_then(|report| report.certificate.as_ref()?.until.get(..10));
    let duties = health::duties(report, leader == Some(look.target.node.as_str()));
    vec![
        look.target.node.to_string(),
        or_dash((!duties.is_empty()).then(|| duties.join(", "))),
        or_dash(report.map(|report| &report.release_id)),
        or_dash(report.and_then(|report| report.engine.version.clone()).or(told)),
        or_dash(load.cpu_percent.map(|cpu| format!("{cpu:.1}"))),
        or_dash(load.mem_mb.map(|memory| format!("{memory:.1}"))),
        or_dash(load.connections),
        or_dash(held.map(|held| held.streams)),
        or_dash(held.map(JetStreamReport::stored)),
        or_dash(until),
    ]
}

/// Returns the table row of a stream. Unreachable nodes are marked as such, even if the other nodes still report their
/// replicas as current.
fn stream(stream: &StreamReport, silent: &[&NodeId]) -> Vec<String> {
    let is_silent = |node: &str| silent.iter().any(|silent| silent.as_str() == node);
    let copies = stream.copies.iter().map(|copy| match (copy.current, copy.lag) {
        _ if is_silent(&copy.node_id) => format!("{} (unreachable)", copy.node_id),
        (true, _) => copy.node_id.clone(),
        (false, 0) => format!("{} (behind)", copy.node_id),
        (false, lag) => format!("{} ({lag} behind)", copy.node_id),
    });
    let copies: Vec<_> = copies.collect();
    vec![
        short(&stream.name),
        match &stream.leader {
            Some(leader) if is_silent(leader) => format!("{leader} (unreachable)"),
            Some(leader) => leader.clone(),
            None => "none (rejects writes)".to_owned(),
        },
        or_dash((!copies.is_empty()).then(|| copies.join(", "))),
        stream.messages.to_string(),
        size::human(stream.bytes),
    ]
}

/// Truncates a stream name, which can be up to 255 characters long.
fn short(name: &str) -> String {
    match name.char_indices().nth(LONGEST) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use forest_core::health::CopyReport;

    use super::*;

    #[test]
    fn stream_row_shows_replica_lag_and_unreachable_nodes() {
        let copy = |node: &str, current, lag| CopyReport { node_id: node.to_owned(), current, lag };
        let told = StreamReport {
            name: "ORDERS".to_owned(),
            leader: None,
            messages: 7,
            bytes: 3_400_000,
            copies: vec![copy("a", true, 0), copy("b", false, 12), copy("c", false, 0), copy("d", true, 0)],
        };
        let told = stream(&told, &[&"d".parse().unwrap()]);
        assert_eq!(
            told,
            [
                "ORDERS",
                "none (rejects writes)",
                "a, b (12 behind), c (behind), d (unreachable)",
                "7",
                "3.4 MB"
            ]
        );
    }
}
