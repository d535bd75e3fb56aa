//! Probe results of healthy and failing nodes, for tests.

use forest_basics::id::NodeId;
use forest_basics::reason::HealthStatus::{self, Fail, Warn};
use forest_basics::reason::Reason;
use forest_core::health::HealthCheckName::{self, EngineProcess, NatsJetstream, NatsServer};
use forest_core::health::{AcmeCertificateReport, AcmeFailure, AcmeReport, HealthReport};
use forest_core::nats::monitor::Varz;
use jiff::Timestamp;
use serde_json::json;

use super::{FetchedAgentHealthReport, NodeProbeAddress, NodeProbeError, NodeProbeResult};

pub(crate) const NOW: &str = "2026-11-22T20:16:55Z";

pub(crate) fn node(n: u8) -> NodeId {
    format!("grove-node-{n}").parse().unwrap()
}

/// Returns the probe result of a healthy node in a forest of three.
pub(crate) fn healthy_probe(n: u8) -> NodeProbeResult {
    let check = |name: HealthCheckName| {
        let check = json!({"status": "pass", "time": NOW, "observedValue": 3, "observedUnit": name.unit(), "output": "ok"});
        (name.as_str().to_owned(), json!([check]))
    };
    let checks: serde_json::Map<_, _> = HealthCheckName::ALL.into_iter().map(check).collect();
    let body = json!({
        "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": node(n), "forest_id": "grove",
        "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
        "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
        "node_id": node(n), "address": null, "uptime_seconds": 1, "step": "ready",
        "engine": {"kind": "nats-server", "version": "2.15.1", "pid": null, "restarts": 0, "last_exit": null, "log_tail": []},
        "checks": checks,
    });
    let report = serde_json::from_value(body.clone()).unwrap();
    let target = NodeProbeAddress::with_default_ports(node(n), [127, 1, 1, n].into());
    NodeProbeResult {
        target,
        health: Ok(FetchedAgentHealthReport { report, body }),
        varz: Ok(Varz::default()),
    }
}

/// Returns the report of an automatic certificate for `identifiers` that never expires.
pub(crate) fn acme_report(identifiers: &[&str]) -> AcmeReport {
    let certificate = AcmeCertificateReport {
        matches_settings: true,
        not_before: Timestamp::UNIX_EPOCH,
        not_after: Timestamp::MAX,
    };
    AcmeReport {
        settings_digest: String::new(),
        identifiers: identifiers.iter().map(|identifier| (*identifier).to_owned()).collect(),
        certificate: Some(certificate),
        failure: None,
        next_attempt_at: Timestamp::MAX,
    }
}

/// Returns the report of a node whose first order has failed at `time`, and is never repeated.
pub(crate) fn failed_acme_report(reason: Reason, time: Timestamp) -> AcmeReport {
    let failure = AcmeFailure {
        reason: reason.into(),
        message: "the CA says no".to_owned(),
        since: time,
        last_at: time,
    };
    AcmeReport { certificate: None, failure: Some(failure), ..acme_report(&[]) }
}

pub(crate) fn report_mut(probe: &mut NodeProbeResult) -> &mut HealthReport {
    &mut probe.health.as_mut().unwrap().report
}

pub(crate) fn set_check(
    probe: &mut NodeProbeResult,
    name: HealthCheckName,
    status: HealthStatus,
    reason: Reason,
) {
    let check = &mut report_mut(probe).checks[name];
    check.status = status;
    check.reason = Some(reason.into());
    check.cause = Some("something is wrong".to_owned());
    check.output = format!("something is wrong; {}", reason.remedy().replace("FOREST", "grove"));
    let report = report_mut(probe);
    report.status = report.checks.overall_status();
}

/// Simulates the loss of a node's machine, which its peers notice.
pub(crate) fn kill_node(probes: &mut [NodeProbeResult], n: usize) {
    probes[n].health = Err(NodeProbeError::refused());
    probes[n].varz = Err(NodeProbeError::refused());
    mark_unreachable_on_peers(probes, n);
}

/// Simulates an engine that is down for `reason`, which its peers notice.
pub(crate) fn fail_engine(probes: &mut [NodeProbeResult], n: usize, reason: Reason) {
    set_check(&mut probes[n], EngineProcess, Fail, reason);
    set_check(&mut probes[n], NatsServer, Fail, Reason::NatsUnreachable);
    set_check(&mut probes[n], NatsJetstream, Warn, Reason::JetstreamApiUnreachable);
    mark_unreachable_on_peers(probes, n);
}

pub(crate) fn mark_unreachable_on_peers(probes: &mut [NodeProbeResult], n: usize) {
    let down_node = probes[n].target.node.to_string();
    let others = probes.iter_mut().filter(|probe| probe.target.node.as_str() != down_node);
    for probe in others.filter(|probe| probe.health.is_ok()) {
        set_check(probe, HealthCheckName::PeersReachable, Warn, Reason::PeerUnreachable);
        let peer = json!({"node_id": down_node, "address": null, "tcp": false, "route": false, "unreachable_seconds": 40});
        let peers = report_mut(probe).checks[HealthCheckName::PeersReachable].peers.get_or_insert_default();
        peers.push(serde_json::from_value(peer).unwrap());
        set_check(probe, NatsJetstream, Warn, Reason::MemberNotCurrent);
        report_mut(probe).checks[NatsJetstream].not_current = vec![down_node.clone()];
    }
}
