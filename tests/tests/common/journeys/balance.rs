//! The steps in which new nodes take their share of the load.

use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{Context, stream};
use forest_core::streams::{InventoryStream, NIMSFOREST_STREAMS, StreamInventory};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::wait::wait_until;
use futures::StreamExt as _;
use serde_json::json;

use super::agreement::Journey;
use super::forest::JourneyForest;
use crate::common::schema::assert_matches_schema;

/// Time after which the traffic repeats a request that a change of leader has swallowed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn grow_and_rebalance(journey: &mut Journey) {
    let forest = &journey.forest;
    let streams = create_streams(&forest.connect(), 12);
    let grown = forest.run_ok(&format!("grow grove --nodes 1 {} --timeout 5m", forest.take_machine_flags(1)));
    assert!(grown["notes"].to_string().contains("morpheus stream rebalance grove"), "{grown:#}");

    let planned = forest.run_ok("stream rebalance grove --dry-run")["details"].take();
    assert_eq!(count_by_node(forest, replicas)[3], 0);
    let result = forest.run_ok("stream rebalance grove")["details"].take();

    assert_matches_schema("balance-plan", &result);
    assert_ne!(planned["replica_moves"], json!([]), "{planned:#}");
    assert_even("replicas", &count_by_node(forest, replicas));
    for stream in NIMSFOREST_STREAMS {
        assert_eq!(result["left_alone"][stream].is_string(), forest.runs_nimsforest, "{result:#}");
    }
    forest.delete_streams(&streams);
}

pub(super) fn restart_evens_out_only_the_stream_leaders(journey: &mut Journey) {
    let forest = &journey.forest;
    let streams = create_streams(&forest.connect(), 18);
    forest.run_ok("node restart grove --timeout 5m");
    assert_even("stream leaders", &count_by_node(forest, stream_leaders));

    // The node that restarted last leads no replicated consumer.
    let result = forest.run_ok("stream rebalance grove")["details"].take();
    let transfers = result["leader_transfers"].as_array().unwrap();
    assert!(transfers.iter().any(|transfer| transfer["consumer"].is_string()), "{result:#}");
    assert_even("consumer leaders", &count_by_node(forest, consumer_leaders));
    forest.delete_streams(&streams);
}

pub(super) fn rebalance_sixty_busy_streams(journey: &mut Journey) {
    let forest = &journey.forest;
    let client = forest.connect();
    let streams = create_streams(&client, 60);

    let rounds = with_traffic(&client, &streams, || {
        forest.run_ok("grow grove --nodes 2 --timeout 5m");
        forest.run_ok("stream rebalance grove");

        assert_even("replicas", &count_by_node(forest, replicas));
        assert_even("stream leaders", &count_by_node(forest, stream_leaders));
        assert_even("consumer leaders", &count_by_node(forest, consumer_leaders));
        let second = forest.run_ok("stream rebalance grove")["details"].take();
        assert_eq!([&second["replica_moves"], &second["leader_transfers"]], [&json!([]); 2], "{second:#}");
    });

    for stream in &streams {
        assert_eq!(forest.stream_info(stream)["state"]["messages"], rounds, "{stream}");
    }
}

/// Creates streams with a durable consumer each, and returns their names. Every sixth stream has only one replica.
fn create_streams(client: &BlockingJetStreamTestClient, count: usize) -> Vec<String> {
    let names: Vec<_> = (0..count).map(|number| format!("LOAD_{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        let num_replicas = if number % 6 == 0 { 1 } else { 3 };
        let config = stream::Config { name: name.clone(), num_replicas, ..stream::Config::default() };
        client.run(async |js| create_stream_with_retry(&js, config).await);
        wait_until("the stream has a consumer", || {
            let config = pull::Config { durable_name: Some("worker".to_owned()), ..pull::Config::default() };
            client.run(async |js| js.create_consumer_on_stream(config, name).await.ok().map(drop))
        });
    }
    names
}

/// Publishes to `streams` in turn and consumes from them while `work` runs. Returns how many messages each has
/// acknowledged.
fn with_traffic(client: &BlockingJetStreamTestClient, streams: &[String], work: impl FnOnce()) -> u64 {
    std::thread::scope(|scope| {
        // The sender is also dropped if `work` panics.
        let (running, stop) = mpsc::channel::<()>();
        let traffic = scope.spawn(move || {
            let mut rounds = 0;
            while stop.try_recv() == Err(TryRecvError::Empty) {
                for stream in streams {
                    wait_until(&format!("{stream} takes and delivers a message"), || {
                        client.run(async |js| {
                            tokio::time::timeout(REQUEST_TIMEOUT, pass_message(&js, stream, rounds))
                                .await
                                .ok()?
                        })
                    });
                }
                rounds += 1;
            }
            rounds
        });
        work();
        drop(running);
        traffic.join().unwrap()
    })
}

async fn pass_message(js: &Context, stream: &str, round: u64) -> Option<()> {
    let message = PublishMessage::build().message_id(round.to_string()).payload("job".into());
    js.send_publish(stream.to_owned(), message).await.ok()?.await.ok()?;
    let consumer: PullConsumer = js.get_consumer_from_stream("worker", stream).await.ok()?;
    let mut batch = consumer.fetch().messages().await.ok()?;
    while let Some(message) = batch.next().await {
        message.ok()?.ack().await.ok()?;
    }
    Some(())
}

fn count_by_node(forest: &JourneyForest, count: fn(&InventoryStream, &str) -> usize) -> Vec<usize> {
    let inventory = wait_until("all servers are read", || {
        let inventory: StreamInventory =
            serde_json::from_value(forest.run("stream list grove").json()).ok()?;
        inventory.describe_gaps().is_none().then_some(inventory)
    });
    inventory
        .node_ids()
        .map(|node| inventory.streams.iter().map(|stream| count(stream, node)).sum())
        .collect()
}

fn replicas(stream: &InventoryStream, node: &str) -> usize {
    stream.replication.replica_on(node).is_some().into()
}

fn stream_leaders(stream: &InventoryStream, node: &str) -> usize {
    (stream.replication.leader.as_deref() == Some(node)).into()
}

fn consumer_leaders(stream: &InventoryStream, node: &str) -> usize {
    let lasting = stream.consumers.iter().filter(|consumer| consumer.has_position_to_keep());
    lasting.filter(|consumer| consumer.replication.leader.as_deref() == Some(node)).count()
}

/// Asserts that each count is within 20 % of the mean.
#[track_caller]
fn assert_even(subject: &str, counts: &[usize]) {
    println!("{subject} by node: {counts:?}");
    let total: usize = counts.iter().sum();
    assert!(
        counts.iter().all(|count| (count * counts.len()).abs_diff(total) * 5 <= total),
        "the {subject} are uneven"
    );
}
