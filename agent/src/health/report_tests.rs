use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_core::health::{AgentStep, CertificateReport};
use forest_core::keys::ca::{RootCa, SuppliedCertificate};
use forest_core::keys::{NodeKey, OperatorKey};
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ForestSpec;

use super::*;
use crate::health::report_cache::HealthReportCache;
use crate::node::{
    AgentEventLog, AgentInstanceInfo, CheckResults, ClusterStatus, EngineStatus, HealthCheckResult,
    NodeAddresses, ObservedNetwork, PeerReachabilityResult, ReconcileStatsByStep,
};
use crate::servers::engine::Engine;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::nimsforest::NimsforestEngine;

pub(crate) fn healthy_node_status(now: Instant) -> NodeStatus {
    let pass = |observed| HealthCheckResult::pass(observed, "fine", now);
    NodeStatus {
        agent: AgentInstanceInfo {
            forest: "grove".parse().unwrap(),
            node: "grove-node-1".parse().unwrap(),
            instance: "i".into(),
            started_at: now,
            poll_interval: Duration::from_secs(5),
            certificate_lifetime: forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL,
            overridden_limits: Vec::new(),
            client_listen: "127.0.0.1:4222".parse().unwrap(),
        },
        last_heartbeat: now,
        network: ObservedNetwork {
            addresses: Some(NodeAddresses {
                address: "fd00::2".parse().unwrap(),
                is_assigned: true,
                source_addresses: Arc::default(),
            }),
            ..ObservedNetwork::default()
        },
        step: AgentStep::Ready,
        binaries: tokio::sync::watch::channel(crate::node::BinaryDigests::default()).1,
        role: NimsforestRole::None,
        proxy_target: None,
        engine: EngineStatus {
            properties: NatsServerEngine.properties(),
            log_tail: Arc::from(vec!["listening on 10.0.0.7".to_owned()]),
            ..EngineStatus::default()
        },
        checks: CheckResults::new(|name| match name {
            HealthCheckName::EngineProcess => pass(HealthCheckMeasurement::Count(4711)),
            HealthCheckName::NatsServer => pass(HealthCheckMeasurement::Millis(0.512_345)),
            HealthCheckName::PeersReachable => HealthCheckResult {
                peers: Some(vec![PeerReachabilityResult {
                    node: "grove-node-2".to_owned(),
                    address: "fd00::3".to_owned(),
                    reachable: true,
                    has_route: true,
                    rtt: Some(Duration::from_micros(312)),
                    error: None,
                    unlisted_source: None,
                    clock_skew: None,
                    max_packet_bytes: None,
                    outage: None,
                }]),
                ..pass(HealthCheckMeasurement::Count(1))
            },
            HealthCheckName::RegistryEntry => pass(HealthCheckMeasurement::Since(now)),
            _ => pass(HealthCheckMeasurement::Absent),
        }),
        cluster: ClusterStatus {
            peer_ips: Arc::from(vec!["fd00::3".parse().unwrap()]),
            ..ClusterStatus::default()
        },
        gate: tokio::sync::watch::channel(None).1,
        boot: None,
        background: tokio::sync::watch::channel(crate::node::BackgroundStatus::default()).1,
        events: AgentEventLog::default(),
        step_stats: ReconcileStatsByStep::default(),
    }
}

fn wall_clock() -> Timestamp {
    "2026-11-22T20:16:55Z".parse().unwrap()
}

#[test]
fn health_report_passes_for_a_recent_status_of_a_healthy_node() {
    let now = Instant::now();
    let report = build_report(
        &healthy_node_status(now),
        HttpCallerTrustLevel::Trusted,
        now + Duration::from_secs(2),
        wall_clock(),
    );
    assert_eq!(report.status, HealthStatus::Pass);
    assert_eq!(report.checks[HealthCheckName::EngineProcess].observed_value, 4711);
    assert_eq!(report.checks[HealthCheckName::NatsServer].observed_value, 0.512);
    assert_eq!(report.checks[HealthCheckName::RegistryEntry].observed_value, 2);
    assert_eq!(report.checks[HealthCheckName::RegistryEntry].time, "2026-11-22T20:16:53Z");
    assert!(report.checks.iter().iter().all(|(_, check)| check.reason.is_none()));
}

