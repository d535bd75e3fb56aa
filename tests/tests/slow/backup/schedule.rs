//! Scheduled backups continue when their node dies, and retention keeps what the remaining backups need.

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::RunningCommand;
use forest_tests::http;
use forest_tests::signed;
use forest_tests::wait::{wait_for_value, wait_until};
use futures::StreamExt as _;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{delete_orders_and_backups, listed_backups, plant};
use crate::common::backup::{
    add_large_messages, add_message, assert_failure, read_manifest, stored_message_count,
};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "slow: make test-slow"]
fn backups_continue_when_a_node_dies() {
    let (cli, client) = plant("name: grove\nnodes: 3");
    cli.wait_for_members("grove");

    offline_stream_is_named_and_does_not_prevent_the_backup_of_the_others(&cli, &client);
    delete_orders_and_backups(&cli, &client);
    schedule_reuses_unchanged_streams_expires_old_backups_and_moves_to_another_node(&cli, &client);
}

fn schedule_reuses_unchanged_streams_expires_old_backups_and_moves_to_another_node(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    add_message(client, "orders", 3, "first");
    let manual = cli.run_ok(&["backup", "create", "grove"])["backup"].clone();
    add_message(client, "idle", 3, "only");
    let applied = cli.apply_expecting("applied", "name: grove\nbackup: { every: 4s, keep: 2 }", &[]);
    assert!(applied["notes"].to_string().contains("secrets.operator_key"), "{applied:#}");

    let list = || listed_backups(cli);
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

    kill_matching(cli, "grove-node-1/");
    add_message(client, "orders", 3, "second");
    wait_until("another node has backed up the new message", || (list()[0]["messages"] == 3).then_some(()));

    // The snapshot of `idle` was written by a backup that no longer exists.
    cli.run_ok(&["teardown", "grove"]);
    let verified =
        cli.run_ok(&["backup", "verify", "grove", "--engine-binary", cli.engine.to_str().unwrap()]);
    assert_eq!(verified["backup"]["messages"], 3);
}

