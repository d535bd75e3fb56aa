//! `status -o wide`: details of each node, and the placement of each stream.

use forest_core::health::{self, JetStreamUsageReport, StreamReport, merge_streams};
use forest_core::id::NodeId;
use forest_core::size;

use crate::forest::probe::NodeProbeResult;
use crate::ui::table::{or_dash, render_table};

/// Maximum number of characters shown of a stream name.
const MAX_STREAM_NAME_CHARS: usize = 40;

/// Renders the node table, followed by the stream table if there are streams.
pub(super) fn render_tables(probes: &[NodeProbeResult]) -> String {
    let reports =
        || probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| &health.report);
    let leader = reports().find_map(|report| report.leader.as_deref());
    let headers = [
        "node",
        "roles",
        "agent",
        "server",
        "cpu %",
        "mem MB",
        "clients",
        "streams",
        "stored",
        "certificate expiry",
    ];
    let nodes = render_table(&headers, probes.iter().map(|probe| node_row(probe, leader)));
    let streams = merge_streams(reports());
    let jetstream_reports = || reports().filter_map(|report| report.jetstream.as_ref());
    let is_complete = jetstream_reports().all(JetStreamUsageReport::lists_all_streams);
    if streams.is_empty() {
        let hint = "nodes report stream details only to their own machines; run `forest-agent status --json` on a \
             node";
        return if is_complete { nodes } else { format!("{nodes}\n\n{hint}") };
    }
    let unreachable: Vec<_> =
        probes.iter().filter(|probe| probe.health.is_err()).map(|probe| &probe.target.node).collect();
    let headers = ["stream", "leader", "other replicas", "messages", "size"];
    let streams =
        render_table(&headers, streams.iter().map(|stream_report| stream_row(stream_report, &unreachable)));
    let footer = if is_complete { "" } else { "\nonly the largest streams are shown" };
    format!("{nodes}\n\n{streams}{footer}")
}

fn node_row(probe: &NodeProbeResult, leader: Option<&str>) -> Vec<String> {
    let report = probe.health.as_ref().ok().map(|health| &health.report);
    let server_version = probe.varz.as_ref().ok().map(|varz| varz.version.clone());
    let load = probe.load();
    let jetstream = report.and_then(|report| report.jetstream.as_ref());
    let expiry_date = report.and_then(|report| report.certificate.as_ref()?.not_after.get(..10));
    let roles = health::role_labels(report, leader == Some(probe.target.node.as_str()));
    vec![
        probe.target.node.to_string(),
        or_dash((!roles.is_empty()).then(|| roles.join(", "))),
        or_dash(report.map(|report| &report.release_id)),
        or_dash(report.and_then(|report| report.engine.version.clone()).or(server_version)),
        or_dash(load.cpu_percent.map(|cpu| format!("{cpu:.1}"))),
        or_dash(load.mem_mb.map(|memory| format!("{memory:.1}"))),
        or_dash(load.connections),
        or_dash(jetstream.map(|jetstream| jetstream.streams)),
        or_dash(jetstream.map(JetStreamUsageReport::format_storage_usage)),
        or_dash(expiry_date),
    ]
}

/// Returns the table row of a stream. Unreachable nodes are marked as such, even if the other nodes still report their
/// replicas as current.
fn stream_row(stream: &StreamReport, unreachable: &[&NodeId]) -> Vec<String> {
    let is_unreachable = |node: &str| unreachable.iter().any(|id| id.as_str() == node);
    let replicas = stream.replicas.iter().map(|replica| match (replica.current, replica.lag) {
        _ if is_unreachable(&replica.node_id) => format!("{} (unreachable)", replica.node_id),
        (true, _) => replica.node_id.clone(),
        (false, 0) => format!("{} (behind)", replica.node_id),
        (false, lag) => format!("{} ({lag} behind)", replica.node_id),
    });
    let replicas: Vec<_> = replicas.collect();
    vec![
        truncate_name(&stream.name),
        match &stream.leader {
            Some(leader) if is_unreachable(leader) => format!("{leader} (unreachable)"),
            Some(leader) => leader.clone(),
            None => "none (rejects writes)".to_owned(),
        },
        or_dash((!replicas.is_empty()).then(|| replicas.join(", "))),
        stream.messages.to_string(),
        size::format_bytes(stream.bytes),
    ]
}

/// Truncates a stream name, which can be up to 255 characters long.
fn truncate_name(name: &str) -> String {
    match name.char_indices().nth(MAX_STREAM_NAME_CHARS) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use forest_core::health::ReplicaReport;

    use super::*;

    #[test]
    fn status_table_row_of_a_stream_shows_replica_lag_and_unreachable_nodes() {
        let replica = |node: &str, current, lag| ReplicaReport { node_id: node.to_owned(), current, lag };
        let stream = StreamReport {
            name: "ORDERS".to_owned(),
            leader: None,
            messages: 7,
            bytes: 3_400_000,
            replicas: vec![
                replica("a", true, 0),
                replica("b", false, 12),
                replica("c", false, 0),
                replica("d", true, 0),
            ],
        };
        let row = stream_row(&stream, &[&"d".parse().unwrap()]);
        assert_eq!(
            row,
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
