//! Interest streams keep what their consumers need, and other messages raise no alarm.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use async_nats::jetstream::AckKind;
use forest_core::streams::StreamInventory;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::command::run_with_timeout;
use forest_tests::nats;
use forest_tests::node::agent_binary;
use forest_tests::process::signal;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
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

/// Creates an interest stream for `NAME` and `NAME.>`, with the consumer `c`. One replica is placed on
/// [`REPLACED_NODE`].
fn create_stream(client: &BlockingJetStreamTestClient, name: &str, replicas: usize, mut consumer: Value) {
    let subjects = [name.to_owned(), format!("{name}.>")];
    let config =
        json!({"name": name, "subjects": subjects, "retention": "interest", "num_replicas": replicas});
    let mut placed = config.clone();
    if replicas < 3 {
        placed["num_replicas"] = 1.into();
        placed["placement"] = json!({"tags": [format!("node:{REPLACED_NODE}")]});
    }
    client.request(&format!("STREAM.CREATE.{name}"), &placed);

    // The server refuses to change the placement and the replica count in one request.
    placed["placement"] = Value::Null;
    client.request(&format!("STREAM.UPDATE.{name}"), &placed);
    client.request(&format!("STREAM.UPDATE.{name}"), &config);
    wait_for_value(
        "the stream has its replicas",
        || client.request(&format!("STREAM.INFO.{name}"), &Value::Null)["cluster"].take(),
        |group| {
            group["desired"].is_null() && group["replicas"].as_array().map_or(0, Vec::len) + 1 == replicas
        },
    );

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
    destroy_replaced_node(&cli);
    let publisher = BackgroundPublisher::start(vec![address(&cli)], "I");

    cli.run_ok(&["node", "repair", "grove"]);

    let acknowledged = 100 + publisher.stop().acknowledged.len() as u64;
    cli.run_ok(&["stream", "verify", "grove"]);
    wait_for_counts(&cli, "I", |counts| counts.len() == 3 && counts[0] >= acknowledged);
    client.publish_numbered("I", 1);
    assert_eq!(finish_one(&client, "I"), 1);
}

/// The streams of [`plant_with_exhausted_messages`], with their replica counts. About half of them get a gap.
const EXHAUSTED_STREAMS: [(&str, usize); 8] =
    [("A", 3), ("B", 3), ("C", 3), ("D", 3), ("E", 3), ("F", 2), ("G", 2), ("H", 2)];

/// Creates a stream whose messages 1 to 5 have used up `max_deliver`.
fn create_stream_with_exhausted_messages(client: &BlockingJetStreamTestClient, name: &str, replicas: usize) {
    let subject = format!("{name}.failing");
    create_stream(client, name, replicas, json!({"filter_subject": subject, "max_deliver": 1}));

    client.publish_numbered(subject.leak(), 5);
    for _ in 0..5 {
        let failed = client.fetch_one(name, "c");
        client.run(|_| failed.ack_with(AckKind::Nak(None))).unwrap();
    }
}

/// Creates the consumer `absent`, for the subject that has the name of its `stream`.
fn create_absent_consumer(client: &BlockingJetStreamTestClient, stream: &str) {
    let config = json!({"durable_name": "absent", "ack_policy": "explicit", "filter_subject": stream});
    client.request(
        &format!("CONSUMER.CREATE.{stream}.absent"),
        &json!({"stream_name": stream, "config": config}),
    );
}

/// The messages that each consumer `absent` of [`plant_with_exhausted_messages`] needs.
const BACKLOG: [u64; 7] = [6, 7, 8, 9, 10, 11, 12];

/// Plants a forest in which a server that loses its store skips messages, and exhausted messages hide that from the counts.
/// [`REPLACED_NODE`] has a replica of each stream.
fn plant_with_exhausted_messages() -> LocalForestCliFixture {
    let cli = plant(nats::server());
    let client = connect(&cli);
    for (name, replicas) in EXHAUSTED_STREAMS {
        create_stream_with_exhausted_messages(&client, name, replicas);
        create_absent_consumer(&client, name);
        wait_for_consumer(&client, name, "absent");
        client.publish_numbered(name, 5);
    }

    // A restart takes Raft snapshots. The emptied server skips only the messages that follow those.
    cli.run_ok(&["node", "restart", "grove"]);
    let client = connect(&cli);
    for (name, _) in EXHAUSTED_STREAMS {
        client.publish_numbered(name, 2);
    }
    cli
}

