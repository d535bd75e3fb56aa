use forest_core::health::NimsforestRole;
use forest_core::id::NodeId;
use forest_core::nats_monitor::Varz;
use serde_json::{Value, json};

use super::*;
use crate::observe::report::{headline, status_report};
use crate::transport::probe::{FetchedAgentHealthReport, NodeProbeAddress, NodeProbeError};

use HealthCheckName::{EngineProcess, FirewallRules, NatsJetstream, NatsServer, RegistryEntry, ShareMounted};
use HealthStatus::{Fail, Warn};

const NOW: &str = "2026-11-22T20:16:55Z";

fn node(n: u8) -> NodeId {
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

pub(crate) fn report_mut(probe: &mut NodeProbeResult) -> &mut HealthReport {
    &mut probe.health.as_mut().unwrap().report
}

fn set_check(probe: &mut NodeProbeResult, name: HealthCheckName, status: HealthStatus, reason: Reason) {
    let check = &mut report_mut(probe).checks[name];
    check.status = status;
    check.reason = Some(reason.into());
    check.output = format!("something is wrong; {}", reason.remedy());
}

/// Simulates the loss of a node's machine, which its peers notice.
pub(crate) fn kill_node(probes: &mut [NodeProbeResult], n: usize) {
    probes[n].health = Err(NodeProbeError::refused());
    probes[n].varz = Err(NodeProbeError::refused());
    mark_unreachable_on_peers(probes, n);
}

/// Simulates an engine that is down for `reason`, which its peers notice.
fn fail_engine(probes: &mut [NodeProbeResult], n: usize, reason: Reason) {
    set_check(&mut probes[n], EngineProcess, Fail, reason);
    set_check(&mut probes[n], NatsServer, Fail, Reason::NatsUnreachable);
    set_check(&mut probes[n], NatsJetstream, Warn, Reason::JetstreamApiUnreachable);
    mark_unreachable_on_peers(probes, n);
}

fn mark_unreachable_on_peers(probes: &mut [NodeProbeResult], n: usize) {
    let down_node = probes[n].target.node.to_string();
    let others = probes.iter_mut().filter(|probe| probe.target.node.as_str() != down_node);
    for probe in others.filter(|probe| probe.health.is_ok()) {
        set_check(probe, HealthCheckName::PeersReachable, Warn, Reason::PeerUnreachable);
        let peer =
            json!({"node_id": down_node, "address": null, "tcp": false, "route": false, "error": "refused"});
        let peers = report_mut(probe).checks[HealthCheckName::PeersReachable].peers.get_or_insert_default();
        peers.push(serde_json::from_value(peer).unwrap());
        set_check(probe, NatsJetstream, Warn, Reason::MemberNotCurrent);
        report_mut(probe).checks[NatsJetstream].not_current = vec![down_node.clone()];
    }
}

fn findings(probes: &[NodeProbeResult]) -> Vec<DoctorFinding> {
    let now = NOW.parse().unwrap();
    ObservedForestState {
        forest: "grove",
        probes,
        absent: &[],
        orphans: &[],
        stream_problems: &[],
        client_url_findings: &[],
        provider_error: None,
        now,
    }
    .findings()
}

type FaultInjector = fn(&mut [NodeProbeResult]);

/// Test cases: a description, the fault, the expected number of findings, and the reason code of the first (empty for
/// none).
const FAULTS: &[(&str, FaultInjector, usize, &str)] = &[
    ("a machine is down", |nodes| kill_node(nodes, 1), 1, "agent_unreachable"),
    (
        "two machines are down",
        |nodes| {
            kill_node(nodes, 1);
            kill_node(nodes, 2);
            set_check(&mut nodes[0], NatsJetstream, Warn, Reason::JetstreamNoLeader);
        },
        1,
        "agent_unreachable",
    ),
    ("an agent is down", |nodes| nodes[0].health = Err(NodeProbeError::refused()), 1, "agent_unreachable"),
    (
        "the share hangs on all nodes",
        |nodes| {
            for probe in nodes {
                set_check(probe, ShareMounted, Warn, Reason::ShareHung);
                set_check(probe, RegistryEntry, Warn, Reason::RegistryHung);
            }
        },
        1,
        "share_hung",
    ),
    (
        "an engine is in a crash loop",
        |nodes| fail_engine(nodes, 2, Reason::EngineCrashLoop),
        1,
        "engine_crash_loop",
    ),
    (
        "two engines crash, and the third node has no leader",
        |nodes| {
            fail_engine(nodes, 0, Reason::EngineCrashLoop);
            fail_engine(nodes, 1, Reason::EngineCrashLoop);
            set_check(&mut nodes[2], NatsJetstream, Warn, Reason::QuorumLost);
        },
        1,
        "engine_crash_loop",
    ),
    ("a volume is not mounted", |nodes| fail_engine(nodes, 0, Reason::StoreMissing), 1, "store_missing"),
    (
        "another program holds the port",
        |nodes| {
            fail_engine(nodes, 0, Reason::EnginePortTaken);
            set_check(&mut nodes[0], NatsServer, Fail, Reason::NatsWrongServer);
        },
        1,
        "engine_port_taken",
    ),
    (
        "a machine booted while the share was unreachable",
        |nodes| {
            fail_engine(nodes, 1, Reason::EngineWaitsForRegistry);
            for probe in nodes {
                set_check(probe, ShareMounted, Fail, Reason::ShareUnreachable);
                set_check(probe, RegistryEntry, Warn, Reason::ShareUnreachable);
            }
        },
        1,
        "share_unreachable",
    ),
    (
        "one node's password for the share is wrong",
        |nodes| {
            set_check(&mut nodes[0], ShareMounted, Warn, Reason::ShareWrongPassword);
            set_check(&mut nodes[0], RegistryEntry, Warn, Reason::ShareWrongPassword);
        },
        1,
        "share_wrong_password",
    ),
    (
        "another firewall blocks the peers",
        |nodes| {
            set_check(&mut nodes[0], FirewallRules, Warn, Reason::FirewallBlockedByOther);
            mark_unreachable_on_peers(nodes, 0);
            report_mut(&mut nodes[1]).checks[NatsJetstream].status = HealthStatus::Pass;
            report_mut(&mut nodes[2]).checks[NatsJetstream].status = HealthStatus::Pass;
        },
        1,
        "firewall_blocked_by_other",
    ),
    (
        "two machines have the same node ID",
        |nodes| set_check(&mut nodes[1], RegistryEntry, Warn, Reason::IdConflict),
        1,
        "id_conflict",
    ),
    (
        "a certificate is not renewed",
        |nodes| set_check(&mut nodes[1], EngineProcess, Warn, Reason::CertificateExpiring),
        1,
        "certificate_expiring",
    ),
    (
        "a clock is an hour off",
        |nodes| {
            for name in HealthCheckName::ALL {
                report_mut(&mut nodes[0]).checks[name].time = "2026-11-22T19:16:55Z".to_owned();
            }
        },
        1,
        "clock_skew",
    ),
    (
        "an upgrade was not finished",
        |nodes| report_mut(&mut nodes[2]).engine.version = Some("2.12.8".to_owned()),
        1,
        "",
    ),
    (
        "a server hangs",
        |nodes| {
            set_check(&mut nodes[2], NatsServer, Fail, Reason::NatsNoRoundTrip);
            set_check(&mut nodes[2], NatsJetstream, Warn, Reason::JetstreamApiUnreachable);
        },
        1,
        "nats_no_round_trip",
    ),
    (
        "the registry is corrupt",
        |nodes| set_check(&mut nodes[0], RegistryEntry, Warn, Reason::RegistryCorrupt),
        1,
        "registry_corrupt",
    ),
    (
        "nft is missing",
        |nodes| set_check(&mut nodes[0], FirewallRules, Warn, Reason::NftMissing),
        1,
        "nft_missing",
    ),
    (
        "JetStream is off",
        |nodes| set_check(&mut nodes[0], NatsJetstream, Warn, Reason::JetstreamDisabled),
        1,
        "jetstream_disabled",
    ),
    (
        "a failed engine is reported before a share warning",
        |nodes| {
            set_check(&mut nodes[0], ShareMounted, Warn, Reason::ShareHung);
            set_check(&mut nodes[1], EngineProcess, Fail, Reason::EngineExited);
        },
        2,
        "engine_exited",
    ),
];

#[test]
fn doctor_command_reports_the_root_cause_of_each_fault_first_and_omits_its_consequences() {
    for (description, fault, count, reason) in FAULTS {
        let mut probes = [1, 2, 3].map(healthy_probe);
        fault(&mut probes);
        let actual = findings(&probes);
        assert_eq!(actual.len(), *count, "{description}: {actual:#?}");
        assert_eq!(
            actual[0].reason.as_ref().map_or("", ReceivedReasonCode::as_str),
            *reason,
            "{description}"
        );
        assert!(
            !actual[0].message.contains(actual[0].next.as_str()),
            "{description}: the message repeats the remedy"
        );
    }
}

#[test]
fn doctor_command_names_an_offline_stream_and_warns_before_advising_to_remove_its_node() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    kill_node(&mut probes, 2);
    let problem = |reason: Reason, status| StreamProblem {
        detail: None,
        since: None,
        facts: forest_core::streams::RemedyFacts::default(),
        reason: reason.into(),
        status,
        count: 1,
        names: vec!["LOGS".to_owned()],
        nodes: vec!["grove-node-3".to_owned()],
    };
    let problems =
        [problem(Reason::StreamOffline, Fail), problem(Reason::StreamNotFaultTolerant, HealthStatus::Pass)];
    let state = ObservedForestState {
        forest: "grove",
        probes: &probes,
        absent: &[],
        orphans: &[],
        stream_problems: &problems,
        client_url_findings: &[],
        provider_error: None,
        now: NOW.parse().unwrap(),
    };
    let actual = state.findings();
    assert_eq!(actual.len(), 2, "a notice is not a finding: {actual:?}");
    let (warning, _) = actual[0].next.split_once("morpheus node replace grove grove-node-3").unwrap();
    assert!(warning.contains("`morpheus stream list grove` first") && warning.contains("consumers are lost"));
    assert_eq!(actual[1].message, "1 stream is offline: LOGS");
}

