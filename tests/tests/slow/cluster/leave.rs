//! Nodes leave a forest permanently while it is under load, and no data is lost.

mod chaos;
mod dead;
mod refused;
mod rejoin;

use std::collections::HashSet;
use std::path::Path;

use async_nats::jetstream::{consumer, stream};
use forest_tests::client::{Client, Publisher, Reader, make};
use forest_tests::nats;
use forest_tests::node::Node;
use forest_tests::stored::numbers;
use forest_tests::wait::{until, until_value};
use serde_json::Value;

use crate::common::cluster::Forest;
use crate::common::schema::check as check_schema;
use crate::common::streams::config;

impl Forest {
    /// Runs `leave` on node `index`, removes it from the list of nodes, and returns the command's JSON output.
    #[track_caller]
    pub(super) fn leave(&mut self, index: usize) -> Value {
        let output = self.nodes[index].run(&["leave", "--json"]);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{said}");
        let told: Value = serde_json::from_slice(&output.stdout).unwrap();
        check_schema("leave", &told);
        assert_eq!((&told["status"], &told["emptied"]), (&"left".into(), &true.into()), "{told:#}");
        self.gone(index);
        told
    }

    /// Asserts that node `index` reports its removal and has a tombstone instead of a registry entry. Stops its agent
    /// and returns the node.
    #[track_caller]
    pub(super) fn gone(&mut self, index: usize) -> Node {
        let mut node = self.nodes.remove(index);
        node.until_reason("engine:process", "removed");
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
fn furnish(client: &Client, replicas: usize) {
    client.run(|js| async move {
        make(&js, config("orders", replicas)).await;
        let bucket = stream::Config {
            subjects: vec!["$KV.settings.>".to_owned()],
            max_messages_per_subject: 5,
            allow_rollup: true,
            deny_delete: true,
            allow_direct: true,
            discard: stream::DiscardPolicy::New,
            ..config("KV_settings", replicas)
        };
        make(&js, bucket).await;
        js.get_key_value("settings").await.unwrap().put("colour", "green".into()).await.unwrap();
        let retention = stream::RetentionPolicy::WorkQueue;
        let queue = make(&js, stream::Config { retention, ..config("jobs", replicas) }).await;
        let durable =
            consumer::pull::Config { durable_name: Some("worker".to_owned()), ..Default::default() };
        let worker = queue.create_consumer(durable).await.unwrap();
        for number in 1..=20 {
            js.publish("jobs.x", number.to_string().into()).await.unwrap().await.unwrap();
        }
        crate::common::streams::take(&worker, 1..=8).await;
    });
}

/// Asserts that the bucket and the work queue from [`furnish`] are unchanged.
fn check(client: &Client) {
    client.run(|js| async move {
        let worker = js.get_stream("jobs").await.unwrap().get_consumer("worker").await.unwrap();
        crate::common::streams::take(&worker, 9..=20).await;
        let settings = js.get_key_value("settings").await.unwrap();
        assert_eq!(settings.get("colour").await.unwrap().unwrap(), "green");
    });
}

fn raise(client: &Client, replicas: usize) {
    client.run(|js| async move {
        for name in ["orders", "KV_settings", "jobs"] {
            let stream = js.get_stream(name).await.unwrap();
            let raised = stream::Config { num_replicas: replicas, ..stream.cached_info().config.clone() };
            // The update can time out although it took effect, so the state is read back below.
            let _ = js.update_stream(raised).await;
        }
    });
    for name in ["orders", "KV_settings", "jobs"] {
        until(&format!("{name} has {replicas} current replicas"), || {
            let info =
                client.run(|js| async move { js.get_stream(name).await.ok()?.info().await.ok().cloned() });
            let others = info?.cluster?.replicas;
            (others.len() + 1 == replicas && others.iter().all(|replica| replica.current)).then_some(())
        });
    }
}

/// Grows to five nodes if `FOREST_CHAOS=long` is set, and to three otherwise.
#[test]
#[ignore = "slow: make test-full"]
fn forest_grows_and_shrinks_back_to_one_node_under_load() {
    let long = std::env::var("FOREST_CHAOS").is_ok_and(|asked| asked == "long");
    there_and_back(&nats::server(), if long { 5 } else { 3 });
}

/// Servers before 2.15 remove a stream's replicas differently, and the agent waits longer between its requests.
#[test]
#[ignore = "slow: make test-full"]
fn forest_grows_and_shrinks_under_load_on_the_oldest_supported_server() {
    there_and_back(&nats::oldest_supported(), 3);
}

fn there_and_back(server: &Path, most: usize) {
    let mut forest = Forest::grown(server, 1);
    let client = Client::connect(&forest.clients());
    furnish(&client, 1);
    for _ in 0..2 {
        forest.plant();
        forest.until_well();
    }
    raise(&client, 3);
    while forest.nodes.len() < most {
        forest.plant();
    }
    forest.until_well();
    drop(client);
    let clients = forest.clients();
    let client = Client::connect(&clients);
    let publisher = Publisher::start(clients.clone(), "orders.new");
    let reader = Reader::start(clients, "orders");
    // The founder leaves first. Of the last three nodes, the first to leave has no witness, and the second may have
    // one.
    while forest.nodes.len() > 1 {
        let told = forest.leave(0);
        assert_eq!(told["lost"], serde_json::json!([]), "{told:#}");
        forest.until_well();
    }
    assert_eq!(forest.nodes.len(), 1);
    let published = publisher.stop();
    let kept: HashSet<u64> = client.run(|js| async move { numbers(&js, "orders").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !kept.contains(number)).collect();
    assert_eq!(lost, [&0; 0], "acknowledged messages were lost");
    until_value(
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
        |_| reader.missing(&published.acknowledged) == 0,
    );
    reader.stop();
    check(&client);
    let record = forest.record();
    assert_eq!(record["founder"], forest.nodes[0].id.as_str(), "{:#}", record["founder"]);
    println!(
        "{}: {} acknowledged, longest gap {:?}",
        server.display(),
        published.acknowledged.len(),
        published.longest_gap
    );
    forest.stop();
}
