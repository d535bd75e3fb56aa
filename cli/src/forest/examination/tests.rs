use forest_core::health::JetStreamReport;
use forest_core::id::NodeId;
use serde_json::{Value, json};

use super::*;
use crate::forest::probe::{Health, Target, Varz};

use CheckName::{EngineProcess, FirewallRules, NatsJetstream, NatsServer, RegistryEntry, ShareMounted};
use Status::{Fail, Warn};

const NOW: &str = "2026-11-22T20:16:55Z";

fn node(n: u8) -> NodeId {
    format!("grove-node-{n}").parse().unwrap()
}

/// Returns the probe result of a healthy node in a forest of three.
fn look(n: u8) -> Look {
    let check = |name: CheckName| {
        let check = json!({"status": "pass", "time": NOW, "observedValue": 3, "observedUnit": name.unit(), "output": "ok"});
        (name.as_str().to_owned(), json!([check]))
    };
    let checks: serde_json::Map<_, _> = CheckName::ALL.into_iter().map(check).collect();
    let body = json!({
        "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": node(n), "forest_id": "grove",
        "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
        "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
        "node_id": node(n), "address": null, "uptime_seconds": 1, "step": "ready",
        "engine": {"kind": "nats-server", "version": "2.15.1", "pid": null, "restarts": 0, "last_exit": null, "log_tail": []},
        "checks": checks,
    });
    let report = serde_json::from_value(body.clone()).unwrap();
    let target = Target::at(node(n), [127, 1, 1, n].into());
    Look { target, health: Ok(Health { report, body }), varz: Ok(Varz::default()) }
}

fn report(look: &mut Look) -> &mut HealthReport {
    &mut look.health.as_mut().unwrap().report
}

fn ails(look: &mut Look, name: CheckName, status: Status, reason: Reason) {
    let check = &mut report(look).checks[name];
    (check.status, check.reason) = (status, Some(reason.into()));
    check.output = format!("something is wrong; {}", reason.remedy());
}

/// Simulates the loss of a node's machine, which its peers notice.
fn dies(looks: &mut [Look], n: usize) {
    looks[n].health = Err("refused".to_owned());
    looks[n].varz = Err("refused".to_owned());
    is_missed(looks, n);
}

/// Simulates an engine that is down for `reason`, which its peers notice.
fn engine_fails(looks: &mut [Look], n: usize, reason: Reason) {
    ails(&mut looks[n], EngineProcess, Fail, reason);
    ails(&mut looks[n], NatsServer, Fail, Reason::NatsUnreachable);
    ails(&mut looks[n], NatsJetstream, Warn, Reason::JetstreamNoAnswer);
    is_missed(looks, n);
}

fn is_missed(looks: &mut [Look], n: usize) {
    let gone = looks[n].target.node.to_string();
    let others = looks.iter_mut().filter(|look| look.target.node.as_str() != gone);
    for look in others.filter(|look| look.health.is_ok()) {
        ails(look, CheckName::PeersReachable, Warn, Reason::PeerUnreachable);
        let peer =
            json!({"node_id": gone, "address": null, "tcp": false, "route": false, "error": "refused"});
        report(look).checks[CheckName::PeersReachable].peers = serde_json::from_value(json!([peer])).unwrap();
        ails(look, NatsJetstream, Warn, Reason::MemberNotCurrent);
        report(look).checks[NatsJetstream].not_current = vec![gone.clone()];
    }
}

fn findings(looks: &[Look]) -> Vec<Finding> {
    let now = NOW.parse().unwrap();
    Seen { forest: "grove", looks, absent: &[], orphans: &[], unlocated: None, now }.findings()
}

type Fault = fn(&mut [Look]);

