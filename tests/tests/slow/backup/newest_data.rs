//! A restore brings back the newest data, all of it, or says beforehand what it cannot.

use std::fs;

use forest_core::backup::SnapshotFileKind;
use forest_core::diagnosis::suggested_command::find_commands;
use forest_core::keys::OperatorKey;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::{listed_backups, plant};
use crate::common::backup::{
    add_large_messages, add_message, assert_failure, flip_bit, snapshot_file, stored_message_count,
};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};

fn restore_latest(cli: &LocalForestCliFixture, forest: &str, flags: &[&str]) -> (Option<i32>, Value) {
    let mut args = vec!["backup", "restore", forest, "--from", "latest", "--timeout", "5m"];
    if cli.run_ok(&["list"])["forests"] == json!([]) {
        args.extend(["--engine-binary", cli.engine.to_str().unwrap()]);
    }
    args.extend(flags);
    cli.run(&args)
}

#[track_caller]
fn recreate(cli: &LocalForestCliFixture, flags: &[&str]) -> BlockingJetStreamTestClient {
    cli.run_ok(&["teardown", "grove"]);
    let (code, output) = restore_latest(cli, "grove", flags);
    assert_eq!(code, Some(0), "{output:#}");
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
}

/// Runs the restores that `message` suggests, and returns their backups.
fn follow_advice(cli: &LocalForestCliFixture, message: &str) -> Vec<Value> {
    let run = |line: &str| {
        let line = line.replace('\'', "");
        let words: Vec<_> =
            line.split(' ').skip(1).filter(|word| !["--json", "--yes"].contains(word)).collect();
        cli.run_ok(&words)["details"]["backup"].take()
    };
    find_commands(message).iter().map(|command| run(command.line)).collect()
}

#[test]
#[ignore = "slow: make test-slow"]
fn spec_that_another_operator_signed_is_trusted_unless_that_operator_is_unknown_or_removed() {
    let (cli, client) = plant("name: grove");
    let back_up_another_message = || {
        add_message(&client, "orders", 1, "order");
        cli.run_ok(&["backup", "create", "grove"])["backup"].take()
    };
    let older = back_up_another_message();
    let other = OperatorKey::generate().unwrap();
    let key = other.public_key().to_string();
    cli.run_ok(&["auth", "operator", "add", "grove", &key]);
    let mut sign = cli.command(&["auth", "operator", "sign", "grove"]);
    assert!(run_with_timeout(sign.env("MORPHEUS_OPERATOR_KEY", other.seed().expose())).status.success());
    let newer = back_up_another_message();

    assert_eq!(stored_message_count(&recreate(&cli, &[]), "orders"), 2);
    assert!(!cli.run(&["doctor", "grove"]).1.to_string().contains("backup_untrusted"));

    // A new device knows the other operator only from a spec file.
    fs::remove_dir_all(cli.state.path().join("morpheus/operators")).unwrap();
    let plan = |forest| restore_latest(&cli, forest, &["--overwrite", "--dry-run"]);
    let refusal = assert_failure(plan("grove"), "backup_untrusted");
    assert!(refusal.contains("spec file"), "{refusal}");
    let choices = [newer, older];
    assert_eq!(follow_advice(&cli, &refusal), choices);
    let spec = cli.state.path().join("grove.yaml").display().to_string();
    fs::write(&spec, "name: grove").unwrap();
    assert!(assert_failure(plan(&spec), "backup_untrusted").contains("under `operators`"));
    fs::write(&spec, format!("name: grove\noperators: {{ ci: {key} }}")).unwrap();
    assert_eq!(plan(&spec).1["details"]["backup"], choices[0]);

    cli.run_ok(&["auth", "operator", "add", "grove", &key]);
    cli.run_ok(&["auth", "operator", "remove", "grove", &key]);
    cli.run_ok(&["teardown", "grove"]);
    let refusal = assert_failure(plan(&spec), "backup_untrusted");
    assert!(refusal.contains("was removed") && !refusal.contains("spec file"), "{refusal}");
    assert_eq!(follow_advice(&cli, &refusal), choices);
}

