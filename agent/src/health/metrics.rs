//! `/metrics`: renders the health report in the OpenMetrics text format for Prometheus. A value that was not measured
//! has no sample.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::AtomicU64;

use forest_core::diagnosis::Problem;
use forest_core::health::{
    EngineLoad, HealthCheckName, HealthReport, NimsforestRole, PeerConnectivityReport,
};
use forest_core::streams::{InventoryCompleteness, StreamHealthReport};
use jiff::Timestamp;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::node::{NodeStatusSnapshot, ReconcileStatsByStep};

/// Media type of the OpenMetrics format.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Media type of the older Prometheus text format.
pub const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Prefix of every metric name.
const PREFIX: &str = "forest_agent";

/// Renders all metrics, from `report`, the `snapshot` of which it was made, and the forest's `problems`.
pub fn render_metrics(
    report: &HealthReport,
    snapshot: &NodeStatusSnapshot,
    problems: &[Problem],
) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix(PREFIX);
    register_agent_metrics(&mut registry, report);
    register_check_metrics(&mut registry, report);
    register_engine_metrics(&mut registry, report, snapshot.engine.pid.is_some());
    register_jetstream_metrics(&mut registry, report);
    register_backup_metrics(&mut registry, report);
    register_peer_metrics(&mut registry, report);
    register_step_metrics(&mut registry, &snapshot.step_stats);
    register_host_metrics(&mut registry, report);
    register_problem_metrics(&mut registry, problems);
    let help = "1 if a command that changes the forest is unfinished and no longer runs, otherwise 0";
    let is_interrupted = f64::from(snapshot.cluster.has_interrupted_operation);
    register_gauge(&mut registry, "operation_interrupted", help, Some(is_interrupted));
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

/// Converts OpenMetrics text to the older Prometheus text format. In that format a counter family has the name of its
/// samples, and there are no units or info metrics.
pub fn to_prometheus_text(text: &str) -> String {
    let types: HashMap<&str, &str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    let heading = |line: &str| {
        let (keyword, rest) = line.strip_prefix("# ")?.split_once(' ')?;
        let (name, value) = rest.split_once(' ')?;
        let suffix = match types.get(name) {
            Some(&"counter") => "_total",
            Some(&"info") => "_info",
            _ => "",
        };
        let value = if (keyword, value) == ("TYPE", "info") { "gauge" } else { value };
        (keyword != "UNIT").then(|| format!("# {keyword} {name}{suffix} {value}\n"))
    };
    let lines = text.lines().filter_map(|line| match line.starts_with('#') {
        true => heading(line),
        false => Some(format!("{line}\n")),
    });
    lines.collect()
}

fn register_agent_metrics(registry: &mut Registry, report: &HealthReport) {
    let identity = [
        ("forest_id", report.forest_id.to_string()),
        ("node_id", report.node_id.to_string()),
        ("version", report.release_id.clone().unwrap_or_default()),
        ("engine_kind", report.engine.kind.clone()),
        ("engine_version", report.engine.version.clone().unwrap_or_default()),
    ];
    registry.register("node", "Forest, node id, agent version and engine of this node", Info::new(identity));
    let uptime = Some(count_to_f64(report.uptime_seconds));
    register_seconds_gauge(registry, "uptime", "Time since the agent started", uptime);
    let roles = Family::<_, Gauge>::default();
    for role in [NimsforestRole::Active, NimsforestRole::Standby, NimsforestRole::None] {
        roles.get_or_create(&[("role", role.as_str())]).set(i64::from(role == report.role));
    }
    registry.register("role", "1 for this node's current NimsForest role, 0 for the other roles", roles);
    let status = Some(f64::from(report.status as u8));
    register_gauge(registry, "health_status", "Overall health of this node: 0 pass, 1 warn, 2 fail", status);
}

fn register_problem_metrics(registry: &mut Registry, problems: &[Problem]) {
    let counts = Family::<_, Gauge>::default();
    for Problem { reason, status, .. } in problems {
        counts.get_or_create(&[("reason", reason.to_string()), ("status", status.as_str().to_owned())]).inc();
    }
    registry.register("problems", "Problems of the whole forest, without their symptoms", counts);
}

fn register_backup_metrics(registry: &mut Registry, report: &HealthReport) {
    let Some(backup) = &report.backup else { return };
    let age = backup.last_good_age_seconds.map(count_to_f64);
    register_seconds_gauge(registry, "backup_age", "Time since the start of the last good backup", age);
    let interval = Some(count_to_f64(backup.interval_seconds));
    register_seconds_gauge(registry, "backup_interval", "Time between two scheduled backups", interval);
    let help = "1 if there has been no good backup for more than two intervals, otherwise 0";
    register_gauge(registry, "backup_overdue", help, Some(f64::from(backup.overdue)));
    let help = "1 if the last good backup has disappeared and that has not been acknowledged, otherwise 0";
    register_gauge(registry, "backup_lost", help, Some(f64::from(backup.lost.is_some())));
}

