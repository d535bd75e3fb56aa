//! `morpheus node replace` in forests of one and two nodes, and the restore of replica counts after a shrink.

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::jetstream_fixture::{JetStreamSnapshot, update_stream};
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{replicated_stream_config, scale_up_streams};

/// Plants a forest of `nodes` nodes with these streams, each of which gets one message.
fn plant_with_streams(nodes: usize, streams: Vec<stream::Config>) -> LocalForestCliFixture {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "--nodes", &nodes.to_string(), "--name", "grove"]);
    cli.wait_until_healthy("grove", nodes);
    connect(&cli).run(async |js| {
        for config in streams {
            let subject = format!("{}.new", config.name);
            create_stream_with_retry(&js, config).await;
            publish_with_retry(&js, &subject, "1").await;
        }
    });
    cli
}

fn connect(cli: &LocalForestCliFixture) -> BlockingJetStreamTestClient {
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
}

/// A new replica can lag for a moment when a snapshot is taken, so this key is checked against a fixed count instead.
fn is_current_replica_count(key: &str) -> bool {
    key.ends_with("current replicas")
}

fn members(cli: &LocalForestCliFixture) -> Value {
    let status = cli.run(&["status", "grove"]).1;
    status["nodes"].as_array().unwrap().iter().map(|node| node["node_id"].clone()).collect()
}

/// Waits until `morpheus stream list` shows `[name, replicas, configured count, count before a scale-down]` for each
/// stream.
#[track_caller]
fn wait_for_replica_counts(cli: &LocalForestCliFixture, expected: &Value) {
    let counts = |stream: &Value| {
        let replication = &stream["replication"];
        let replicas = replication["replicas"].as_array().unwrap().iter();
        let current = replicas.filter(|replica| replica["state"] == "current").count();
        json!([stream["name"], current, replication["desired_replicas"], replication["scaled_down_from"]])
    };
    let list = || {
        cli.run(&["stream", "list", "grove"]).1["streams"]
            .as_array()
            .into_iter()
            .flatten()
            .map(counts)
            .collect::<Value>()
    };
    wait_for_value("the streams have the expected replica counts", list, |actual| actual == expected);
}

#[test]
#[ignore = "slow: make test-slow"]
fn replica_counts_return_after_a_shrink_to_one_and_a_grow_to_three_unless_the_user_has_changed_them() {
    let cli = plant_with_streams(
        3,
        ["edited", "orders", "reapplied"].map(|name| replicated_stream_config(name, 3)).into(),
    );
    let original = JetStreamSnapshot::take(&connect(&cli));

    cli.run_ok(&["shrink", "grove", "grove-node-3"]);
    wait_for_replica_counts(&cli, &json!([["edited", 2, 2, 3], ["orders", 2, 2, 3], ["reapplied", 2, 2, 3]]));
    connect(&cli).run(async |js| update_stream(&js, "edited", &json!({"num_replicas": 1})).await);
    cli.run_ok(&["shrink", "grove", "grove-node-2"]);
    // An application that declares its stream sends a configuration without the agent's metadata.
    connect(&cli).run(async |js| update_stream(&js, "reapplied", &json!({"metadata": null})).await);
    wait_for_replica_counts(
        &cli,
        &json!([["edited", 1, 1, null], ["orders", 1, 1, 3], ["reapplied", 1, 1, null]]),
    );

    cli.run_ok(&["grow", "grove", "--nodes", "2"]);
    wait_for_replica_counts(
        &cli,
        &json!([["edited", 1, 1, null], ["orders", 3, 3, null], ["reapplied", 1, 1, null]]),
    );
    let is_changed_by_user = |key: &str| !key.starts_with("orders") && key.ends_with("replicas");
    original.wait_until_matched(&connect(&cli), "after the grow", is_changed_by_user);
    wait_for_value(
        "an agent reports the change",
        || cli.run_ok(&["events", "grove"]),
        |events| events.to_string().contains("orders back up"),
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn nodes_of_a_small_forest_are_replaced() {
    let cli = plant_with_streams(1, ["logs", "orders"].map(|name| replicated_stream_config(name, 1)).into());
    running_node_of_a_small_forest_is_replaced_without_a_change_to_any_stream(
        &cli,
        "grove-node-1",
        &["grove-node-2"],
    );

    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    scale_up_streams(&connect(&cli), &["orders"], 2);
    running_node_of_a_small_forest_is_replaced_without_a_change_to_any_stream(
        &cli,
        "grove-node-2",
        &["grove-node-3", "grove-node-4"],
    );

    // A single replica could be on the node that dies.
    connect(&cli).request("STREAM.DELETE.logs", &Value::Null);
    cli.wait_until_healthy("grove", 2);
    dead_node_of_two_is_replaced_unless_the_quorum_died_with_it(&cli);
}

fn running_node_of_a_small_forest_is_replaced_without_a_change_to_any_stream(
    cli: &LocalForestCliFixture,
    node: &str,
    expected_members: &[&str],
) {
    let original = JetStreamSnapshot::take(&connect(cli));

    assert_eq!(cli.run(&["node", "replace", "grove", "grove-node-9"]).0, Some(3));
    let result = cli.run_ok(&["node", "replace", "grove", node, "--accept-address-change"]);
    assert_matches_schema("change", &result);
    assert_eq!([&result["nodes"][0]["status"], &result["nodes"][1]["status"]], ["pass", "removed"]);
    assert_eq!(cli.run_ok(&["node", "replace", "grove", node])["result"], "unchanged");
    assert_eq!(members(cli), json!(expected_members));
    original.wait_until_matched(&connect(cli), "after the replacement", is_current_replica_count);
    let nodes = expected_members.len();
    wait_for_replica_counts(cli, &json!([["logs", 1, 1, null], ["orders", nodes, nodes, null]]));
}

fn dead_node_of_two_is_replaced_unless_the_quorum_died_with_it(cli: &LocalForestCliFixture) {
    let original = JetStreamSnapshot::take(&connect(cli));
    let node_with_witness = |has_witness: bool| {
        let status = cli.run(&["status", "grove"]).1;
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        let node = nodes.find(|node| (node["health"]["witness"] == true) == has_witness).unwrap();
        node["node_id"].as_str().unwrap().to_owned()
    };

    let dead = node_with_witness(false);
    kill_matching(cli, &dead);
    cli.run_ok(&["node", "replace", "grove", &dead]);
    original.wait_until_matched(&connect(cli), "after the replacement", is_current_replica_count);
    wait_for_replica_counts(cli, &json!([["orders", 2, 2, null]]));

    cli.wait_until_healthy("grove", 2);
    let before = members(cli);
    let dead = node_with_witness(true);
    kill_matching(cli, &dead);
    wait_for_value(
        "the survivor reports the lost quorum",
        || cli.run(&["status", "grove"]).1.to_string(),
        |status| status.contains("quorum_lost"),
    );
    for flag in ["--dry-run", "--accept-data-loss"] {
        let (_, refused) = cli.run(&["node", "replace", "grove", &dead, flag]);
        assert_eq!(refused["error"]["reason"], "quorum_lost", "{flag}: {refused:#}");
    }
    assert_eq!(members(cli), before);
}
