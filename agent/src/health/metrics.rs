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
    registry.register("node", "Which node this is, and what it runs", Info::new(identity));
    let uptime = Some(whole(report.uptime_seconds));
    seconds(registry, "uptime", "How long the agent has been running", uptime);
    let roles = Family::<Playing, Gauge>::default();
    for role in [Role::Active, Role::Standby, Role::None] {
        roles.get_or_create(&Playing { role: role.as_str() }).set(i64::from(role == report.role));
    }
    registry.register("role", "1: what this node is to NimsForest", roles);
    let status = Some(level(report.status));
    gauge(registry, "health_status", "The node's verdict: 0 pass, 1 warn, 2 fail", status);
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
    registry.register("check_status", "A check of /health: 0 pass, 1 warn, 2 fail", statuses);
    registry.register("check_reason", "1: why a check does not pass, as a stable reason code", reasons);
}

fn of_engine(registry: &mut Registry, report: &HealthReport, up: bool) {
    let engine = &report.engine;
    let up = Some(f64::from(u8::from(up)));
    gauge(registry, "engine_up", "1 while the engine's process lives, else 0", up);
    gauge(registry, "engine_pid", "The engine's process id, while it lives", engine.pid.map(f64::from));
    let restarts: Counter = Counter::default();
    restarts.inc_by(engine.restarts);
    let help = "Starts of the engine after the first, since the agent began";
    registry.register("engine_restarts", help, restarts);
    let Load { cpu_percent, mem_mb, connections } = report.load;
    gauge(registry, "engine_cpu_percent", "The engine's load, in percent of one core", cpu_percent);
    let bytes = mem_mb.map(|megabytes| megabytes * 1_048_576.0);
    gauge(registry, "engine_memory_bytes", "The engine's resident memory", bytes);
    gauge(registry, "engine_connections", "Clients that are connected to the engine", connections.map(whole));
    let rtt = observed(report, CheckName::NatsServer).map(|ms| ms / 1e3);
    seconds(registry, "nats_rtt", "A client's round trip through the local engine", rtt);
}

fn of_jetstream(registry: &mut Registry, report: &HealthReport) {
    let help = "Members of JetStream's meta group, the witness among them";
    gauge(registry, "jetstream_meta_members", help, observed(report, CheckName::NatsJetstream));
    let leads = report.leader.as_ref().map(|leader| f64::from(u8::from(*leader == report.node_id)));
    gauge(registry, "jetstream_meta_leader", "1 where this node leads the meta group, else 0", leads);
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
        ("storage_bytes", "Bytes of streams in files", storage_bytes),
        ("storage_limit_bytes", "How many bytes of streams there may be in files", storage_limit_bytes),
        ("memory_bytes", "Bytes of streams in memory", memory_bytes),
        ("streams", "Streams with a copy on this node", streams),
        ("consumers", "Consumers of those streams", consumers),
        ("messages", "Messages in those streams", messages),
        (
            "leaderless_streams",
            "Those of the streams that nobody leads: they take nothing in",
            &held.leaderless,
        ),
        ("copies_behind", "Copies elsewhere, of streams led here, that have not all of them", &held.behind),
    ] {
        gauge(registry, &format!("jetstream_{name}"), help, Some(whole(*value)));
    }
}

fn of_peers(registry: &mut Registry, report: &HealthReport) {
    let peers = report.checks[CheckName::PeersReachable].peers.as_deref();
    #[expect(clippy::cast_precision_loss, reason = "a number of nodes")]
    let known = peers.map(|peers| peers.len() as f64);
    gauge(registry, "peers_known", "Other nodes of the forest, by the registry", known);
    let reachable = observed(report, CheckName::PeersReachable);
    gauge(registry, "peers_reachable", "Those of them whose cluster port answers", reachable);
    let (routes, latencies) = (Family::<OfPeer, Gauge>::default(), Family::<OfPeer, Decimal>::default());
    for PeerReport { node_id, route, rtt_ms, .. } in peers.unwrap_or_default() {
        let peer = OfPeer { peer: node_id.clone() };
        routes.get_or_create(&peer).set(i64::from(*route));
        if let Some(rtt) = rtt_ms {
            latencies.get_or_create(&peer).set(rtt / 1e3);
        }
    }
    registry.register("peer_route", "1 where a route to this node stands, else 0", routes);
    let help = "How long a sign takes on that route, there and back";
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
        "How often the agent had something to put right, by the step that it was about, and what came of it";
    registry.register("acts", help, ended);
    let help = "How long that took, with what it waited for: at the registry, other writers";
    registry.register_with_unit("acts_duration", help, Unit::Seconds, took);
}

fn of_surroundings(registry: &mut Registry, report: &HealthReport) {
    let age = observed(report, CheckName::RegistryEntry);
    seconds(registry, "registry_age", "How long ago the registry was last read well", age);
    let latency = observed(report, CheckName::ShareMounted).map(|ms| ms / 1e3);
    seconds(registry, "share_latency", "How long the share took to answer", latency);
    let rules = observed(report, CheckName::FirewallRules);
    gauge(registry, "firewall_rules", "Firewall rules of ours that stand", rules);
    let until: Option<Timestamp> = report.certificate.as_ref().and_then(|it| it.until.parse().ok());
    let help = "When the certificate ends by which the others know this node, since 1970";
    #[expect(clippy::cast_precision_loss, reason = "seconds: none comes near 2^53")]
    seconds(registry, "certificate_end_timestamp", help, until.map(|until| until.as_second() as f64));
    let stage = report.rotation.map(|progress| f64::from(progress.stage as u8));
    let help = "How far the last replacement of credentials is here: 0 offered, 1 accepted, 2 done";
    gauge(registry, "rotation_stage", help, stage);
}

fn observed(report: &HealthReport, check: CheckName) -> Option<f64> {
    report.checks[check].observed_value.as_f64()
}

fn level(status: Status) -> f64 {
    f64::from(status as u8)
}

#[expect(clippy::cast_precision_loss, reason = "seconds and connections: none comes near 2^53")]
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
