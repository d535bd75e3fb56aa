//! A restore that replaces live streams can be taken back, and never takes the wrong backup for the latest.

use std::fs;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::wait_for_value;
use serde_json::json;

use super::{delete_orders_and_backups, listed_backups, plant, repository_path};
use crate::common::backup::{add_message, assert_failure, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;

const OVERWRITE: [&str; 6] = ["backup", "restore", "grove", "--from", "latest", "--overwrite"];

#[test]
#[ignore = "slow: make test-slow"]
fn restore_over_live_streams_loses_nothing_by_accident() {
    let (cli, client) = plant("name: grove");

    replaced_stream_is_in_a_safety_backup_that_is_never_the_latest(&cli, &client);
    consumer_of_a_stream_that_was_just_restored_stays_deleted(&cli, &client);
    delete_orders_and_backups(&cli, &client);
    replanted_forest_restores_neither_its_own_empty_backup_nor_beyond_its_limits(&cli, &client);
}

fn replaced_stream_is_in_a_safety_backup_that_is_never_the_latest(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    add_message(client, "orders", 1, "first");
    let created = cli.run_ok(&["backup", "create", "grove"])["backup"].take();
    add_message(client, "orders", 1, "second");
    client
        .request("STREAM.UPDATE.orders", &json!({"name": "orders", "subjects": ["orders.>"], "max_msgs": 7}));
    client.request(
        "CONSUMER.CREATE.orders.late",
        &json!({"stream_name": "orders", "config": {"durable_name": "late"}}),
    );

    // A marker of a running backup keeps the safety backup from starting.
    let marker = repository_path(cli).join("20260101-000000-000.running");
    fs::write(&marker, "").unwrap();
    let message = assert_failure(cli.run(&OVERWRITE), "safety_backup_failed");
    assert!(
        message.contains("--no-safety-backup") && stored_message_count(client, "orders") == 2,
        "{message}"
    );
    fs::remove_file(marker).unwrap();

    let restored = cli.run_ok(&OVERWRITE)["details"].take();
    let differences = restored["streams"][0]["live_differences"].to_string();
    assert!(differences.contains("max_msgs") && differences.contains("late"), "{differences}");
    assert_eq!(stored_message_count(client, "orders"), 1);
    let again =
        cli.run_ok(&[&OVERWRITE[..], &["--stream", "orders", "--no-safety-backup"]].concat())["details"]
            .take();
    assert_eq!((&again["backup"], listed_backups(cli).len()), (&created, 2));

    cli.run_ok(&[
        "backup",
        "restore",
        "grove",
        "--from",
        restored["safety_backup"].as_str().unwrap(),
        "--overwrite",
    ]);
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(client, "orders"), 3);
    assert_eq!(client.request("CONSUMER.INFO.orders.late", &json!({}))["num_pending"], 3);
}

fn consumer_of_a_stream_that_was_just_restored_stays_deleted(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    cli.run_ok(&[&OVERWRITE[..], &["--no-safety-backup"]].concat());

    // The server deletes this consumer after it would have proposed those of the previous restore again.
    let config = json!({"name": "timer", "inactive_threshold": 5_000_000_000_u64});
    client.request("CONSUMER.CREATE.orders.timer", &json!({"stream_name": "orders", "config": config}));
    let names = wait_for_value(
        "the idle consumer has expired",
        || client.request("CONSUMER.NAMES.orders", &json!({}))["consumers"].to_string(),
        |names| !names.contains("timer"),
    );
    assert!(!names.contains("late"), "{names}");
}

fn replanted_forest_restores_neither_its_own_empty_backup_nor_beyond_its_limits(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let spec = "name: grove\nstreams: { orders: { subjects: [orders.>] } }";
    cli.apply_expecting("applied", spec, &[]);
    client.publish_numbered("orders.new", 1);
    add_message(client, "invoices", 1, "first");
    cli.run_ok(&["backup", "create", "grove"]);
    let id = listed_backups(cli)[0]["id"].as_str().unwrap().to_owned();
    cli.run_ok(&["teardown", "grove"]);

    cli.apply_expecting(
        "applied",
        &format!("{spec}\nlimits: {{ max_streams: 1 }}\nbackup: {{ every: 1h }}"),
        &[],
    );
    let backups = wait_for_value("the schedule has begun", || listed_backups(cli), |all| all.len() == 2);
    assert_eq!(backups[0]["streams"], 1, "the first backup should wait for the declared stream");
    assert!(assert_failure(cli.run(&OVERWRITE), "usage").contains(&id));
    let restore = ["backup", "restore", "grove", "--from", &id, "--overwrite"];
    assert!(assert_failure(cli.run(&restore), "restore_refused").contains("max_streams"));

    cli.run_ok(&[&restore[..], &["--stream", "orders"]].concat());
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&client, "orders"), 2);
}
