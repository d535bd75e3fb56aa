//! Growing a forest restarts no server and loses no data.

use std::time::Duration;

use async_nats::jetstream::context::CreateStreamErrorKind;
use async_nats::jetstream::{consumer, stream};
use forest_agent::testing::jetstream::client::Api;
use forest_agent::testing::jetstream::sys;
use forest_core::secrets::Credentials;
use forest_tests::client::{Client, Publisher, Reader, make};
use forest_tests::nats;
use forest_tests::stored::numbers;
use forest_tests::wait::until;

use crate::common::cluster::{Forest, until_went_on};
use crate::common::streams::{config, raise, take};

#[test]
#[ignore = "slow: make test-full"]
fn growing_from_one_to_five_nodes_under_load_loses_no_messages() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 1);
    let client = Client::connect(&forest.clients());
    client.run(|js| async move {
        make(&js, config("orders", 1)).await;
        let bucket = stream::Config {
            subjects: vec!["$KV.settings.>".to_owned()],
            max_messages_per_subject: 5,
            allow_rollup: true,
            deny_delete: true,
            allow_direct: true,
            discard: stream::DiscardPolicy::New,
            ..config("KV_settings", 1)
        };
        make(&js, bucket).await;
        let settings = js.get_key_value("settings").await.unwrap();
        settings.put("colour", "green".into()).await.unwrap();
        let retention = stream::RetentionPolicy::WorkQueue;
        let queue = make(&js, stream::Config { retention, ..config("jobs", 1) }).await;
        let durable =
            consumer::pull::Config { durable_name: Some("worker".to_owned()), ..Default::default() };
        let worker = queue.create_consumer(durable).await.unwrap();
        for number in 1..=20 {
            js.publish("jobs.x", number.to_string().into()).await.unwrap().await.unwrap();
        }
        take(&worker, 1..=8).await;
    });
    let publisher = Publisher::start(forest.clients(), "orders.new");
    let reader = Reader::start(forest.clients(), "orders");

    forest.plant();
    forest.until_well();
    forest.plant();
    forest.until_well();
    raise(&client, &["orders", "KV_settings", "jobs"], 3);
    forest.plant();
    forest.plant();
    forest.until_well();

    let published = publisher.stop();
    until("the reader has consumed all acknowledged messages", || (reader.missing(&published.acknowledged) == 0).then_some(()));
    reader.stop();
    forest.nodes.iter().for_each(until_went_on);
    let kept = client.run(|js| async move {
        let worker = js.get_stream("jobs").await.unwrap().get_consumer("worker").await.unwrap();
        take(&worker, 9..=20).await;
        let settings = js.get_key_value("settings").await.unwrap();
        assert_eq!(settings.get("colour").await.unwrap().unwrap(), "green");
        numbers(&js, "orders").await
    });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !kept.contains(number)).collect();
    assert_eq!(lost, [&0; 0], "acknowledged messages were lost");
    assert!(published.acknowledged.len() > 100);
    println!(
        "{}: {} acknowledged, longest gap {:?}",
        server.display(),
        published.acknowledged.len(),
        published.longest_gap
    );
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn streams_are_never_placed_on_the_witness() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 1);
    for nodes in 1..=3 {
        if nodes > 1 {
            forest.plant();
            forest.until_well();
        }
        let client = Client::connect(&forest.clients()[..1]);
        for replicas in 1..=3 {
            let name = format!("s{nodes}x{replicas}");
            if replicas > nodes {
                let refused = client.run(|js| async move {
                    loop {
                        match js.create_stream(config(&name, replicas)).await {
                            // A client timeout is inconclusive, so retry.
                            Err(err) if err.kind() == CreateStreamErrorKind::TimedOut => {}
                            made => return format!("{:?}", made.unwrap_err()),
                        }
                    }
                });
                assert!(refused.contains("no suitable peers"), "R{replicas} on {nodes} nodes: {refused}");
                continue;
            }
            let made = client.run(|js| async move { make(&js, config(&name, replicas)).await });
            let cluster = made.cached_info().cluster.clone().unwrap();
            let names = cluster.replicas.iter().map(|replica| replica.name.clone()).chain(cluster.leader);
            assert!(names.into_iter().all(|name| name.starts_with("grove-node-")));
        }
    }
    forest.stop();
}

/// Transfers meta leadership to the server of `node`.
fn let_lead(forest: &Forest, node: &str) {
    let record = forest.record()["sys"].clone();
    let text = |key: &str| record[key].as_str().unwrap().to_owned();
    let sys = Credentials { user: text("user"), password: text("password").into() };
    let at = forest.nodes.last().unwrap().client_address();
    let (runtime, patience) = (tokio::runtime::Runtime::new().unwrap(), Duration::from_secs(5));
    // Retry, because requests get no response during an election and another server may win it.
    until(&format!("{node} leads"), || {
        let leader = forest.leader();
        if !leader.is_empty() && leader != node {
            let order = async {
                let api = Api::connect_as(at, Some(&sys), patience).await?;
                sys::step_down_for(&api, &format!("node:{node}"), patience).await
            };
            drop(runtime.block_on(order));
        }
        (leader == node).then_some(())
    });
}

/// An older leader does not know the stream settings of the newer version, so it must step down early.
#[test]
#[ignore = "slow: make test-full"]
fn older_meta_leader_steps_down_when_a_newer_server_restarts() {
    let new = nats::server();
    let old = nats::oldest_supported();
    let mut forest = Forest::grown(&old, 1);
    forest.server = new;
    forest.plant();
    forest.until_well();
    forest.plant();
    forest.until_well();
    let_lead(&forest, "grove-node-1");
    // `morpheus upgrade` runs this command after it has installed a newer binary.
    let restarted = forest.nodes[2].run(&["restart", "--wait", "300s"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(forest.leader(), "grove-node-1", "{restarted:?}");
    forest.until_well();
    forest.stop();
}
