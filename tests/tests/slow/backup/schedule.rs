//! Scheduled backups continue when their node dies, and retention keeps what the remaining backups need.

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::http;
use forest_tests::wait::{wait_for_value, wait_until};
use futures::StreamExt as _;
use serde_json::Value;

use super::listed_backups;
use crate::common::backup::{add_large_messages, add_message, assert_failure, read_manifest};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "slow: make test-slow"]
fn schedule_reuses_unchanged_streams_expires_old_backups_and_moves_to_another_node() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", "name: grove\nnodes: 3", &[]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[1..]);
    add_message(&client, "orders", 3, "first");
    let manual = cli.run_ok(&["backup", "create", "grove"])["backup"].clone();
    add_message(&client, "idle", 3, "only");
    let applied = cli.apply_expecting("applied", "name: grove\nbackup: { every: 4s, keep: 2 }", &[]);
    assert!(applied["notes"].to_string().contains("secrets.operator_key"), "{applied:#}");

    let list = || listed_backups(&cli);
    let first = wait_for_value("a scheduled backup exists", list, |backups| backups.len() > 1).remove(0);
    let has_expired = |backups: &Vec<Value>| {
        !backups.contains(&first) && backups.len() == 3 && backups[0]["node_id"] == "grove-node-1"
    };
    let backups = wait_for_value("the first scheduled backup has expired", list, has_expired);
    assert_eq!(backups[0]["reused_streams"], 2);
    assert_eq!(backups[2], manual);
    let health_port = cli.addresses("grove", 8223)[2];
    let health = http::get(health_port, "/health").unwrap().json();
    assert_matches_schema("health", &health);
    assert!(health["backup"]["last_good_age_seconds"].is_u64(), "{health:#}");
    assert!(http::get(health_port, "/metrics").unwrap().body.contains("\nforest_agent_backup_age_seconds "));

    kill_matching(&cli, "grove-node-1/");
    add_message(&client, "orders", 3, "second");
    wait_until("another node has backed up the new message", || (list()[0]["messages"] == 3).then_some(()));

    // The snapshot of `idle` was written by a backup that no longer exists.
    cli.run_ok(&["teardown", "grove"]);
    let verified =
        cli.run_ok(&["backup", "verify", "grove", "--engine-binary", cli.engine.to_str().unwrap()]);
    assert_eq!(verified["backup"]["messages"], 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn offline_stream_is_named_and_does_not_prevent_the_backup_of_the_others() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", "name: grove\nnodes: 3", &[]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    add_message(&client, "orders", 3, "first");
    add_message(&client, "single", 1, "only");
    let cluster = client.run(async |js| js.get_stream("single").await.unwrap().cached_info().cluster.clone());
    kill_matching(&cli, &format!("{}/", cluster.unwrap().leader.unwrap()));
    add_message(&client, "orders", 3, "second");

    assert!(assert_failure(cli.run(&["backup", "create", "grove"]), "backup_incomplete").contains("single"));
    assert_eq!(cli.run_ok(&["backup", "verify", "grove", "--stream", "orders"])["streams"][0]["messages"], 2);

    cli.run_ok(&["teardown", "grove"]);
    cli.apply_expecting("applied", "name: elm", &[]);
    assert_failure(cli.run(&["backup", "restore", "elm", "--from", "grove/latest"]), "backup_incomplete");
}

#[test]
#[ignore = "slow: make test-slow"]
fn restore_from_a_directory_pauses_the_schedule() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", "name: grove\nbackup: { every: 6h }", &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    wait_until("a scheduled backup exists", || listed_backups(&cli).pop());
    let on_share = cli.run_ok(&["backup", "create", "grove"]);
    let (repository, _) = read_manifest(&on_share);
    add_large_messages(&client, "orders", 1, 20);
    let copies = cli.state.path().join("copies");
    let copies = copies.to_str().unwrap();
    cli.run_ok(&["backup", "create", "grove", "--to", copies]);

    let has_marker = || {
        let mut paths = repository.read_dir().unwrap().map(|entry| entry.unwrap().path());
        paths.any(|path| path.extension().is_some_and(|extension| extension == "running"))
    };
    let restore = client.run(async |js| {
        let mut chunks = js.client().subscribe("$JS.SNAPSHOT.RESTORE.orders.*").await.unwrap();
        let restore = cli.start(&["backup", "restore", "grove", "--from", copies, "--overwrite"]);
        chunks.next().await.unwrap();
        assert!(has_marker(), "the restore does not hold the repository on the share");
        restore
    });
    assert!(restore.wait_with_output().status.success());
    assert!(!has_marker());
}

#[test]
#[ignore = "slow: make test-slow"]
fn restore_into_a_new_forest_checks_its_limits_and_supersedes_its_empty_scheduled_backup() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", "name: elm", &[]);
    add_message(&BlockingJetStreamTestClient::connect(&cli.addresses("elm", 4222)), "orders", 1, "first");
    cli.run_ok(&["backup", "create", "elm"]);
    cli.run_ok(&["teardown", "elm"]);

    let limited = "name: fir\nserver: { jetstream: { limits: { duplicate_window: 10s } } }";
    cli.apply_expecting("applied", limited, &[]);
    let refusal =
        assert_failure(cli.run(&["backup", "restore", "fir", "--from", "elm/latest"]), "restore_refused");
    assert!(refusal.contains("has a duplicate window of 2m"), "{refusal}");

    cli.apply_expecting("applied", "name: grove\nbackup: { every: 6h }", &[]);
    wait_until("a scheduled backup exists", || listed_backups(&cli).pop());
    cli.run_ok(&["backup", "restore", "grove", "--from", "elm/latest"]);
    assert_eq!(listed_backups(&cli)[0]["messages"], 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn backup_that_disappears_is_reported_until_it_is_acknowledged_unless_morpheus_deleted_it() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", "name: grove\nbackup: { every: 6h }", &[]);
    let health_port = cli.addresses("grove", 8223)[0];
    let reported = || http::get(health_port, "/health").unwrap().json()["backup"].take();
    let wait_for_known_backup = || {
        let backup = wait_until("a scheduled backup exists", || listed_backups(&cli).pop());
        wait_for_value("the node knows it", reported, |backup| backup["last_good_age_seconds"].is_u64());
        backup
    };
    cli.run_ok(&["backup", "delete", "grove", wait_for_known_backup()["id"].as_str().unwrap()]);
    wait_for_known_backup();
    assert_eq!(reported()["lost"], Value::Null);

    let created = cli.run_ok(&["backup", "create", "grove"]);
    let (repository, _) = read_manifest(&created);
    cli.run_ok(&["node", "stop", "grove"]);
    std::fs::remove_dir_all(repository).unwrap();
    cli.run_ok(&["node", "start", "grove"]);
    wait_for_known_backup();
    assert_eq!(cli.run(&["doctor", "grove"]).1["findings"][0]["reason"], "backup_lost");
    assert!(http::get(health_port, "/metrics").unwrap().body.contains("\nforest_agent_backup_lost 1"));
    cli.run_ok(&["doctor", "grove", "--acknowledge"]);
}
