//! Builds the health report from a status at request time. It performs no I/O, so a response never blocks.

use std::net::IpAddr;
use std::time::Instant;

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::fault::Fault;
use forest_basics::reason::{HealthStatus, Reason, ReceivedReasonCode};
use forest_basics::time::rfc3339;
use forest_core::diagnosis::suggested_command::fill_placeholder;
use forest_core::health::{
    EngineCrashReport, EngineProcessStatusReport, HealthCheckName, HealthChecks, HealthReport,
    InformationalHealthNotice, NimsforestRole, OtherWarning, PeerConnectivityReport,
    ReportedHealthCheckResult, RunningBinaries, TunnelState,
};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::client_certificate;
use crate::node::{AcceptedDocument, HealthCheckMeasurement, MAX_PROBE_DURATION, NodeStatus};

/// Remaining validity below which a certificate is reported as expiring. Renewal is due a month before expiry, so by
/// this point it has failed. For a lifetime shorter than the usual three months, the threshold is a sixth of the
/// lifetime.
const CERTIFICATE_EXPIRY_THRESHOLD: SignedDuration = SignedDuration::from_hours(14 * 24);

/// Number of poll intervals after which a check result is stale, in addition to the time that the check itself may
/// take.
const STALE_INTERVALS_THRESHOLD: u32 = 3;

/// Trust level of an HTTP caller of the health endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpCallerTrustLevel {
    /// The caller is this host, a peer or an operator, and sees the full health report.
    Trusted,
    /// Any other caller. It sees no versions, log lines, pids, paths or hosts, and only the names of the nodes.
    Untrusted,
}

impl HttpCallerTrustLevel {
    /// Classifies the caller's `ip` as trusted or untrusted, using the node's own address and the peers in `node_status`.
    #[must_use]
    pub fn for_address(ip: IpAddr, node_status: &NodeStatus) -> Self {
        let ip = ip.to_canonical();
        let is_own_address = node_status.network.address().is_some_and(|address| address.ip() == ip);
        let trusted = is_own_address || ip.is_loopback() || node_status.cluster.peer_ips.contains(&ip);
        if trusted { Self::Trusted } else { Self::Untrusted }
    }
}

/// Returns the unredacted health report at the current time.
#[must_use]
pub fn full_report(node_status: &NodeStatus) -> HealthReport {
    build_report(node_status, HttpCallerTrustLevel::Trusted, Instant::now(), Timestamp::now())
}

/// Returns the `/health` body for a caller with the given `trust`. `now` and `wall_clock` are the same instant.
#[must_use]
pub fn build_report(
    node_status: &NodeStatus,
    trust: HttpCallerTrustLevel,
    now: Instant,
    wall_clock: Timestamp,
) -> HealthReport {
    let checks = build_checks(node_status, trust, now, wall_clock);
    let client_listen = node_status.agent.client_listen;
    let background = node_status.background.borrow().clone();
    let cluster = &node_status.cluster;
    let is_active = node_status.role == NimsforestRole::Active;

    let report = HealthReport {
        status: checks.overall_status(),
        version: "1".to_owned(),
        release_id: Some(env!("CARGO_PKG_VERSION").to_owned()),
        service_id: node_status.agent.node.to_string(),
        forest_id: node_status.agent.forest.clone(),
        node_id: node_status.agent.node.clone(),
        address: node_status.network.address().map(|address| address.to_string()),
        uptime_seconds: now.saturating_duration_since(node_status.agent.started_at).as_secs(),
        step: node_status.step.clone(),
        engine: build_engine_report(node_status, wall_clock),
        role: node_status.role,
        nimsforest_start: if is_active { cluster.nimsforest_start.clone() } else { None },
        nimsforest_events: cluster.nimsforest_events.clone(),
        oldest_held_message_seconds: cluster
            .oldest_open_event
            .map(|stored_at| wall_clock.duration_since(stored_at).as_secs().try_into().unwrap_or(0)),
        load: node_status.engine.load,
        cpu_history: node_status.engine.cpu_history.peaks(),
        applied_document: cluster.applied_document.clone(),
        signed_document: cluster.signed_document.as_ref().map(|accepted| accepted.content().version()),
        stored_document: cluster.signed_document.as_ref().and_then(AcceptedDocument::stored_summary),
        admission: cluster.signed_document.as_ref().map(AcceptedDocument::admission_policy),
        server_config: cluster.server_config,
        gate: node_status.gate.borrow().as_ref().map(|record| record.state()),
        binaries: build_binaries(node_status),
        routes_encrypted: node_status.engine.properties.secures_routes
            || node_status.network.tunnel_state() == Some(TunnelState::Active),
        tunnel: node_status.network.tunnel.as_ref().and_then(|tunnel| tunnel.report.clone()),
        leader: cluster.leader.clone(),
        founder: cluster.is_founder,
        witness: cluster.runs_witness,
        jetstream: cluster.jetstream.as_deref().cloned(),
        backup: background.backup.map(|status| status.report(wall_clock)),
        verification: background.verification,
        notifications: background.notifications,
        boot: node_status.boot.clone(),
        certificate: node_status.network.certificate.clone(),
        remote_client_port: if client_listen.ip().is_loopback() { None } else { Some(client_listen.port()) },
        unknown_firewall: node_status.network.unknown_firewall.clone(),
        local_users: node_status.network.local_users.clone(),
        ingress: node_status.network.ingress_endpoint.clone(),
        private_port: node_status.network.private_port.clone(),
        users_with_denied_inbox: cluster.users_with_denied_inbox.clone(),
        overridden_limits: node_status.agent.overridden_limits.clone(),
        tls_ports_digest: node_status.network.tls_ports_digest.clone(),
        acme: background.acme,
        notes: build_notes(node_status),
        checks,
    };

    match trust {
        HttpCallerTrustLevel::Trusted => report,
        HttpCallerTrustLevel::Untrusted => strip_private_fields(report),
    }
}