fn register_check_metrics(registry: &mut Registry, report: &HealthReport) {
    let statuses = Family::<_, Gauge>::default();
    let reasons = Family::<_, Gauge>::default();
    for (name, result) in report.checks.iter() {
        let check = name.as_str();
        statuses.get_or_create(&[("check", check)]).set(i64::from(result.status as u8));
        if let Some(reason) = &result.reason {
            reasons.get_or_create(&[("check", check.to_owned()), ("reason", reason.to_string())]).set(1);
        }
    }
    registry.register("check_status", "Status of each /health check: 0 pass, 1 warn, 2 fail", statuses);
    registry.register(
        "check_reason",
        "1 for each check that does not pass, labelled with its reason code",
        reasons,
    );
}

fn register_engine_metrics(registry: &mut Registry, report: &HealthReport, up: bool) {
    let engine = &report.engine;
    let up = Some(f64::from(up));
    register_gauge(registry, "engine_up", "1 if the engine process is running, otherwise 0", up);
    register_gauge(registry, "engine_pid", "Process id of the running engine", engine.pid.map(f64::from));
    let restarts: Counter = Counter::default();
    restarts.inc_by(engine.restarts);
    let help = "Engine restarts since the agent started";
    registry.register("engine_restarts", help, restarts);
    let EngineLoad {
        cpu_percent, mem_mb, connections, external_connections, client_messages_per_second, ..
    } = report.load;
    let help = "Rate at which this node's clients send messages, without the agents' own";
    register_gauge(registry, "client_messages_per_second", help, client_messages_per_second);
    register_gauge(
        registry,
        "engine_cpu_percent",
        "CPU usage of the engine, in percent of one core",
        cpu_percent,
    );
    let bytes = mem_mb.map(|megabytes| megabytes * 1_048_576.0);
    register_gauge(registry, "engine_memory_bytes", "Resident memory of the engine", bytes);
    register_gauge(
        registry,
        "client_connections",
        "Local and external clients, without the agents' own connections",
        connections.map(count_to_f64),
    );
    register_gauge(
        registry,
        "external_client_connections",
        "Clients of the ingress server",
        external_connections.map(count_to_f64),
    );
    let rtt = observed_value(report, HealthCheckName::NatsServer).map(|ms| ms / 1e3);
    register_seconds_gauge(registry, "nats_rtt", "Client round-trip time to the local NATS server", rtt);
}

fn register_jetstream_metrics(registry: &mut Registry, report: &HealthReport) {
    let help = "Members of the JetStream meta group, including the witness";
    register_gauge(
        registry,
        "jetstream_meta_members",
        help,
        observed_value(report, HealthCheckName::NatsJetstream),
    );
    let is_leader = report.leader.as_ref().map(|leader| f64::from(leader == report.node_id.as_str()));
    register_gauge(
        registry,
        "jetstream_meta_leader",
        "1 if this node is the meta leader, otherwise 0",
        is_leader,
    );
    let Some(jetstream) = &report.jetstream else { return };
    for (name, help, value) in [
        ("storage_bytes", "JetStream file storage in use", jetstream.storage_bytes),
        ("storage_limit_bytes", "JetStream file storage limit", jetstream.storage_limit_bytes),
        ("memory_bytes", "JetStream memory storage in use", jetstream.memory_bytes),
        ("memory_limit_bytes", "JetStream memory storage limit", jetstream.memory_limit_bytes),
        ("streams", "Streams with a replica on this node", jetstream.streams),
        ("consumers", "Consumers of the streams on this node", jetstream.consumers),
        ("messages", "Messages in the streams on this node", jetstream.messages),
    ] {
        register_gauge(registry, &format!("jetstream_{name}"), help, Some(count_to_f64(value)));
    }
    if let Some(health) = &jetstream.stream_health {
        register_stream_metrics(registry, health);
    }
}

/// Registers the metrics about all streams of the forest. They have no stream names, because any caller may read them.
fn register_stream_metrics(registry: &mut Registry, health: &StreamHealthReport) {
    let counts = Family::<_, FloatGauge>::default();
    for (reason, _) in StreamHealthReport::REASONS {
        let problem = health.problems.iter().find(|problem| problem.reason.known() == Some(reason));
        let count = problem.map_or(0, |problem| problem.count);
        counts.get_or_create(&[("reason", reason.code())]).set(count_to_f64(count));
    }
    let help = "Streams, consumers or stores of the whole forest that have a lasting problem, by reason code";
    registry.register("stream_problems", help, counts);
    let help = "Stream replicas of the whole forest that have not caught up with their leaders";
    register_gauge(registry, "stream_replicas_behind", help, Some(count_to_f64(health.replicas_behind)));
    let is_complete = health.completeness == InventoryCompleteness::Complete;
    let help = "1 if the meta leader and every server reported their streams, otherwise 0";
    register_gauge(registry, "stream_inventory_complete", help, Some(f64::from(is_complete)));
}

