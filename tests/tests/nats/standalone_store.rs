//! The agent refuses the store of a standalone server, and the migration guide's steps move its streams.

use std::fs;
use std::process::Command;

use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::PullConsumer;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::plain_snapshot::{restore_plain_snapshot, take_plain_snapshot};
use forest_tests::wait::{wait_for_value, wait_until};
use futures::StreamExt as _;

use crate::common::standalone_server::{
    StandaloneNatsServer, default_stream_config, durable_consumer_config,
};

/// Stores five orders. The consumer `worker` receives four, and acknowledges all of those except the second.
async fn write_orders(js: Context) {
    let orders = create_stream_with_retry(&js, default_stream_config("orders")).await;
    for payload in ["1", "2", "3", "4", "5"] {
        publish_with_retry(&js, "orders.new", payload).await;
    }
    let worker = orders.create_consumer(durable_consumer_config("worker")).await.unwrap();
    let mut messages = worker.fetch().max_messages(4).messages().await.unwrap();
    while let Some(message) = messages.next().await.transpose().unwrap() {
        if message.payload != "2" {
            message.double_ack().await.unwrap();
        }
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn standalone_store_stays_untouched_and_snapshots_of_a_copy_move_its_streams_and_consumers() {
    let old_binary = nats::oldest_supported();
    let mut node = node_builder("grove-node-1", &nats::server()).prepare();
    let old_server = StandaloneNatsServer::start(&node, &old_binary);
    BlockingJetStreamTestClient::connect(&[node.client_address()]).run(write_orders);
    old_server.stop();
    let store = node.path("jetstream/jetstream");
    let copy_host = node_builder("copy", &old_binary).prepare();
    let copy = copy_host.path("jetstream/jetstream");
    fs::create_dir_all(copy_host.path("jetstream")).unwrap();
    assert!(Command::new("cp").arg("-r").args([&store, &copy]).status().unwrap().success());

    let prediction = node.run(&["check"]);
    assert!(String::from_utf8_lossy(&prediction.stdout).contains("[standalone_store]"), "{prediction:?}");
    node.start();

    let check = node.wait_for_reason("engine:process", "standalone_store");
    assert!(check.to_string().contains("nats stream backup"), "{check:#}");
    let difference = Command::new("diff").arg("-r").args([&store, &copy]).output().unwrap();
    assert!(difference.status.success(), "{difference:?}");

    fs::rename(&store, node.path("old-store")).unwrap();
    let _plain_server = StandaloneNatsServer::start(&copy_host, &old_binary);
    let mut snapshot = Vec::new();
    let request = BlockingJetStreamTestClient::connect(&[copy_host.client_address()])
        .run(async |js| take_plain_snapshot(&js, "orders", &mut snapshot).await.unwrap());
    node.wait_until_healthy();
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    let restored = client.run(async |js| restore_plain_snapshot(&js, &request, &snapshot[..]).await.unwrap());

    assert_eq!(restored, 5);
    let worker: PullConsumer = wait_until("the consumer is restored after its stream", || {
        client.run(async |js| js.get_consumer_from_stream("worker", "orders").await.ok())
    });
    // The server creates a restored consumer before it loads the consumer's position.
    let position = || {
        let info = client.run(async |_| worker.get_info().await).ok()?;
        Some((info.ack_floor.stream_sequence, info.delivered.stream_sequence, info.num_ack_pending))
    };
    wait_for_value("the consumer has its position", position, |position| *position == Some((1, 4, 1)));
    client.run(async |_| {
        let mut messages = worker.fetch().max_messages(1).messages().await.unwrap();
        assert_eq!(messages.next().await.unwrap().unwrap().payload, "5");
    });
    assert_eq!(node.stop(), Some(0));
}
