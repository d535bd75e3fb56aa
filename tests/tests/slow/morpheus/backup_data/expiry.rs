//! Messages with a TTL or a schedule, which a server removes or fires by itself.

use async_nats::jetstream::message::PublishMessage;
use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::jetstream_fixture::update_stream;
use forest_tests::wait::{wait_for_value, wait_until};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::{create_consumer, create_stream, named, plant, read_messages, request, stream_info};
use crate::common::backup::{assert_failure, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;

const SECOND_NANOS: u64 = 1_000_000_000;
const RESTORE: [&str; 6] = ["backup", "restore", "grove", "--from", "latest", "--overwrite"];

fn publish(client: &BlockingJetStreamTestClient, subject: &str, headers: &[(&'static str, &str)]) {
    let message =
        headers.iter().fold(PublishMessage::build(), |message, &(name, value)| message.header(name, value));
    client.run(async |js| {
        retry("publish", || async { js.send_publish(subject.to_owned(), message.clone()).await?.await }).await
    });
}

fn wait_for_count(client: &BlockingJetStreamTestClient, stream: &str, expected: u64) {
    wait_for_value(
        "the stream has its messages",
        || stored_message_count(client, stream),
        |count| *count == expected,
    );
}

/// Asserts that the verification predicts these counts, that the restore reports them, and that the streams have them.
fn assert_restores(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
    expected: &[(&str, usize)],
) {
    let verified = cli.run_ok(&["backup", "verify", "grove"]);
    let restored = cli.run_ok(&RESTORE);
    for &(stream, count) in expected {
        assert_eq!(read_messages(client, stream).len(), count, "{stream}");
        assert_eq!(named(&verified["streams"], stream)["messages"], count, "{stream}");
        assert_eq!(named(&restored["details"]["streams"], stream)["messages"], count, "{stream}");
    }
}

/// Permanent messages outlast a restore and a restart. The forest must have three nodes and no streams.
pub(super) fn check_permanent_messages(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    create_stream(
        client,
        &json!({"name": "KEPT", "num_replicas": 3, "max_age": 5 * SECOND_NANOS, "allow_msg_ttl": true}),
    );
    for _ in 0..3 {
        publish(client, "KEPT", &[("Nats-TTL", "never")]);
        publish(client, "KEPT", &[]);
        publish(client, "KEPT", &[("Nats-TTL", "4s")]);
    }
    cli.run_ok(&["backup", "create", "grove"]);
    // Two further lifetimes leave no doubt that the first message has outlived max_age.
    for _ in 0..2 {
        publish(client, "KEPT", &[]);
        wait_for_count(client, "KEPT", 3);
    }

    assert_restores(cli, client, &[("KEPT", 3)]);
    assert_eq!(stream_info(client, "KEPT")["config"]["max_age"], 5 * SECOND_NANOS);

    let restart = ["node", "restart", "grove"];
    let refusal = assert_failure(cli.run(&restart), "data_at_risk");
    assert!(refusal.contains("KEPT") && refusal.contains("subject_delete_marker_ttl"), "{refusal}");
    client.run(async |js| {
        update_stream(&js, "KEPT", &json!({"subject_delete_marker_ttl": SECOND_NANOS})).await;
    });
    cli.run_ok(&restart);
    assert_eq!(read_messages(client, "KEPT").len(), 3);
    request(client, "STREAM.DELETE.KEPT", &json!({}));
}

#[test]
#[ignore = "slow: make test-slow"]
fn expired_messages_are_restored_into_a_stream_that_does_not_honour_ttls() {
    let cli = LocalForestCliFixture::new();
    let client = plant(&cli, "grove", &["small"]);
    create_stream(&client, &json!({"name": "BRIEF", "allow_msg_ttl": true}));
    for (name, storage) in [("ARCHIVE", "file"), ("CACHE", "memory")] {
        create_stream(&client, &json!({"name": name, "storage": storage, "mirror": {"name": "BRIEF"}}));
        create_consumer(&client, name, "reader", json!({"mem_storage": true}));
    }
    for _ in 0..5 {
        publish(&client, "BRIEF", &[("Nats-TTL", "15s")]);
    }
    wait_for_count(&client, "ARCHIVE", 5);
    wait_for_count(&client, "CACHE", 5);
    cli.run_ok(&["backup", "create", "grove"]);
    wait_for_count(&client, "BRIEF", 0);

    assert_restores(&cli, &client, &[("ARCHIVE", 5), ("CACHE", 5), ("BRIEF", 0)]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn each_overdue_schedule_fires_once_after_a_restore() {
    const JOBS: usize = 300;
    let cli = LocalForestCliFixture::new();
    let client = plant(&cli, "grove", &["medium"]);
    create_stream(
        &client,
        &json!({"name": "JOBS", "subjects": ["job.*", "due.*"], "num_replicas": 3, "allow_msg_schedules": true}),
    );
    let mut lead = SignedDuration::from_secs(5);
    wait_until("a backup precedes the scheduled time", || {
        lead *= 2;
        let due = Timestamp::now() + lead;
        request(&client, "STREAM.PURGE.JOBS", &json!({}));
        for job in 0..JOBS {
            let time = format!("@at {due:.0}");
            publish(
                &client,
                &format!("job.{job}"),
                &[("Nats-Schedule", &time), ("Nats-Schedule-Target", &format!("due.{job}"))],
            );
        }
        cli.run_ok(&["backup", "create", "grove"]);
        (Timestamp::now().as_second() < due.as_second()).then_some(())
    });
    let fired_once = || {
        let info = request(&client, "STREAM.INFO.JOBS", &json!({"subjects_filter": "due.*"}));
        info["state"]["subjects"].as_object().into_iter().flatten().filter(|(_, count)| **count == 1).count()
    };
    wait_for_value("the schedules have fired", fired_once, |count| *count == JOBS);

    // The growth does not meet the schedules in every restore.
    for _ in 0..4 {
        cli.run_ok(&RESTORE);
        wait_for_value("each schedule has fired once", fired_once, |count| *count == JOBS);
        wait_for_count(&client, "JOBS", JOBS as u64);
    }
}
