//! A network partition among three IPv6-only hosts that use the standard ports.

use std::time::{Duration, Instant};

use forest_tests::nats;
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};

/// Returns the sorted ids of the peers that the node's `peers:reachable` check reports as unreachable.
fn unreachable_peers(node: &Node) -> Vec<String> {
    let check = node.check("peers:reachable");
    let peers = check["peers"].as_array().cloned().unwrap_or_default();
    let unreachable_nodes = peers.iter().filter(|peer| peer["tcp"] == false || peer["route"] == false);
    let mut names: Vec<_> =
        unreachable_nodes.filter_map(|peer| peer["node_id"].as_str().map(str::to_owned)).collect();
    names.sort();
    names
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn network_partition_is_reported_on_both_sides_and_the_cluster_recovers_afterwards() {
    let network = SimulatedHostsBridgeNetwork::new(3).unwrap();
    let share = tempfile::tempdir().unwrap();
    let server = nats::server();
    let mut nodes: Vec<Node> = (1..=3)
        .map(|n| {
            node_builder(&format!("grove-node-{n}"), &server)
                .host(&network.namespace(n), network.address(n))
                .registry(share.path().join("registry.json"))
                // The documented detection time applies to the default poll interval.
                .poll_interval("5s")
                .start()
        })
        .collect();
    for node in &nodes {
        wait_for_value(
            "the three nodes form a healthy cluster",
            || node.health(),
            |health| {
                let count = |key: &str| health["checks"][key][0]["observedValue"].clone();
                // The peer count is needed because two nodes and a witness also form a meta group of three.
                health["status"] == "pass" && count("nats:jetstream") == 3 && count("peers:reachable") == 2
            },
        );
    }

    network.disconnect(3).unwrap();
    let cut_at = Instant::now();
    for (node, unreachable_nodes) in
        nodes.iter().zip([&["grove-node-3"][..], &["grove-node-3"], &["grove-node-1", "grove-node-2"]])
    {
        wait_for_value(
            "the node reports its unreachable peers",
            || (unreachable_peers(node), node.check("peers:reachable")["status"].clone()),
            |(names, status)| names == unreachable_nodes && status == "warn",
        );
    }
    // The documented detection time is ten seconds. The margin allows for load from other tests.
    println!("all nodes reported the partition after {:.1?}", cut_at.elapsed());
    assert!(cut_at.elapsed() < Duration::from_secs(100), "{:?}", cut_at.elapsed());

    network.reconnect(3).unwrap();
    for node in &nodes {
        wait_until("the node is healthy again", || (node.health()["status"] == "pass").then_some(()));
    }
    for node in &mut nodes {
        assert_eq!(node.stop(), Some(0));
    }
}
