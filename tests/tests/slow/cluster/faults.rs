//! Faults in a running forest: nodes that are down, rebuilt or killed, and a share that is missing.

use std::fs;

use forest_tests::node::{Node, node_builder};
use forest_tests::statements;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, process};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use serde_json::Value;

use super::admission::open_forest_survives_a_duplicate_and_a_lost_key;
use crate::common::cluster::{TestForest, wait_for_zero_restarts};

#[test]
#[ignore = "slow: make test-slow"]
fn agent_reacts_without_waiting_for_the_poll_interval() {
    // The poll interval is much longer than the test's timeout.
    let mut node = node_builder("grove-node-1", &nats::server()).poll_interval("10m").start();
    node.wait_until_healthy();
    agent_restarts_the_nats_server_on_request_without_waiting_for_the_poll_interval(&node);
    agent_applies_a_registry_change_without_waiting_for_the_poll_interval(&node);
    assert_eq!(node.stop(), Some(0));
}

fn agent_applies_a_registry_change_without_waiting_for_the_poll_interval(node: &Node) {
    statements::add_member(&node.registry, "grove-node-2", "127.0.0.9");
    wait_until("the engine's config has a route to the new peer", || {
        let config = fs::read_to_string(node.path("run/nats-server.conf")).unwrap();
        config.contains("127.0.0.9:6222").then_some(())
    });
}

fn agent_restarts_the_nats_server_on_request_without_waiting_for_the_poll_interval(node: &Node) {
    let before = node.engine_pid();
    let restarted = node.run(&["restart", "--wait", "300s"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(node.engine_pid(), before);
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_recovers_from_stopped_rebuilt_and_killed_nodes() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 1);
    joining_nodes_delay_their_nats_servers_while_the_clusters_first_node_is_stopped(&mut forest);
    first_node_of_a_cluster_rejoins_it_after_being_rebuilt_without_data(&mut forest);
    cluster_restarts_from_cached_state_while_the_network_share_is_unavailable(&mut forest);
    forest_endpoint_reports_all_nodes_and_lists_the_unreachable_ones(&mut forest);
    dead_quorum_witness_is_removed_from_the_meta_group_even_if_no_server_knows_its_name(&mut forest);
    open_forest_survives_a_duplicate_and_a_lost_key(&forest);
}

fn joining_nodes_delay_their_nats_servers_while_the_clusters_first_node_is_stopped(forest: &mut TestForest) {
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.start_node();
    forest.start_node();
    for node in &forest.nodes[1..] {
        let check = node.wait_for_reason("engine:process", "waits_for_founder");
        assert!(check["output"].as_str().unwrap().contains("grove-node-1"), "{check:#}");
    }
    forest.nodes[0].start();
    forest.wait_until_healthy();
}

fn first_node_of_a_cluster_rejoins_it_after_being_rebuilt_without_data(forest: &mut TestForest) {
    assert_eq!(forest.nodes[0].stop(), Some(0));
    for dir in ["state", "run", "jetstream"] {
        fs::remove_dir_all(forest.nodes[0].path(dir)).unwrap();
    }
    forest.nodes[0].start();
    forest.wait_until_healthy();
    forest.nodes[1..].iter().for_each(wait_for_zero_restarts);
}

fn cluster_restarts_from_cached_state_while_the_network_share_is_unavailable(forest: &mut TestForest) {
    // A node with an outdated cached record would expect a witness that has since been removed.
    wait_until("every node has cached the current cluster record", || {
        let shared = fs::read(forest.share.path().join("share/secrets/grove.json")).ok()?;
        let has_cached =
            |node: &Node| fs::read(node.path("state/secrets.json")).is_ok_and(|stored| stored == shared);
        forest.nodes.iter().all(has_cached).then_some(())
    });
    forest.stop();
    let share = forest.share.path().join("share");
    let placeholder = forest.share.path().join("placeholder");
    // Replace the share with a regular file, so that nothing can be created at its path. The swap is atomic, so the
    // path is never free.
    fs::write(&placeholder, "").unwrap();
    let swap = || renameat_with(CWD, &share, CWD, &placeholder, RenameFlags::EXCHANGE).unwrap();
    swap();
    forest.nodes.iter_mut().for_each(Node::start);
    for node in &forest.nodes {
        let is_back = |check: &Value| check["observedValue"] == 3 && check["status"] == "pass";
        wait_for_value(
            &format!("{} has a meta leader again", node.id),
            || node.check("nats:jetstream"),
            is_back,
        );
        assert_ne!(node.check("registry:entry")["status"], "pass");
    }
    swap();
    forest.wait_until_healthy();
}

fn forest_endpoint_reports_all_nodes_and_lists_the_unreachable_ones(forest: &mut TestForest) {
    for node in &forest.nodes {
        // Retry, because a node that takes more than a second to respond is reported as unreachable.
        let report = wait_for_value(
            "/forest reports all nodes as reachable and healthy",
            || node.get("/forest").unwrap().json(),
            |report| report["unreachable"] == serde_json::json!([]) && report["status"] == "pass",
        );
        let ids: Vec<_> = report["nodes"].as_array().unwrap().iter().map(|node| &node["node_id"]).collect();
        assert_eq!(ids, ["grove-node-1", "grove-node-2", "grove-node-3"]);
        assert!(report["nodes"].as_array().unwrap().iter().all(|node| node["health"]["status"] == "pass"));
    }
    forest.kill_host(1);
    // The endpoint may return a cached result at first.
    wait_for_value(
        "/forest lists the killed node as unreachable",
        || forest.nodes[2].get("/forest").unwrap().json(),
        |report| report["unreachable"] == serde_json::json!(["grove-node-2"]) && report["status"] == "warn",
    );
    wait_for_value(
        "the nats:jetstream check reports the killed node as not current",
        || forest.nodes[0].check("nats:jetstream"),
        |check| {
            let output = check["output"].as_str().unwrap_or_default();
            check["reason"] == "member_not_current" && output.contains("grove-node-2")
        },
    );
    forest.nodes[1].start();
    forest.wait_until_healthy();
}

fn dead_quorum_witness_is_removed_from_the_meta_group_even_if_no_server_knows_its_name(
    forest: &mut TestForest,
) {
    // Add a witness to the meta group, then kill it along with every server that knew its name. It needs an unused
    // name, because a peer-removed name cannot rejoin.
    let founder = forest.cluster_record_json()["founder"].as_str().unwrap().to_owned();
    let other = forest.nodes.iter().find(|node| node.id != founder).unwrap();
    let mut stale_witness = forest.start_unmanaged_server(&format!("w-{}-1", other.id));
    for node in &forest.nodes {
        wait_for_value(
            "the stale witness is in the meta group",
            || node.check("nats:jetstream"),
            |check| check["observedValue"] == 4,
        );
    }
    let engines = forest.engine_pids();
    for pid in &engines {
        process::signal(*pid, Signal::KILL);
    }
    stale_witness.kill().unwrap();
    stale_witness.wait().unwrap();
    forest.wait_until_restarted(&engines.into_iter().enumerate().collect::<Vec<_>>());
    forest.wait_until_healthy();
}
