//! The diagnosis of known faults, and its text.

use forest_basics::reason::HealthStatus::{self, Fail, Warn};
use forest_core::diagnosis::{LostQuorum, NodeLiveness, describe_fault};
use forest_core::health::HealthCheckName::{
    self, EngineProcess, FirewallRules, NatsJetstream, NatsServer, RegistryEntry, ShareMounted,
};
use forest_core::health::{GateState, NimsforestRole};
use forest_core::nats::monitor::Varz;
use forest_core::streams::{InventoryCompleteness, RemedyFacts, StreamProblem};

use super::*;
use crate::commands::doctor;
use crate::commands::status::StatusView;
use crate::commands::status::report::StatusReport;
use crate::transport::probe::samples::{
    NOW, fail_engine, healthy_probe, kill_node, mark_unreachable_on_peers, node, report_mut, set_check,
};
use crate::transport::probe::{NodeProbeError, liveness};
use crate::ui::Text;
use crate::ui::text::assert_terminals_match_golden_file;

/// Returns the state of an ssh forest whose machines morpheus cannot start.
pub(super) fn state(probes: &[NodeProbeResult]) -> ForestState<'_> {
    let mut nodes = node_states(probes, &[]);
    nodes.iter_mut().for_each(|node| node.machine = MachineState::NothingToStart);
    ForestState {
        now: NOW.parse().unwrap(),
        ..ForestState::new("grove", Some(MachineProviderKind::Ssh), nodes)
    }
}

fn findings(probes: &[NodeProbeResult]) -> Vec<Problem> {
    diagnose(&state(probes)).problems
}

#[test]
fn no_loss_is_advised_for_a_missing_store_while_the_streams_are_unknown() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    kill_node(&mut probes, 1);
    let mut state = state(&probes);
    state.nodes[1].machine = MachineState::WithoutStore;
    state.streams = None;

    let problems = diagnose(&state).problems;

    assert_eq!(problems[0].remedy.next, "run `morpheus node repair grove`");
}

#[test]
fn node_without_a_handshake_or_without_the_module_is_one_problem() {
    use forest_basics::error::ReportedError;
    use forest_core::health::{TunnelReport, TunnelState};

    let no_module = ReportedError::new(Reason::TunnelUnavailable, "the kernel has no module wireguard");
    for (error, reason) in [(None, Reason::TunnelNoHandshake), (Some(no_module), Reason::TunnelUnavailable)] {
        let mut probes = [1, 2].map(healthy_probe);
        for (n, error) in [(0, None), (1, error)] {
            mark_unreachable_on_peers(&mut probes, n);
            report_mut(&mut probes[n]).tunnel =
                Some(TunnelReport { state: TunnelState::Active, port: 6222, connected: Vec::new(), error });
        }

        // A running server of such a node is also reported as one that could not start again.
        if reason == Reason::TunnelUnavailable {
            set_check(&mut probes[1], EngineProcess, Warn, reason);
        }

        let problems = findings(&probes);

        assert!(matches!(&problems[..], [only] if only.has_reason(reason)), "{problems:#?}");
        assert!(problems[0].status == Fail && problems[0].effect.contains("are down"), "{problems:#?}");
    }
}

type FaultInjector = fn(&mut [NodeProbeResult]);

/// Test cases: a description, the fault, the expected number of findings, and the reason code of the first.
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
        "quorum_lost",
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
        2,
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
        "version_skew",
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
        assert_eq!(actual[0].reason.as_str(), *reason, "{description}");
        assert!(
            !actual[0].message.contains(actual[0].remedy.next.as_str()),
            "{description}: the message repeats the remedy"
        );
    }
}

#[test]
fn replacement_is_advised_neither_from_a_doubtful_view_nor_in_an_open_forest() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    kill_node(&mut probes, 2);
    let is_advised = |state| {
        let Remedy { next, command } = diagnose(&state).problems.remove(0).remedy;
        command.is_some() || next.contains("replace") || next.contains("forget")
    };
    assert!(is_advised(state(&probes)));
    assert!(!is_advised(ForestState { is_view_doubtful: true, ..state(&probes) }));
    assert!(!is_advised(ForestState { provider: None, ..state(&probes) }));
}

