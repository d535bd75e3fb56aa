//! Interest streams keep what their consumers need, and other messages raise no alarm.

use std::net::SocketAddr;
use std::path::PathBuf;

use async_nats::jetstream::AckKind;
use forest_core::streams::StreamInventory;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::nats;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

const REPLACED_NODE: &str = "grove-node-2";
/// The number and the size of the messages of a backlog that takes longer to copy than its consumer.
const BACKLOG_MESSAGES: u64 = 150;
const MESSAGE_BYTES: usize = 500_000;

fn plant(engine: PathBuf) -> LocalForestCliFixture {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = engine;
    cli.run_ok(&["plant", "local", "--name", "grove", "--nodes", "3"]);
    cli
}

/// Returns the client address of the first node, which no test replaces.
fn address(cli: &LocalForestCliFixture) -> SocketAddr {
    cli.addresses("grove", 4222)[0]
}

fn connect(cli: &LocalForestCliFixture) -> BlockingJetStreamTestClient {
    BlockingJetStreamTestClient::connect(&[address(cli)])
}

/// Creates an interest stream for `NAME` and `NAME.>`, with the consumer `c`. A single replica is placed on
/// [`REPLACED_NODE`].
fn create_stream(client: &BlockingJetStreamTestClient, name: &str, replicas: usize, mut consumer: Value) {
    let subjects = [name.to_owned(), format!("{name}.>")];
    let config =
        json!({"name": name, "subjects": subjects, "retention": "interest", "num_replicas": replicas});
    let mut placed = config.clone();
    if replicas == 1 {
        placed["placement"] = json!({"tags": [format!("node:{REPLACED_NODE}")]});
    }
    client.request(&format!("STREAM.CREATE.{name}"), &placed);
    client.request(&format!("STREAM.UPDATE.{name}"), &config);

    consumer["durable_name"] = "c".into();
    consumer["ack_policy"] = "explicit".into();
    client.request(&format!("CONSUMER.CREATE.{name}.c"), &json!({"stream_name": name, "config": consumer}));
    wait_for_value(
        "every replica has the consumer",
        || client.request(&format!("CONSUMER.INFO.{name}.c"), &Value::Null)["cluster"]["replicas"].take(),
        |followers| followers.as_array().into_iter().flatten().all(|follower| follower["current"] == true),
    );
}

/// Waits until the message counts of the replicas of `stream`, in ascending order, are as expected.
#[track_caller]
fn wait_for_counts(cli: &LocalForestCliFixture, stream: &str, are_expected: impl Fn(&[u64]) -> bool) {
    let read = || {
        let inventory: StreamInventory =
            serde_json::from_value(cli.run(&["stream", "list", "grove"]).1).unwrap_or_default();
        let replicas = inventory.stream(stream).into_iter().flat_map(|stream| &stream.replication.replicas);
        let mut counts: Vec<_> =
            replicas.map(|replica| replica.contents.unwrap_or_default().messages).collect();
        counts.sort_unstable();
        counts
    };
    wait_for_value(&format!("the replicas of {stream} have their messages"), read, |counts| {
        are_expected(counts)
    });
}

/// Receives and acknowledges the next message of `stream`, and returns its sequence number.
fn finish_one(client: &BlockingJetStreamTestClient, stream: &str) -> u64 {
    let message = client.fetch_one(stream, "c");
    client.run(|_| retry("acknowledge a message", || message.double_ack()));
    message.info().unwrap().stream_sequence
}

fn backlogs_outlast_a_replacement(engine: PathBuf) {
    let cli = plant(engine);
    let client = connect(&cli);
    let streams = [("SINGLE_A", 1), ("SINGLE_B", 1), ("SINGLE_C", 1), ("REPLICATED", 3)];
    let payload = "x".repeat(MESSAGE_BYTES);
    for (name, replicas) in streams {
        create_stream(&client, name, replicas, json!({}));
        for _ in 0..BACKLOG_MESSAGES {
            client.run(async |js| publish_with_retry(&js, name, &payload).await);
        }
    }
    let address = address(&cli);
    let publishers = streams.map(|(name, _)| BackgroundPublisher::start(vec![address], name));

    cli.run_ok(&["node", "replace", "grove", REPLACED_NODE]);

    for ((name, replicas), stats) in streams.into_iter().zip(publishers.map(BackgroundPublisher::stop)) {
        let acknowledged = BACKLOG_MESSAGES + stats.acknowledged.len() as u64;
        wait_for_counts(&cli, name, |counts| counts.len() == replicas && counts[0] >= acknowledged);
        client.publish_numbered(name, 1);
        assert_eq!(finish_one(&client, name), 1, "{name}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn backlogs_outlast_a_replacement_under_traffic_on_the_oldest_server() {
    backlogs_outlast_a_replacement(nats::oldest_supported());
}

#[test]
#[ignore = "slow: make test-slow"]
fn backlogs_outlast_a_replacement_under_traffic_on_the_newest_server() {
    backlogs_outlast_a_replacement(nats::server());
}

#[test]
#[ignore = "slow: make test-slow"]
fn unwanted_message_on_a_new_replica_is_no_loss_of_the_others() {
    let cli = plant(nats::server());
    let client = connect(&cli);
    create_stream(&client, "I", 3, json!({"filter_subject": "I.a"}));
    client.publish_numbered("I.a", 5);
    client.publish_numbered("I.b", 1);

    cli.run_ok(&["node", "replace", "grove", REPLACED_NODE]);
    wait_for_counts(&cli, "I", |counts| counts == [5, 5, 6]);

    cli.run_ok(&["stream", "verify", "grove"]);
    let (_, doctor) = cli.run(&["doctor", "grove"]);
    let findings = doctor["findings"].as_array().unwrap();
    assert!(findings.iter().all(|finding| finding["reason"] == "server_slow"), "{doctor:#}");
    cli.run_ok(&["node", "restart", "grove"]);

    let client = connect(&cli);
    client.publish_numbered("I.a", 1);
    for sequence in [1, 2, 3, 4, 5, 7] {
        assert_eq!(finish_one(&client, "I"), sequence);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn exhausted_message_that_a_restart_removes_is_no_loss() {
    let cli = plant(nats::server());
    let client = connect(&cli);
    create_stream(&client, "I", 3, json!({"max_deliver": 1}));
    client.publish_numbered("I", 3);
    let failed = client.fetch_one("I", "c");
    client.run(|_| failed.ack_with(AckKind::Nak(None))).unwrap();
    assert_eq!(finish_one(&client, "I"), 2);
    wait_for_counts(&cli, "I", |counts| counts == [2; 3]);

    cli.run_ok(&["node", "restart", "grove"]);

    wait_for_counts(&cli, "I", |counts| counts == [1; 3]);
    let client = connect(&cli);
    client.publish_numbered("I", 1);
    for sequence in [3, 4] {
        assert_eq!(finish_one(&client, "I"), sequence);
    }
}
