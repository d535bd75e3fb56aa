//! Streams and consumers that a plain snapshot restores wrongly or not at all.

use std::path::PathBuf;

use async_nats::jetstream::message::PublishMessage;
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry, retry};
use forest_tests::jetstream_fixture::update_stream;
use forest_tests::nats;
use forest_tests::wait::{wait_for_value, wait_until};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::expiry::check_permanent_messages;
use super::{
    cli_with_engine, create_consumer, create_stream, named, plant, read_messages, receive, request,
    stream_info,
};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};

const MAX_PAYLOAD_BYTES: usize = 1 << 20;
const ONE_HOUR_NANOS: u64 = 3_600_000_000_000;

#[test]
#[ignore = "slow: make test-slow"]
fn awkward_streams_are_restored_on_the_newest_server() {
    check_all(nats::server());
}

#[test]
#[ignore = "slow: make test-slow"]
fn awkward_streams_are_restored_on_the_oldest_supported_server() {
    check_all(nats::oldest_supported());
}

fn check_all(engine: PathBuf) {
    let cli = cli_with_engine(engine);
    let client = plant(&cli, "grove", &["medium"]);
    check_permanent_messages(&cli, &client);
    check_oversized_messages(&cli, &client);
    check_consumer_positions(&cli, &client);
    check_finished_work_queue(&cli, &client);
    check_sequences_and_message_ids(&cli, &client);
    check_reader_of_work_queue(&cli, &client);
    check_scheduled_messages(&cli, &client);
    check_consumer_on_dead_node(&cli, &client);
}

/// Backs up `streams`, verifies the backup, replaces the streams with it, and returns the report.
fn round_trip(cli: &LocalForestCliFixture, streams: &[&str]) -> serde_json::Value {
    let mut create = vec!["backup", "create", "grove"];
    create.extend(streams.iter().flat_map(|stream| ["--stream", *stream]));
    let backup = cli.run_ok(&create);
    let id = backup["backup"]["id"].as_str().unwrap();
    cli.run_ok(&["backup", "verify", "grove", "--from", id]);
    cli.run_ok(&["backup", "restore", "grove", "--from", id, "--overwrite"])["details"].take()
}

fn publish(client: &BlockingJetStreamTestClient, subject: &str, count: usize) {
    for _ in 0..count {
        client.run(async |js| publish_with_retry(&js, subject, "old").await);
    }
}

fn wait_for_state(client: &BlockingJetStreamTestClient, stream: &str, key: &str, expected: u64) {
    let read = || stream_info(client, stream)["state"][key].clone();
    wait_for_value(&format!("{key} of {stream} is {expected}"), read, |value| *value == expected);
}

/// Sourcing adds a header to a message that just fitted `max_payload`, and `max_msg_size` is lowered later.
fn check_oversized_messages(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    create_stream(client, &json!({"name": "BIG", "num_replicas": 3}));
    create_stream(client, &json!({"name": "BIGGER", "num_replicas": 3, "sources": [{"name": "BIG"}]}));
    client.run(async |js| js.publish("BIG", vec![7; MAX_PAYLOAD_BYTES].into()).await?.await).unwrap();
    wait_for_state(client, "BIGGER", "messages", 1);
    client.run(async |js| update_stream(&js, "BIG", &json!({"max_msg_size": 100})).await);

    round_trip(cli, &["BIG", "BIGGER"]);

    assert_eq!(stream_info(client, "BIG")["config"]["max_msg_size"], 100);
    for stream in ["BIG", "BIGGER"] {
        assert!(read_messages(client, stream) == [(1, vec![7; MAX_PAYLOAD_BYTES])], "{stream}");
    }
}

fn check_consumer_positions(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    let only_new = json!({"deliver_policy": "new", "ack_wait": ONE_HOUR_NANOS});
    create_stream(client, &json!({"name": "FEED", "num_replicas": 3}));
    create_consumer(client, "FEED", "idle", only_new.clone());
    create_consumer(client, "FEED", "stuck", json!({"ack_wait": ONE_HOUR_NANOS}));
    publish(client, "FEED", 10);
    create_consumer(client, "FEED", "late", only_new);
    publish(client, "FEED", 5);
    client.run(async |js| {
        receive(&js, "FEED", "late", 2).await;
        for message in &receive(&js, "FEED", "stuck", 8).await[1..] {
            message.double_ack().await.unwrap();
        }
    });

    let report = round_trip(cli, &["FEED"]);

    let remaining = |consumer: &str| {
        let info = request(client, &format!("CONSUMER.INFO.FEED.{consumer}"), &json!({}));
        info["num_pending"].as_u64().unwrap() + info["num_ack_pending"].as_u64().unwrap()
    };
    assert_eq!(remaining("idle"), 15);
    assert_eq!(remaining("late"), 5);
    let announced = named(&report["streams"][0]["consumers"], "stuck");
    assert_eq!(announced["unacknowledged"], 1);
    assert_eq!(remaining("stuck"), 8 + announced["acknowledged"].as_u64().unwrap());
}

/// No message is left to show how far the queue has read its source.
fn check_finished_work_queue(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    create_stream(client, &json!({"name": "INBOX", "num_replicas": 3}));
    let queue =
        json!({"name": "QUEUE", "num_replicas": 3, "retention": "workqueue", "sources": [{"name": "INBOX"}]});
    create_stream(client, &queue);
    create_consumer(client, "QUEUE", "worker", json!({}));
    publish(client, "INBOX", 5);
    client.run(async |js| {
        for message in receive(&js, "QUEUE", "worker", 5).await {
            message.double_ack().await.unwrap();
        }
    });
    wait_for_state(client, "QUEUE", "messages", 0);

    round_trip(cli, &["INBOX", "QUEUE"]);

    request(client, "STREAM.LEADER.STEPDOWN.QUEUE", &json!({}));
    client.run(async |js| {
        publish_with_retry(&js, "INBOX", "new").await;
        assert_eq!(receive(&js, "QUEUE", "worker", 1).await[0].payload, "new");
    });
}

