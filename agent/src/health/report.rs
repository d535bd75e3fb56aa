//! Builds the health report from a snapshot at request time. It performs no I/O, so a response never blocks.

use std::net::IpAddr;
use std::time::Instant;

use forest_core::health::{Check, CheckName, Checks, EngineReport, HealthReport, Note, PeerReport, Status};
use forest_core::reason::{Reason, ReasonCode};
use forest_core::time::rfc3339;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::node::{LONGEST_LOOK, Observed, Snapshot};
use crate::settings::EngineKind;

/// Remaining validity below which a certificate is reported as expiring. Renewal is due a month before expiry, so by
/// this point it has failed. For a lifetime shorter than the usual three months, the threshold is a sixth of the
/// lifetime.
const EXPIRING: SignedDuration = SignedDuration::from_hours(14 * 24);

/// Number of poll intervals after which a check result is stale, in addition to the time that the check itself may
/// take.
const STALE_AFTER: u32 = 3;

/// Trust level of the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// This host or a peer, which sees the full report.
    Trusted,
    /// Any other caller. It sees no log lines, pids, paths or hosts, and only the names of other nodes.
    Stranger,
}

impl Audience {
    /// Classifies `ip` by the node's own address and the peers in `snapshot`.
    #[must_use]
    pub fn of(ip: IpAddr, snapshot: &Snapshot) -> Self {
        let ip = ip.to_canonical();
        let own = snapshot.address.is_some_and(|address| address.ip() == ip);
        let trusted = own || ip.is_loopback() || snapshot.peer_ips.contains(&ip);
        if trusted { Self::Trusted } else { Self::Stranger }
    }
}

/// Returns the `/health` body for a caller with the given `trust`. `now` and `wall_clock` are the same instant.
#[must_use]
pub fn report(snapshot: &Snapshot, audience: Audience, now: Instant, wall: Timestamp) -> HealthReport {
    let checks = checks(snapshot, audience, now, wall);
    let report = HealthReport {
        status: checks.verdict(),
        version: "1".to_owned(),
        release_id: env!("CARGO_PKG_VERSION").to_owned(),
        service_id: snapshot.node.to_string(),
        forest_id: snapshot.forest.to_string(),
        node_id: snapshot.node.to_string(),
        address: snapshot.address.map(|address| address.to_string()),
        uptime_seconds: now.saturating_duration_since(snapshot.started).as_secs(),
        step: snapshot.step.to_owned(),
        engine: engine(snapshot),
        role: snapshot.role,
        load: snapshot.engine.load,
        cpu_hour: snapshot.engine.hour.minutes(),
        rotation: snapshot.rotation,
        encrypts: snapshot.encrypted == Some(true),
        leader: snapshot.leader.clone(),
        founder: snapshot.founder,
        witness: snapshot.witness,
        jetstream: snapshot.jetstream.as_deref().cloned(),
        certificate: snapshot.certificate.clone(),
        outside: snapshot.outside.clone(),
        notes: notes(snapshot),
        checks,
    };
    match audience {
        Audience::Trusted => report,
        Audience::Stranger => bare(report),
    }
}

fn notes(snapshot: &Snapshot) -> Vec<Note> {
    if snapshot.peer_ips.is_empty() {
        return Vec::new();
    }
    let cause = if snapshot.engine.kind == EngineKind::Nimsforest.as_str() {
        "NimsForest supports neither TLS nor a route password, so only the firewall protects them"
    } else if snapshot.encrypted == Some(false) {
        "they require a password, but the forest has no CA for TLS"
    } else {
        return Vec::new();
    };
    let output = format!("the routes to other nodes are not encrypted; {cause}");
    vec![Note { reason: Reason::RoutesInClear.into(), output }]
}

/// Redacts another node's full report for a caller. An untrusted caller gets the generic description of each reason
/// code, because only the originating node knows which parts of its messages are public.
#[must_use]
pub fn passed_on(report: HealthReport, audience: Audience) -> HealthReport {
    if audience == Audience::Trusted {
        return report;
    }
    let mut report = bare(report);
    for check in report.checks.iter_mut() {
        let reason = check.reason.as_ref().and_then(ReasonCode::known);
        check.output = reason.map_or("", Reason::meaning).trim().to_owned();
    }
    report
}