#[test]
fn doctor_command_groups_nodes_with_the_same_problem_into_one_finding() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    probes.iter_mut().for_each(|probe| set_check(probe, ShareMounted, Warn, Reason::ShareHung));
    let actual = findings(&probes);
    assert_eq!(
        (actual.len(), actual[0].nodes.len(), actual[0].message.as_str()),
        (1, 3, "something is wrong")
    );
}

#[test]
fn doctor_command_reports_clock_skew_and_mixed_agent_versions() {
    assert_eq!(findings(&[1, 2, 3].map(healthy_probe)), []);
    let mut probes = [1, 2].map(healthy_probe);
    report_mut(&mut probes[1]).release_id = Some("0.2.0".to_owned());
    for name in HealthCheckName::ALL {
        report_mut(&mut probes[0]).checks[name].time = "2026-11-22T21:16:55Z".to_owned();
    }
    let actual: Vec<_> = findings(&probes).into_iter().map(|finding| finding.message).collect();
    assert_eq!(
        actual,
        [
            "the clock is 60 minutes ahead of this machine's",
            "the nodes run different versions of forest-agent: 0.1.0, 0.2.0"
        ]
    );
    let value: Value = serde_json::to_value(&findings(&probes)[1]).unwrap();
    assert_eq!(value["reason"], Value::Null);
}

