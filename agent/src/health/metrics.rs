//! `/metrics`: renders the health report in the text format of Prometheus. A value that was not measured
//! has no sample.

use std::collections::BTreeMap;

use forest_core::diagnosis::Problem;
use forest_core::health::{HealthCheckName, HealthReport, NimsforestRole, PeerConnectivityReport};
use forest_core::streams::{InventoryCompleteness, StreamHealthReport};
use jiff::Timestamp;

use super::prometheus::MetricFamilies;
use crate::listener::EvictionCounts;
use crate::node::{NodeStatus, ReconcileStatsByStep};

/// Renders all metrics, from `report`, the `node_status` of which it was made, the forest's `problems`,
/// the `evictions` of this node's ports and its `webhook_responses` by status.
pub fn render_metrics(
    report: &HealthReport,
    node_status: &NodeStatus,
    problems: &[Problem],
    evictions: &EvictionCounts,
    webhook_responses: &BTreeMap<u16, u64>,
) -> String {
    let mut metrics = MetricFamilies::default();
    add_agent_metrics(&mut metrics, report);
    add_check_metrics(&mut metrics, report);
    add_engine_metrics(&mut metrics, report, node_status.engine.pid.is_some());
    add_jetstream_metrics(&mut metrics, report);
    add_backup_metrics(&mut metrics, report);
    add_peer_metrics(&mut metrics, report);
    add_step_metrics(&mut metrics, &node_status.step_stats);
    add_host_metrics(&mut metrics, report);
    add_problem_metrics(&mut metrics, problems);
    add_eviction_metrics(&mut metrics, evictions);
    add_webhook_metrics(&mut metrics, webhook_responses);
    let help = "1 if a command that changes the forest is unfinished and no longer runs, otherwise 0";
    let is_interrupted = f64::from(node_status.cluster.has_interrupted_operation);
    metrics.add("operation_interrupted", help, Some(is_interrupted));
    metrics.into_text()
}

fn add_agent_metrics(metrics: &mut MetricFamilies, report: &HealthReport) {
    let identity = [
        ("forest_id", report.forest_id.as_str()),
        ("node_id", report.node_id.as_str()),
        ("version", report.release_id.as_deref().unwrap_or_default()),
        ("engine_kind", report.engine.kind.as_str()),
        ("engine_version", report.engine.version.as_deref().unwrap_or_default()),
    ];
    metrics.add_labelled(
        "node_info",
        "Forest, node id, agent version and engine of this node",
        &identity,
        1.0,
    );

    metrics.add("uptime_seconds", "Time since the agent started", Some(report.uptime_seconds));

    let help = "1 for this node's current NimsForest role, 0 for the other roles";
    for role in [NimsforestRole::Active, NimsforestRole::Standby, NimsforestRole::None] {
        metrics.add_labelled("role", help, &[("role", role.as_str())], f64::from(role == report.role));
    }

    let status = Some(report.status as u8);
    metrics.add("health_status", "Overall health of this node: 0 pass, 1 warn, 2 fail", status);
}

fn add_problem_metrics(metrics: &mut MetricFamilies, problems: &[Problem]) {
    let mut counts = BTreeMap::<_, f64>::new();
    for Problem { reason, status, .. } in problems {
        *counts.entry((reason.to_string(), status.as_str())).or_default() += 1.0;
    }
    let help = "Problems of the whole forest, without their symptoms";
    for ((reason, status), count) in counts {
        metrics.add_labelled("problems", help, &[("reason", reason.as_str()), ("status", status)], count);
    }
}

fn add_eviction_metrics(metrics: &mut MetricFamilies, evictions: &EvictionCounts) {
    let help = "Connections that a full port has closed, by whether they were waiting for a response";
    for (port, counts) in evictions.by_port() {
        for (state, count) in [("idle", counts.idle), ("busy", counts.busy)] {
            let labels = [("port", &*port.to_string()), ("state", state)];
            metrics.add_labelled("connections_evicted_total", help, &labels, count);
        }
    }
}