fn check_sequences_and_message_ids(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    create_stream(client, &json!({"name": "EMPTY", "num_replicas": 3}));
    create_stream(client, &json!({"name": "OFFSET", "num_replicas": 3, "first_seq": 1000}));
    let republish = json!({"src": ">", "dest": "copy.>"});
    create_stream(
        client,
        &json!({"name": "GAPS", "num_replicas": 3, "duplicate_window": ONE_HOUR_NANOS, "republish": republish}),
    );
    let publish_once = |subject: &'static str, id: &str| {
        let message = PublishMessage::build().message_id(id);
        client.run(async |js| js.send_publish(subject, message).await?.await).unwrap()
    };
    for id in ["a", "b", "c", "d", "e"] {
        publish_once("GAPS", id);
    }
    for seq in [1, 3, 5] {
        request(client, "STREAM.MSG.DELETE.GAPS", &json!({"seq": seq}));
    }

    round_trip(cli, &["EMPTY", "OFFSET", "GAPS"]);

    assert_eq!(read_messages(client, "GAPS"), [(2, Vec::new()), (4, Vec::new())]);
    assert_eq!(stream_info(client, "GAPS")["config"]["republish"], republish);
    assert!(publish_once("GAPS", "b").duplicate);
    assert_eq!(["EMPTY", "OFFSET", "GAPS"].map(|stream| publish_once(stream, "f").sequence), [1, 1000, 6]);
}

/// The backup usually starts before the queue has removed the messages that were sourced.
fn check_reader_of_work_queue(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    create_stream(client, &json!({"name": "OUTBOX", "num_replicas": 3, "retention": "workqueue"}));
    create_stream(client, &json!({"name": "SENT", "num_replicas": 3, "sources": [{"name": "OUTBOX"}]}));
    // With message ids, deduplication would hide messages that are sourced twice.
    for _ in 0..3 {
        client.run(async |js| js.publish("OUTBOX", "early".into()).await?.await).unwrap();
    }
    wait_for_state(client, "SENT", "messages", 3);

    round_trip(cli, &["OUTBOX", "SENT"]);

    publish(client, "OUTBOX", 1);
    wait_for_state(client, "OUTBOX", "messages", 0);
    wait_for_state(client, "SENT", "messages", 4);
    assert!(stream_info(client, "SENT")["config"]["subjects"].is_null());
}

/// Each message fires once, whether it falls due before or after the restore.
fn check_scheduled_messages(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    let streams = [("SINGLE", 1), ("REPLICATED", 3)];
    let selection = ["--stream", "SINGLE", "--stream", "REPLICATED"];
    let mut lead = SignedDuration::from_secs(3);
    let backup = wait_until("a backup precedes the first scheduled time", || {
        // A busy machine may need several attempts, each with more time.
        lead *= 2;
        let [early, late] = [lead, lead * 4].map(|delay| Timestamp::now() + delay);
        for (name, replicas) in streams {
            let subjects = [format!("{name}.>")];
            create_stream(
                client,
                &json!({"name": name, "subjects": subjects, "num_replicas": replicas, "allow_msg_schedules": true}),
            );
            request(client, &format!("STREAM.PURGE.{name}"), &json!({}));
            for (job, time) in [("early", early), ("late", late)] {
                schedule_message(client, name, job, time);
            }
        }
        let backup = cli.run_ok(&[&["backup", "create", "grove"][..], &selection].concat());
        (Timestamp::now().as_second() < early.as_second()).then_some(backup)
    });
    let wait_until_fired = |job: &str| {
        for (name, _) in streams {
            let filter = json!({"subjects_filter": ">"});
            let subjects =
                || request(client, &format!("STREAM.INFO.{name}"), &filter)["state"]["subjects"].take();
            wait_for_value("the message has fired once", subjects, |subjects| {
                subjects[format!("{name}.due.{job}")] == 1
            });
        }
    };
    wait_until_fired("early");

    let id = backup["backup"]["id"].as_str().unwrap();
    cli.run_ok(&["backup", "restore", "grove", "--from", id, "--overwrite"]);

    wait_until_fired("early");
    wait_until_fired("late");
    cli.run_ok(&[&["stream", "verify", "grove"][..], &selection].concat());
}

fn schedule_message(client: &BlockingJetStreamTestClient, stream: &str, job: &str, time: Timestamp) {
    let message = PublishMessage::build()
        .payload("job".into())
        .header("Nats-Schedule", format!("@at {time:.0}"))
        .header("Nats-Schedule-Target", format!("{stream}.due.{job}"));
    client.run(async |js| {
        let publish = || async { js.send_publish(format!("{stream}.{job}"), message.clone()).await?.await };
        retry("schedule a message", publish).await
    });
}

/// The stream is copied, and the backup is reported as incomplete.
fn check_consumer_on_dead_node(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    create_consumer(client, "FEED", "single", json!({"num_replicas": 1}));
    let info = request(client, "CONSUMER.INFO.FEED.single", &json!({}));
    kill_matching(cli, info["cluster"]["leader"].as_str().unwrap());
    request(client, "STREAM.NAMES", &json!({}));
    wait_for_state(client, "FEED", "messages", 15);

    let (code, result) = cli.run(&["backup", "create", "grove", "--stream", "FEED"]);

    assert_ne!(code, Some(0));
    assert_eq!(result["backup"]["messages"], 15, "{result:#}");
    named(&result["backup"]["failed"], "FEED > single");
}
