//! Three or more nodes that are planted together bootstrap without a witness, and fall back to one if a node is late.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use forest_core::signed_document::{Member, MemberState};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::signed::{self, OPERATOR_KEY};
use forest_tests::wait::{sleep_random, wait_until};
use rustix::process::Signal;

use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

/// Creates a forest whose open document announces three joining nodes, as a planted one would, and
/// starts `started_nodes` of them.
fn forest_with_announced_founders(server: &Path, started_nodes: usize) -> TestForest {
    let mut forest = TestForest::new(server);
    let member = |n| Member::new(format!("grove-node-{n}").parse().unwrap(), MemberState::Joining, None);
    let mut document = signed::new_document("grove");
    document.open_key = Some(OPERATOR_KEY.clone());
    document.membership.members = (1..=3).map(member).collect();
    signed::write_document(forest.registry().parent().unwrap(), &document, &OPERATOR_KEY);
    for _ in 0..started_nodes {
        forest.start_node();
    }
    forest
}

fn has_fallen_back(forest: &TestForest) -> bool {
    let mut events = forest.nodes.iter().filter_map(|node| node.get("/events"));
    events.any(|events| events.body.contains("timed out waiting for the other initial nodes"))
}

#[test]
#[ignore = "slow: make test-slow"]
fn three_nodes_that_start_before_the_deadline_bootstrap_without_a_quorum_witness() {
    let server = nats::server();
    // Retry, because the nodes can miss the deadline if the machine stalls for a few seconds.
    let mut forest = wait_until("three nodes bootstrap without falling back to a witness", || {
        let forest = forest_with_announced_founders(&server, 3);
        forest.wait_until_healthy();
        (!has_fallen_back(&forest)).then_some(forest)
    });
    assert_eq!(forest.cluster_record_json()["witness_epoch"], 0);
    assert!(!forest.cluster_record().is_pair_bootstrap);
    founder_deletes_its_bootstrap_stream_and_one_that_a_killed_agent_left_behind(&mut forest);
}

fn founder_deletes_its_bootstrap_stream_and_one_that_a_killed_agent_left_behind(forest: &mut TestForest) {
    const STREAM: &str = "FOREST_AGENT_BOOTSTRAP";
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    let wait_until_deleted = || {
        wait_until("the forest has no stream", || {
            client.run(async |js| {
                js.query_account().await.ok().filter(|account| account.streams == 0).map(drop)
            })
        });
    };
    wait_until_deleted();

    let founder = forest.cluster_record().founder;
    let founder = forest.nodes.iter_mut().find(|node| node.id == founder).unwrap();
    founder.signal(Signal::KILL);
    founder.wait_for_exit();
    client.run(async |js| drop(create_stream_with_retry(&js, replicated_stream_config(STREAM, 1)).await));
    founder.start();
    wait_until_deleted();
}

#[test]
#[ignore = "slow: make test-slow"]
fn first_node_bootstraps_with_a_quorum_witness_and_reports_it_if_an_expected_node_is_absent() {
    let mut forest = forest_with_announced_founders(&nats::server(), 2);
    forest.wait_until_healthy();
    assert!(has_fallen_back(&forest));
    forest.start_node();
    forest.wait_until_healthy();
}

#[test]
#[ignore = "slow: make test-slow"]
fn first_node_bootstraps_the_cluster_even_if_a_peers_nats_server_cannot_start() {
    let mut forest = forest_with_announced_founders(&nats::server(), 1);
    wait_until("the founder has bootstrapped the forest", || {
        forest.cluster_record_json()["founder"].as_str().map(drop)
    });
    let listeners = [2, 3].map(|n| {
        let mut other =
            node_builder(&format!("grove-node-{n}"), &forest.server).registry(forest.registry()).prepare();
        let port = TcpListener::bind((other.ip, 8222)).unwrap();
        other.start();
        forest.nodes.push(other);
        port
    });
    wait_until("the founder reports a meta leader", || forest.nodes[0].health()["leader"].as_str().map(drop));
    assert!(has_fallen_back(&forest));
    drop(listeners);
    forest.wait_until_healthy();
}

#[test]
#[ignore = "slow: make test-slow"]
fn bootstrap_forms_one_meta_group_although_each_node_is_killed() {
    let mut forest = forest_with_announced_founders(&nats::server(), 3);
    for node in &mut forest.nodes {
        sleep_random(Duration::from_millis(700));
        node.kill();
        node.start();
    }
    forest.wait_until_healthy();
}