#[test]
fn cached_health_response_is_reused_only_briefly_for_the_same_caller_trust_and_node_state() {
    let now = Instant::now();
    let cache = HealthReportCache::default();
    let first = Arc::new(healthy_node_status(now));
    let body_contains = |node_status, trust, text| {
        String::from_utf8_lossy(&cache.get_or_render(node_status, trust, now).1).contains(text)
    };
    assert!(body_contains(&first, HttpCallerTrustLevel::Trusted, "10.0.0.7"));
    assert!(!body_contains(&first, HttpCallerTrustLevel::Untrusted, "10.0.0.7"));
    let next = Arc::new(NodeStatus { step: AgentStep::Stopping, ..healthy_node_status(now) });
    assert!(body_contains(&next, HttpCallerTrustLevel::Trusted, "stopping"));
    assert_eq!(
        cache.get_or_render(&next, HttpCallerTrustLevel::Trusted, now + Duration::from_secs(60)).0,
        HealthStatus::Fail
    );
}

#[test]
fn outdated_health_check_results_warn_and_outdated_critical_ones_fail() {
    let now = Instant::now();
    let report_after = |seconds| {
        build_report(
            &healthy_node_status(now),
            HttpCallerTrustLevel::Trusted,
            now + Duration::from_secs(seconds),
            wall_clock(),
        )
    };
    let limit = 15 + MAX_PROBE_DURATION.as_secs();
    assert_eq!(report_after(limit).status, HealthStatus::Pass);
    let stale = report_after(limit + 1);
    assert_eq!(stale.status, HealthStatus::Fail);
    for (key, check) in stale.checks.iter() {
        assert!(check.has_reason(Reason::Stale), "{key}");
        assert_eq!(
            check.status,
            if key.is_fatal() { HealthStatus::Fail } else { HealthStatus::Warn },
            "{key}"
        );
    }
}

/// Returns a healthy status of a forest that has a TLS port and no user. Its supplied certificate is valid for 90 days,
/// of which `remaining_days` are left.
pub(crate) fn status_with_supplied_certificate(remaining_days: i64) -> NodeStatus {
    let not_after = Timestamp::now() + SignedDuration::from_hours(remaining_days * 24);
    let not_before = Some(not_after - SignedDuration::from_hours(90 * 24));
    let certificate =
        SuppliedCertificate { chain: String::new(), key: "key".into(), ca: None, not_before, not_after };

    status_with_spec("ports: { a: { port: 8081, tls_port: 443, from: [] } }", |document| {
        document.supplied_certificate = Some(certificate);
    })
}

/// Returns the status of a healthy node whose document has a spec with these `keys`, and the `edit`.
pub(crate) fn status_with_spec(keys: &str, edit: impl FnOnce(&mut ForestDocument)) -> NodeStatus {
    let settings = crate::host::state_file::tests::settings("/nowhere".as_ref());
    let operator = OperatorKey::generate().unwrap();
    let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
    let root = RootCa::generate(&spec.name, Timestamp::now()).unwrap();
    let mut document =
        ForestDocument::new(spec.name.clone(), "first".to_owned(), operator.public_key().clone(), root);
    document.set_spec(spec);
    edit(&mut document);

    let signed = document.sign(&operator).unwrap();
    let mut node_status = healthy_node_status(Instant::now());
    node_status.cluster.signed_document =
        Some(AcceptedDocument::new(&settings, NodeKey::generate().unwrap(), signed));
    node_status
}

#[test]
fn supplied_certificate_of_a_tls_port_warns_in_the_last_third_of_its_life() {
    let warns = |remaining_days| {
        let report = full_report(&status_with_supplied_certificate(remaining_days));
        report.checks[HealthCheckName::PeersReachable].reason.as_ref().and_then(ReceivedReasonCode::known)
    };
    let expected =
        [None, Some(Reason::SuppliedCertificateExpiring), Some(Reason::SuppliedCertificateExpired)];
    assert_eq!([31, 29, -1].map(warns), expected);
}

#[test]
fn certificate_warning_starts_14_days_before_expiry() {
    let now = Instant::now();
    let peers_check = |days: i64| {
        let not_after = (wall_clock() + SignedDuration::from_hours(days * 24 + 1)).to_string();
        let certificate =
            CertificateReport { fingerprint: "f".to_owned(), ca_fingerprint: "a".to_owned(), not_after };
        let mut node_status = healthy_node_status(now);
        node_status.network.certificate = Some(certificate);
        build_report(&node_status, HttpCallerTrustLevel::Trusted, now, wall_clock()).checks
            [HealthCheckName::PeersReachable]
            .clone()
    };
    assert_eq!(peers_check(14).status, HealthStatus::Pass);
    let expiring = peers_check(13);
    assert!(
        expiring.has_reason(Reason::CertificateExpiring) && expiring.output.contains("expires in 13 days"),
        "{expiring:?}"
    );
}

#[test]
fn health_report_hides_the_users_with_a_denied_inbox_from_untrusted_callers() {
    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    node_status.cluster.users_with_denied_inbox = vec!["shop".to_owned()];

    let counts = [HttpCallerTrustLevel::Trusted, HttpCallerTrustLevel::Untrusted]
        .map(|trust| build_report(&node_status, trust, now, wall_clock()).users_with_denied_inbox.len());

    assert_eq!(counts, [1, 0]);
}

