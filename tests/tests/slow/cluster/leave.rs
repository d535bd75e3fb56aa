//! Nodes leave a forest permanently while it is under load, and no data is lost.

mod chaos;
mod dead;
mod refused;
mod rejoin;

use std::collections::HashSet;
use std::path::Path;

use async_nats::jetstream::{consumer, stream};
use forest_tests::client::{
    BackgroundConsumer, BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry,
};
use forest_tests::nats;
use forest_tests::node::Node;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

use crate::common::cluster::TestForest;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::replicated_stream_config;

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

/// Creates typical application data: a stream, a KV bucket and a partly consumed work queue.
fn create_test_data(client: &BlockingJetStreamTestClient, replicas: usize) {
    client.run(|js| async move {
        create_stream_with_retry(&js, replicated_stream_config("orders", replicas)).await;
        let bucket = stream::Config {
            subjects: vec!["$KV.settings.>".to_owned()],
            max_messages_per_subject: 5,
            allow_rollup: true,
            deny_delete: true,
            allow_direct: true,
            discard: stream::DiscardPolicy::New,
            ..replicated_stream_config("KV_settings", replicas)
        };
        create_stream_with_retry(&js, bucket).await;
        js.get_key_value("settings").await.unwrap().put("colour", "green".into()).await.unwrap();
        let retention = stream::RetentionPolicy::WorkQueue;
        let queue = create_stream_with_retry(
            &js,
            stream::Config { retention, ..replicated_stream_config("jobs", replicas) },
        )
        .await;
        let durable =
            consumer::pull::Config { durable_name: Some("worker".to_owned()), ..Default::default() };
        let worker = queue.create_consumer(durable).await.unwrap();
        for number in 1..=20 {
            js.publish("jobs.x", number.to_string().into()).await.unwrap().await.unwrap();
        }
        crate::common::streams::consume_exactly(&worker, 1..=8).await;
    });
}

/// Asserts that the bucket and the work queue from [`create_test_data`] are unchanged.
fn assert_test_data(client: &BlockingJetStreamTestClient) {
    client.run(|js| async move {
        let worker = js.get_stream("jobs").await.unwrap().get_consumer("worker").await.unwrap();
        crate::common::streams::consume_exactly(&worker, 9..=20).await;
        let settings = js.get_key_value("settings").await.unwrap();
        assert_eq!(settings.get("colour").await.unwrap().unwrap(), "green");
    });
}

fn scale_up(client: &BlockingJetStreamTestClient, replicas: usize) {
    client.run(|js| async move {
        for name in ["orders", "KV_settings", "jobs"] {
            let stream = js.get_stream(name).await.unwrap();
            let scaled = stream::Config { num_replicas: replicas, ..stream.cached_info().config.clone() };
            // The update can time out although it took effect, so the state is read back below.
            let _ = js.update_stream(scaled).await;
        }
    });
    for name in ["orders", "KV_settings", "jobs"] {
        wait_until(&format!("{name} has {replicas} current replicas"), || {
            let info =
                client.run(|js| async move { js.get_stream(name).await.ok()?.info().await.ok().cloned() });
            let others = info?.cluster?.replicas;
            (others.len() + 1 == replicas && others.iter().all(|replica| replica.current)).then_some(())
        });
    }
}

/// The test forest grows to five nodes if `FOREST_CHAOS=long` is set, and to three otherwise.
#[test]
#[ignore = "slow: make test-slow"]
fn forest_grows_and_shrinks_back_to_one_node_under_load() {
    let long = std::env::var("FOREST_CHAOS").is_ok_and(|mode| mode == "long");
    grow_and_shrink(&nats::server(), if long { 5 } else { 3 });
}

/// Servers before 2.15 remove a stream's replicas differently, and the agent waits longer between its removal requests.
#[test]
#[ignore = "slow: make test-slow"]
fn forest_grows_and_shrinks_under_load_on_the_oldest_supported_server() {
    grow_and_shrink(&nats::oldest_supported(), 3);
}

fn grow_and_shrink(server: &Path, max_nodes: usize) {
    let mut forest = TestForest::with_healthy_nodes(server, 1);
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    create_test_data(&client, 1);
    for _ in 0..2 {
        forest.start_node();
        forest.wait_until_healthy();
    }
    scale_up(&client, 3);
    while forest.nodes.len() < max_nodes {
        forest.start_node();
    }
    forest.wait_until_healthy();
    drop(client);
    let clients = forest.client_addresses();
    let client = BlockingJetStreamTestClient::connect(&clients);
    let publisher = BackgroundPublisher::start(clients.clone(), "orders.new");
    let reader = BackgroundConsumer::start(clients, "orders");
    // The founder leaves first. Of the last three nodes, the first to leave has no witness, and the second may have
    // one.
    while forest.nodes.len() > 1 {
        let result = forest.leave(0);
        assert_eq!(result["lost"], serde_json::json!([]), "{result:#}");
        forest.wait_until_healthy();
    }
    assert_eq!(forest.nodes.len(), 1);
    let published = publisher.stop();
    let stored: HashSet<u64> = client.run(|js| async move { stored_numbers(&js, "orders").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
    assert_eq!(lost, [&0; 0], "acknowledged messages were lost");
    wait_for_value(
        "the reader has consumed all acknowledged messages",
        || {
            let reader = client.run(|js| async move {
                let mut reader = js
                    .get_stream("orders")
                    .await
                    .ok()?
                    .get_consumer::<consumer::pull::Config>("reader")
                    .await
                    .ok()?;
                reader.info().await.ok().cloned()
            });
            (reader.is_some(), reader)
        },
        |_| reader.count_missing(&published.acknowledged) == 0,
    );
    reader.stop();
    assert_test_data(&client);
    let record = forest.cluster_record_json();
    assert_eq!(record["founder"], forest.nodes[0].id.as_str(), "{:#}", record["founder"]);
    println!(
        "{}: {} acknowledged, longest gap {:?}",
        server.display(),
        published.acknowledged.len(),
        published.longest_gap
    );
    forest.stop();
}
