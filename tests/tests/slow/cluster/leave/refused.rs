//! A `leave` or `forget` that would lose data or quorum is refused with a reason, and changes nothing.

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::{http, nats, process};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cluster::TestForest;
use crate::common::streams::replicated_stream_config;

/// Runs a command on node `index`, asserts that it fails, and returns the JSON error.
#[track_caller]
fn run_expecting_error(forest: &TestForest, index: usize, args: &[&str]) -> Value {
    let output = forest.nodes[index].run(&[args, &["--json"]].concat());
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{args:?}: {stderr}");
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["error"].take()
}

fn entry_count(forest: &TestForest) -> usize {
    let registry: Value = serde_json::from_slice(&std::fs::read(forest.registry()).unwrap()).unwrap();
    registry["nodes"]["grove"].as_array().unwrap().len()
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_may_leave_only_if_that_endangers_neither_quorum_nor_data() {
    let mut forest = TestForest::with_healthy_nodes(&nats::server(), 3);
    node_may_not_leave_the_cluster_if_that_would_break_quorum(&mut forest);
    node_may_not_leave_the_cluster_if_no_other_node_has_space_for_its_stream(&forest);
    // The dead node and the large streams are gone, so the same node may now leave.
    forest.leave(0);
    forest.wait_until_healthy();
    last_node_can_leave_a_cluster_that_still_has_streams_only_if_their_loss_is_accepted(&mut forest);
}

fn node_may_not_leave_the_cluster_if_that_would_break_quorum(forest: &mut TestForest) {
    assert_eq!(run_expecting_error(forest, 0, &["forget", "grove-node-2"])["reason"], "node_alive");
    assert_eq!(run_expecting_error(forest, 0, &["forget", "grove-node-1"])["reason"], "node_alive");
    let unknown = run_expecting_error(forest, 0, &["forget", "grove-node-9"]);
    assert_eq!(unknown["reason"], "node_unknown");
    assert!(unknown["message"].as_str().unwrap().contains("grove-node-2"), "{unknown:#}");
    forest.kill_host(2);
    forest.nodes[0].wait_for_reason("nats:jetstream", "member_not_current");
    let error = run_expecting_error(forest, 0, &["leave"]);
    assert_eq!(error["reason"], "leave_quorum");
    assert!(error["message"].as_str().unwrap().contains("grove-node-3"), "{error:#}");
    assert_eq!(entry_count(forest), 3);
    let output = forest.nodes[1].run(&["forget", "grove-node-3", "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    forest.nodes.pop();
    forest.wait_until_healthy();
}

fn node_may_not_leave_the_cluster_if_no_other_node_has_space_for_its_stream(forest: &TestForest) {
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    let jsz = http::get((forest.nodes[0].ip, 8222).into(), "/jsz").unwrap().json();
    let capacity = jsz["config"]["max_storage"].as_i64().unwrap();
    for (name, node) in [("on-first", "grove-node-1"), ("on-second", "grove-node-2")] {
        let placement = stream::Placement { tags: vec![format!("node:{node}")], ..Default::default() };
        let config = stream::Config {
            max_bytes: capacity / 5 * 3,
            placement: Some(placement),
            ..replicated_stream_config(name, 1)
        };
        client.run(|js| async move { create_stream_with_retry(&js, config).await });
    }
    let error = run_expecting_error(forest, 0, &["leave"]);
    assert_eq!(error["reason"], "leave_streams", "{error:#}");
    assert!(error["message"].as_str().unwrap().contains("on-first"), "{error:#}");
    assert_eq!(entry_count(forest), 2);
    forest.wait_until_healthy();
    let info = client.run(|js| async move { js.get_stream("on-first").await.unwrap().cached_info().clone() });
    assert_eq!(info.cluster.unwrap().leader.unwrap(), "grove-node-1");
    for name in ["on-first", "on-second"] {
        client.run(async |js| js.delete_stream(name).await.unwrap());
    }
}

fn last_node_can_leave_a_cluster_that_still_has_streams_only_if_their_loss_is_accepted(
    forest: &mut TestForest,
) {
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    client
        .run(|js| async move { create_stream_with_retry(&js, replicated_stream_config("orders", 1)).await });
    let error = run_expecting_error(forest, 0, &["leave"]);
    assert_eq!(error["reason"], "leave_last_node");
    assert!(error["message"].as_str().unwrap().contains("orders"), "{error:#}");
    forest.wait_until_healthy();
    assert_eq!(run_expecting_error(forest, 0, &["leave", "--force"])["reason"], "data_at_risk");
    let output = forest.nodes[0].run(&["leave", "--force", "--accept-data-loss", "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["lost"], serde_json::json!(["orders"]), "{result:#}");
    let node = forest.assert_removed(0);
    // The store is moved aside instead of being deleted.
    let moved_store = node.path("jetstream/jetstream.left-0");
    assert!(moved_store.is_dir(), "{}", moved_store.display());
    // Running `leave` again succeeds.
    assert!(node.run(&["leave"]).status.success());
}

impl TestForest {
    /// Kills all processes of node `index`, to simulate a host failure.
    pub(in super::super) fn kill_host(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.signal(Signal::KILL);
        assert_eq!(node.wait_for_exit(), None);
        node.processes().iter().for_each(|(pid, _)| process::signal(*pid, Signal::KILL));
    }
}
