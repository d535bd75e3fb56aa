//! `morpheus backup` creates, verifies and restores encrypted backups, and refuses damaged ones and wrong keys.

use forest_core::backup::{BackupIdentity, SnapshotFileKind};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::secret_scan::files_containing;

use crate::common::backup::{
    add_large_messages, add_message, assert_failure, flip_bit, read_manifest, snapshot_file,
    stored_message_count,
};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "needs nats-server: make test"]
fn backup_is_encrypted_and_restores_and_a_wrong_key_or_damaged_file_changes_no_stream() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    add_message(&client, "idle", 1, "confidential");
    add_large_messages(&client, "orders", 1, 2);
    let first = cli.run_ok(&["backup", "create", "grove"]);
    add_message(&client, "orders", 1, "third");
    let second = cli.run_ok(&["backup", "create", "grove"]);
    add_message(&client, "orders", 1, "fourth");
    assert_matches_schema("backup-create", &second);
    assert_matches_schema("backup-list", &cli.run_ok(&["backup", "list", "grove"]));
    assert_eq!(second["backup"]["reused_streams"], 1);
    assert!(second["backup"]["new_bytes"].as_u64().unwrap() < 10_000, "{second:#}");
    assert_eq!(
        files_containing(read_manifest(&second).0, &["confidential", "PRIVATE KEY", "AGE-SECRET"]),
        [""; 0]
    );

    let restore = |flags: &[&str]| cli.run(&[&["backup", "restore", "grove", "--from"], flags].concat());
    assert_failure(restore(&["latest"]), "restore_refused");
    for option in
        ["--machine=spare", "--engine-binary=server", "--file=forest.yaml", "--new-ca", "--new-user-keys"]
    {
        let message = assert_failure(restore(&["latest", option]), "usage");
        assert!(message.contains("would be ignored") && !message.contains("--overwrite"), "{message}");
    }
    let spec_file = cli.state.path().join("grove.yaml");
    let spec_file = spec_file.to_str().unwrap();
    std::fs::write(spec_file, "name: grove\nprovider: hetzner").unwrap();
    let message = assert_failure(cli.run(&["backup", "restore", spec_file, "--from", "latest"]), "usage");
    assert!(message.contains("provider would be ignored") && !message.contains("--overwrite"), "{message}");

    let wrong_key = cli.state.path().join("wrong.key");
    std::fs::write(&wrong_key, BackupIdentity::generate().to_secret().expose()).unwrap();
    assert_failure(
        restore(&["latest", "--overwrite", "--identity", wrong_key.to_str().unwrap()]),
        "backup_key",
    );
    let damaged = snapshot_file(&second, "orders", SnapshotFileKind::Range(3));
    flip_bit(&damaged);
    let refused = restore(&["latest", "--overwrite"]);
    let reported = std::path::Path::new(refused.1["error"]["damaged_file"].as_str().unwrap());
    assert_eq!(reported.file_name(), damaged.file_name());
    assert!(assert_failure(refused, "backup_corrupt").contains("orders"));
    assert!(assert_failure(cli.run(&["backup", "verify", "grove"]), "backup_corrupt").contains("orders"));
    assert_failure(cli.run(&["backup", "verify", "grove", "--checksums-only"]), "backup_corrupt");
    assert_eq!(stored_message_count(&client, "orders"), 4);

    assert_eq!(
        cli.run_ok(&["node", "repair", "grove", "--dry-run"])["changes"],
        serde_json::json!([]),
        "a refusal leaves no record"
    );
    std::fs::write(spec_file, "name: grove").unwrap();
    cli.run_ok(&["backup", "delete", spec_file, second["backup"]["id"].as_str().unwrap()]);
    assert_matches_schema("backup-verify", &cli.run_ok(&["backup", "verify", "grove"]));
    let (_, restored) =
        restore(&[first["backup"]["id"].as_str().unwrap(), "--overwrite", "--stream", "orders"]);
    assert_matches_schema("backup-restore", &restored["details"]);
    assert!(restored["changes"].to_string().contains("4 current messages (2 newer than"), "{restored:#}");
    assert_eq!(stored_message_count(&client, "orders"), 2);

    add_message(&client, "orders", 1, "after the restore");
    assert_eq!(stored_message_count(&client, "orders"), 3);

    // The safety backup has another message with that sequence.
    let safety_backup = restored["details"]["safety_backup"].as_str().unwrap();
    let (_, undo) = restore(&[safety_backup, "--overwrite", "--dry-run"]);
    assert_eq!(
        undo["details"]["streams"][0]["displaced"],
        serde_json::json!({"total": 3, "newer": 1, "is_exact": true})
    );

    // The damaged snapshot replaces nothing, but shares its batch with one that does.
    client.request("STREAM.DELETE.idle", &serde_json::Value::Null);
    flip_bit(&snapshot_file(&first, "idle", SnapshotFileKind::Archive));
    assert_failure(restore(&[first["backup"]["id"].as_str().unwrap(), "--overwrite"]), "backup_corrupt");
    assert_eq!(stored_message_count(&client, "orders"), 3);
}