fn add_webhook_metrics(metrics: &mut MetricFamilies, responses: &BTreeMap<u16, u64>) {
    let help = "Responses of this node's webhook port, by HTTP status";
    for (status, count) in responses {
        let labels = [("status", &*status.to_string())];
        metrics.add_labelled("webhook_responses_total", help, &labels, count);
    }
}

fn add_backup_metrics(metrics: &mut MetricFamilies, report: &HealthReport) {
    let Some(backup) = &report.backup else { return };
    let age = backup.last_good_age_seconds;
    metrics.add("backup_age_seconds", "Time since the start of the last good backup", age);
    let interval = Some(backup.interval_seconds);
    metrics.add("backup_interval_seconds", "Time between two scheduled backups", interval);
    let help = "1 if there has been no good backup for more than two intervals, otherwise 0";
    metrics.add("backup_overdue", help, Some(f64::from(backup.overdue)));
    let help = "1 if the last good backup has disappeared and that has not been acknowledged, otherwise 0";
    metrics.add("backup_lost", help, Some(f64::from(backup.lost.is_some())));
}

fn add_check_metrics(metrics: &mut MetricFamilies, report: &HealthReport) {
    for (name, result) in report.checks.iter() {
        let check = ("check", name.as_str());
        let help = "Status of each /health check: 0 pass, 1 warn, 2 fail";
        metrics.add_labelled("check_status", help, &[check], result.status as u8);
        if let Some(reason) = result.reason.as_ref().map(ToString::to_string) {
            let help = "1 for each check that does not pass, labelled with its reason code";
            metrics.add_labelled("check_reason", help, &[check, ("reason", reason.as_str())], 1.0);
        }
    }
}

fn add_engine_metrics(metrics: &mut MetricFamilies, report: &HealthReport, up: bool) {
    let engine = &report.engine;
    let up = Some(f64::from(up));
    metrics.add("engine_up", "1 if the engine process is running, otherwise 0", up);
    metrics.add("engine_pid", "Process id of the running engine", engine.pid);
    let help = "Engine restarts since the agent started";
    metrics.add("engine_restarts_total", help, Some(engine.restarts));

    let load = report.load;
    let help = "Rate at which this node's clients send messages, without the agents' own";
    metrics.add("client_messages_per_second", help, load.client_messages_per_second);
    metrics.add("engine_cpu_percent", "CPU usage of the engine, in percent of one core", load.cpu_percent);
    let bytes = load.mem_mb.map(|megabytes| megabytes * 1_048_576.0);
    metrics.add("engine_memory_bytes", "Resident memory of the engine", bytes);

    metrics.add(
        "client_connections",
        "Local and external clients, without the agents' own connections",
        load.connections,
    );
    metrics.add("external_client_connections", "Clients of the ingress server", load.external_connections);

    let rtt = observed_value(report, HealthCheckName::NatsServer).map(|ms| ms / 1e3);
    metrics.add("nats_rtt_seconds", "Client round-trip time to the local NATS server", rtt);
}

fn add_jetstream_metrics(metrics: &mut MetricFamilies, report: &HealthReport) {
    let help = "Members of the JetStream meta group, including the witness";
    metrics.add("jetstream_meta_members", help, observed_value(report, HealthCheckName::NatsJetstream));
    let is_leader = report.leader.as_ref().map(|leader| f64::from(leader == report.node_id.as_str()));
    metrics.add("jetstream_meta_leader", "1 if this node is the meta leader, otherwise 0", is_leader);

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
        metrics.add(&format!("jetstream_{name}"), help, Some(value));
    }

    if let Some(health) = &jetstream.stream_health {
        add_stream_metrics(metrics, health);
    }
}