#[test]
fn machine_that_knows_an_earlier_forest_is_advised_neither_to_repair_nor_to_restore() {
    let mut probes = [healthy_probe(1)];
    kill_node(&mut probes, 0);
    let mut view = state(&probes);
    view.nodes[0].machine = MachineState::KeyLost;

    let text = doctor::render(&view, &diagnose_known_forest(&view), &[], false).to_string();
    assert!(text.contains("everything-is-lost"), "{text}");

    view.is_view_doubtful = true;
    view.other_problems.push(Problem::new(
        ProblemSubject::Share,
        Reason::DocumentForeign,
        "the forests differ",
        Problem::SHARE_EFFECT,
        Remedy::manual("grove", crate::record::deployment::RECREATED_ADVICE),
    ));

    let diagnosis = diagnose_known_forest(&view);
    let text = doctor::render(&view, &diagnosis, &[], false).to_string();
    assert_eq!(diagnosis.problems.len(), 1, "{text}");
    assert!(diagnosis.problems[0].remedy.next.contains("auth operator trust"), "{text}");
    assert!(!text.contains("everything-is-lost"), "{text}");
}

#[test]
fn dead_host_of_the_share_is_one_problem_and_the_witness_keeps_the_quorum() {
    let mut probes = [1, 2].map(healthy_probe);
    kill_node(&mut probes, 1);
    set_check(&mut probes[0], ShareMounted, Warn, Reason::ShareHostUnreachable);
    for (has_witness, reason, status) in
        [(true, Reason::AgentUnreachable, Warn), (false, Reason::QuorumLost, Fail)]
    {
        report_mut(&mut probes[0]).witness = has_witness;
        let diagnosis = diagnose(&state(&probes));
        assert!(matches!(&diagnosis.problems[..], [only] if only.has_reason(reason)), "{diagnosis:#?}");
        assert_eq!(diagnosis.status, status);
    }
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
        assert_eq!(liveness(&node(3), &probes), expected, "{description}");
        let next = &findings(&probes)[0].remedy.next;
        let is_destructive = ["shrink", "replace", "--force"].iter().any(|word| next.contains(word));
        assert_eq!(is_destructive, expected == NodeLiveness::Down, "{description}: {next}");
    }
}

#[test]
fn progress_names_a_fault_among_the_states_that_are_normal_during_startup() {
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
    assert!(
        minor.message.ends_with("2.12, 2.15") && !minor.remedy.next.contains("--engine-version 2.12.8"),
        "{minor:?}"
    );
    let mixed = &findings_for([("nimsforest", "2.12.3"), ("nats-server", "2.12.8")])[0];
    assert_eq!(mixed.message, "the nodes run different engines: nats-server, nimsforest");
    let patch = &findings_for([("nats-server", "2.12.3"), ("nats-server", "2.12.8")])[0];
    assert!(patch.remedy.next.contains("--engine-version 2.12.8"), "{patch:?}");
}

#[test]
fn forest_of_healthy_standby_nodes_is_unhealthy_until_one_runs_nimsforest() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    for probe in &mut probes {
        report_mut(probe).role = NimsforestRole::Standby;
    }
    let status = |probes: &[NodeProbeResult]| diagnose(&state(probes)).status;
    assert_eq!(status(&probes), Warn);
    assert!(findings(&probes)[0].has_reason(Reason::NimsforestNotReady));

    report_mut(&mut probes[1]).role = NimsforestRole::Active;

    assert_eq!(status(&probes), HealthStatus::Pass);
    assert_eq!(findings(&probes), []);
}

/// Returns a problem of the declared object `name`, which a backup holds.
pub(super) fn stream_problem(reason: Reason, name: &str, nodes: &[u8]) -> StreamProblem {
    StreamProblem {
        reason: reason.into(),
        status: StreamHealthReport::REASONS.iter().find(|(other, _)| *other == reason).unwrap().1,
        count: 1,
        names: vec![name.to_owned()],
        nodes: nodes.iter().map(|number| node(*number).to_string()).collect(),
        detail: None,
        since: "2026-11-22T20:14:00Z".parse().ok(),
        facts: RemedyFacts {
            spec_key: Some(format!("streams.{}", name.replace(" > ", ".consumers."))),
            backup: Some("20261122-180000-123".to_owned()),
            backed_up: vec![name.to_owned()],
            missing_nodes: 2,
            ..RemedyFacts::default()
        },
    }
}