fn offline_stream_is_named_and_does_not_prevent_the_backup_of_the_others(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    add_message(client, "orders", 3, "first");
    add_message(client, "single", 1, "only");
    let cluster = client.run(async |js| js.get_stream("single").await.unwrap().cached_info().cluster.clone());
    kill_matching(cli, &format!("{}/", cluster.unwrap().leader.unwrap()));
    add_message(client, "orders", 3, "second");

    assert!(assert_failure(cli.run(&["backup", "create", "grove"]), "backup_incomplete").contains("single"));
    assert_eq!(cli.run_ok(&["backup", "verify", "grove", "--stream", "orders"])["streams"][0]["messages"], 2);

    cli.run_ok(&["node", "repair", "grove"]);
    cli.wait_for_members("grove");
    client.request("STREAM.DELETE.single", &Value::Null);
    assert_failure(
        cli.run(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]),
        "backup_incomplete",
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn schedule_notices_lost_backups_and_gives_way_to_restores() {
    let (cli, client) = plant("name: grove\nbackup: { every: 6h }");

    backup_that_disappears_is_reported_until_it_is_acknowledged_unless_morpheus_deleted_it(&cli);
    restore_from_a_directory_pauses_the_schedule(&cli, &client);
    client.request("STREAM.DELETE.orders", &Value::Null);
    retention_and_delete_keep_the_backup_of_an_interrupted_restore(&cli, &client);
    restore_into_a_new_forest_checks_its_limits_and_supersedes_its_empty_scheduled_backup(&cli);
}

fn restore_from_a_directory_pauses_the_schedule(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let on_share = cli.run_ok(&["backup", "create", "grove"]);
    let (repository, _) = read_manifest(&on_share);
    add_large_messages(client, "orders", 1, 20);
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

fn backup_that_disappears_is_reported_until_it_is_acknowledged_unless_morpheus_deleted_it(
    cli: &LocalForestCliFixture,
) {
    let health_port = cli.addresses("grove", 8223)[0];
    let reported = || http::get(health_port, "/health").unwrap().json()["backup"].take();
    let wait_for_known_backup = || {
        let backup = wait_until("a scheduled backup exists", || listed_backups(cli).pop());
        wait_for_value("the node knows it", reported, |backup| backup["last_good_age_seconds"].is_u64());
        backup
    };
    cli.run_ok(&["backup", "delete", "grove", wait_for_known_backup()["id"].as_str().unwrap()]);
    wait_for_known_backup();
    assert_eq!(reported()["lost"], Value::Null);

    wait_for_value("the backup has aged", reported, |backup| {
        backup["last_good_age_seconds"].as_u64() > Some(3)
    });
    let created = cli.run_ok(&["backup", "create", "grove"]);
    let started_at = read_manifest(&created).1.backup.started_at;
    wait_for_value("the node knows the manual backup", reported, |backup| {
        backup["last_good_age_seconds"].as_i64().unwrap()
            <= Timestamp::now().duration_since(started_at).as_secs()
    });
    let (repository, _) = read_manifest(&created);
    cli.run_ok(&["node", "stop", "grove"]);
    std::fs::remove_dir_all(repository).unwrap();
    cli.run_ok(&["node", "start", "grove"]);
    wait_for_known_backup();
    assert_eq!(cli.run(&["doctor", "grove"]).1["findings"][0]["reason"], "backup_lost");
    assert!(http::get(health_port, "/metrics").unwrap().body.contains("\nforest_agent_backup_lost 1"));
    cli.run_ok(&["doctor", "grove", "--acknowledge"]);
}

fn retention_and_delete_keep_the_backup_of_an_interrupted_restore(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    cli.apply_expecting("applied", "name: grove\nbackup: { every: 5s, keep: 2 }", &[]);
    add_large_messages(client, "orders", 1, 10);
    let restore = wait_until("a restore is killed after it has signed its record", || {
        listed_backups(cli).first().filter(|backup| backup["messages"] == 10)?;
        let mut command = RunningCommand::new(&mut cli.command(&[
            "backup",
            "restore",
            "grove",
            "--from",
            "latest",
            "--overwrite",
            "--stream",
            "orders",
        ]));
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
        || listed_backups(cli),
        |backups| {
            let started_at: Timestamp = backups[0]["started_at"].as_str().unwrap().parse().unwrap();
            started_at.duration_since(killed_at) > SignedDuration::from_secs(15)
        },
    );
    assert_failure(cli.run(&["backup", "delete", "grove", &id]), "backup_running");
    assert_eq!(listed_backups(cli)[0]["during_restore"], true);
    let (_, verified) = cli.run(&["backup", "verify", "grove", "--checksums-only"]);
    assert!(verified["backup"].is_object() && verified["backup"]["during_restore"].is_null(), "{verified:#}");

    let spec = cli.state.path().join("declared.yaml");
    std::fs::write(&spec, "name: grove\nstreams: { orders: {} }").unwrap();
    assert_failure(cli.run(&["apply", "-f", spec.to_str().unwrap()]), "operation_interrupted");

    cli.run_ok(&["node", "repair", "grove"]);
    assert_eq!(stored_message_count(client, "orders"), 10);
    wait_until("the backup has expired", || {
        listed_backups(cli).iter().all(|backup| backup["id"] != id.as_str()).then_some(())
    });
}

/// This needs a backup of `grove` with ten messages.
fn restore_into_a_new_forest_checks_its_limits_and_supersedes_its_empty_scheduled_backup(
    cli: &LocalForestCliFixture,
) {
    cli.run_ok(&["teardown", "grove"]);
    let apply_with_window = |window: &str| {
        let limits = format!("server: {{ jetstream: {{ limits: {{ duplicate_window: {window} }} }} }}");
        cli.apply_expecting("applied", &format!("name: elm\nbackup: {{ every: 6h }}\n{limits}"), &[]);
    };
    let latest = || cli.run_ok(&["backup", "list", "elm"])["backups"][0].clone();
    let restore = ["backup", "restore", "elm", "--from", "grove/latest"];

    apply_with_window("10s");
    wait_for_value("a scheduled backup exists", latest, Value::is_object);
    let refusal = assert_failure(cli.run(&restore), "restore_refused");
    assert!(refusal.contains("duplicate_window"), "{refusal}");

    apply_with_window("2m");
    cli.run_ok(&restore);
    assert_eq!(latest()["messages"], 10);
}

#[test]
#[ignore = "slow: make test-slow"]
fn last_backup_of_a_deleted_stream_stays_until_it_is_deleted() {
    let (cli, client) = plant("name: grove\nbackup: { every: 2s, keep: 1 }");
    add_message(&client, "orders", 1, "only");
    let list = || listed_backups(&cli);
    wait_for_value("the message is backed up", list, |all| all.first().is_some_and(|it| it["messages"] == 1));

    client.request("STREAM.DELETE.orders", &Value::Null);
    for _ in 0..4 {
        let newest = list().remove(0);
        wait_for_value("another backup is taken", list, |all| all[0] != newest);
    }

    let last =
        list().into_iter().find(|backup| backup["messages"] == 1).expect("the message is in no backup");
    let id = last["id"].as_str().unwrap();
    let notes = || cli.run(&["doctor", "grove"]).1["notes"].to_string();
    assert!(notes().contains("orders no longer existed") && notes().contains(id), "{}", notes());
    cli.run_ok(&["backup", "delete", "grove", id]);
    assert!(!notes().contains("no longer existed"));
}