#[test]
fn health_report_hides_log_lines_and_peer_addresses_from_untrusted_callers() {
    let now = Instant::now();
    let node_status = healthy_node_status(now);
    let visible_to = |ip: &str| {
        let report = build_report(
            &node_status,
            HttpCallerTrustLevel::for_address(ip.parse().unwrap(), &node_status),
            now,
            wall_clock(),
        );
        (
            report.engine.log_tail.len(),
            report.checks[HealthCheckName::PeersReachable].peers.as_ref().unwrap()[0].address.is_some(),
        )
    };
    assert_eq!(visible_to("127.3.2.1"), (1, true));
    assert_eq!(visible_to("::ffff:127.0.0.1"), (1, true));
    assert_eq!(visible_to("fd00::3"), (1, true));
    assert_eq!(visible_to("fd00::2"), (1, true), "the node itself");
    assert_eq!(visible_to("fd00::4"), (0, false));
    assert_eq!(visible_to("203.0.113.7"), (0, false));
}

#[test]
fn reports_for_untrusted_callers_contain_no_address_of_any_node() {
    let now = Instant::now();
    let report_for = |trust| build_report(&healthy_node_status(now), trust, now, wall_clock());
    let has_address = |report: &HealthReport| serde_json::to_string(report).unwrap().contains("fd00:");
    let full = report_for(HttpCallerTrustLevel::Trusted);
    assert!(has_address(&full));
    assert!(!has_address(&report_for(HttpCallerTrustLevel::Untrusted)));
    assert!(!has_address(&redact_peer_report(full, HttpCallerTrustLevel::Untrusted)));
}

#[test]
fn health_report_hides_paths_hosts_users_and_pids_from_untrusted_callers() {
    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    let secrets = ["4711", "u12345", "your-storagebox", "/mnt", "12.5 GB", "10.0.0.7"];
    node_status.engine.pid = Some(4711);
    let pass = |output: &str| HealthCheckResult::pass(HealthCheckMeasurement::Absent, output, now);
    node_status.checks[HealthCheckName::EngineProcess] = pass("nats-server is running (pid 4711)");
    node_status.checks[HealthCheckName::ShareMounted] =
        pass("//u12345.your-storagebox.de/backup is mounted at /mnt/forest");
    let fault = Fault::new(Reason::RegistryFull, "/mnt/forest is full: 12.5 GB of 12.5 GB");
    let fault = fault.with_remedy("delete something below /mnt/forest");
    node_status.checks[HealthCheckName::RegistryEntry] =
        HealthCheckResult::from_fault(HealthStatus::Warn, &fault, HealthCheckMeasurement::Absent, now);
    let fault = Fault::new(Reason::PeerUnreachable, "unreachable: grove-node-2").mark_public();
    node_status.checks[HealthCheckName::PeersReachable] =
        HealthCheckResult::from_fault(HealthStatus::Warn, &fault, HealthCheckMeasurement::Absent, now);
    let full_report = build_report(&node_status, HttpCallerTrustLevel::Trusted, now, wall_clock());
    let text = serde_json::to_string(&full_report).unwrap();
    assert!(secrets.iter().all(|secret| text.contains(secret)), "{text}");

    let late = now + Duration::from_secs(60);
    for redacted in [
        build_report(&node_status, HttpCallerTrustLevel::Untrusted, now, wall_clock()),
        build_report(&node_status, HttpCallerTrustLevel::Untrusted, late, wall_clock()),
        redact_peer_report(full_report, HttpCallerTrustLevel::Untrusted),
    ] {
        let text = serde_json::to_string(&redacted).unwrap();
        assert!(secrets.iter().all(|secret| !text.contains(secret)), "{text}");
    }
    let redacted = build_report(&node_status, HttpCallerTrustLevel::Untrusted, now, wall_clock());
    assert!(
        redacted.checks[HealthCheckName::PeersReachable].output.contains("grove-node-2"),
        "node names should be public"
    );
    assert!(
        redacted.checks[HealthCheckName::RegistryEntry].output.contains("free up space"),
        "the remedy should be public"
    );
}

#[test]
fn all_health_checks_fail_with_reason_starting_before_the_first_probe() {
    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    node_status.checks = CheckResults::new(|_| HealthCheckResult::starting());
    let report = build_report(
        &node_status,
        HttpCallerTrustLevel::Trusted,
        now + Duration::from_secs(60),
        wall_clock(),
    );
    assert_eq!(report.status, HealthStatus::Fail);
    for (key, check) in report.checks.iter() {
        assert!(check.status == HealthStatus::Fail && check.has_reason(Reason::Starting), "{key}");
    }
}

