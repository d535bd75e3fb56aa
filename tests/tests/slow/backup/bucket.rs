//! Backups to a bucket, with real S3 servers.

use forest_basics::http::TrustRoots;
use forest_core::backup::{BackupStorage as _, S3Storage, WritableBackupStorage as _, map_concurrently};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::error::{advised_commands, next_step};
use forest_tests::s3_server::{BACKUP_URL, Direction, ROOT_KEY, S3Implementation, S3Server};
use forest_tests::wait::{wait_for_value, wait_until};

use super::{delete_orders_and_backups, listed_backups};
use crate::common::backup::{add_large_messages, add_message, assert_failure, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::s3::{apply_with_key, expect_success, run_as_operator, spec_with_bucket};

#[test]
#[ignore = "slow: make test-slow"]
fn list_of_several_pages_is_complete_on_both_servers() {
    for implementation in [S3Implementation::Minio, S3Implementation::Rclone] {
        let server = S3Server::start(implementation);
        let storage = S3Storage::new(&server.access(BACKUP_URL, ROOT_KEY), || TrustRoots::Empty).unwrap();
        // A page has at most 1,000 objects.
        let paths: Vec<_> = (0..1050).map(|n| format!("grove/data/{}-S/{n}.age", n / 3)).collect();
        map_concurrently(&paths, |path| storage.create_marker(path, b"1")).unwrap();
        assert_eq!(storage.list("grove/data").unwrap().len(), 350, "{implementation:?}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn backups_to_a_bucket_withstand_faults_and_a_restricted_key() {
    let server = S3Server::start(S3Implementation::Minio);
    let cli = LocalForestCliFixture::new();
    mistyped_secret_of_the_first_apply_is_corrected_by_the_next(&cli, &server);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));

    broken_connections_and_wrong_settings_damage_no_backup(&cli, &client, &server);
    delete_orders_and_backups(&cli, &client);
    nodes_that_cannot_delete_keep_the_schedule_and_the_operator_applies_retention(&cli, &client, &server);
}

fn mistyped_secret_of_the_first_apply_is_corrected_by_the_next(
    cli: &LocalForestCliFixture,
    server: &S3Server,
) {
    let spec = spec_with_bucket(server, 1, "");
    let find_unfinished = || {
        let findings = cli.run(&["doctor", "grove"]).1["findings"].take();
        findings
            .as_array()
            .unwrap()
            .iter()
            .find(|finding| finding["reason"] == "operation_interrupted")
            .cloned()
    };

    let error = apply_with_key(cli, &spec, [ROOT_KEY[0], "mistyped"]).1["error"].take();

    assert_eq!(error["reason"], "backup_denied", "{error:#}");
    assert!(next_step(&error).contains("KEY_SECRET"), "{error:#}");
    let advised = advised_commands(&error);
    assert!(advised.len() == 1 && advised[0].starts_with("apply -f /"), "{advised:?}");
    assert_eq!(advised_commands(&find_unfinished().unwrap()), ["apply -f FILE"]);

    expect_success(apply_with_key(cli, &spec, ROOT_KEY));
    assert_eq!(find_unfinished(), None);
}

fn broken_connections_and_wrong_settings_damage_no_backup(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
    server: &S3Server,
) {
    let spec = spec_with_bucket(server, 1, "");
    assert_failure(apply_with_key(cli, &spec, [ROOT_KEY[0], "wrong"]), "backup_denied");
    let message = assert_failure(
        apply_with_key(cli, &spec.replace("s3://backups", "s3://missing"), ROOT_KEY),
        "backup_storage",
    );
    assert!(message.contains("grove-node-1") && message.contains("s3://missing"), "{message}");
    cli.apply_expecting("unchanged", &spec, &[]);
    add_large_messages(client, "orders", 1, 12);

    server.break_connections(Direction::Upload, 1_000_000, 2);
    let first = cli.run_ok(&["backup", "create", "grove"])["backup"].take();
    assert_eq!(server.remaining_breaks(), 0);
    add_message(client, "orders", 1, "later");
    server.break_connections(Direction::Upload, 1_000_000, usize::MAX);
    assert_failure(cli.run(&["backup", "create", "grove", "--full"]), "backup_storage");
    server.break_connections(Direction::Download, 100_000, usize::MAX);
    assert_failure(
        cli.run(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]),
        "backup_storage",
    );
    assert_eq!(stored_message_count(client, "orders"), 13);

    server.break_connections(Direction::Download, 1_000_000, 2);
    assert_eq!(listed_backups(cli), [first]);
    cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]);
    assert_eq!(server.remaining_breaks(), 0);
    add_message(client, "orders", 1, "after the restore");
    assert_eq!(stored_message_count(client, "orders"), 13);
}

fn nodes_that_cannot_delete_keep_the_schedule_and_the_operator_applies_retention(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
    server: &S3Server,
) {
    let key = server.add_key_without_delete();
    expect_success(apply_with_key(cli, &spec_with_bucket(server, 1, "every: 2s, keep: 1"), key));
    add_message(client, "orders", 1, "first");
    wait_for_value(
        "there are more backups than the spec keeps",
        || listed_backups(cli),
        |backups| backups.len() > 3 && backups[0]["messages"] == 1,
    );
    expect_success(apply_with_key(cli, &spec_with_bucket(server, 1, "every: 6h, keep: 1"), key));
    assert!(cli.run_ok(&["doctor", "grove"])["backup"]["last_error"].is_null());
    let prune = ["backup", "delete", "grove", "--expired"];
    assert_failure(cli.run(&prune), "backup_denied");

    let storage = S3Storage::new(&server.access(BACKUP_URL, ROOT_KEY), || TrustRoots::Empty).unwrap();
    // The last scheduled backup may still be running.
    wait_until("only one backup, its marker and its data remain", || {
        run_as_operator(cli, server, &prune);
        (storage.list_backups("grove").unwrap().len() == 2 && storage.list("grove/data").unwrap().len() <= 2)
            .then_some(())
    });
    add_message(client, "orders", 1, "second");
    cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--overwrite"]);
    assert_eq!(stored_message_count(client, "orders"), 1);
    cli.run_ok(&["backup", "create", "grove"]);
}
