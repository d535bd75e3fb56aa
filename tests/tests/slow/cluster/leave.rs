//! Nodes join a forest and leave it permanently while it is under load, and no data is lost.

mod dead;
mod refused;
mod rejoin;

use std::path::Path;

use async_nats::jetstream::context::CreateStreamErrorKind;
use async_nats::jetstream::{consumer, stream};
use forest_tests::client::{
    BackgroundConsumer, BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry,
};
use forest_tests::nats;
use forest_tests::node::Node;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::wait_until;
use serde_json::Value;

use crate::common::cluster::{TestForest, wait_for_zero_restarts};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{consume_exactly, replicated_stream_config, scale_up_streams};

impl TestForest {
    /// Runs `leave` on node `index`, removes it from the list of nodes, and returns the command's JSON output.
    #[track_caller]
    pub(super) fn leave(&mut self, index: usize) -> Value {
        let output = self.nodes[index].run(&["leave", "--json"]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{stderr}");
        let result: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_matches_schema("leave", &result);
        assert_eq!((&result["status"], &result["evacuated"]), (&"left".into(), &true.into()), "{result:#}");
        self.assert_removed(index);
        result
    }

    /// Asserts that node `index` reports its removal and has a tombstone instead of a registry entry. Stops its agent
    /// and returns the node.
    #[track_caller]
    pub(super) fn assert_removed(&mut self, index: usize) -> Node {
        let mut node = self.nodes.remove(index);
        node.wait_for_reason("engine:process", "removed");
        let registry: Value = serde_json::from_slice(&std::fs::read(self.registry()).unwrap()).unwrap();
        let entries = registry["nodes"]["grove"].as_array().unwrap();
        assert!(entries.iter().all(|entry| entry["id"] != node.id.as_str()), "{registry:#}");
        assert!(registry["forests"]["grove"]["removed"][&node.id].is_string(), "{registry:#}");
        assert_eq!(node.stop(), Some(0));
        assert_eq!(node.processes(), []);
        node
    }
}

/// Creates typical application data: two streams, a KV bucket and a partly consumed work queue.
fn create_test_data(client: &BlockingJetStreamTestClient) {
    client.run(|js| async move {
        create_stream_with_retry(&js, replicated_stream_config("orders", 1)).await;
        create_stream_with_retry(&js, replicated_stream_config("refunds", 1)).await;
        let bucket = stream::Config {
            subjects: vec!["$KV.settings.>".to_owned()],
            max_messages_per_subject: 5,
            allow_rollup: true,
            deny_delete: true,
            allow_direct: true,
            discard: stream::DiscardPolicy::New,
            ..replicated_stream_config("KV_settings", 1)
        };
        create_stream_with_retry(&js, bucket).await;
        js.get_key_value("settings").await.unwrap().put("colour", "green".into()).await.unwrap();
        let retention = stream::RetentionPolicy::WorkQueue;
        let queue = create_stream_with_retry(
            &js,
            stream::Config { retention, ..replicated_stream_config("jobs", 1) },
        )
        .await;
        let durable =
            consumer::pull::Config { durable_name: Some("worker".to_owned()), ..Default::default() };
        let worker = queue.create_consumer(durable).await.unwrap();
        for number in 1..=20 {
            js.publish("jobs.x", number.to_string().into()).await.unwrap().await.unwrap();
        }
        consume_exactly(&worker, 1..=8).await;
    });
}

/// Asserts that the bucket and the work queue from [`create_test_data`] are unchanged.
fn assert_test_data(client: &BlockingJetStreamTestClient) {
    client.run(|js| async move {
        let worker = js.get_stream("jobs").await.unwrap().get_consumer("worker").await.unwrap();
        consume_exactly(&worker, 9..=20).await;
        let settings = js.get_key_value("settings").await.unwrap();
        assert_eq!(settings.get("colour").await.unwrap().unwrap(), "green");
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_grows_and_shrinks_back_to_one_node_under_load() {
    grow_and_shrink(&nats::server(), 4);
}

/// Servers before 2.15 remove a stream's replicas differently, and the agent waits longer between its removal requests.
#[test]
#[ignore = "slow: make test-slow"]
fn forest_grows_and_shrinks_under_load_on_the_oldest_supported_server() {
    grow_and_shrink(&nats::oldest_supported(), 3);
}

fn grow_and_shrink(server: &Path, max_nodes: usize) {
    let mut forest = TestForest::with_healthy_nodes(server, 1);
    create_test_data(&BlockingJetStreamTestClient::connect(&forest.client_addresses()));

    assert_loses_no_messages(&mut forest, "orders", "orders.new", |forest| {
        grow_without_restarts(forest, max_nodes);
    });
    assert_loses_no_messages(&mut forest, "refunds", "refunds.new", shrink_to_one_node);

    assert_test_data(&BlockingJetStreamTestClient::connect(&forest.client_addresses()));
}

/// Publishes to `stream` and consumes it during `change`. Every acknowledged message must be stored and delivered.
fn assert_loses_no_messages(
    forest: &mut TestForest,
    stream: &'static str,
    subject: &'static str,
    change: impl FnOnce(&mut TestForest),
) {
    let publisher = BackgroundPublisher::start(forest.client_addresses(), subject);
    let reader = BackgroundConsumer::start(forest.client_addresses(), stream);
    wait_until("a message is acknowledged", || (publisher.acknowledged_count() > 0).then_some(()));

    change(forest);

    let acknowledged = publisher.stop().acknowledged;
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    let stored = client.run(async |js| stored_numbers(&js, stream).await);
    let lost: Vec<_> = acknowledged.iter().filter(|number| !stored.contains(number)).collect();
    assert_eq!(lost, [&0; 0], "acknowledged messages of {stream} were lost");
    wait_until("the reader has consumed all acknowledged messages", || {
        (reader.count_missing(&acknowledged) == 0).then_some(())
    });
    reader.stop();
}

fn grow_without_restarts(forest: &mut TestForest, max_nodes: usize) {
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    for node_count in 1..3 {
        stream_replicas_are_never_placed_on_the_quorum_witness_server(&client, node_count);
        forest.start_node();
        forest.wait_until_healthy();
    }
    scale_up_streams(&client, &["orders", "refunds", "KV_settings", "jobs"], 3);
    while forest.nodes.len() < max_nodes {
        forest.start_node();
    }
    forest.wait_until_healthy();
    forest.nodes.iter().for_each(wait_for_zero_restarts);
}

fn stream_replicas_are_never_placed_on_the_quorum_witness_server(
    client: &BlockingJetStreamTestClient,
    node_count: usize,
) {
    let refusal = wait_until("the server responds to a stream that needs the witness", || {
        let config = replicated_stream_config("oversized", node_count + 1);
        let error = client.run(async |js| js.create_stream(config).await.unwrap_err());
        (error.kind() != CreateStreamErrorKind::TimedOut).then(|| format!("{error:?}"))
    });
    assert!(refusal.contains("no suitable peers"), "{node_count} nodes: {refusal}");
}

/// The founder leaves first. Of the last three nodes, the first to leave has no witness, and the second may have one.
fn shrink_to_one_node(forest: &mut TestForest) {
    while forest.nodes.len() > 1 {
        let result = forest.leave(0);
        assert_eq!(result["lost"], serde_json::json!([]), "{result:#}");
        forest.wait_until_healthy();
    }
    assert_eq!(forest.cluster_record().founder, forest.nodes[0].id);
}
