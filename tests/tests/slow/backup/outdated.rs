//! What has changed since a backup: the users that were removed, and the streams that were deleted.

use std::fs;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::signed;
use serde_json::{Value, json};

use crate::common::backup::{assert_failure, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;

const SPEC: &str = "name: grove
backup: { every: 1d }
streams: { ORDERS: { subjects: ['orders.>'] } }
users: { shop: { publish: ['orders.>'] } }";

#[test]
#[ignore = "slow: make test-slow"]
fn restore_leaves_out_removed_users_and_asks_about_those_that_the_file_lacks() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", SPEC, &[]);
    assert_doctor_asks_for_a_copy_of_the_key_until_it_is_acknowledged(&cli);
    for user in ["intern", "tool"] {
        cli.run_ok(&["user", "add", "grove", user, "--unrestricted"]);
    }
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().to_str().unwrap();
    cli.run_ok(&["backup", "create", "grove", "--to", from]);
    cli.run_ok(&["user", "remove", "grove", "intern"]);
    cli.run_ok(&["teardown", "grove"]);

    let file = cli.state.path().join("grove.yaml");
    fs::write(&file, format!("{SPEC}\nengine: {{ binary: {} }}", cli.engine.display())).unwrap();
    let restore = ["backup", "restore", file.to_str().unwrap(), "--from", from, "--timeout", "5m"];
    let restore_users = |flag: &str| {
        cli.run_ok(&[&restore[..], &[flag]].concat());
        let users = cli.run_ok(&["export", "grove"])["users"].take();
        cli.connect_as("shop").publish_numbered("orders.new", 1);
        Vec::from_iter(users.as_object().unwrap().keys().cloned())
    };

    let refusal = assert_failure(cli.run(&restore), "confirmation_needed");
    assert!(refusal.contains(": tool;") && !refusal.contains("intern"), "{refusal}");
    assert_eq!(cli.run_ok(&["list"])["forests"], json!([]));
    assert_eq!(restore_users("--keep-undeclared"), ["shop", "tool"]);
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(restore_users("--prune"), ["shop"]);
}

fn assert_doctor_asks_for_a_copy_of_the_key_until_it_is_acknowledged(cli: &LocalForestCliFixture) {
    let is_reminded = |flags: &[&str]| {
        let doctor = cli.run_ok(&[&["doctor", "grove"], flags].concat());
        doctor["notes"].to_string().contains("secrets.operator_key")
    };
    assert!(is_reminded(&[]) && is_reminded(&[]));
    assert!(!is_reminded(&["--acknowledge"]) && !is_reminded(&[]));
}

#[test]
#[ignore = "slow: make test-slow"]
fn unfinished_apply_does_not_recreate_a_stream_that_has_been_deleted_since() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", SPEC, &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.publish_numbered("orders.new", 3);
    cli.run_ok(&["backup", "create", "grove"]);

    // This is the record that a command leaves if it is killed before its last operation.
    let share = cli.share_dir();
    let mut document = signed::read_document(&share, "grove");
    let record = document.operations.last_mut().unwrap();
    record.remaining = vec![json!({"task": {"apply_declarations": []}})];
    record.outcome = None;
    document.counter += 1;
    signed::write_document(&share, &document, &signed::local_operator_key(&share).unwrap());
    client.request("STREAM.DELETE.ORDERS", &Value::Null);

    let error = cli.apply_error(SPEC, &[]);
    assert_eq!(error["reason"], "data_at_risk", "{error:#}");
    let stopped = assert_failure(cli.run(&["node", "repair", "grove"]), "data_at_risk");
    assert!(stopped.contains("stopped before the declared streams"), "{stopped}");

    cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--stream", "ORDERS"]);
    cli.run_ok(&["node", "repair", "grove"]);
    cli.apply_expecting("unchanged", SPEC, &[]);
    assert_eq!(stored_message_count(&client, "ORDERS"), 3);
}