pub(super) fn stream_health(unread_nodes: usize, problems: Vec<StreamProblem>) -> StreamHealthReport {
    let completeness =
        if unread_nodes == 0 { InventoryCompleteness::Complete } else { InventoryCompleteness::Partial };
    StreamHealthReport {
        completeness,
        unread_nodes: unread_nodes as u64,
        problems,
        ..StreamHealthReport::default()
    }
}

#[test]
fn report_that_may_predate_a_cure_is_observed_again() {
    let health = stream_health(0, Vec::new());
    for (check, reason) in [(RegistryEntry, Reason::RegistryUnreadable), (NatsServer, Reason::Stale)] {
        let mut probes = [1, 2, 3].map(healthy_probe);
        set_check(&mut probes[0], check, Warn, reason);
        assert!(!diagnose(&ForestState { streams: Some(&health), ..state(&probes) }).settling_time.is_zero());
    }
}

#[test]
fn streams_are_not_called_available_at_any_stage_of_losing_one() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    kill_node(&mut probes, 1);
    let diagnose =
        |health: &StreamHealthReport| diagnose(&ForestState { streams: Some(health), ..state(&probes) });
    let outdated = diagnose(&stream_health(0, Vec::new()));
    assert_eq!(outdated.headline(), "2 of 3 nodes up; stream availability unknown");
    assert!(!outdated.settling_time.is_zero());
    let mut health = stream_health(1, Vec::new());
    assert!(diagnose(&health).settling_time.is_zero());
    health.streams_without_leader = 1;
    assert_eq!(diagnose(&health).stream_summary, "1 stream without a known leader");
    health.streams_offline = 1;
    assert_eq!(diagnose(&health).stream_summary, "1 stream offline");
}

#[test]
fn status_and_doctor_explain_the_most_common_faults_on_a_phone_and_in_a_small_window() {
    let dead_node = vec![
        stream_problem(Reason::StreamOffline, "LOGS", &[2]),
        stream_problem(Reason::StreamReplicaDown, "ORDERS", &[2]),
    ];
    let cases: [(&str, FaultInjector, Vec<StreamProblem>); 6] = [
        ("dead-node", |nodes| kill_node(nodes, 1), dead_node),
        ("lost-quorum", |nodes| (1..3).for_each(|index| kill_node(nodes, index)), Vec::new()),
        ("stopped-agent", |nodes| nodes[2].health = Err(NodeProbeError::refused()), Vec::new()),
        ("missing-stream", |_| {}, vec![stream_problem(Reason::StreamMissing, "ORDERS", &[])]),
        ("full-store", |_| {}, vec![stream_problem(Reason::StoreFull, "ORDERS", &[1])]),
        ("stuck-consumer", |_| {}, vec![stream_problem(Reason::ConsumerStuck, "ORDERS > billing", &[])]),
    ];
    for (name, fault, problems) in cases {
        let mut probes = [1, 2, 3].map(healthy_probe);
        probes.iter_mut().flat_map(|probe| &mut probe.varz).for_each(|varz| varz.port = 4222);
        fault(&mut probes);
        let down =
            probes.iter().filter(|probe| probe.varz.is_err()).map(|probe| probe.target.node.to_string());
        let missing: Vec<_> = down.collect();
        let streams = stream_health(missing.len(), problems);
        let mut state = ForestState { streams: Some(&streams), ..state(&probes) };
        if name == "dead-node" {
            state.hosts = NodeHosts::new([
                ("grove-node-1", "nats-5"),
                ("grove-node-2", "ops@nats-6"),
                ("grove-node-3", "nats-7"),
            ]);
        }
        if !state.has_quorum() {
            let survivors = vec![node(1).to_string()];
            state.lost_quorum = Some(LostQuorum {
                survivors,
                missing,
                stranded: Vec::new(),
                unread: Vec::new(),
                obstacle_to_rescue: None,
            });
            state.streams = None;
        }
        for node in
            state.nodes.iter_mut().filter(|node| matches!(node.observation, NodeObservation::ServerOnly))
        {
            node.machine = MachineState::Startable;
        }

        let diagnosis = diagnose(&state);

        let report = StatusReport::new(&state, &diagnosis, &probes);
        let status = StatusView { state: &state, diagnosis: &diagnosis, report: &report, probes: &probes };
        assert_eq!(diagnosis.problems.len(), 1, "{diagnosis:#?}");
        let mut text =
            Text::from_iter([Text::verbatim("$ morpheus status grove"), status.render(Vec::new(), false)]);
        text.push_paragraph(Text::verbatim("$ morpheus doctor grove"));
        text.push(doctor::render(&state, &diagnosis, &[], false));
        assert_terminals_match_golden_file(&format!("fault-{name}"), &text);
    }
}

