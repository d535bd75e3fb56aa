//! Neither a client of the share nor a revoked node gets a snapshot verified or restored.

use std::fs;
use std::io;

use forest_core::backup::{BackupIdentity, SnapshotFileKind, decrypt_reader, encrypt_writer};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::signed;
use serde_json::Value;

use super::{listed_backups, replace_file, share_path};
use crate::common::backup::{
    add_message, assert_failure, back_up_until_recopied, flip_bit, read_manifest, snapshot_file,
    stored_message_count,
};
use crate::common::cli_host::LocalForestCliFixture;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn id_of(created: &Value) -> &str {
    created["backup"]["id"].as_str().unwrap()
}

#[test]
#[ignore = "slow: make test-slow"]
fn snapshot_that_was_replaced_on_the_share_is_copied_again_and_never_verified_or_restored() {
    let cli = LocalForestCliFixture::new();
    let run = |line: &str| cli.run(&words(line));
    let run_ok = |line: &str| cli.run_ok(&words(line));
    cli.apply_expecting("applied", "name: grove", &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    add_message(&client, "orders", 1, "first");
    let first = run_ok("backup create grove");
    let second = run_ok("backup create grove --full");

    // A node that has restored a snapshot knows its key, and can write another file that decrypts correctly.
    let (repository, mut manifest) = read_manifest(&second);
    let operator =
        BackupIdentity::of_operator(&signed::local_operator_key(&share_path(&cli)).unwrap()).unwrap();
    let key =
        BackupIdentity::of_snapshot(&manifest.backup.forest_id, &manifest.streams[0], &[operator]).unwrap();
    let archive = snapshot_file(&second, "orders", SnapshotFileKind::Archive);
    let mut forged = encrypt_writer(&[key.recipient()], Vec::new()).unwrap();
    io::copy(&mut decrypt_reader(&[key], fs::File::open(&archive).unwrap(), "archive").unwrap(), &mut forged)
        .unwrap();
    manifest.streams[0].archive = replace_file(&archive, &forged.finish().unwrap());
    assert_failure(run("backup restore grove --from latest --overwrite"), "backup_corrupt");

    // The attacker makes the manifest match.
    fs::write(repository.join(manifest.backup.id.manifest_path()), serde_json::to_vec(&manifest).unwrap())
        .unwrap();
    assert_eq!(listed_backups(&cli), [first["backup"].clone()]);
    assert_failure(run("backup verify grove --checksums-only"), "backup_untrusted");
    assert_failure(
        run(&format!("backup restore grove --from {} --overwrite", id_of(&second))),
        "backup_untrusted",
    );
    let refusal = assert_failure(run("backup restore grove --from latest --overwrite"), "backup_untrusted");
    assert!(refusal.contains(id_of(&first)) && !refusal.contains("--signer"), "{refusal}");
    assert!(run("doctor grove").1["findings"].to_string().contains("backup_untrusted"));
    assert_eq!(
        read_manifest(&run_ok("backup create grove")).1.streams[0].archive,
        read_manifest(&first).1.streams[0].archive
    );

    flip_bit(&snapshot_file(&first, "orders", SnapshotFileKind::Archive));
    back_up_until_recopied("orders", || run_ok("backup create grove"));
    run_ok("backup restore grove --from latest --overwrite");
    add_message(&client, "orders", 1, "second");
    assert_eq!(stored_message_count(&client, "orders"), 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn backup_of_a_revoked_node_is_not_reused_and_needs_consent_even_after_a_teardown() {
    let cli = LocalForestCliFixture::new();
    let run = |line: &str| cli.run(&words(line));
    let run_ok = |line: &str| cli.run_ok(&words(line));
    cli.apply_expecting("applied", "name: grove\nnodes: 3", &[]);
    cli.wait_for_members("grove");
    add_message(&BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)), "orders", 3, "first");
    let suspect = run_ok("backup create grove");

    run_ok(&format!("auth revoke grove {}", suspect["backup"]["node_id"].as_str().unwrap()));
    assert_failure(run("backup verify grove"), "backup_revoked");
    let later = run_ok("backup create grove");
    assert_eq!(later["backup"]["reused_streams"], 0);
    assert_eq!(listed_backups(&cli), [later["backup"].clone()]);

    // After this, no document on the share knows of the revocation.
    run_ok("teardown grove");
    run_ok(&format!("backup delete grove {}", id_of(&later)));
    cli.apply_expecting("applied", "name: elm", &[]);
    assert_failure(run("backup restore elm --from grove/latest"), "backup_revoked");
    run_ok("backup restore elm --from grove/latest --accept-revoked");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("elm", 4222));
    client.run(async |js| publish_with_retry(&js, "orders.new", "second").await);
    assert_eq!(stored_message_count(&client, "orders"), 2);
}
