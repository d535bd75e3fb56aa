//! Faults in a running forest: nodes that are down, rebuilt or killed, and a share that is missing or hung.

use std::fs;

use async_nats::jetstream::stream;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::hangfs::HangingFuseFilesystem;
use forest_tests::node::{Node, node_builder};
use forest_tests::statements;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, process};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cluster::{TestForest, wait_for_zero_restarts};

#[test]
#[ignore = "slow: make test-slow"]
fn agent_applies_a_registry_change_without_waiting_for_the_poll_interval() {
    // The poll interval is much longer than the test's timeout.
    let mut node = node_builder("grove-node-1", &nats::server()).poll_interval("10m").start();
    node.wait_until_healthy();
    statements::add_member(&node.registry, "grove-node-2", "127.0.0.9");
    wait_until("the engine's config has a route to the new peer", || {
        let config = fs::read_to_string(node.path("run/nats-server.conf")).unwrap();
        config.contains("127.0.0.9:6222").then_some(())
    });
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_restarts_the_nats_server_on_request_without_waiting_for_the_poll_interval() {
    let mut node = node_builder("grove-node-1", &nats::server()).poll_interval("10m").start();
    node.wait_until_healthy();
    let before = node.engine_pid();
    let restarted = node.run(&["restart", "--wait", "300s"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(node.engine_pid(), before);
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn joining_nodes_delay_their_nats_servers_while_the_clusters_first_node_is_stopped() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 1);
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.start_node();
    forest.start_node();
    for node in &forest.nodes[1..] {
        let check = node.wait_for_reason("engine:process", "waits_for_founder");
        assert!(check["output"].as_str().unwrap().contains("grove-node-1"), "{check:#}");
    }
    forest.nodes[0].start();
    forest.wait_until_healthy();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn first_node_of_a_cluster_rejoins_it_after_being_rebuilt_without_data() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 3);
    assert_eq!(forest.nodes[0].stop(), Some(0));
    for dir in ["state", "run", "jetstream"] {
        fs::remove_dir_all(forest.nodes[0].path(dir)).unwrap();
    }
    forest.nodes[0].start();
    forest.wait_until_healthy();
    forest.nodes[1..].iter().for_each(wait_for_zero_restarts);
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn cluster_restarts_from_cached_state_while_the_network_share_is_unavailable() {
    let server = nats::server();
    for count in [1, 3] {
        let mut forest = TestForest::with_healthy_nodes(&server, count);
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
            let size = if count < 3 { count + 1 } else { count };
            let is_back = |check: &Value| check["observedValue"] == size && check["status"] == "pass";
            wait_for_value(
                &format!("{} has a meta leader again", node.id),
                || node.check("nats:jetstream"),
                is_back,
            );
            assert_ne!(node.check("registry:entry")["status"], "pass");
        }
        swap();
        forest.wait_until_healthy();
        forest.stop();
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn hung_network_share_is_shown_on_the_status_page_and_does_not_block_nats_publishing() {
    let mut forest = TestForest::new(&nats::server());
    let backing = forest.share.path().join("disk");
    let mountpoint = forest.share.path().join("share");
    for dir in [&backing, &mountpoint] {
        fs::create_dir(dir).unwrap();
    }
    let share = HangingFuseFilesystem::mount(&backing, &mountpoint).unwrap();
    for _ in 0..3 {
        forest.start_node();
    }
    forest.wait_until_healthy();
    BlockingJetStreamTestClient::connect(&forest.client_addresses()).run(|js| async move {
        let name = "ORDERS".to_owned();
        let subjects = vec!["orders".to_owned()];
        create_stream_with_retry(
            &js,
            stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() },
        )
        .await;
    });
    let publisher = BackgroundPublisher::start(forest.client_addresses(), "orders");
    share.hang();
    for node in &forest.nodes {
        node.wait_for_reason("registry:entry", "registry_hung");
    }
    let before = publisher.acknowledged_count();
    wait_until("messages are acknowledged", || (publisher.acknowledged_count() > before + 50).then_some(()));
    wait_until("the web page shows the hung share on every node", || {
        let page = forest.nodes[0].get("/")?.body;
        (page.contains("registry_hung") && page.matches(">warning<").count() == 3).then_some(())
    });
    share.resume();
    let acknowledged = publisher.stop().acknowledged;
    let stored = BlockingJetStreamTestClient::connect(&forest.client_addresses())
        .run(|js| async move { stored_numbers(&js, "ORDERS").await });
    assert!(acknowledged.iter().all(|number| stored.contains(number)), "an acknowledged message was lost");
    forest.wait_until_healthy();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_endpoint_reports_all_nodes_and_lists_the_unreachable_ones() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 3);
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
    // Kill an agent together with its engine.
    let lost = &mut forest.nodes[1];
    lost.signal(Signal::KILL);
    assert_eq!(lost.wait_for_exit(), None);
    lost.processes().iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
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
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn dead_quorum_witness_is_removed_from_the_meta_group_even_if_no_server_knows_its_name() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 3);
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
    forest.stop();
}