/// Test cases: a description, the fault, the expected number of findings, and the reason code of the first (empty for
/// none).
const FAULTS: &[(&str, Fault, usize, &str)] = &[
    ("a machine is down", |all| dies(all, 1), 1, "agent_unreachable"),
    (
        "two machines are down",
        |all| {
            dies(all, 1);
            dies(all, 2);
            ails(&mut all[0], NatsJetstream, Warn, Reason::JetstreamNoLeader);
        },
        1,
        "agent_unreachable",
    ),
    ("an agent is down", |all| all[0].health = Err("refused".to_owned()), 1, "agent_unreachable"),
    (
        "the share hangs on all nodes",
        |all| {
            for look in all {
                ails(look, ShareMounted, Warn, Reason::ShareHung);
                ails(look, RegistryEntry, Warn, Reason::RegistryHung);
            }
        },
        1,
        "share_hung",
    ),
    (
        "an engine is in a crash loop",
        |all| engine_fails(all, 2, Reason::EngineCrashLoop),
        1,
        "engine_crash_loop",
    ),
    (
        "two engines crash, and the third node has no leader",
        |all| {
            engine_fails(all, 0, Reason::EngineCrashLoop);
            engine_fails(all, 1, Reason::EngineCrashLoop);
            ails(&mut all[2], NatsJetstream, Warn, Reason::QuorumLost);
        },
        1,
        "engine_crash_loop",
    ),
    ("a volume is not mounted", |all| engine_fails(all, 0, Reason::StoreMissing), 1, "store_missing"),
    (
        "another program holds the port",
        |all| {
            engine_fails(all, 0, Reason::EnginePortTaken);
            ails(&mut all[0], NatsServer, Fail, Reason::NatsWrongServer);
        },
        1,
        "engine_port_taken",
    ),
    (
        "a machine booted while the share was unreachable",
        |all| {
            engine_fails(all, 1, Reason::EngineWaitsForRegistry);
            for look in all {
                ails(look, ShareMounted, Fail, Reason::ShareUnreachable);
                ails(look, RegistryEntry, Warn, Reason::ShareUnreachable);
            }
        },
        1,
        "share_unreachable",
    ),
    (
        "one node's password for the share is wrong",
        |all| {
            ails(&mut all[0], ShareMounted, Warn, Reason::ShareWrongPassword);
            ails(&mut all[0], RegistryEntry, Warn, Reason::ShareWrongPassword);
        },
        1,
        "share_wrong_password",
    ),
    (
        "another firewall blocks the peers",
        |all| {
            ails(&mut all[0], FirewallRules, Warn, Reason::FirewallBlockedByOther);
            is_missed(all, 0);
            report(&mut all[1]).checks[NatsJetstream].status = Status::Pass;
            report(&mut all[2]).checks[NatsJetstream].status = Status::Pass;
        },
        1,
        "firewall_blocked_by_other",
    ),
    (
        "two machines have the same node ID",
        |all| ails(&mut all[1], RegistryEntry, Warn, Reason::IdConflict),
        1,
        "id_conflict",
    ),
    (
        "a certificate is not renewed",
        |all| ails(&mut all[1], EngineProcess, Warn, Reason::CertificateExpiring),
        1,
        "certificate_expiring",
    ),
    (
        "a clock is an hour off",
        |all| {
            for name in CheckName::ALL {
                report(&mut all[0]).checks[name].time = "2026-11-22T19:16:55Z".to_owned();
            }
        },
        1,
        "",
    ),
    (
        "an upgrade was not finished",
        |all| report(&mut all[2]).engine.version = Some("2.12.8".to_owned()),
        1,
        "",
    ),
    (
        "a server hangs",
        |all| {
            ails(&mut all[2], NatsServer, Fail, Reason::NatsNoRoundTrip);
            ails(&mut all[2], NatsJetstream, Warn, Reason::JetstreamNoAnswer);
        },
        1,
        "nats_no_round_trip",
    ),
    (
        "the registry is corrupt",
        |all| ails(&mut all[0], RegistryEntry, Warn, Reason::RegistryCorrupt),
        1,
        "registry_corrupt",
    ),
    ("nft is missing", |all| ails(&mut all[0], FirewallRules, Warn, Reason::NftMissing), 1, "nft_missing"),
    (
        "JetStream is off",
        |all| ails(&mut all[0], NatsJetstream, Warn, Reason::JetstreamDisabled),
        1,
        "jetstream_disabled",
    ),
    (
        "a failed engine is reported before a share warning",
        |all| {
            ails(&mut all[0], ShareMounted, Warn, Reason::ShareHung);
            ails(&mut all[1], EngineProcess, Fail, Reason::EngineExited);
        },
        2,
        "engine_exited",
    ),
];