#[test]
#[ignore = "slow: make test-slow"]
fn account_above_its_limit_is_restored_only_into_a_recreated_forest_which_then_enforces_it() {
    let (cli, client) = plant("name: grove\nnodes: 3\nlimits: { max_file: 4MB }");
    add_large_messages(&client, "orders", 3, 1);
    // The limit does not count messages that are still being replicated, so two at once exceed it.
    client.run(async |js| {
        let publish = async || js.publish("orders.large", vec![0; 500_000].into()).await?.await;
        tokio::try_join!(publish(), publish()).unwrap();
    });
    cli.run_ok(&["backup", "create", "grove"]);
    assert!(
        assert_failure(restore_latest(&cli, "grove", &["--overwrite"]), "restore_refused")
            .contains("max_file")
    );

    let client = recreate(&cli, &[]);

    assert_eq!(stored_message_count(&client, "orders"), 3);
    assert!(client.request("INFO", &Value::Null)["limits"]["max_storage"].as_i64() > Some(0));
    let publish = || client.run(async |js| js.publish("orders.new", "more".into()).await?.await);
    wait_until("the account is full", || publish().err());
    cli.apply_expecting("applied", "name: grove\nnodes: 3\nlimits: { max_file: 40MB }", &[]);
    add_message(&client, "orders", 3, "fits");
}

#[test]
#[ignore = "slow: make test-slow"]
fn missing_declared_stream_is_named_and_its_last_backup_is_kept() {
    let (cli, client) =
        plant("name: grove\nbackup: { every: 2s, keep: 2 }\nstreams: { early: {}, late: {}, other: {} }");
    let wait_for_backup = |streams: usize, messages: usize| {
        let is_awaited = |backup: &Value| backup["streams"] == streams && backup["messages"] == messages;
        wait_for_value(
            "the backup is taken",
            || listed_backups(&cli).first().cloned().unwrap_or_default(),
            is_awaited,
        )
    };
    wait_for_backup(3, 0);
    client.request("STREAM.DELETE.early", &Value::Null);
    // No good backup has this message.
    client.publish_numbered("late", 1);
    assert_eq!(wait_for_backup(2, 1)["failed"][0]["name"], "early");
    client.request("STREAM.DELETE.late", &Value::Null);
    for messages in 1..=4 {
        client.publish_numbered("other", 1);
        wait_for_backup(1, messages);
    }

    let advice =
        assert_failure(restore_latest(&cli, "grove", &["--overwrite", "--dry-run"]), "backup_incomplete");

    assert_eq!(follow_advice(&cli, &advice).len(), 2, "{advice}");
    assert_eq!(wait_for_backup(3, 5)["failed"], json!([]));
}

#[test]
#[ignore = "slow: make test-slow"]
fn latest_does_not_hide_the_streams_that_a_recreated_forest_still_lacks() {
    let (cli, client) = plant("name: grove");
    add_message(&client, "orders", 1, "urgent");
    add_message(&client, "history", 1, "later");
    cli.run_ok(&["backup", "create", "grove"]);
    recreate(&cli, &["--stream", "orders"]);
    cli.run_ok(&["backup", "create", "grove"]);
    cli.run_ok(&["teardown", "grove"]);

    assert!(assert_failure(restore_latest(&cli, "grove", &[]), "usage").contains("lacks history"));
}

