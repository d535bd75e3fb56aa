//! Three or more nodes that are planted together bootstrap without a witness, and fall back to one if a node is late.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use forest_tests::nats;
use forest_tests::node::node;
use forest_tests::wait::{moment, until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::common::chaos::{Victim, kill, rounds};
use crate::common::cluster::Forest;

/// Creates a forest whose registry announces three founders, as morpheus would, and starts `started_nodes` of them.
fn announced(server: &Path, come: usize) -> Forest {
    let mut forest = Forest::new(server);
    let founders = [1, 2, 3].map(|n| format!("grove-node-{n}"));
    fs::create_dir_all(forest.registry().parent().unwrap()).unwrap();
    fs::write(forest.registry(), json!({"forests": {"grove": {"founders": founders}}}).to_string()).unwrap();
    for _ in 0..come {
        forest.plant();
    }
    forest
}

fn has_fallen_back(forest: &Forest) -> bool {
    let mut events = forest.nodes.iter().filter_map(|node| node.get("/events"));
    events.any(|events| events.body.contains("did not come in time"))
}

#[test]
#[ignore = "slow: make test-full"]
fn three_nodes_that_start_in_time_bootstrap_without_a_witness() {
    let server = nats::server();
    // Retry, because the nodes can miss the deadline if the machine stalls for a few seconds.
    let mut forest = until("three nodes bootstrap without falling back to a witness", || {
        let forest = announced(&server, 3);
        forest.until_well();
        (!has_fallen_back(&forest)).then_some(forest)
    });
    assert_eq!(forest.record()["witness_epoch"], 0);
    assert!(!forest.secrets().is_pairing);
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn founder_falls_back_to_a_witness_and_reports_it_when_a_node_is_missing() {
    let mut forest = announced(&nats::server(), 2);
    forest.until_well();
    assert!(has_fallen_back(&forest));
    forest.plant();
    forest.until_well();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn bootstrap_peer_whose_server_cannot_start_does_not_block_the_founder() {
    let mut forest = announced(&nats::server(), 1);
    until("the founder has bootstrapped the forest", || forest.record()["founder"].as_str().map(drop));
    let taken = [2, 3].map(|n| {
        let mut other =
            node(&format!("grove-node-{n}"), &forest.server).registry(forest.registry()).prepare();
        let port = TcpListener::bind((other.ip, 8222)).unwrap();
        other.start();
        forest.nodes.push(other);
        port
    });
    until("the founder reports a meta leader", || forest.nodes[0].health()["leader"].as_str().map(drop));
    assert!(has_fallen_back(&forest));
    drop(taken);
    forest.until_well();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn bootstrap_forms_one_meta_group_despite_random_kills() {
    rounds("bootstrap", (2, 20), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut forest = announced(server, 3);
        let told = [(); 3].map(|()| {
            moment(Duration::from_millis(random.random_range(0..700)));
            let victim =
                [Victim::Agent, Victim::Engine, Victim::Host, Victim::All][random.random_range(0..4)];
            format!("{victim:?} of {}", kill(&mut forest, victim, &mut random))
        });
        forest.until_well();
        forest.stop();
        format!("one meta group; killed: {}", told.join(", "))
    });
}