fn build_binaries(node_status: &NodeStatus) -> RunningBinaries {
    let digests = *node_status.binaries.borrow();
    let engine = if node_status.engine.pid.is_none() {
        digests.installed_engine
    } else if digests.engine_pid == node_status.engine.pid {
        digests.running_engine
    } else {
        None
    };
    RunningBinaries {
        agent: digests.agent.map(String::from),
        engine: engine.map(String::from),
        standby: digests.running_standby.map(String::from),
    }
}

/// Only a hand-made forest gets this note. In any other, plain routes are a problem that the diagnosis reports.
fn build_notes(node_status: &NodeStatus) -> Vec<InformationalHealthNotice> {
    let is_hand_made = node_status.cluster.signed_document.as_ref().is_none_or(AcceptedDocument::is_open);
    let is_plain = node_status.network.tunnel_state() == Some(TunnelState::Preparing);
    if !is_hand_made || !is_plain || node_status.cluster.peer_ips.is_empty() {
        return Vec::new();
    }
    let output = "the routes to other nodes are not encrypted".to_owned();
    vec![InformationalHealthNotice { reason: Reason::RoutesUnencrypted.into(), output }]
}

/// Redacts another node's full health report for a caller. An untrusted caller gets the generic description of each
/// reason code, because only the originating node knows which parts of its messages are public.
#[must_use]
pub fn redact_peer_report(report: HealthReport, trust: HttpCallerTrustLevel) -> HealthReport {
    if trust == HttpCallerTrustLevel::Trusted {
        return report;
    }
    let mut report = strip_private_fields(report);
    for check in report.checks.iter_mut() {
        let reason = check.reason.as_ref().and_then(ReceivedReasonCode::known);
        check.output = reason.map_or("", Reason::meaning).trim().to_owned();
        check.cause = None;
    }
    report
}

/// Removes versions, log lines, pids, users, stream names and addresses from a health report. The node's own address is
/// removed too, because it may be a private one that the caller did not use.
///
/// Every field that is not cleared here is public, so a new field with such data must be added.
fn strip_private_fields(mut report: HealthReport) -> HealthReport {
    // Specific advice may contain a path.
    for check in report.checks.iter_mut() {
        check.remedy = None;
        for warning in &mut check.other_warnings {
            warning.reason.known().map_or("", Reason::meaning).trim().clone_into(&mut warning.cause);
            warning.remedy = None;
        }
    }

    report.release_id = None;
    report.engine.version = None;
    // The digest of a published binary identifies its version.
    report.binaries = RunningBinaries::default();
    report.unknown_firewall = None;
    report.local_users = None;
    report.private_port = None;
    report.users_with_denied_inbox.clear();
    report.tunnel = None;
    report.verification = None;
    report.acme = None;
    report.notifications = None;
    report.boot = None;
    report.address = None;
    report.engine.log_tail.clear();
    report.engine.pid = None;
    if let Some(error) = report.nimsforest_start.as_mut().and_then(|start| start.error.as_mut()) {
        error.clear();
    }
    report.nimsforest_events = None;
    if let Some(error) = report.backup.as_mut().and_then(|backup| backup.last_error.as_mut()) {
        error.message.clear();
        error.next = None;
    }
    report.checks[HealthCheckName::EngineProcess].observed_value = Value::Null;
    if let Some(usage) = &mut report.jetstream {
        usage.largest_streams.clear();
    }
    let stream_health = report.jetstream.iter_mut().filter_map(|usage| usage.stream_health.as_mut());
    for problem in stream_health.flat_map(|health| &mut health.problems) {
        problem.withhold_names();
    }
    let peers = report.checks[HealthCheckName::PeersReachable].peers.iter_mut();
    for peer in peers.flatten() {
        peer.address = None;
    }
    report
}

