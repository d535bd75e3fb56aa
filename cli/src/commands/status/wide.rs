//! `status -o wide`: details of each node, and the placement of each stream.

use forest_core::health::{self, JetStreamUsageReport};
use forest_core::streams::{StreamHealthReport, StreamInventory};

use crate::commands::streams::render_overview;
use crate::error::CliError;
use crate::transport::probe::NodeProbeResult;
use crate::ui::table::{or_dash, render_table};

/// Renders the node table, followed by the stream table if there are streams.
pub(super) fn render_tables(
    probes: &[NodeProbeResult],
    streams: &Result<StreamInventory, CliError>,
    health: Option<&StreamHealthReport>,
) -> String {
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
    let mut sections = vec![nodes];
    match streams {
        Ok(inventory) => sections.extend(render_overview(inventory, health)),
        Err(err) => sections.push(format!("streams: {}", err.message)),
    }
    sections.join("\n\n")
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
        or_dash(report.and_then(|report| report.release_id.as_ref())),
        or_dash(report.and_then(|report| report.engine.version.clone()).or(server_version)),
        or_dash(load.cpu_percent.map(|cpu| format!("{cpu:.1}"))),
        or_dash(load.mem_mb.map(|memory| format!("{memory:.1}"))),
        or_dash(load.connections),
        or_dash(jetstream.map(|jetstream| jetstream.streams)),
        or_dash(jetstream.map(JetStreamUsageReport::format_storage_usage)),
        or_dash(expiry_date),
    ]
}
