//! A forest whose nodes run different versions of nats-server.

use std::time::Duration;

use forest_jetstream::client::NatsClient;
use forest_jetstream::system;
use forest_tests::nats;
use forest_tests::signed::read_node_key;
use forest_tests::wait::wait_until;

use crate::common::cluster::TestForest;

/// Transfers meta leadership to the server of `node`.
fn transfer_meta_leadership(forest: &TestForest, node: &str) {
    let sys = read_node_key(&forest.nodes.last().unwrap().path("state"));
    let address = forest.nodes.last().unwrap().client_address();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let request_timeout = Duration::from_secs(5);
    // Retry, because requests get no response during an election and another server may win it.
    wait_until(&format!("{node} leads"), || {
        let leader = forest.meta_leader();
        if !leader.is_empty() && leader != node {
            let request = async {
                let api = NatsClient::connect_as(address, Some(&sys), request_timeout).await?;
                system::transfer_meta_leader_to_tag(&api, &format!("node:{node}"), request_timeout).await
            };
            drop(runtime.block_on(request));
        }
        (leader == node).then_some(())
    });
}

/// A meta leader on an older nats-server does not know the stream settings of a newer server that joins, so it must
/// step down early.
#[test]
#[ignore = "slow: make test-slow"]
fn meta_leader_on_an_older_nats_version_steps_down_when_a_newer_server_restarts() {
    let new = nats::server();
    let old = nats::oldest_supported();
    let mut forest = TestForest::with_healthy_nodes(&old, 1);
    forest.server = new;
    forest.start_node();
    forest.wait_until_healthy();
    forest.start_node();
    forest.wait_until_healthy();
    transfer_meta_leadership(&forest, "grove-node-1");
    // `morpheus upgrade` runs this command after it has installed a newer binary.
    let restarted = forest.nodes[2].run(&["restart", "--wait", "300s"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(forest.meta_leader(), "grove-node-1", "{restarted:?}");
    forest.wait_until_healthy();
}