fn build_crash_report(exit: &LastEngineExit, wall_clock: Timestamp) -> Option<EngineCrashReport> {
    let age = wall_clock.duration_since(exit.time.parse().ok()?);
    Some(EngineCrashReport { exit: exit.clone(), age_seconds: age.as_secs().try_into().unwrap_or(0) })
}

fn build_engine_report(node_status: &NodeStatus, wall_clock: Timestamp) -> EngineProcessStatusReport {
    let engine = &node_status.engine;
    let auxiliary_crashes = engine
        .auxiliary_crashes
        .iter()
        .filter_map(|(server, exit)| Some(((*server).to_owned(), build_crash_report(exit, wall_clock)?)));

    EngineProcessStatusReport {
        kind: engine.properties.name.to_owned(),
        version: engine.version.clone(),
        pid: engine.pid,
        restarts: engine.restarts,
        last_exit: engine.last_exit.clone(),
        last_crash: engine.last_crash.as_ref().and_then(|exit| build_crash_report(exit, wall_clock)),
        auxiliary_crashes: auxiliary_crashes.collect(),
        log_tail: engine.log_tail.to_vec(),
    }
}

fn build_checks(
    node_status: &NodeStatus,
    trust: HttpCallerTrustLevel,
    now: Instant,
    wall_clock: Timestamp,
) -> HealthChecks {
    let max_age = node_status.agent.poll_interval * STALE_INTERVALS_THRESHOLD + MAX_PROBE_DURATION;
    HealthChecks::new(|name| {
        let result = &node_status.checks[name];
        let age = result.checked_at.map(|at| now.saturating_duration_since(at));
        let time =
            age.and_then(|age| SignedDuration::try_from(age).ok()).map_or(wall_clock, |age| wall_clock - age);

        let output = match trust {
            HttpCallerTrustLevel::Untrusted => &result.public_output,
            HttpCallerTrustLevel::Trusted => &result.output,
        };
        let cause = result.fault.as_ref().map(|fault| match trust {
            HttpCallerTrustLevel::Untrusted => fault.public_message().to_owned(),
            HttpCallerTrustLevel::Trusted => fault.message.clone(),
        });

        let mut check = ReportedHealthCheckResult {
            status: result.status,
            time: rfc3339(time),
            observed_value: observed_to_json(result.observed_value, now),
            observed_unit: name.unit().to_owned(),
            output: output.clone(),
            reason: result.reason.map(Into::into),
            since: result.since,
            cause,
            remedy: result.fault.as_ref().and_then(|fault| fault.remedy_override.clone()),
            peers: result.peers.as_ref().map(|peers| peer_reports(peers, node_status, now)),
            not_current: result.not_current.clone(),
            other_warnings: result.other_warnings.iter().map(other_warning).collect(),
        };

        if check.status == HealthStatus::Pass
            && let Some(fault) = find_warning(name, node_status, trust, wall_clock)
        {
            check.status = HealthStatus::Warn;
            check.reason = Some(fault.reason.into());
            check.output = format!("{}; {}", fault.message, fault.remedy());
            check.remedy = fault.remedy_override;
            check.cause = Some(fault.message);
        }

        if let Some(age) = age.filter(|age| *age > max_age) {
            check.status =
                if name.is_fatal() { HealthStatus::Fail } else { check.status.max(HealthStatus::Warn) };
            check.reason = Some(Reason::Stale.into());
            check.cause = None;
            check.remedy = None;
            let previous_output = if output.is_empty() { "passed" } else { output };
            check.output =
                format!("last checked {} s ago; previous result: {previous_output}", age.as_secs());
        }

        let forest = node_status.agent.forest.as_str();
        check.output = fill_placeholder(&check.output, "FOREST", forest);
        check.cause = check.cause.map(|cause| fill_placeholder(&cause, "FOREST", forest));
        check
    })
}