/// Adds the metrics about all streams of the forest. They have no stream names, because any caller may read them.
fn add_stream_metrics(metrics: &mut MetricFamilies, health: &StreamHealthReport) {
    let help = "Streams, consumers or stores of the whole forest that have a lasting problem, by reason code";
    for (reason, _) in StreamHealthReport::REASONS {
        let problem = health.problems.iter().find(|problem| problem.reason.known() == Some(reason));
        let count = problem.map_or(0, |problem| problem.count);
        metrics.add_labelled("stream_problems", help, &[("reason", reason.code())], count);
    }
    let help = "Stream replicas of the whole forest that have not caught up with their leaders";
    metrics.add("stream_replicas_behind", help, Some(health.replicas_behind));
    let help = "Lower bound for the jobs in all work queues that have used up max_deliver";
    metrics.add("stream_failed_jobs", help, Some(health.failed_jobs));
    let is_complete = health.completeness == InventoryCompleteness::Complete;
    let help = "1 if the meta leader and every server reported their streams, otherwise 0";
    metrics.add("stream_inventory_complete", help, Some(f64::from(is_complete)));
}

fn add_peer_metrics(metrics: &mut MetricFamilies, report: &HealthReport) {
    let peers = report.checks[HealthCheckName::PeersReachable].peers.as_deref();
    let known = peers.map(<[_]>::len);
    metrics.add("peers_known", "Other nodes of the forest that are listed in the registry", known);
    let reachable = observed_value(report, HealthCheckName::PeersReachable);
    metrics.add("peers_reachable", "Peers whose cluster port accepts connections", reachable);

    for PeerConnectivityReport { node_id, tcp, route, rtt_ms, .. } in peers.unwrap_or_default() {
        let peer = [("peer", node_id.as_str())];
        let help = "1 if the peer's cluster port accepts connections, otherwise 0";
        metrics.add_labelled("peer_up", help, &peer, f64::from(*tcp));
        let help = "1 if a route to the peer is connected, otherwise 0";
        metrics.add_labelled("peer_route", help, &peer, f64::from(*route));
        if let Some(rtt) = rtt_ms {
            let help = "Round-trip time of the route to the peer";
            metrics.add_labelled("peer_rtt_seconds", help, &peer, rtt / 1e3);
        }
    }
}

fn add_step_metrics(metrics: &mut MetricFamilies, step_stats: &ReconcileStatsByStep) {
    for (step, stats) in step_stats.iter() {
        let help = "Times that the reconciler applied a step, by step and outcome";
        for (outcome, count) in [("done", stats.succeeded), ("failed", stats.failed)] {
            let labels = [("step", step), ("outcome", outcome)];
            metrics.add_labelled("step_applies_total", help, &labels, count);
        }
        let help = "Time spent applying each step, including waits such as for the registry lease";
        let seconds = stats.total_duration.as_secs_f64();
        metrics.add_labelled("step_apply_duration_seconds_total", help, &[("step", step)], seconds);
    }
}

fn add_host_metrics(metrics: &mut MetricFamilies, report: &HealthReport) {
    let age = observed_value(report, HealthCheckName::RegistryEntry);
    metrics.add("registry_age_seconds", "Time since the last successful read of the registry", age);
    let latency = observed_value(report, HealthCheckName::ShareMounted).map(|ms| ms / 1e3);
    metrics.add("share_latency_seconds", "Duration of the last probe of the share", latency);

    let needs_reboot = report.boot.as_ref().map(|boot| f64::from(boot.reboot_required));
    metrics.add(
        "reboot_required",
        "1 if an update of the operating system needs a reboot, otherwise 0",
        needs_reboot,
    );

    let rules = observed_value(report, HealthCheckName::FirewallRules);
    metrics.add("firewall_rules", "Active firewall rules managed by the agent", rules);

    let not_after: Option<Timestamp> =
        report.certificate.as_ref().and_then(|certificate| certificate.not_after.parse().ok());
    let help = "Expiry of this node's TLS certificate, as a Unix timestamp";
    metrics.add("certificate_expiry_timestamp_seconds", help, not_after.map(Timestamp::as_second));
}

fn observed_value(report: &HealthReport, check: HealthCheckName) -> Option<f64> {
    report.checks[check].observed_value.as_f64()
}
