//! Faults whose symptoms point away from their cause.

use forest_basics::reason::HealthStatus::{Pass, Warn};
use forest_core::health::HealthCheckName::{NatsJetstream, PeersReachable};
use serde_json::json;

use super::tests::{state, stream_health, stream_problem};
use super::*;
use crate::transport::probe::NodeProbeError;
use crate::transport::probe::samples::{healthy_probe, kill_node, node, report_mut, set_check};

/// Makes the node `from` report that packets of more than 1,450 bytes do not reach the node `to`.
fn drop_large_packets(probes: &mut [NodeProbeResult], from: u8, to: u8) {
    let probe = &mut probes[usize::from(from) - 1];
    set_check(probe, PeersReachable, Warn, Reason::PathMtu);
    set_check(probe, NatsJetstream, Warn, Reason::JetstreamNoLeader);
    let peer = json!({"node_id": node(to), "tcp": true, "route": false, "max_packet_bytes": 1450});
    let peers = report_mut(probe).checks[PeersReachable].peers.get_or_insert_default();
    peers.push(serde_json::from_value(peer).unwrap());
}

#[track_caller]
fn only_problem(state: &ForestState<'_>) -> Problem {
    let mut problems = diagnose(state).problems;
    assert_eq!(problems.len(), 1, "{problems:#?}");
    problems.remove(0)
}

#[test]
fn link_that_drops_large_packets_is_one_problem_whether_or_not_its_node_reports() {
    for is_reporting in [true, false] {
        let mut probes = [1, 2, 3].map(healthy_probe);
        for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
            drop_large_packets(&mut probes, from, to);
        }
        if !is_reporting {
            probes[2].health = Err(NodeProbeError::refused());
            probes[2].varz = Err(NodeProbeError::refused());
        }

        let problem = only_problem(&state(&probes));

        assert!(problem.has_reason(Reason::PathMtu), "{problem:#?}");
        assert_eq!(problem.nodes, [node(3).to_string()]);
        assert!(problem.remedy.next.contains("`sudo ip link set dev INTERFACE mtu 1450`"), "{problem:#?}");
    }
}

#[test]
fn network_that_drops_large_packets_between_all_nodes_names_them_all() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        drop_large_packets(&mut probes, from, to);
    }

    assert_eq!(only_problem(&state(&probes)).nodes.len(), 3);
}

#[test]
fn denied_inbox_names_the_user_and_its_prefix_and_leaves_the_forest_healthy() {
    let mut probes = [1, 2, 3].map(healthy_probe);
    for probe in &mut probes[..2] {
        report_mut(probe).users_with_denied_inbox = vec!["shop".to_owned()];
    }

    let problem = only_problem(&state(&probes));

    assert!(problem.message.contains("user shop") && problem.remedy.next.contains("to _INBOX_shop;"));
    assert_eq!(diagnose(&state(&probes)).status, Pass);
}

#[test]
fn limit_is_raised_in_agent_yaml_if_that_overrides_the_spec() {
    for (reason, limit, key) in [
        (Reason::StoreFull, "max_file_store", "jetstream.max_file_store"),
        (Reason::LimitReached, "max_connections", "server.max_connections"),
        (Reason::LimitReached, "ingress.max_connections", "server.max_connections"),
    ] {
        let mut problem = stream_problem(reason, "ORDERS", &[2]);
        problem.facts.limit = Some(limit.to_owned());
        let health = stream_health(0, vec![problem]);
        let advice = [0, 1].map(|overriding| {
            let mut probes = [1, 2, 3].map(healthy_probe);
            report_mut(&mut probes[overriding]).overridden_limits = vec![key.to_owned()];
            only_problem(&ForestState { streams: Some(&health), ..state(&probes) }).remedy.next
        });

        assert!(advice[0].contains("in the spec"), "{advice:?}");
        assert!(advice[1].contains(&format!("raise {key} in agent.yaml on {}", node(2))), "{advice:?}");
    }
}

#[test]
fn full_store_waits_for_a_dead_node_only_if_the_servers_must_restart_for_a_higher_limit() {
    let health = stream_health(1, vec![stream_problem(Reason::StoreFull, "ORDERS", &[1, 2])]);
    for (version, expected) in [("2.15.1", "raise jetstream.max_file_store"), ("2.12.3", "back first")] {
        let mut probes = [1, 2, 3].map(healthy_probe);
        kill_node(&mut probes, 2);
        report_mut(&mut probes[0]).engine.version = Some(version.to_owned());

        let problems = diagnose(&ForestState { streams: Some(&health), ..state(&probes) }).problems;

        let full = problems.iter().find(|problem| problem.has_reason(Reason::StoreFull)).unwrap();
        assert!(full.remedy.next.contains(expected), "{full:#?}");
    }
}