fn other_warning(fault: &Fault) -> OtherWarning {
    OtherWarning {
        reason: fault.reason.into(),
        cause: fault.message.clone(),
        remedy: fault.remedy_override.clone(),
    }
}

/// Returns the fault with which the check `name` warns even if its probe has passed.
fn find_warning(
    name: HealthCheckName,
    node_status: &NodeStatus,
    trust: HttpCallerTrustLevel,
    wall_clock: Timestamp,
) -> Option<Fault> {
    match name {
        HealthCheckName::PeersReachable if let Some(days) = days_until_expiry(node_status, wall_clock) => {
            Some(Fault::new(
                Reason::CertificateExpiring,
                format!("this node's TLS certificate expires in {days} days"),
            ))
        }
        HealthCheckName::PeersReachable => client_certificate::find_warning(node_status, trust, wall_clock),
        HealthCheckName::NatsJetstream if let Some(store) = full_store(node_status) => {
            let message =
                format!("the {store} store has reached its limit, so the server refuses new messages");
            Some(Fault::new(Reason::StoreFull, message))
        }
        HealthCheckName::NatsJetstream => {
            let failure = node_status.gate.borrow().as_ref()?.failure.clone()?;
            let message = match trust {
                HttpCallerTrustLevel::Trusted => failure.message,
                HttpCallerTrustLevel::Untrusted => "a change has damaged replicas on this node".to_owned(),
            };
            Some(Fault::new(Reason::GateFailed, message))
        }
        _ => None,
    }
}

/// Returns the name of a store of this node that has reached its limit.
fn full_store(node_status: &NodeStatus) -> Option<&'static str> {
    let stores = node_status.cluster.jetstream.as_ref()?.stores();
    stores.into_iter().find(|(_, usage)| usage.is_full()).map(|(name, _)| name)
}

/// Returns the certificate's remaining validity in days, if it is about to expire.
fn days_until_expiry(node_status: &NodeStatus, wall_clock: Timestamp) -> Option<i64> {
    let not_after: Timestamp = node_status.network.certificate.as_ref()?.not_after.parse().ok()?;
    let remaining = not_after.duration_since(wall_clock);
    let sixth = SignedDuration::try_from(node_status.agent.certificate_lifetime / 6)
        .unwrap_or(CERTIFICATE_EXPIRY_THRESHOLD);
    if remaining >= CERTIFICATE_EXPIRY_THRESHOLD.min(sixth) {
        return None;
    }
    Some(remaining.as_hours() / 24)
}

fn observed_to_json(observed: HealthCheckMeasurement, now: Instant) -> Value {
    match observed {
        HealthCheckMeasurement::Absent => Value::Null,
        HealthCheckMeasurement::Count(count) => count.into(),
        HealthCheckMeasurement::Millis(ms) => round_to_thousandths(ms).into(),
        HealthCheckMeasurement::Since(at) => now.saturating_duration_since(at).as_secs().into(),
    }
}

fn round_to_thousandths(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

fn peer_reports(
    peers: &[crate::node::PeerReachabilityResult],
    node_status: &NodeStatus,
    now: Instant,
) -> Vec<PeerConnectivityReport> {
    let seconds_since = |since: &Instant| now.saturating_duration_since(*since).as_secs();
    peers
        .iter()
        .map(|peer| PeerConnectivityReport {
            node_id: peer.node.clone(),
            address: Some(peer.address.clone()),
            tcp: peer.reachable,
            route: peer.has_route,
            silent: peer.is_silent(),
            rtt_ms: peer.rtt.map(|rtt| round_to_thousandths(rtt.as_secs_f64() * 1000.0)),
            unreachable_seconds: node_status.cluster.unreachable_since.get(&peer.node).map(seconds_since),
            max_packet_bytes: peer.max_packet_bytes,
            error: peer.error.clone(),
        })
        .collect()
}

#[cfg(test)]
#[path = "report_tests.rs"]
pub(super) mod tests;