#[test]
fn health_report_warning_says_how_to_fix_the_problem() {
    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    let fault = Fault::new(Reason::RegistryFull, "failed to write /mnt/forest/registry.json: no space left");
    node_status.checks[HealthCheckName::RegistryEntry] =
        HealthCheckResult::from_fault(HealthStatus::Warn, &fault, HealthCheckMeasurement::Absent, now);
    let report = build_report(&node_status, HttpCallerTrustLevel::Trusted, now, wall_clock());
    assert_eq!(report.status, HealthStatus::Warn);
    let check = &report.checks[HealthCheckName::RegistryEntry];
    assert!(check.has_reason(Reason::RegistryFull));
    assert!(check.output.contains("/mnt/forest/registry.json") && check.output.contains("free up space"));
    assert_eq!(check.cause(), fault.message);
}

#[test]
fn health_report_gives_untrusted_callers_the_redacted_version_of_an_error_message() {
    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    let fault = Fault::new(Reason::EngineExited, "engine exited; last log line: \"hunter2\"")
        .with_public_message("engine exited");
    node_status.checks[HealthCheckName::EngineProcess] =
        HealthCheckResult::from_fault(HealthStatus::Fail, &fault, HealthCheckMeasurement::Absent, now);
    let output = |trust| {
        build_report(&node_status, trust, now, wall_clock()).checks[HealthCheckName::EngineProcess]
            .output
            .clone()
    };
    assert!(output(HttpCallerTrustLevel::Trusted).contains("hunter2"));
    assert_eq!(
        output(HttpCallerTrustLevel::Untrusted),
        format!("engine exited; {}", Reason::EngineExited.remedy())
    );
}

#[test]
fn routes_of_nimsforest_count_as_encrypted_only_in_an_active_tunnel() {
    use forest_core::health::{TunnelReport, TunnelState};

    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    node_status.engine.properties = NimsforestEngine.properties();
    for (state, expected) in [
        (TunnelState::Off, (false, 0)),
        (TunnelState::Preparing, (false, 1)),
        (TunnelState::Active, (true, 0)),
    ] {
        let report = Some(TunnelReport { state, port: 6222, connected: Vec::new(), error: None });
        node_status.network.tunnel = Some(crate::node::ObservedTunnel { report, ..Default::default() });
        let report = build_report(&node_status, HttpCallerTrustLevel::Trusted, now, wall_clock());
        assert_eq!((report.routes_encrypted, report.notes.len()), expected, "{state:?}");
    }
}

#[test]
fn full_store_is_a_settled_warning_and_untrusted_callers_see_no_stream_names() {
    use forest_core::health::JetStreamUsageReport;
    use forest_core::streams::{RemedyFacts, StreamHealthReport, StreamProblem};

    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    let problem = StreamProblem {
        detail: None,
        since: None,
        facts: RemedyFacts { spec_key: Some("streams.PAYROLL".to_owned()), ..RemedyFacts::default() },
        reason: Reason::StoreFull.into(),
        status: HealthStatus::Fail,
        count: 1,
        names: vec!["PAYROLL".to_owned()],
        nodes: Vec::new(),
    };
    let usage = JetStreamUsageReport {
        storage_bytes: 1001,
        storage_limit_bytes: 1000,
        stream_health: Some(StreamHealthReport { problems: vec![problem], ..StreamHealthReport::default() }),
        ..JetStreamUsageReport::default()
    };
    node_status.cluster.jetstream = Some(usage.into());
    let report = build_report(&node_status, HttpCallerTrustLevel::Trusted, now, wall_clock());
    assert!(report.checks[HealthCheckName::NatsJetstream].has_reason(Reason::StoreFull));
    assert_eq!((report.status, report.is_settled()), (HealthStatus::Warn, true));
    let names_stream = |report: &HealthReport| serde_json::to_string(report).unwrap().contains("PAYROLL");
    assert!(names_stream(&report));
    assert!(!names_stream(&build_report(&node_status, HttpCallerTrustLevel::Untrusted, now, wall_clock())));
    assert!(!names_stream(&redact_peer_report(report, HttpCallerTrustLevel::Untrusted)));
}

#[test]
fn health_report_names_the_client_port_only_if_other_machines_can_reach_it() {
    let now = Instant::now();
    let mut node_status = healthy_node_status(now);
    for (listen, port) in [("127.0.0.1:4222", None), ("[::]:4333", Some(4333))] {
        node_status.agent.client_listen = listen.parse().unwrap();
        let report = build_report(&node_status, HttpCallerTrustLevel::Untrusted, now, Timestamp::UNIX_EPOCH);
        assert_eq!(report.remote_client_port, port);
    }
}