#[test]
fn status_shows_the_events_of_nimsforest_and_names_its_crash_once() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    let time: Timestamp = NOW.parse().unwrap();
    let exit = serde_json::json!({"node": "grove-node-1", "time": time, "cause": "signal 9", "repeated": 1});
    let exit: forest_core::health::NimsforestExitReport = serde_json::from_value(exit).unwrap();
    let events = serde_json::json!({
        "waiting": 2, "parked": 1, "unfinished": 0, "uses_holding_stream": false, "exits": [exit],
        "finished": {"count": 7, "since": time}, "last_failure": {"time": time, "message": exit.describe()},
    });
    let crash = serde_json::json!({"exit": {"signal": 9, "time": time}, "age_seconds": 0});
    report_mut(&mut probes[0]).nimsforest_events = serde_json::from_value(events).unwrap();
    report_mut(&mut probes[0]).engine.last_crash = serde_json::from_value(crash).unwrap();
    let state = state(&probes);
    let diagnosis = diagnose(&state);
    let report = StatusReport::new(&state, &diagnosis, &probes);

    let text = StatusView { state: &state, diagnosis: &diagnosis, report: &report, probes: &probes }
        .render(Vec::new(), false)
        .to_string();

    assert!(text.contains("10 accepted, 7 finished, 2 waiting, 1 parked"), "{text}");
    assert_eq!(text.matches("signal 9").count(), 1, "{text}");
}

#[test]
fn stream_on_a_node_that_only_the_inventory_misses_is_awaited_and_not_to_be_deleted() {
    let probes = [1, 2, 3].map(healthy_probe);
    let health = stream_health(1, vec![stream_problem(Reason::StreamOffline, "LOGS", &[2])]);
    let diagnosis = diagnose(&ForestState { streams: Some(&health), ..state(&probes) });
    assert!(!diagnosis.settling_time.is_zero());
    assert!(!diagnosis.problems[0].remedy.next.contains(" rm "), "{diagnosis:#?}");
}

#[test]
fn failed_gate_is_reported_once_whatever_its_check_says() {
    let faults: [FaultInjector; 3] = [
        |nodes| kill_node(nodes, 1),
        |nodes| set_check(&mut nodes[0], NatsJetstream, Warn, Reason::StoreFull),
        |nodes| set_check(&mut nodes[0], NatsJetstream, Warn, Reason::GateFailed),
    ];
    for inject in faults {
        let mut probes = [1, 2, 3].map(healthy_probe);
        report_mut(&mut probes[0]).gate = Some(GateState::Failed);
        inject(&mut probes);

        let mut gates = findings(&probes);
        gates.retain(|problem| problem.has_reason(Reason::GateFailed));

        assert!(matches!(&gates[..], [gate] if gate.symptoms.is_empty()), "{gates:#?}");
        assert_eq!(gates[0].nodes, ["grove-node-1"]);
    }
}

#[test]
fn forest_whose_streams_are_in_doubt_does_not_pass() {
    let probes = [1, 2, 3].map(healthy_probe);
    let known = stream_health(0, Vec::new());
    let unlisted = StreamHealthReport { completeness: InventoryCompleteness::Unknown, ..known.clone() };
    let settling = StreamHealthReport { settling: true, ..known.clone() };
    let results = [known, unlisted, settling].map(|health| {
        let diagnosis =
            diagnose(&ForestState { streams: Some(&health), ..state(&probes) }).require_certainty("grove");
        (diagnosis.status, diagnosis.problems.len())
    });
    assert_eq!(results, [(HealthStatus::Pass, 0), (Warn, 1), (Warn, 1)]);
}

#[test]
fn inventory_from_before_a_growth_does_not_let_the_forest_pass() {
    let probes = [1, 2, 3].map(healthy_probe);
    let statuses = [1, 2, 3].map(|read| {
        let health = StreamHealthReport { read_nodes: Some(read), ..stream_health(0, Vec::new()) };
        diagnose(&ForestState { streams: Some(&health), ..state(&probes) }).require_certainty("grove").status
    });
    assert_eq!(statuses, [Warn, Warn, HealthStatus::Pass]);
}

