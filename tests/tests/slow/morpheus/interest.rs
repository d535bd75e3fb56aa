//! Interest streams keep what their consumers need, and other messages raise no alarm.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use async_nats::jetstream::AckKind;
use forest_core::streams::StreamInventory;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::nats;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};

const REPLACED_NODE: &str = "grove-node-2";
/// The number and the size of the messages of a backlog that takes longer to copy than its consumer.
const BACKLOG_MESSAGES: u64 = 150;
const MESSAGE_BYTES: usize = 500_000;
/// The pause between two messages of a busy consumer.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(20);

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
    wait_for_consumer(client, name, "c");
}

fn wait_for_consumer(client: &BlockingJetStreamTestClient, stream: &str, name: &str) {
    wait_for_value(
        "every replica has the consumer",
        || {
            client.request(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null)["cluster"]["replicas"]
                .take()
        },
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
fn repair_of_a_lost_store_under_traffic_leaves_no_replica_short() {
    let cli = plant(nats::oldest_supported());
    let client = connect(&cli);
    create_stream(&client, "I", 3, json!({}));
    client.publish_numbered("I", 100);
    kill_matching(&cli, &format!("/{REPLACED_NODE}/"));
    std::fs::remove_dir_all(cli.share_dir().join("forests/grove").join(REPLACED_NODE)).unwrap();
    let publisher = BackgroundPublisher::start(vec![address(&cli)], "I");

    cli.run_ok(&["node", "repair", "grove"]);

    let acknowledged = 100 + publisher.stop().acknowledged.len() as u64;
    cli.run_ok(&["stream", "verify", "grove"]);
    wait_for_counts(&cli, "I", |counts| counts.len() == 3 && counts[0] >= acknowledged);
    client.publish_numbered("I", 1);
    assert_eq!(finish_one(&client, "I"), 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_of_a_lost_store_closes_a_gap_that_exhausted_messages_hide() {
    let cli = plant(nats::server());
    let client = connect(&cli);
    // About half of these streams get a gap.
    let streams = ["A", "B", "C", "D", "E", "F"];
    for name in streams {
        create_stream(
            &client,
            name,
            3,
            json!({"filter_subject": format!("{name}.failing"), "max_deliver": 1}),
        );
        let absent = json!({"durable_name": "absent", "ack_policy": "explicit", "filter_subject": name});
        client.request(
            &format!("CONSUMER.CREATE.{name}.absent"),
            &json!({"stream_name": name, "config": absent}),
        );
        wait_for_consumer(&client, name, "absent");

        client.publish_numbered(name, 5);
        client.publish_numbered(format!("{name}.failing").leak(), 5);
        for _ in 0..5 {
            let failed = client.fetch_one(name, "c");
            client.run(|_| failed.ack_with(AckKind::Nak(None))).unwrap();
        }
    }

    // A restart takes Raft snapshots. The emptied server skips only the messages that follow those.
    cli.run_ok(&["node", "restart", "grove"]);
    let client = connect(&cli);
    for name in streams {
        client.publish_numbered(name, 2);
    }
    kill_matching(&cli, &format!("/{REPLACED_NODE}/"));
    std::fs::remove_dir_all(cli.share_dir().join("forests/grove").join(REPLACED_NODE)).unwrap();

    cli.run_ok(&["node", "repair", "grove"]);

    for name in streams {
        let lead_from_repaired_node = || {
            let request = json!({"placement": {"preferred": REPLACED_NODE}});
            let subject = format!("CONSUMER.LEADER.STEPDOWN.{name}.absent");
            let _: Result<Value, _> = client.run(async |js| js.request(subject, &request).await);
            client.request(&format!("CONSUMER.INFO.{name}.absent"), &Value::Null)
        };
        let consumer =
            wait_for_value("the repaired node counts the backlog", lead_from_repaired_node, |consumer| {
                consumer["cluster"]["leader"] == REPLACED_NODE && consumer["num_pending"] != 0
            });
        assert_eq!(consumer["num_pending"], 7, "{name}");

        client.publish_numbered(name, 1);
        for sequence in [1, 2, 3, 4, 5, 11, 12, 13] {
            assert_eq!(client.fetch_one(name, "absent").info().unwrap().stream_sequence, sequence, "{name}");
        }
    }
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

/// Publishes to `subject` and has the consumer `c` acknowledge each message, until the sender of `stop` is dropped.
fn exchange_messages(address: SocketAddr, stream: &str, subject: &'static str, stop: &mpsc::Receiver<()>) {
    let client = BlockingJetStreamTestClient::connect(&[address]);
    while stop.recv_timeout(TRAFFIC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        client.publish_numbered(subject, 1);
        finish_one(&client, stream);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn finished_messages_do_not_evict_a_backlog_during_a_replacement() {
    let cli = plant(nats::server());
    let client = connect(&cli);
    let read_config =
        |name: &str| client.request(&format!("STREAM.INFO.{name}"), &Value::Null)["config"].take();
    let streams = [("COUNT", 1, "max_msgs", 40), ("SIZE", 3, "max_bytes", 4000)];
    for (name, replicas, limit, value) in streams {
        // A delivery that an election loses is repeated after a second.
        let busy = json!({"filter_subject": format!("{name}.busy"), "ack_wait": 1_000_000_000});
        create_stream(&client, name, replicas, busy);
        let absent = json!({"durable_name": "absent", "ack_policy": "explicit", "filter_subject": name});
        client.request(
            &format!("CONSUMER.CREATE.{name}.absent"),
            &json!({"stream_name": name, "config": absent}),
        );
        wait_for_consumer(&client, name, "absent");

        let mut config = read_config(name);
        config[limit] = json!(value);
        client.request(&format!("STREAM.UPDATE.{name}"), &config);
        client.publish_numbered(name, 30);
        wait_for_counts(&cli, name, |counts| counts == vec![30; replicas]);
    }

    let address = address(&cli);
    std::thread::scope(|scope| {
        let _senders = [("COUNT", "COUNT.busy"), ("SIZE", "SIZE.busy")].map(|(name, subject)| {
            let (sender, stop) = mpsc::channel();
            scope.spawn(move || exchange_messages(address, name, subject, &stop));
            sender
        });
        cli.run_ok(&["node", "replace", "grove", REPLACED_NODE]);
    });

    for (name, _, limit, value) in streams {
        assert_eq!(read_config(name)[limit], json!(value), "{name}");
        client.publish_numbered(name, 1);
        for sequence in 1..=30 {
            assert_eq!(client.fetch_one(name, "absent").info().unwrap().stream_sequence, sequence, "{name}");
        }
        assert!(client.fetch_one(name, "absent").info().unwrap().stream_sequence > 30, "{name}");
    }
}