fn replaced_node_dir(cli: &LocalForestCliFixture) -> PathBuf {
    cli.share_dir().join("forests/grove").join(REPLACED_NODE)
}

fn destroy_replaced_node(cli: &LocalForestCliFixture) {
    kill_matching(cli, &format!("/{REPLACED_NODE}/"));
    std::fs::remove_dir_all(replaced_node_dir(cli)).unwrap();
}

/// Returns a part of the command line of the server on [`REPLACED_NODE`].
fn replaced_engine_config() -> String {
    format!("/{REPLACED_NODE}/run/nats-server.conf")
}

/// Runs the command that `doctor` advises, unless it passes. It may first report the node's return, or be undecided.
fn follow_doctor(cli: &LocalForestCliFixture) {
    let is_decided = |(code, report): &(Option<i32>, Value)| {
        *code == Some(0) || report["findings"][0]["reason"] == "stream_diverged"
    };
    let (_, report) = wait_for_value("doctor has a verdict", || cli.run(&["doctor", "grove"]), is_decided);

    if let Some(arguments) = report["findings"][0]["command"]["arguments"].as_array() {
        cli.run_ok(&arguments.iter().filter_map(Value::as_str).collect::<Vec<_>>());
    }
}

/// Asserts that each consumer `absent` gets its `backlog`, and then a new message, from the replica on [`REPLACED_NODE`].
fn assert_each_absent_consumer_gets(cli: &LocalForestCliFixture, backlog: &[u64]) {
    wait_for_value("doctor passes", || cli.run(&["doctor", "grove"]), |(code, _)| *code == Some(0));

    let client = connect(cli);
    for (name, _) in EXHAUSTED_STREAMS {
        let lead_from_repaired_node = || {
            let request = json!({"placement": {"preferred": REPLACED_NODE}});
            let subject = format!("CONSUMER.LEADER.STEPDOWN.{name}.absent");
            let _: Result<Value, _> = client.run(async |js| js.request(subject, &request).await);
            client.request(&format!("CONSUMER.INFO.{name}.absent"), &Value::Null)
        };
        let consumer =
            wait_for_value("the repaired node counts the backlog", lead_from_repaired_node, |consumer| {
                // The rebuilt replica of a stream with two can be on another node.
                let followers = consumer["cluster"]["replicas"].as_array();
                let is_follower =
                    followers.is_none_or(|all| all.iter().any(|peer| peer["name"] == REPLACED_NODE));
                !is_follower && consumer["num_pending"] != 0
            });
        assert_eq!(consumer["num_pending"], backlog.len(), "{name}");

        client.publish_numbered(name, 1);
        let new_sequence = backlog[backlog.len() - 1] + 1;
        for &sequence in backlog.iter().chain([&new_sequence]) {
            assert_eq!(client.fetch_one(name, "absent").info().unwrap().stream_sequence, sequence, "{name}");
        }
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_of_a_lost_store_closes_a_gap_that_exhausted_messages_hide() {
    let cli = plant_with_exhausted_messages();
    destroy_replaced_node(&cli);

    cli.run_ok(&["node", "repair", "grove"]);

    assert_each_absent_consumer_gets(&cli, &BACKLOG);
}

fn kill_the_repair_of_a_lost_store(cli: &LocalForestCliFixture) {
    destroy_replaced_node(cli);

    let mut repair = cli.start(&["node", "repair", "grove"]);
    wait_until("the node has a new store", || {
        replaced_node_dir(cli).join("data/jetstream").exists().then_some(())
    });
    repair.kill();
    wait_for_counts(cli, "A", |counts| counts.len() == 3 && counts[0] > 0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn repeating_a_killed_repair_closes_a_gap_that_exhausted_messages_hide() {
    let cli = plant_with_exhausted_messages();
    kill_the_repair_of_a_lost_store(&cli);

    cli.run_ok(&["node", "repair", "grove"]);

    assert_each_absent_consumer_gets(&cli, &BACKLOG);
}

#[test]
#[ignore = "slow: make test-slow"]
fn doctor_reports_a_hidden_gap_after_the_repair_of_a_lost_store_was_killed() {
    let cli = plant_with_exhausted_messages();
    kill_the_repair_of_a_lost_store(&cli);

    follow_doctor(&cli);
    assert_each_absent_consumer_gets(&cli, &BACKLOG);
}

#[test]
#[ignore = "slow: make test-slow"]
fn doctor_reports_the_gap_of_a_server_that_was_frozen_when_a_consumer_was_created() {
    let cli = plant(nats::server());
    let client = connect(&cli);
    for (name, replicas) in EXHAUSTED_STREAMS {
        create_stream_with_exhausted_messages(&client, name, replicas);
    }
    let (engine, _) =
        cli.processes().into_iter().find(|(_, line)| line.contains(&replaced_engine_config())).unwrap();

    signal(engine, Signal::STOP);
    // A stream with two replicas has no quorum meanwhile.
    let (available, stalled): (Vec<_>, Vec<_>) =
        EXHAUSTED_STREAMS.iter().partition(|(_, replicas)| *replicas == 3);
    wait_until("the others have closed their routes to the frozen server", || {
        let inventory = cli.run(&["stream", "list", "grove"]).1;
        inventory["unread_nodes"][0]["error"].as_str()?.contains("no route").then_some(())
    });
    for (name, _) in available {
        create_absent_consumer(&client, name);
        client.publish_numbered(name, 2);
    }
    signal(engine, Signal::CONT);
    for (name, _) in stalled {
        create_absent_consumer(&client, name);
        wait_for_consumer(&client, name, "absent");
        client.publish_numbered(name, 2);
    }

    follow_doctor(&cli);
    assert_each_absent_consumer_gets(&cli, &[6, 7]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn accepting_an_empty_store_closes_a_gap_that_exhausted_messages_hide() {
    let cli = plant_with_exhausted_messages();
    let node_dir = replaced_node_dir(&cli);
    // The agent must not restart its server before the store is gone.
    let config = node_dir.join("agent.yaml").display().to_string();
    let (agent, _) = cli.processes().into_iter().find(|(_, line)| line.contains(&config)).unwrap();
    signal(agent, Signal::STOP);
    kill_matching(&cli, &replaced_engine_config());
    std::fs::remove_dir_all(node_dir.join("data")).unwrap();
    signal(agent, Signal::CONT);

    let mut accept = Command::new(agent_binary());
    let output = run_with_timeout(accept.args(["restart", "--accept-empty-store", "--config", &config]));

    assert!(output.status.success(), "{output:?}");
    assert_each_absent_consumer_gets(&cli, &BACKLOG);
}

#[test]
#[ignore = "slow: make test-slow"]
fn unwanted_message_on_a_new_replica_and_exhausted_message_that_a_restart_removes_are_no_loss() {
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

    exhausted_message_that_a_restart_removes_is_no_loss(&cli);

    let client = connect(&cli);
    client.publish_numbered("I.a", 1);
    for sequence in [1, 2, 3, 4, 5, 7] {
        assert_eq!(finish_one(&client, "I"), sequence);
    }
}

/// Restarts the forest.
fn exhausted_message_that_a_restart_removes_is_no_loss(cli: &LocalForestCliFixture) {
    let client = connect(cli);
    create_stream(&client, "EXHAUSTED", 3, json!({"max_deliver": 1}));
    client.publish_numbered("EXHAUSTED", 3);
    let failed = client.fetch_one("EXHAUSTED", "c");
    client.run(|_| failed.ack_with(AckKind::Nak(None))).unwrap();
    assert_eq!(finish_one(&client, "EXHAUSTED"), 2);
    wait_for_counts(cli, "EXHAUSTED", |counts| counts == [2; 3]);

    cli.run_ok(&["node", "restart", "grove"]);

    wait_for_counts(cli, "EXHAUSTED", |counts| counts == [1; 3]);
    let client = connect(cli);
    client.publish_numbered("EXHAUSTED", 1);
    for sequence in [3, 4] {
        assert_eq!(finish_one(&client, "EXHAUSTED"), sequence);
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
