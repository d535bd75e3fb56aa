//! Growing a forest restarts no server and loses no data.

use std::time::Duration;

use async_nats::jetstream::context::CreateStreamErrorKind;
use async_nats::jetstream::{consumer, stream};
use forest_jetstream::client::NatsClient;
use forest_jetstream::system;
use forest_tests::client::{
    BackgroundConsumer, BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry,
};
use forest_tests::nats;
use forest_tests::signed::read_node_key;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::wait_until;

use crate::common::cluster::{TestForest, wait_for_zero_restarts};
use crate::common::streams::{consume_exactly, replicated_stream_config, scale_up_streams};

#[test]
#[ignore = "slow: make test-slow"]
fn growing_from_one_to_five_nodes_under_load_loses_no_messages() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 1);
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    client.run(|js| async move {
        create_stream_with_retry(&js, replicated_stream_config("orders", 1)).await;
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
        let settings = js.get_key_value("settings").await.unwrap();
        settings.put("colour", "green".into()).await.unwrap();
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
    let publisher = BackgroundPublisher::start(forest.client_addresses(), "orders.new");
    let reader = BackgroundConsumer::start(forest.client_addresses(), "orders");

    forest.start_node();
    forest.wait_until_healthy();
    forest.start_node();
    forest.wait_until_healthy();
    scale_up_streams(&client, &["orders", "KV_settings", "jobs"], 3);
    forest.start_node();
    forest.start_node();
    forest.wait_until_healthy();

    let published = publisher.stop();
    wait_until("the reader has consumed all acknowledged messages", || {
        (reader.count_missing(&published.acknowledged) == 0).then_some(())
    });
    reader.stop();
    forest.nodes.iter().for_each(wait_for_zero_restarts);
    let stored = client.run(|js| async move {
        let worker = js.get_stream("jobs").await.unwrap().get_consumer("worker").await.unwrap();
        consume_exactly(&worker, 9..=20).await;
        let settings = js.get_key_value("settings").await.unwrap();
        assert_eq!(settings.get("colour").await.unwrap().unwrap(), "green");
        stored_numbers(&js, "orders").await
    });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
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
#[ignore = "slow: make test-slow"]
fn stream_replicas_are_never_placed_on_the_quorum_witness_server() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 1);
    for nodes in 1..=3 {
        if nodes > 1 {
            forest.start_node();
            forest.wait_until_healthy();
        }
        let client = BlockingJetStreamTestClient::connect(&forest.client_addresses()[..1]);
        for replicas in 1..=3 {
            let name = format!("s{nodes}x{replicas}");
            if replicas > nodes {
                let refused = client.run(|js| async move {
                    loop {
                        match js.create_stream(replicated_stream_config(&name, replicas)).await {
                            // A client timeout is inconclusive, so retry.
                            Err(err) if err.kind() == CreateStreamErrorKind::TimedOut => {}
                            created => return format!("{:?}", created.unwrap_err()),
                        }
                    }
                });
                assert!(refused.contains("no suitable peers"), "R{replicas} on {nodes} nodes: {refused}");
                continue;
            }
            let created = client.run(|js| async move {
                create_stream_with_retry(&js, replicated_stream_config(&name, replicas)).await
            });
            let cluster = created.cached_info().cluster.clone().unwrap();
            let names = cluster.replicas.iter().map(|replica| replica.name.clone()).chain(cluster.leader);
            assert!(names.into_iter().all(|name| name.starts_with("grove-node-")));
        }
    }
    forest.stop();
}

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
    forest.stop();
}