#[test]
#[ignore = "slow: make test-slow"]
fn recreation_from_a_damaged_backup_leads_to_the_newest_one_without_that_range() {
    let (cli, client) = plant("name: grove");
    add_large_messages(&client, "orders", 1, 2);
    let intact = cli.run_ok(&["backup", "create", "grove"]);
    add_message(&client, "orders", 1, "third");
    let damaged = cli.run_ok(&["backup", "create", "grove"]);
    assert_eq!(cli.run_ok(&["backup", "create", "grove"])["backup"]["reused_streams"], 1);
    flip_bit(&snapshot_file(&damaged, "orders", SnapshotFileKind::Range(3)));
    cli.run_ok(&["teardown", "grove"]);

    let advice = assert_failure(restore_latest(&cli, "grove", &[]), "backup_corrupt");

    // The forest is planted by now. The same command line resumes its recreation, but a changed one does not.
    assert_failure(
        restore_latest(&cli, "grove", &["--engine-binary", cli.engine.to_str().unwrap()]),
        "backup_corrupt",
    );
    assert_failure(restore_latest(&cli, "grove", &["--new-ca"]), "usage");
    assert_failure(restore_latest(&cli, "grove", &["--agent-binary", "/bin/true"]), "usage");

    assert_eq!(follow_advice(&cli, &advice), [intact["backup"].clone()], "{advice}");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    assert_eq!(stored_message_count(&client, "orders"), 2);
    assert_eq!(cli.run(&["status", "grove"]).1["operations"], json!([]));
}

#[test]
#[ignore = "slow: make test-slow"]
fn latest_leads_to_the_messages_that_were_lost_with_their_node() {
    let (cli, client) = plant("name: grove\nnodes: 3\nstreams: { orders: { num_replicas: 1 } }");
    client.publish_numbered("orders", 5);
    let info = client.request("STREAM.INFO.orders", &Value::Null);
    let node = info["cluster"]["leader"].as_str().unwrap();
    let placement = json!({"tags": [format!("node:{node}")]});
    client.request("STREAM.CREATE.undeclared", &json!({"name": "undeclared", "placement": placement}));
    client.request("STREAM.UPDATE.undeclared", &json!({"name": "undeclared"}));
    client.publish_numbered("undeclared", 3);
    let backup = cli.run_ok(&["backup", "create", "grove"])["backup"].take();
    kill_matching(&cli, &format!("{node}/"));
    let (_, replaced) = wait_for_value(
        "the node is replaced",
        || cli.run(&["node", "replace", "grove", node, "--accept-data-loss"]),
        |(code, _)| *code == Some(0),
    );
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    assert_eq!(stored_message_count(&client, "orders"), 0);
    cli.run_ok(&["backup", "create", "grove"]);

    assert_failure(restore_latest(&cli, "grove", &["--overwrite"]), "usage");
    let advice =
        assert_failure(restore_latest(&cli, "grove", &["--stream", "orders", "--overwrite"]), "usage");

    follow_advice(&cli, advice.lines().find(|line| line.contains("the loss in orders")).unwrap());
    assert_eq!(stored_message_count(&client, "orders"), 5);

    let last_note = replaced["notes"].as_array().unwrap().last().and_then(Value::as_str).unwrap_or_default();
    assert_eq!(follow_advice(&cli, last_note), [backup], "{replaced:#}");
    client.publish_numbered("undeclared", 1);
    assert_eq!(stored_message_count(&client, "undeclared"), 4);
    cli.run_ok(&["backup", "create", "grove"]);
    assert_eq!(restore_latest(&cli, "grove", &["--overwrite", "--dry-run"]).0, Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn many_copied_and_missing_streams_are_summarized() {
    let declared: Vec<_> = (100..160).map(|number| format!("s{number}: {{}}")).collect();
    let (cli, client) = plant(&format!("name: grove\nstreams: {{ {} }}", declared.join(", ")));
    for number in 130..160 {
        client.request(&format!("STREAM.DELETE.s{number}"), &Value::Null);
    }
    for command in
        ["backup create grove", "backup list grove", "backup restore grove --from latest --stream x"]
    {
        let run = |flags: &[&str]| {
            let words: Vec<_> = command.split(' ').collect();
            let output = run_with_timeout(cli.raw_command(&words).args(flags));
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        let short = run(&[]);
        assert!(short.contains("22 more") && short.lines().count() < 50, "{short}");
        assert!(!run(&["-v"]).contains("22 more"), "{command}");
    }
}