fn register_peer_metrics(registry: &mut Registry, report: &HealthReport) {
    let peers = report.checks[HealthCheckName::PeersReachable].peers.as_deref();
    #[expect(clippy::cast_precision_loss, reason = "the node count is small")]
    let known = peers.map(|peers| peers.len() as f64);
    register_gauge(
        registry,
        "peers_known",
        "Other nodes of the forest that are listed in the registry",
        known,
    );
    let reachable = observed_value(report, HealthCheckName::PeersReachable);
    register_gauge(registry, "peers_reachable", "Peers whose cluster port accepts connections", reachable);
    let ports = Family::<_, Gauge>::default();
    let routes = Family::<_, Gauge>::default();
    let latencies = Family::<_, FloatGauge>::default();
    for PeerConnectivityReport { node_id, tcp, route, rtt_ms, .. } in peers.unwrap_or_default() {
        let peer = [("peer", node_id.clone())];
        ports.get_or_create(&peer).set(i64::from(*tcp));
        routes.get_or_create(&peer).set(i64::from(*route));
        if let Some(rtt) = rtt_ms {
            latencies.get_or_create(&peer).set(rtt / 1e3);
        }
    }
    registry.register("peer_up", "1 if the peer's cluster port accepts connections, otherwise 0", ports);
    registry.register("peer_route", "1 if a route to the peer is connected, otherwise 0", routes);
    let help = "Round-trip time of the route to the peer";
    registry.register_with_unit("peer_rtt", help, Unit::Seconds, latencies);
}

fn register_step_metrics(registry: &mut Registry, step_stats: &ReconcileStatsByStep) {
    let applies = Family::<_, Counter>::default();
    let durations = Family::<_, Counter<f64, AtomicU64>>::default();
    for (step, stats) in step_stats.iter() {
        applies.get_or_create(&[("step", step), ("outcome", "done")]).inc_by(stats.succeeded);
        applies.get_or_create(&[("step", step), ("outcome", "failed")]).inc_by(stats.failed);
        durations.get_or_create(&[("step", step)]).inc_by(stats.total_duration.as_secs_f64());
    }
    let help = "Times that the reconciler applied a step, by step and outcome";
    registry.register("step_applies", help, applies);
    let help = "Time spent applying each step, including waits such as for the registry lease";
    registry.register_with_unit("step_apply_duration", help, Unit::Seconds, durations);
}

fn register_host_metrics(registry: &mut Registry, report: &HealthReport) {
    let age = observed_value(report, HealthCheckName::RegistryEntry);
    register_seconds_gauge(
        registry,
        "registry_age",
        "Time since the last successful read of the registry",
        age,
    );
    let latency = observed_value(report, HealthCheckName::ShareMounted).map(|ms| ms / 1e3);
    register_seconds_gauge(registry, "share_latency", "Duration of the last probe of the share", latency);
    let needs_reboot = report.boot.as_ref().map(|boot| f64::from(boot.reboot_required));
    register_gauge(
        registry,
        "reboot_required",
        "1 if an update of the operating system needs a reboot, otherwise 0",
        needs_reboot,
    );
    let rules = observed_value(report, HealthCheckName::FirewallRules);
    register_gauge(registry, "firewall_rules", "Active firewall rules managed by the agent", rules);
    let not_after: Option<Timestamp> =
        report.certificate.as_ref().and_then(|certificate| certificate.not_after.parse().ok());
    let help = "Expiry of this node's TLS certificate, as a Unix timestamp";
    #[expect(clippy::cast_precision_loss, reason = "a Unix timestamp is far below 2^53")]
    register_seconds_gauge(
        registry,
        "certificate_expiry_timestamp",
        help,
        not_after.map(|not_after| not_after.as_second() as f64),
    );
}

fn observed_value(report: &HealthReport, check: HealthCheckName) -> Option<f64> {
    report.checks[check].observed_value.as_f64()
}

#[expect(clippy::cast_precision_loss, reason = "these counts are far below 2^53")]
fn count_to_f64(value: u64) -> f64 {
    value as f64
}

type FloatGauge = Gauge<f64, AtomicU64>;

fn register_gauge(registry: &mut Registry, name: &str, help: &str, value: Option<f64>) {
    if let Some(value) = value {
        registry.register(name, help, ConstGauge::new(value));
    }
}

fn register_seconds_gauge(registry: &mut Registry, name: &str, help: &str, value: Option<f64>) {
    if let Some(value) = value {
        registry.register_with_unit(name, help, Unit::Seconds, ConstGauge::new(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prometheus_text_format_names_families_after_their_samples() {
        let text = "# HELP a_restarts Times.\n# TYPE a_restarts counter\na_restarts_total 3\n# HELP a_rtt_seconds Long.\n\
                    # TYPE a_rtt_seconds gauge\n# UNIT a_rtt_seconds seconds\na_rtt_seconds 0.1\n# HELP a_node info\n\
                    # TYPE a_node info\na_node_info{id=\"x\"} 1\n# EOF\n";
        let expected = "# HELP a_restarts_total Times.\n# TYPE a_restarts_total counter\na_restarts_total 3\n\
                     # HELP a_rtt_seconds Long.\n# TYPE a_rtt_seconds gauge\na_rtt_seconds 0.1\n# HELP a_node_info info\n\
                     # TYPE a_node_info gauge\na_node_info{id=\"x\"} 1\n";
        assert_eq!(to_prometheus_text(text), expected);
    }
}
