//! A restore that replaces live streams can be taken back, and the work in them continues.

use std::fs;
use std::path::PathBuf;

use async_nats::HeaderMap;
use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::command::RunningCommand;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, signed};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::{listed_backups, repository_path};
use crate::common::backup::{add_large_messages, add_message, assert_failure, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;

const OVERWRITE: [&str; 6] = ["backup", "restore", "grove", "--from", "latest", "--overwrite"];

fn plant(spec: &str) -> (LocalForestCliFixture, BlockingJetStreamTestClient) {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", spec, &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    (cli, client)
}

#[test]
#[ignore = "slow: make test-slow"]
fn replaced_stream_is_in_a_safety_backup_that_is_never_the_latest() {
    let (cli, client) = plant("name: grove");
    add_message(&client, "orders", 1, "first");
    let created = cli.run_ok(&["backup", "create", "grove"])["backup"].take();
    add_message(&client, "orders", 1, "second");
    client
        .request("STREAM.UPDATE.orders", &json!({"name": "orders", "subjects": ["orders.>"], "max_msgs": 7}));
    client.request(
        "CONSUMER.CREATE.orders.late",
        &json!({"stream_name": "orders", "config": {"durable_name": "late"}}),
    );

    // A marker of a running backup keeps the safety backup from starting.
    let marker = repository_path(&cli).join("20260101-000000-000.running");
    fs::write(&marker, "").unwrap();
    let message = assert_failure(cli.run(&OVERWRITE), "safety_backup_failed");
    assert!(
        message.contains("--no-safety-backup") && stored_message_count(&client, "orders") == 2,
        "{message}"
    );
    fs::remove_file(marker).unwrap();

    let restored = cli.run_ok(&OVERWRITE)["details"].take();
    let differences =
        json!(["max_msgs: 7 → unlimited", "consumer late is not in the backup, and is deleted"]);
    assert_eq!(restored["streams"][0]["live_differences"], differences);
    assert_eq!(stored_message_count(&client, "orders"), 1);
    let again =
        cli.run_ok(&[&OVERWRITE[..], &["--stream", "orders", "--no-safety-backup"]].concat())["details"]
            .take();
    assert_eq!((&again["backup"], listed_backups(&cli).len()), (&created, 2));

    cli.run_ok(&[
        "backup",
        "restore",
        "grove",
        "--from",
        restored["safety_backup"].as_str().unwrap(),
        "--overwrite",
    ]);
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&client, "orders"), 3);
    assert_eq!(client.request("CONSUMER.INFO.orders.late", &json!({}))["num_pending"], 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn replanted_forest_restores_neither_its_own_empty_backup_nor_beyond_its_limits() {
    let spec = "name: grove\nstreams: { orders: { subjects: [orders.>] } }";
    let (cli, client) = plant(spec);
    client.publish_numbered("orders.new", 1);
    add_message(&client, "invoices", 1, "first");
    cli.run_ok(&["backup", "create", "grove"]);
    let id = listed_backups(&cli)[0]["id"].as_str().unwrap().to_owned();
    cli.run_ok(&["teardown", "grove"]);

    cli.apply_expecting(
        "applied",
        &format!("{spec}\nlimits: {{ max_streams: 1 }}\nbackup: {{ every: 1h }}"),
        &[],
    );
    let backups = wait_for_value("the schedule has begun", || listed_backups(&cli), |all| all.len() == 2);
    assert_eq!(backups[0]["streams"], 1, "the first backup should wait for the declared stream");
    assert!(assert_failure(cli.run(&OVERWRITE), "usage").contains(&id));
    let restore = ["backup", "restore", "grove", "--from", &id, "--overwrite"];
    assert!(assert_failure(cli.run(&restore), "restore_refused").contains("max_streams"));

    cli.run_ok(&[&restore[..], &["--stream", "orders"]].concat());
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&client, "orders"), 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn retention_and_delete_keep_the_backup_of_an_interrupted_restore() {
    let (cli, client) = plant("name: grove\nbackup: { every: 5s, keep: 2 }");
    add_large_messages(&client, "orders", 1, 10);
    let restore = wait_until("a restore is killed after it has signed its record", || {
        listed_backups(&cli).first().filter(|backup| backup["messages"] == 10)?;
        let mut command =
            RunningCommand::new(&mut cli.command(&[&OVERWRITE[..], &["--stream", "orders"]].concat()));
        let unfinished = || signed::read_document(&cli.share_dir(), "grove").unfinished_restore().cloned();
        wait_until("the restore is signed", || {
            (unfinished().is_some() || command.try_wait().is_some()).then_some(())
        });
        command.kill();
        unfinished()
    });
    let id = restore.backup.to_string();
    let killed_at = Timestamp::now();
    wait_for_value(
        "retention has run three times",
        || listed_backups(&cli),
        |backups| {
            let started_at: Timestamp = backups[0]["started_at"].as_str().unwrap().parse().unwrap();
            started_at.duration_since(killed_at) > SignedDuration::from_secs(15)
        },
    );
    assert_failure(cli.run(&["backup", "delete", "grove", &id]), "backup_running");

    let spec = cli.state.path().join("declared.yaml");
    fs::write(&spec, "name: grove\nstreams: { orders: {} }").unwrap();
    assert_failure(cli.run(&["apply", "-f", spec.to_str().unwrap()]), "operation_interrupted");

    cli.run_ok(&["node", "repair", "grove"]);
    assert_eq!(stored_message_count(&client, "orders"), 10);
    wait_until("the backup has expired", || {
        listed_backups(&cli).iter().all(|backup| backup["id"] != id.as_str()).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn scheduled_messages_fire_whether_they_fall_due_before_or_after_the_restore() {
    scheduled_messages_fire(nats::server());
}

#[test]
#[ignore = "slow: make test-slow"]
fn scheduled_messages_fire_after_a_restore_on_the_oldest_supported_server() {
    scheduled_messages_fire(nats::oldest_supported());
}

fn scheduled_messages_fire(engine: PathBuf) {
    let cli = LocalForestCliFixture { engine, state: tempfile::tempdir().unwrap() };
    cli.apply_expecting("applied", "name: grove\nnodes: 3", &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let streams = [("single", 1), ("replicated", 3)];
    let [early, late] = [12, 45].map(|seconds| Timestamp::now() + SignedDuration::from_secs(seconds));
    for (name, replicas) in streams {
        let config = json!({"name": name, "subjects": [format!("{name}.>")], "num_replicas": replicas, "allow_msg_schedules": true});
        client.request(&format!("STREAM.CREATE.{name}"), &config);
        for (job, time) in [("early", early), ("late", late)] {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Schedule", format!("@at {time:.0}"));
            headers.insert("Nats-Schedule-Target", format!("{name}.due.{job}"));
            client.run(async |js| {
                let publish = || async {
                    js.publish_with_headers(format!("{name}.{job}"), headers.clone(), "job".into())
                        .await?
                        .await
                };
                retry("schedule a message", publish).await
            });
        }
    }
    cli.run_ok(&["backup", "create", "grove"]);
    assert!(Timestamp::now() < early, "the backup should precede the first scheduled time");
    let wait_until_fired = |job: &str| {
        for (name, _) in streams {
            let filter = json!({"subjects_filter": ">"});
            let subjects =
                || client.request(&format!("STREAM.INFO.{name}"), &filter)["state"]["subjects"].take();
            wait_for_value("the message has fired once", subjects, |subjects| {
                subjects[format!("{name}.due.{job}")] == 1
            });
        }
    };
    wait_until_fired("early");

    cli.run_ok(&OVERWRITE);
    wait_until_fired("early");
    wait_until_fired("late");
    cli.run_ok(&["stream", "verify", "grove"]);
}