#[test]
fn doctor_command_blames_the_clock_that_differs_from_all_others() {
    let skew = |probe: &mut NodeProbeResult| {
        report_mut(probe).checks[NatsServer].time = "2026-11-25T20:16:55Z".to_owned();
    };
    let mut probes = [1, 2, 3].map(healthy_probe);
    skew(&mut probes[2]);
    set_check(&mut probes[0], HealthCheckName::PeersReachable, Warn, Reason::ClockSkew);
    set_check(&mut probes[0], NatsJetstream, Warn, Reason::MemberNotCurrent);
    let [finding] = &findings(&probes)[..] else { panic!("{:#?}", findings(&probes)) };
    assert_eq!((finding.status, &finding.nodes[..]), (Fail, &["grove-node-3".to_owned()][..]));
    assert!(finding.message.starts_with("the clock is 3 days ahead of this machine's"), "{finding:?}");

    probes.iter_mut().for_each(skew);
    let [finding] = &findings(&probes)[..] else { panic!("{:#?}", findings(&probes)) };
    assert!(finding.message.starts_with("this machine's clock is 3 days behind"), "{finding:?}");
}

#[test]
fn removing_a_node_is_advised_only_if_its_peers_confirm_that_it_is_down() {
    let cases: [(&str, FaultInjector, NodeLiveness); 5] = [
        ("the machine is down", |nodes| kill_node(nodes, 2), NodeLiveness::Down),
        (
            "this machine is offline",
            |nodes| (0..3).for_each(|n| kill_node(nodes, n)),
            NodeLiveness::Unconfirmed,
        ),
        (
            "one peer still reaches the node",
            |nodes| {
                kill_node(nodes, 2);
                let peers = &mut report_mut(&mut nodes[0]).checks[HealthCheckName::PeersReachable].peers;
                peers.as_mut().unwrap()[0].tcp = true;
            },
            NodeLiveness::SeenByPeers,
        ),
        (
            "the node is cut off from its peers, and its agent is down",
            |nodes| {
                kill_node(nodes, 2);
                nodes[2].varz = Ok(Varz::default());
            },
            NodeLiveness::ServerOnly,
        ),
        (
            "the node is cut off from its peers, and its certificate is rejected",
            |nodes| {
                kill_node(nodes, 2);
                nodes[2].health =
                    Err(NodeProbeError::TlsRejected { url: String::new(), cause: String::new() });
            },
            NodeLiveness::Responding,
        ),
    ];
    for (description, fault, expected) in cases {
        let mut probes = [1, 2, 3].map(healthy_probe);
        fault(&mut probes);
        assert_eq!(NodeLiveness::of("grove-node-3", &probes), expected, "{description}");
        let next = &findings(&probes)[0].next;
        let is_destructive = ["shrink", "replace", "--force"].iter().any(|word| next.contains(word));
        assert_eq!(is_destructive, expected == NodeLiveness::Down, "{description}: {next}");
    }
}

