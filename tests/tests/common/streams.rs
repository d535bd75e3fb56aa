//! Creates streams and checks their contents.

use std::collections::HashSet;
use std::time::Duration;

use async_nats::jetstream::{consumer, stream};
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::node::Node;
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::wait_until;
use futures::StreamExt;

pub(crate) const MESSAGE_COUNT: u64 = 400;

pub(crate) fn replicated_stream_config(name: &str, replicas: usize) -> stream::Config {
    stream::Config {
        name: name.to_owned(),
        subjects: vec![format!("{name}.>")],
        num_replicas: replicas,
        ..stream::Config::default()
    }
}

/// Scales streams up to `replicas` and waits until all replicas are current.
pub(crate) fn scale_up_streams(
    client: &BlockingJetStreamTestClient,
    names: &[&'static str],
    replicas: usize,
) {
    for name in names {
        wait_until(&format!("{name} has {replicas} current replicas"), || {
            client.run(|js| async move {
                let mut stream = js.get_stream(name).await.ok()?;
                let config = stream.cached_info().config.clone();
                if config.num_replicas != replicas {
                    // The update can time out although it took effect, so the state is read back.
                    let _ = js.update_stream(stream::Config { num_replicas: replicas, ..config }).await;
                }
                let followers = stream.info().await.ok()?.cluster.clone()?.replicas;
                (followers.len() + 1 == replicas && followers.iter().all(|replica| replica.current))
                    .then_some(())
            })
        });
    }
}

/// Consumes and acknowledges exactly the test messages with these `numbers` from the work queue, in order.
pub(crate) async fn consume_exactly(worker: &consumer::PullConsumer, numbers: std::ops::RangeInclusive<u64>) {
    let count = numbers.clone().count();
    let batch = worker.fetch().max_messages(count).expires(Duration::from_secs(10));
    let mut messages = batch.messages().await.unwrap();
    for number in numbers {
        let message = messages.next().await.expect("the work queue has too few messages").unwrap();
        assert_eq!(message.payload, number.to_string().as_bytes());
        message.double_ack().await.unwrap();
    }
}

/// Creates the compressed stream `orders` and publishes [`MESSAGE_COUNT`] messages to it.
pub(crate) fn create_compressed_orders(client: &BlockingJetStreamTestClient, replicas: usize) {
    client.run(|js| async move {
        let config = stream::Config {
            name: "orders".to_owned(),
            subjects: vec!["orders.>".to_owned()],
            num_replicas: replicas,
            compression: Some(stream::Compression::S2),
            ..stream::Config::default()
        };
        create_stream_with_retry(&js, config).await;
        for number in 0..MESSAGE_COUNT {
            let text = format!("{number} {}", "the same again and again ".repeat(20));
            publish_with_retry(&js, "orders.new", &text).await;
        }
    });
}

pub(crate) fn orders_message_count(client: &BlockingJetStreamTestClient) -> u64 {
    client.run(|js| async move { get_stream_with_retry(&js, "orders").await.cached_info().state.messages })
}

/// Creates a stream that holds one message.
pub(crate) fn create_stream_with_one_message(node: &Node, stream: &'static str) {
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    let config = stream::Config {
        name: stream.to_owned(),
        subjects: vec![stream.to_owned()],
        ..stream::Config::default()
    };
    // Under load, a server that has just started sometimes rejects the request.
    wait_until("the stream is created", || {
        client.run(async |jetstream| jetstream.create_stream(config.clone()).await.ok().map(drop))
    });
    client.run(async |jetstream| publish_with_retry(&jetstream, stream, "1").await);
}

/// Returns the number of messages in `stream`.
pub(crate) fn message_count(node: &Node, stream: &'static str) -> u64 {
    BlockingJetStreamTestClient::connect(&[node.client_address()])
        .run(async |jetstream| jetstream.get_stream(stream).await.unwrap().cached_info().state.messages)
}

pub(crate) fn create_orders_stream(client: &BlockingJetStreamTestClient) {
    client.run(|js| async move {
        let config = stream::Config {
            name: "orders".to_owned(),
            subjects: vec!["orders.>".to_owned()],
            num_replicas: 3,
            ..stream::Config::default()
        };
        create_stream_with_retry(&js, config).await;
    });
}

#[track_caller]
pub(crate) fn assert_none_lost(client: &BlockingJetStreamTestClient, acknowledged: &[u64]) {
    let stored: HashSet<u64> = client.run(|js| async move { stored_numbers(&js, "orders").await });
    let lost: Vec<_> = acknowledged.iter().filter(|number| !stored.contains(number)).collect();
    assert_eq!(lost, [&0; 0], "acknowledged messages are missing from the stream");
}

/// Size in bytes of the messages with which a test fills a store.
pub(crate) const LARGE_MESSAGE_BYTES: usize = 100_000;

/// Publishes large messages to `subject` until several in a row are refused, which an election alone does not explain.
pub(crate) fn publish_until_refused(client: &BlockingJetStreamTestClient, subject: &'static str) {
    const REFUSALS: usize = 10;

    let mut refusals = 0;
    wait_until("the messages are refused", || {
        client.run(async |js| {
            let publish = async || js.publish(subject, vec![b'x'; LARGE_MESSAGE_BYTES].into()).await?.await;
            while publish().await.is_ok() {
                refusals = 0;
            }
        });
        refusals += 1;
        (refusals >= REFUSALS).then_some(())
    });
}
