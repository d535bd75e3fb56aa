//! `/metrics`: renders the health report in the OpenMetrics text format for Prometheus. A value that was not measured
//! has no sample.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::AtomicU64;

use forest_core::health::{CheckName, HealthReport, JetStreamReport, Load, PeerReport, Role, Status};
use jiff::Timestamp;
use prometheus_client::encoding::{EncodeLabelSet, text::encode};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::node::Acts;

/// Media type of the OpenMetrics format.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Media type of the older Prometheus text format.
pub const PLAIN: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Prefix of every metric name.
const PREFIX: &str = "forest_agent";

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Identity {
    forest_id: String,
    node_id: String,
    version: String,
    engine_kind: String,
    engine_version: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Playing {
    role: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfCheck {
    check: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reasoned {
    check: &'static str,
    reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfPeer {
    peer: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfStep {
    step: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Ended {
    step: &'static str,
    outcome: &'static str,
}

/// Renders all metrics. `up` is whether the engine process is running.
pub fn metrics(report: &HealthReport, up: bool, acts: &Acts) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix(PREFIX);
    of_agent(&mut registry, report);
    of_checks(&mut registry, report);
    of_engine(&mut registry, report, up);
    of_jetstream(&mut registry, report);
    of_peers(&mut registry, report);
    of_acts(&mut registry, acts);
    of_surroundings(&mut registry, report);
    let mut text = String::new();
    encode(&mut text, &registry)?;
    Ok(text)
}

/// Converts OpenMetrics text to the older Prometheus text format. In that format a counter family has the name of its
/// samples, and there are no units or info metrics.
pub fn plain(text: &str) -> String {
    let types: HashMap<&str, &str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    let heading = |line: &str| {
        let (head, rest) = line.strip_prefix("# ")?.split_once(' ')?;
        let (name, said) = rest.split_once(' ')?;
        let ending = match types.get(name) {
            Some(&"counter") => "_total",
            Some(&"info") => "_info",
            _ => "",
        };
        let said = if (head, said) == ("TYPE", "info") { "gauge" } else { said };
        (head != "UNIT").then(|| format!("# {head} {name}{ending} {said}\n"))
    };
    let lines = text.lines().filter_map(|line| match line.starts_with('#') {
        true => heading(line),
        false => Some(format!("{line}\n")),
    });
    lines.collect()
}

fn of_agent(registry: &mut Registry, report: &HealthReport) {
    let identity = Identity {
        forest_id: report.forest_id.clone(),
        node_id: report.node_id.clone(),
        version: report.release_id.clone(),
        engine_kind: report.engine.kind.clone(),
        engine_version: report.engine.version.clone().unwrap_or_default(),
    };
    registry.register("node", "Forest, node id, agent version and engine of this node", Info::new(identity));
    let uptime = Some(whole(report.uptime_seconds));
    seconds(registry, "uptime", "Time since the agent started", uptime);
    let roles = Family::<Playing, Gauge>::default();
    for role in [Role::Active, Role::Standby, Role::None] {
        roles.get_or_create(&Playing { role: role.as_str() }).set(i64::from(role == report.role));
    }
    registry.register("role", "1 for this node's current NimsForest role, 0 for the other roles", roles);
    let status = Some(level(report.status));
    gauge(registry, "health_status", "Overall health of this node: 0 pass, 1 warn, 2 fail", status);
}

fn of_checks(registry: &mut Registry, report: &HealthReport) {
    let (statuses, reasons) = (Family::<OfCheck, Gauge>::default(), Family::<Reasoned, Gauge>::default());
    for (name, found) in report.checks.iter() {
        let check = name.as_str();
        statuses.get_or_create(&OfCheck { check }).set(i64::from(found.status as u8));
        if let Some(reason) = &found.reason {
            reasons.get_or_create(&Reasoned { check, reason: reason.to_string() }).set(1);
        }
    }
    registry.register("check_status", "Status of each /health check: 0 pass, 1 warn, 2 fail", statuses);
    registry.register("check_reason", "1 for each check that does not pass, labelled with its reason code", reasons);
}

fn of_engine(registry: &mut Registry, report: &HealthReport, up: bool) {
    let engine = &report.engine;
    let up = Some(f64::from(u8::from(up)));
    gauge(registry, "engine_up", "1 if the engine process is running, otherwise 0", up);
    gauge(registry, "engine_pid", "Process id of the running engine", engine.pid.map(f64::from));
    let restarts: Counter = Counter::default();
    restarts.inc_by(engine.restarts);
    let help = "Engine restarts since the agent started";
    registry.register("engine_restarts", help, restarts);
    let Load { cpu_percent, mem_mb, connections } = report.load;
    gauge(registry, "engine_cpu_percent", "CPU usage of the engine, in percent of one core", cpu_percent);
    let bytes = mem_mb.map(|megabytes| megabytes * 1_048_576.0);
    gauge(registry, "engine_memory_bytes", "Resident memory of the engine", bytes);
    gauge(registry, "engine_connections", "Client connections to the engine", connections.map(whole));
    let rtt = observed(report, CheckName::NatsServer).map(|ms| ms / 1e3);
    seconds(registry, "nats_rtt", "Client round-trip time to the local NATS server", rtt);
}

fn of_jetstream(registry: &mut Registry, report: &HealthReport) {
    let help = "Members of the JetStream meta group, including the witness";
    gauge(registry, "jetstream_meta_members", help, observed(report, CheckName::NatsJetstream));
    let leads = report.leader.as_ref().map(|leader| f64::from(u8::from(*leader == report.node_id)));
    gauge(registry, "jetstream_meta_leader", "1 if this node is the meta leader, otherwise 0", leads);
    let Some(held) = &report.jetstream else { return };
    let JetStreamReport {
        storage_bytes,
        storage_limit_bytes,
        memory_bytes,
        streams,
        consumers,
        messages,
        ..
    } = held;
    for (name, help, value) in [
        ("storage_bytes", "JetStream file storage in use", storage_bytes),
        ("storage_limit_bytes", "JetStream file storage limit", storage_limit_bytes),
        ("memory_bytes", "JetStream memory storage in use", memory_bytes),
        ("streams", "Streams with a replica on this node", streams),
        ("consumers", "Consumers of the streams on this node", consumers),
        ("messages", "Messages in the streams on this node", messages),
        (
            "leaderless_streams",
            "Streams on this node that have no leader and cannot accept messages",
            &held.leaderless,
        ),
        ("replicas_behind", "Lagging replicas of the streams that this node leads", &held.behind),
    ] {
        gauge(registry, &format!("jetstream_{name}"), help, Some(whole(*value)));
    }
}

fn of_peers(registry: &mut Registry, report: &HealthReport) {
    let peers = report.checks[CheckName::PeersReachable].peers.as_deref();
    #[expect(clippy::cast_precision_loss, reason = "the node count is small")]
    let known = peers.map(|peers| peers.len() as f64);
    gauge(registry, "peers_known", "Other nodes of the forest that are listed in the registry", known);
    let reachable = observed(report, CheckName::PeersReachable);
    gauge(registry, "peers_reachable", "Peers whose cluster port accepts connections", reachable);
    let (routes, latencies) = (Family::<OfPeer, Gauge>::default(), Family::<OfPeer, Decimal>::default());
    for PeerReport { node_id, route, rtt_ms, .. } in peers.unwrap_or_default() {
        let peer = OfPeer { peer: node_id.clone() };
        routes.get_or_create(&peer).set(i64::from(*route));
        if let Some(rtt) = rtt_ms {
            latencies.get_or_create(&peer).set(rtt / 1e3);
        }
    }
    registry.register("peer_route", "1 if a route to the peer is connected, otherwise 0", routes);
    let help = "Round-trip time of the route to the peer";
    registry.register_with_unit("peer_rtt", help, Unit::Seconds, latencies);
}

fn of_acts(registry: &mut Registry, acts: &Acts) {
    let (ended, took) =
        (Family::<Ended, Counter>::default(), Family::<OfStep, Counter<f64, AtomicU64>>::default());
    for (step, tally) in acts.iter() {
        ended.get_or_create(&Ended { step, outcome: "done" }).inc_by(tally.done);
        ended.get_or_create(&Ended { step, outcome: "failed" }).inc_by(tally.failed);
        took.get_or_create(&OfStep { step }).inc_by(tally.took.as_secs_f64());
    }
    let help =
        "Times that the reconciler applied a step, by step and outcome";
    registry.register("step_applies", help, ended);
    let help = "Time spent applying each step, including waits such as for the registry lease";
    registry.register_with_unit("step_apply_duration", help, Unit::Seconds, took);
}

fn of_surroundings(registry: &mut Registry, report: &HealthReport) {
    let age = observed(report, CheckName::RegistryEntry);
    seconds(registry, "registry_age", "Time since the last successful read of the registry", age);
    let latency = observed(report, CheckName::ShareMounted).map(|ms| ms / 1e3);
    seconds(registry, "share_latency", "Duration of the last probe of the share", latency);
    let rules = observed(report, CheckName::FirewallRules);
    gauge(registry, "firewall_rules", "Active firewall rules managed by the agent", rules);
    let until: Option<Timestamp> = report.certificate.as_ref().and_then(|it| it.until.parse().ok());
    let help = "Expiry of this node's TLS certificate, as a Unix timestamp";
    #[expect(clippy::cast_precision_loss, reason = "a Unix timestamp is far below 2^53")]
    seconds(registry, "certificate_expiry_timestamp", help, until.map(|until| until.as_second() as f64));
    let stage = report.rotation.map(|progress| f64::from(progress.stage as u8));
    let help = "Stage of the latest credential rotation on this node: 0 offered, 1 accepted, 2 done";
    gauge(registry, "rotation_stage", help, stage);
}

fn observed(report: &HealthReport, check: CheckName) -> Option<f64> {
    report.checks[check].observed_value.as_f64()
}

fn level(status: Status) -> f64 {
    f64::from(status as u8)
}

#[expect(clippy::cast_precision_loss, reason = "these counts are far below 2^53")]
fn whole(value: u64) -> f64 {
    value as f64
}

type Decimal = Gauge<f64, AtomicU64>;

fn sample(value: f64) -> Decimal {
    let gauge = Gauge::default();
    gauge.set(value);
    gauge
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: Option<f64>) {
    if let Some(value) = value {
        registry.register(name, help, sample(value));
    }
}

fn seconds(registry: &mut Registry, name: &str, help: &str, value: Option<f64>) {
    if let Some(value) = value {
        registry.register_with_unit(name, help, Unit::Seconds, sample(value));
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
        let older = "# HELP a_restarts_total Times.\n# TYPE a_restarts_total counter\na_restarts_total 3\n\
                     # HELP a_rtt_seconds Long.\n# TYPE a_rtt_seconds gauge\na_rtt_seconds 0.1\n# HELP a_node_info info\n\
                     # TYPE a_node_info gauge\na_node_info{id=\"x\"} 1\n";
        assert_eq!(plain(text), older);
    }
}