#[test]
fn each_fault_reports_its_cause_first_and_omits_its_consequences() {
    for (what, fault, count, reason) in FAULTS {
        let mut looks = [1, 2, 3].map(look);
        fault(&mut looks);
        let found = findings(&looks);
        assert_eq!(found.len(), *count, "{what}: {found:#?}");
        assert_eq!(found[0].reason.as_ref().map_or("", ReasonCode::as_str), *reason, "{what}");
        assert!(!found[0].message.contains(found[0].next.as_str()), "{what}: the message repeats the remedy");
    }
}

#[test]
fn leaderless_stream_is_reported_only_if_nothing_else_explains_it() {
    let mut looks = vec![look(1), look(2), look(3)];
    for look in &mut looks {
        report(look).leader = Some("grove-node-1".to_owned());
    }
    let lost = JetStreamReport { leaderless: 1, ..JetStreamReport::default() };
    report(&mut looks[1]).jetstream = Some(lost);
    let found = findings(&looks);
    assert!(found[0].message.starts_with("1 stream has no leader"), "{found:?}");
    assert_eq!(found[0].nodes, ["grove-node-2"]);
    dies(&mut looks, 2);
    assert!(
        findings(&looks).iter().all(|finding| !finding.message.contains("stream")),
        "the unreachable node explains the leaderless stream"
    );
}

#[test]
fn nodes_with_the_same_problem_share_one_finding() {
    let mut looks = [1, 2, 3].map(look);
    looks.iter_mut().for_each(|look| ails(look, ShareMounted, Warn, Reason::ShareHung));
    let found = findings(&looks);
    assert_eq!((found.len(), found[0].nodes.len(), found[0].message.as_str()), (1, 3, "something is wrong"));
}

#[test]
fn clock_skew_and_mixed_versions_are_reported() {
    assert_eq!(findings(&[1, 2, 3].map(look)), []);
    let mut looks = [1, 2].map(look);
    report(&mut looks[1]).release_id = "0.2.0".to_owned();
    for name in CheckName::ALL {
        report(&mut looks[0]).checks[name].time = "2026-11-22T21:16:55Z".to_owned();
    }
    let found: Vec<_> = findings(&looks).into_iter().map(|finding| finding.message).collect();
    assert_eq!(
        found,
        [
            "the clock is 3600 s ahead of this machine's",
            "the nodes run different versions of forest-agent: 0.1.0, 0.2.0"
        ]
    );
    let value: Value = serde_json::to_value(&findings(&looks)[0]).unwrap();
    assert_eq!(value["reason"], Value::Null);
}

#[test]
fn normal_startup_states_get_short_progress_messages() {
    let said = |step: &str, ill: Option<(CheckName, Reason)>| {
        let mut node = look(1);
        if let Some((check, reason)) = ill {
            ails(&mut node, check, Warn, reason);
        }
        report(&mut node).step = step.to_owned();
        crate::forest::diagnosis::on_its_way(report(&mut node))
    };
    let enters = Some("adding itself to the registry");
    assert_eq!(said("registry", Some((RegistryEntry, Reason::EntryMissing))), enters);
    assert_eq!(said("secrets", Some((RegistryEntry, Reason::SecretsMissing))), enters);
    assert_eq!(
        said("engine", Some((NatsServer, Reason::NatsUnreachable))),
        Some("the NATS server is starting")
    );
    assert_eq!(said("witness", None), Some("finishing startup"));
    assert_eq!(said("registry", Some((RegistryEntry, Reason::RegistryHung))), None);
    assert_eq!(said("ready", None), None);
}