#[test]
fn progress_names_a_fault_among_the_states_that_are_normal_during_startup() {
    use crate::transport::health_text::describe_fault;

    let mut node = healthy_probe(1);
    set_check(&mut node, EngineProcess, Fail, Reason::DataDir);
    set_check(&mut node, NatsServer, Fail, Reason::NatsUnreachable);
    set_check(&mut node, FirewallRules, Warn, Reason::FirewallDrifted);
    assert_eq!(describe_fault(report_mut(&mut node)), None);
    set_check(&mut node, RegistryEntry, Warn, Reason::RegistryHung);
    assert!(describe_fault(report_mut(&mut node)).unwrap().ends_with("(registry_hung)"));
}

#[test]
fn doctor_command_compares_only_minor_versions_in_a_nimsforest_forest() {
    let findings_for = |engines: [(&str, &str); 2]| {
        let mut probes = [1, 2].map(healthy_probe);
        for (probe, (kind, version)) in probes.iter_mut().zip(engines) {
            let engine = &mut report_mut(probe).engine;
            (engine.kind, engine.version) = (kind.to_owned(), Some(version.to_owned()));
        }
        findings(&probes)
    };
    assert_eq!(findings_for([("nimsforest", "2.12.3"), ("nimsforest", "2.12.8")]), []);
    let minor = &findings_for([("nimsforest", "2.12.3"), ("nimsforest", "2.15.1")])[0];
    assert!(minor.message.ends_with("2.12, 2.15") && !minor.next.contains("--engine-binary"), "{minor:?}");
    let mixed = &findings_for([("nimsforest", "2.12.3"), ("nats-server", "2.12.8")])[0];
    assert_eq!(mixed.message, "the nodes run different engines: nats-server, nimsforest");
    let patch = &findings_for([("nats-server", "2.12.3"), ("nats-server", "2.12.8")])[0];
    assert!(patch.next.contains("--engine-binary"), "{patch:?}");
}

#[test]
fn forest_of_healthy_standby_nodes_is_unhealthy_until_one_runs_nimsforest() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    for probe in &mut probes {
        report_mut(probe).role = NimsforestRole::Standby;
    }
    let status = |probes: &[NodeProbeResult]| {
        status_report("grove", "ssh", probes, Vec::new()).with_absent(Vec::new()).status
    };
    assert_eq!(status(&probes), Warn);
    assert_eq!(headline(&probes, &[]).causes, ["no node runs NimsForest"]);
    assert!(findings(&probes)[0].has_reason(Reason::NimsforestNotReady));

    report_mut(&mut probes[1]).role = NimsforestRole::Active;

    assert_eq!(status(&probes), HealthStatus::Pass);
    assert_eq!(findings(&probes), []);
}
