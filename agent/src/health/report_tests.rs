use std::sync::Arc;
use std::time::Duration;

use forest_core::health::CertificateReport;

use super::*;
use crate::fault::Fault;
use crate::health::answers::Answers;
use crate::node::{Acts, EngineView, Events, Finding, Findings, Peer};

pub(crate) fn snapshot(now: Instant) -> Snapshot {
    let pass = |observed| Finding::pass(observed, "fine", now);
    Snapshot {
        forest: "grove".parse().unwrap(),
        node: "grove-node-1".parse().unwrap(),
        instance: "i".into(),
        started: now,
        interval: Duration::from_secs(5),
        beat: now,
        address: Some("fd00::2".parse().unwrap()),
        step: "ready",
        role: forest_core::health::Role::None,
        onward: None,
        engine: EngineView {
            kind: "nats-server",
            log_tail: Arc::from(vec!["listening on 10.0.0.7".to_owned()]),
            ..EngineView::default()
        },
        findings: Findings::new(|name| match name {
            CheckName::EngineProcess => pass(Observed::Count(4711)),
            CheckName::NatsServer => pass(Observed::Millis(0.512_345)),
            CheckName::PeersReachable => Finding {
                peers: Some(vec![Peer {
                    node: "grove-node-2".to_owned(),
                    address: "fd00::3".to_owned(),
                    tcp: true,
                    route: true,
                    rtt: Some(Duration::from_micros(312)),
                    error: None,
                    sees: None,
                }]),
                ..pass(Observed::Count(1))
            },
            CheckName::RegistryEntry => pass(Observed::Since(now)),
            _ => pass(Observed::Nothing),
        }),
        encrypted: None,
        leader: None,
        founder: false,
        witness: false,
        jetstream: None,
        certificate: None,
        certificate_lifetime: forest_core::authority::LIFETIME,
        outside: None,
        peer_ips: Arc::from(vec!["fd00::3".parse().unwrap()]),
        rotation: None,
        events: Events::default(),
        acts: Acts::default(),
    }
}

fn wall() -> Timestamp {
    "2026-11-22T20:16:55Z".parse().unwrap()
}

#[test]
fn fresh_snapshot_passes() {
    let now = Instant::now();
    let report = report(&snapshot(now), Audience::Trusted, now + Duration::from_secs(2), wall());
    assert_eq!(report.status, Status::Pass);
    assert_eq!(report.checks[CheckName::EngineProcess].observed_value, 4711);
    assert_eq!(report.checks[CheckName::NatsServer].observed_value, 0.512);
    assert_eq!(report.checks[CheckName::RegistryEntry].observed_value, 2);
    assert_eq!(report.checks[CheckName::RegistryEntry].time, "2026-11-22T20:16:53Z");
    assert!(report.checks.iter().iter().all(|(_, check)| check.reason.is_none()));
}

#[test]
fn cached_response_is_reused_only_briefly_for_the_same_audience_and_snapshot() {
    let (now, answers) = (Instant::now(), Answers::default());
    let first = Arc::new(snapshot(now));
    let says = |of, audience, word| String::from_utf8_lossy(&answers.of(of, audience, now).1).contains(word);
    assert!(says(&first, Audience::Trusted, "10.0.0.7"));
    assert!(!says(&first, Audience::Stranger, "10.0.0.7"));
    let next = Arc::new(Snapshot { step: "stopping", ..snapshot(now) });
    assert!(says(&next, Audience::Trusted, "stopping"));
    assert_eq!(answers.of(&next, Audience::Trusted, now + Duration::from_secs(60)).0, Status::Fail);
}

#[test]
fn stale_checks_warn_and_stale_fatal_checks_fail() {
    let now = Instant::now();
    let at = |seconds| report(&snapshot(now), Audience::Trusted, now + Duration::from_secs(seconds), wall());
    let limit = 15 + LONGEST_LOOK.as_secs();
    assert_eq!(at(limit).status, Status::Pass);
    let stale = at(limit + 1);
    assert_eq!(stale.status, Status::Fail);
    for (key, check) in stale.checks.iter() {
        assert!(check.is(Reason::Stale), "{key}");
        assert_eq!(check.status, if key.is_fatal() { Status::Fail } else { Status::Warn }, "{key}");
    }
}

#[test]
fn certificate_warning_starts_14_days_before_expiry() {
    let now = Instant::now();
    let peers = |days: i64| {
        let until = (wall() + SignedDuration::from_hours(days * 24 + 1)).to_string();
        let certificate = CertificateReport { fingerprint: "f".to_owned(), authority: "a".to_owned(), until };
        let snapshot = Snapshot { certificate: Some(certificate), ..snapshot(now) };
        report(&snapshot, Audience::Trusted, now, wall()).checks[CheckName::PeersReachable].clone()
    };
    assert_eq!(peers(14).status, Status::Pass);
    let ill = peers(13);
    assert!(ill.is(Reason::CertificateExpiring) && ill.output.contains("expires in 13 days"), "{ill:?}");
}

#[test]
fn untrusted_callers_see_no_log_lines_or_peer_addresses() {
    let now = Instant::now();
    let snapshot = snapshot(now);
    let peers = |ip: &str| {
        let report = report(&snapshot, Audience::of(ip.parse().unwrap(), &snapshot), now, wall());
        (
            report.engine.log_tail.len(),
            report.checks[CheckName::PeersReachable].peers.as_ref().unwrap()[0].address.is_some(),
        )
    };
    assert_eq!(peers("127.3.2.1"), (1, true));
    assert_eq!(peers("::ffff:127.0.0.1"), (1, true));
    assert_eq!(peers("fd00::3"), (1, true));
    assert_eq!(peers("fd00::2"), (1, true), "the node itself");
    assert_eq!(peers("fd00::4"), (0, false));
    assert_eq!(peers("203.0.113.7"), (0, false));
}

