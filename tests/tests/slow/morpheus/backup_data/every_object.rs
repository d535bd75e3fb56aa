//! Every kind of object is backed up under a steady writer, and restored into forests of three nodes and of one.

use std::collections::BTreeSet;

use forest_tests::client::{
    BackgroundConsumer, BackgroundPublisher, BlockingJetStreamTestClient, publish_with_retry,
};
use forest_tests::jetstream_fixture::{JetStreamSnapshot, create_every_kind_of_object};
use forest_tests::nats;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::{cli_with_engine, create_stream, named, plant, read_messages, request, stream_info};
use crate::common::cli_host::LocalForestCliFixture;

/// The test's own record of the traffic around a backup. Messages carry ascending numbers.
struct TrafficRecord {
    /// The messages in `LIVE` that were acknowledged before the backup began.
    published_before: Vec<u64>,
    /// The ack floor of the consumer of `LIVE` before the backup began.
    ack_floor_before: u64,
    /// The messages in `LIVE` that its consumer had received when the backup ended.
    received_after: BTreeSet<u64>,
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_kind_of_object_is_restored_on_the_newest_server() {
    let cli = cli_with_engine(nats::server());
    let (original, traffic) = back_up_and_tear_down(&cli, &[]);
    restore_into_three_nodes(&cli, &original, &traffic);
    cli.run_ok(&["teardown", "three"]);
    restore_into_one_node_and_grow(&cli, &original, &traffic);
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_kind_of_object_except_memory_streams_is_restored_on_the_oldest_supported_server() {
    let cli = cli_with_engine(nats::oldest_supported());
    let (original, traffic) = back_up_and_tear_down(&cli, &["CACHE", "SCRATCH"]);
    restore_into_three_nodes(&cli, &original, &traffic);
}

fn back_up_and_tear_down(
    cli: &LocalForestCliFixture,
    unsupported: &[&str],
) -> (JetStreamSnapshot, TrafficRecord) {
    let client = plant(cli, "grove", &["medium"]);
    let mut original = create_every_kind_of_object(&client);
    create_stream(&client, &json!({"name": "LIVE", "num_replicas": 3}));
    create_stream(&client, &json!({"name": "LIVE_MIRROR", "num_replicas": 3, "mirror": {"name": "LIVE"}}));
    create_stream(
        &client,
        &json!({"name": "LIVE_SOURCED", "num_replicas": 3, "sources": [{"name": "LIVE"}]}),
    );
    let publisher = BackgroundPublisher::start(cli.addresses("grove", 4222), "LIVE");
    let consumer = BackgroundConsumer::start(cli.addresses("grove", 4222), "LIVE");
    let ack_floor_before =
        wait_until("the consumer is under way", || Some(ack_floor(&client)).filter(|seq| *seq > 100));
    let published_count = publisher.acknowledged_count();

    let backup = cli.run_ok(&["backup", "create", "grove"]);

    let published = publisher.stop();
    let traffic = TrafficRecord {
        published_before: published.acknowledged[..published_count].to_vec(),
        ack_floor_before,
        received_after: (1..=published.sent as u64)
            .filter(|number| consumer.count_missing(&[*number]) == 0)
            .collect(),
    };
    consumer.stop();
    assert!(published.acknowledged.len() > published_count, "nothing was written during the backup");
    let skipped = &backup["backup"]["skipped"];
    assert_eq!(skipped.as_array().unwrap().len(), unsupported.len(), "{backup:#}");
    for stream in unsupported {
        named(skipped, stream);
        original.facts.retain(|key, _| !key.starts_with(stream));
    }
    if !unsupported.is_empty() {
        // A server that cannot back up memory streams cannot restore the position of a memory consumer either.
        original.facts.remove("ORDERS > in-memory: config.mem_storage");
    }
    cli.run_ok(&["backup", "verify", "grove"]);
    cli.run_ok(&["teardown", "grove"]);
    (original, traffic)
}

fn restore_into_three_nodes(
    cli: &LocalForestCliFixture,
    original: &JetStreamSnapshot,
    traffic: &TrafficRecord,
) {
    let client = plant(cli, "three", &["medium"]);
    cli.run_ok(&["backup", "restore", "three", "--from", "grove/latest"]);
    assert_replicas_are_equal(&cli.run_ok(&["stream", "list", "three"]));
    original.wait_until_matched(&client, "on three nodes", is_changed_by_restore);
    assert_consumers_have_the_same_work(original, &client);
    assert_traffic_is_restored(traffic, &client);
    // The restored files must also survive a restart, and new leaders must not read the sources again.
    cli.run_ok(&["node", "restart", "three"]);
    assert_traffic_is_restored(traffic, &client);
    original.wait_until_matched(&client, "after a restart", is_changed_by_restore);
}

fn restore_into_one_node_and_grow(
    cli: &LocalForestCliFixture,
    original: &JetStreamSnapshot,
    traffic: &TrafficRecord,
) {
    let client = plant(cli, "one", &["--nodes", "1"]);
    cli.run_ok(&["backup", "restore", "one", "--from", "grove/latest"]);
    original.wait_until_matched(&client, "on one node", |key| {
        is_changed_by_restore(key) || JetStreamSnapshot::is_about_replica_count(key)
    });
    assert_consumers_have_the_same_work(original, &client);
    assert_traffic_is_restored(traffic, &client);
    cli.run_ok(&["grow", "one", "--nodes", "2"]);
    original.wait_until_matched(&client, "after growing to three nodes", is_changed_by_restore);
}

/// An unacknowledged message may count as undelivered again, and the streams with traffic are checked separately.
fn is_changed_by_restore(key: &str) -> bool {
    let facts = ["config.sources", "delivered/stream_seq", "num_ack_pending", "num_pending"];
    key.starts_with("LIVE") || facts.iter().any(|fact| key.ends_with(fact))
}

fn ack_floor(client: &BlockingJetStreamTestClient) -> u64 {
    request(client, "CONSUMER.INFO.LIVE.reader", &json!({}))["ack_floor"]["stream_seq"].as_u64().unwrap()
}

fn assert_replicas_are_equal(inventory: &Value) {
    let streams = inventory["streams"].as_array().unwrap().iter();
    for stream in streams.filter(|stream| !stream["name"].as_str().unwrap().starts_with("LIVE_")) {
        for replica in stream["replication"]["replicas"].as_array().unwrap() {
            assert_eq!(replica["contents"]["messages"], stream["contents"]["messages"], "{stream:#}");
        }
    }
}

fn assert_consumers_have_the_same_work(original: &JetStreamSnapshot, client: &BlockingJetStreamTestClient) {
    let restored = JetStreamSnapshot::take(client);
    for consumer in original.facts.keys().filter_map(|key| key.strip_suffix(": num_pending")) {
        let remaining = |snapshot: &JetStreamSnapshot| {
            let count = |fact: &str| snapshot.facts[&format!("{consumer}: {fact}")].as_u64().unwrap();
            count("num_pending") + count("num_ack_pending")
        };
        assert_eq!(remaining(&restored), remaining(original), "{consumer}");
    }
}

fn assert_traffic_is_restored(traffic: &TrafficRecord, client: &BlockingJetStreamTestClient) {
    // Neither the consumer nor the dependent streams may skip the first new message.
    client.run(async |js| publish_with_retry(&js, "LIVE", "0").await);
    let messages = read_messages(client, "LIVE");
    let number = |payload: &[u8]| str::from_utf8(payload).unwrap().parse::<u64>().unwrap();
    let numbers: BTreeSet<_> = messages.iter().map(|(_, payload)| number(payload)).collect();
    assert!(traffic.published_before.iter().all(|published| numbers.contains(published)));

    assert!(ack_floor(client) >= traffic.ack_floor_before);
    let delivered =
        request(client, "CONSUMER.INFO.LIVE.reader", &json!({}))["delivered"]["stream_seq"].as_u64();
    for (seq, payload) in messages.iter().filter(|(seq, _)| Some(*seq) <= delivered) {
        assert!(traffic.received_after.contains(&number(payload)), "the consumer skips message {seq}");
    }

    for stream in ["LIVE_MIRROR", "LIVE_SOURCED"] {
        let count = || stream_info(client, stream)["state"]["messages"].as_u64().unwrap();
        wait_for_value(&format!("{stream} has caught up"), count, |count| *count >= messages.len() as u64);
        let copied = read_messages(client, stream);
        // A message that arrived during the snapshot can leave a gap, which only the mirror reproduces.
        let difference = copied.iter().zip(&messages).find(|(copy, original)| {
            copy.1 != original.1 || (stream == "LIVE_MIRROR" && copy.0 != original.0)
        });
        assert_eq!(difference, None, "{stream}");
        assert_eq!(copied.len(), messages.len(), "{stream}");
    }
}