#[test]
fn replicas_that_only_one_inventory_has_missed_leave_the_streams_in_doubt() {
    let are_inconclusive = [Reason::StreamUnderReplicated, Reason::ConsumerAhead].map(|reason| {
        let health = StreamHealthReport { unconfirmed: vec![reason.into()], ..stream_health(0, Vec::new()) };
        let probes = [1, 2, 3].map(healthy_probe);
        diagnose(&ForestState { streams: Some(&health), ..state(&probes) }).is_inconclusive
    });
    assert_eq!(are_inconclusive, [true, false]);
}

#[test]
fn forest_passes_during_a_command_only_if_its_streams_are_known_to_work() {
    let probes = [1, 2, 3].map(healthy_probe);
    let diagnose_with = |health: &StreamHealthReport| {
        let state = ForestState { streams: Some(health), is_command_running: true, ..state(&probes) };
        diagnose(&state).require_certainty("grove")
    };
    let known = || stream_health(0, Vec::new());
    assert_eq!(diagnose_with(&known()).status, HealthStatus::Pass);

    for (health, reason) in [
        (StreamHealthReport { streams_offline: 1, ..known() }, Reason::StreamOffline),
        (StreamHealthReport { streams_without_leader: 1, ..known() }, Reason::StateUnknown),
        (
            StreamHealthReport { completeness: InventoryCompleteness::Unknown, ..known() },
            Reason::StateUnknown,
        ),
        (StreamHealthReport { settling: true, ..known() }, Reason::StateUnknown),
        (stream_health(1, Vec::new()), Reason::StateUnknown),
        (stream_health(0, vec![stream_problem(Reason::StreamClosed, "LOGS", &[])]), Reason::StateUnknown),
    ] {
        let diagnosis = diagnose_with(&health);
        assert_eq!(diagnosis.status, Warn, "{health:?}");
        assert!(diagnosis.problems[0].has_reason(reason), "{diagnosis:#?}");
    }
}

#[test]
fn problem_of_an_application_neither_degrades_the_forest_nor_hides_a_doubt() {
    let probes = [1, 2, 3].map(healthy_probe);
    for reason in StreamProblem::WORKLOAD_REASONS {
        let outcomes = [false, true].map(|settling| {
            let health = StreamHealthReport {
                settling,
                ..stream_health(0, vec![stream_problem(reason, "JOBS", &[])])
            };
            let diagnosis = diagnose(&ForestState { streams: Some(&health), ..state(&probes) })
                .require_certainty("grove");
            (diagnosis.status, diagnosis.problems.len())
        });
        assert_eq!(outcomes, [(HealthStatus::Pass, 1), (Warn, 2)], "{reason}");
    }
}

#[test]
fn remedy_that_cures_only_some_objects_of_a_problem_says_so() {
    let probes = [1, 2, 3].map(healthy_probe);
    let are_partial = [Reason::StreamFull, Reason::StreamMissing, Reason::StreamDiverged].map(|reason| {
        let health =
            stream_health(0, vec![StreamProblem { count: 2, ..stream_problem(reason, "LOGS", &[]) }]);
        let diagnosis = diagnose(&ForestState { streams: Some(&health), ..state(&probes) });
        diagnosis.problems[0].remedy.next.contains("check again")
    });
    assert_eq!(are_partial, [true, true, false]);
}

#[test]
fn doctor_mentions_a_restore_only_when_every_node_is_down() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    for index in 0..3 {
        kill_node(&mut probes, index);
        let state = state(&probes);
        let text = doctor::render(&state, &diagnose(&state), &[], false).to_string();
        assert_eq!(text.contains("restore a backup"), index == 2, "{text}");
    }
}

#[test]
fn advice_on_lost_messages_points_to_the_backups() {
    let remedy = stream_problem(Reason::StreamRolledBack, "LOGS", &[1]).remedy("grove", false);
    assert_eq!(remedy.next, Reason::StreamRolledBack.remedy().replace("FOREST", "grove"));
    for reason in [Reason::StreamRolledBack, Reason::DataRegression] {
        assert!(reason.remedy().contains("`morpheus backup list FOREST`"), "{reason}");
    }
}