/// Removes log lines, pids, stream names and the addresses of other nodes.
fn bare(mut report: HealthReport) -> HealthReport {
    report.engine.log_tail.clear();
    report.engine.pid = None;
    report.checks[CheckName::EngineProcess].observed_value = Value::Null;
    report.jetstream.iter_mut().for_each(|jetstream| jetstream.details.clear());
    let peers = report.checks[CheckName::PeersReachable].peers.iter_mut();
    peers.flatten().for_each(|peer| peer.address = None);
    report
}

fn engine(snapshot: &Snapshot) -> EngineReport {
    let engine = &snapshot.engine;
    EngineReport {
        kind: engine.kind.to_owned(),
        version: engine.version.clone(),
        pid: engine.pid,
        restarts: engine.restarts,
        last_exit: engine.last_exit.clone(),
        log_tail: engine.log_tail.to_vec(),
    }
}

fn checks(snapshot: &Snapshot, audience: Audience, now: Instant, wall: Timestamp) -> Checks {
    let limit = snapshot.interval * STALE_AFTER + LONGEST_LOOK;
    Checks::new(|name| {
        let finding = &snapshot.findings[name];
        let age = finding.at.map(|at| now.saturating_duration_since(at));
        let time = age.and_then(|age| SignedDuration::try_from(age).ok()).map_or(wall, |age| wall - age);
        let output = match audience {
            Audience::Stranger => &finding.public,
            Audience::Trusted => &finding.output,
        };
        let mut check = Check {
            status: finding.status,
            time: rfc3339(time),
            observed_value: value(finding.observed, now),
            observed_unit: name.unit().to_owned(),
            output: output.clone(),
            reason: finding.reason.map(Into::into),
            peers: finding.peers.as_ref().map(|peers| peer_reports(peers)),
            not_current: finding.not_current.clone(),
        };
        if name == CheckName::PeersReachable
            && check.status == Status::Pass
            && let Some(left) = expiring(snapshot, wall)
        {
            check.status = Status::Warn;
            check.reason = Some(Reason::CertificateExpiring.into());
            check.output = format!(
                "this node's TLS certificate expires in {left} days; {}",
                Reason::CertificateExpiring.remedy()
            );
        }
        if let Some(age) = age.filter(|age| *age > limit) {
            check.status = if name.is_fatal() { Status::Fail } else { check.status.max(Status::Warn) };
            check.reason = Some(Reason::Stale.into());
            let said = if output.is_empty() { "passed" } else { output };
            check.output = format!("last checked {} s ago; previous result: {said}", age.as_secs());
        }
        check
    })
}

/// Returns the certificate's remaining validity in days, if it is about to expire.
fn expiring(snapshot: &Snapshot, wall: Timestamp) -> Option<i64> {
    let until: Timestamp = snapshot.certificate.as_ref()?.until.parse().ok()?;
    let left = until.duration_since(wall);
    let sixth = SignedDuration::try_from(snapshot.certificate_lifetime / 6).unwrap_or(EXPIRING);
    (left < EXPIRING.min(sixth)).then(|| left.as_hours() / 24)
}

fn value(observed: Observed, now: Instant) -> Value {
    match observed {
        Observed::Nothing => Value::Null,
        Observed::Count(count) => count.into(),
        Observed::Millis(ms) => thousandths(ms).into(),
        Observed::Since(at) => now.saturating_duration_since(at).as_secs().into(),
    }
}

fn thousandths(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

fn peer_reports(peers: &[crate::node::Peer]) -> Vec<PeerReport> {
    peers
        .iter()
        .map(|peer| PeerReport {
            node_id: peer.node.clone(),
            address: Some(peer.address.clone()),
            tcp: peer.tcp,
            route: peer.route,
            rtt_ms: peer.rtt.map(|rtt| thousandths(rtt.as_secs_f64() * 1000.0)),
            error: peer.error.clone(),
        })
        .collect()
}

#[cfg(test)]
#[path = "report_tests.rs"]
pub(super) mod tests;