#[test]
fn untrusted_callers_see_no_paths_hosts_users_or_pids() {
    let now = Instant::now();
    let mut snapshot = snapshot(now);
    let secrets = ["4711", "u12345", "your-storagebox", "/mnt", "12.5 GB", "10.0.0.7"];
    snapshot.engine.pid = Some(4711);
    let pass = |output: &str| Finding::pass(Observed::Nothing, output, now);
    snapshot.findings[CheckName::EngineProcess] = pass("nats-server runs as pid 4711");
    snapshot.findings[CheckName::ShareMounted] =
        pass("//u12345.your-storagebox.de/backup is mounted at /mnt/forest");
    let fault = Fault::new(Reason::RegistryFull, "/mnt/forest is full: 12.5 GB of 12.5 GB");
    let fault = fault.advise("delete something below /mnt/forest");
    snapshot.findings[CheckName::RegistryEntry] = Finding::of(Status::Warn, &fault, Observed::Nothing, now);
    let fault = Fault::new(Reason::PeerUnreachable, "unreachable: grove-node-2").open();
    snapshot.findings[CheckName::PeersReachable] = Finding::of(Status::Warn, &fault, Observed::Nothing, now);
    let all = report(&snapshot, Audience::Trusted, now, wall());
    let text = serde_json::to_string(&all).unwrap();
    assert!(secrets.iter().all(|secret| text.contains(secret)), "{text}");

    let late = now + Duration::from_secs(60);
    for told in [
        report(&snapshot, Audience::Stranger, now, wall()),
        report(&snapshot, Audience::Stranger, late, wall()),
        passed_on(all, Audience::Stranger),
    ] {
        let text = serde_json::to_string(&told).unwrap();
        assert!(secrets.iter().all(|secret| !text.contains(secret)), "{text}");
    }
    let told = report(&snapshot, Audience::Stranger, now, wall());
    assert!(told.checks[CheckName::PeersReachable].output.contains("grove-node-2"), "node names should be public");
    assert!(told.checks[CheckName::RegistryEntry].output.contains("free up space"), "the remedy should be public");
}

#[test]
fn all_checks_fail_as_starting_before_the_first_probe() {
    let now = Instant::now();
    let mut snapshot = snapshot(now);
    snapshot.findings = Findings::new(|_| Finding::starting());
    let report = report(&snapshot, Audience::Trusted, now + Duration::from_secs(60), wall());
    assert_eq!(report.status, Status::Fail);
    for (key, check) in report.checks.iter() {
        assert!(check.status == Status::Fail && check.is(Reason::Starting), "{key}");
    }
}

#[test]
fn warning_includes_the_remedy() {
    let now = Instant::now();
    let mut snapshot = snapshot(now);
    let fault = Fault::new(Reason::RegistryFull, "failed to write /mnt/forest/registry.json: no space left");
    snapshot.findings[CheckName::RegistryEntry] = Finding::of(Status::Warn, &fault, Observed::Nothing, now);
    let report = report(&snapshot, Audience::Trusted, now, wall());
    assert_eq!(report.status, Status::Warn);
    let check = &report.checks[CheckName::RegistryEntry];
    assert!(check.is(Reason::RegistryFull));
    assert!(check.output.contains("/mnt/forest/registry.json") && check.output.contains("free up space"));
}

#[test]
fn untrusted_callers_get_the_public_message_of_a_fault() {
    let now = Instant::now();
    let mut snapshot = snapshot(now);
    let fault = Fault::new(Reason::EngineExited, "engine exited; last log line: \"hunter2\"").withhold("engine exited");
    snapshot.findings[CheckName::EngineProcess] = Finding::of(Status::Fail, &fault, Observed::Nothing, now);
    let output =
        |audience| report(&snapshot, audience, now, wall()).checks[CheckName::EngineProcess].output.clone();
    assert!(output(Audience::Trusted).contains("hunter2"));
    assert_eq!(output(Audience::Stranger), format!("engine exited; {}", Reason::EngineExited.remedy()));
}

#[test]
fn unencrypted_routes_are_reported_for_either_engine() {
    let now = Instant::now();
    let cases = [
        ("nats-server", Some(false), Some("the forest has no CA")),
        ("nats-server", Some(true), None),
        // A stopped server has no routes, which says nothing about the forest's CA.
        ("nats-server", None, None),
        ("nimsforest", Some(false), Some("only the firewall protects them")),
        ("nimsforest", None, Some("only the firewall protects them")),
    ];
    for (kind, encrypted, expected) in cases {
        let mut snapshot = Snapshot { encrypted, ..snapshot(now) };
        snapshot.engine.kind = kind;
        let notes = report(&snapshot, Audience::Trusted, now, wall()).notes;
        assert_eq!(notes.len(), usize::from(expected.is_some()), "{kind}, {encrypted:?}: {notes:?}");
        if let Some(cause) = expected {
            assert_eq!(notes[0].reason.known(), Some(Reason::RoutesInClear));
            assert!(notes[0].output.contains(cause), "{notes:?}");
        }
    }
}
