//! A lost forest comes back from a backup and the operator's configuration alone, and never from a forged spec.

use std::fs;
use std::io::Write as _;

use forest_core::backup::{BackupRecipient, encrypt_writer};
use forest_core::cluster_record::ForestCredentials;
use forest_core::registry::SharedDocument as _;
use forest_core::signed_document::{ForestDocument, OperatorKey};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use serde_json::{Value, json};

use crate::common::backup::{add_message, assert_failure, read_manifest, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;

const SPEC: &str = "name: grove
engine: { env: [API_TOKEN] }
server: { max_payload: 2MB, jetstream: { key: '${STORE_KEY}' } }
users: { shop: { publish: [orders.>] } }
backup: { every: 6h }";

/// Returns a document that a client of the share has signed with its own key and encrypted to the operators.
fn forged_document(created: &Value) -> Vec<u8> {
    let (_, manifest) = read_manifest(created);
    let key = OperatorKey::generate().unwrap();
    let document = ForestDocument::new(
        manifest.backup.forest_id,
        manifest.backup.instance,
        key.public_key().clone(),
        ForestCredentials::generate(None),
    );
    let recipients: Vec<BackupRecipient> =
        manifest.recipients.iter().map(|key| key.parse().unwrap()).collect();
    let mut file = encrypt_writer(&recipients, Vec::new()).unwrap();
    file.write_all(document.sign(&key).unwrap().file().render().as_bytes()).unwrap();
    file.finish().unwrap()
}

fn signed_content(cli: &LocalForestCliFixture) -> Value {
    let repository = super::repository_path(cli);
    let file = repository.ancestors().nth(2).unwrap().join("secrets/grove.signed.json");
    serde_json::from_slice::<Value>(&fs::read(file).unwrap()).unwrap()["document"].take()
}

#[test]
#[ignore = "slow: make test-slow"]
fn lost_forest_is_recreated_on_another_machine_only_from_a_spec_that_its_operator_signed() {
    let lost = LocalForestCliFixture::new();
    let secrets = [("API_TOKEN", "token-of-the-test"), ("STORE_KEY", "key-of-the-test")];
    let applied = run_with_timeout(lost.apply_command(SPEC, &[]).envs(secrets));
    assert!(applied.status.success(), "{applied:?}");
    add_message(&BlockingJetStreamTestClient::connect(&lost.addresses("grove", 4222)), "orders", 1, "first");
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().to_str().unwrap();
    let created = lost.run_ok(&["backup", "create", "grove", "--to", from]);
    let before = signed_content(&lost);
    let config = fs::read(lost.run_ok(&["config", "path"])["path"].as_str().unwrap()).unwrap();
    lost.run_ok(&["backup", "create", "grove"]);
    lost.run_ok(&["teardown", "grove"]);
    let seed_path = lost.state.path().join("config/morpheus/clients/grove/shop.nk");
    assert!(seed_path.exists(), "teardown should keep the key of a user that a backup can bring back");
    drop(lost);

    let cli = LocalForestCliFixture::new();
    let restore = [
        "backup",
        "restore",
        "grove",
        "--from",
        from,
        "--timeout",
        "5m",
        "--engine-binary",
        cli.engine.to_str().unwrap(),
    ];
    cli.run_ok(&["operator", "key"]);
    assert_failure(cli.run(&restore), "backup_key");
    fs::write(cli.run_ok(&["config", "path"])["path"].as_str().unwrap(), config).unwrap();

    let (repository, manifest) = read_manifest(&created);
    let document_path = repository.join(manifest.backup.id.document_path());
    let genuine = fs::read(&document_path).unwrap();
    fs::write(&document_path, forged_document(&created)).unwrap();
    assert_failure(cli.run(&restore), "unsigned_change");
    fs::write(&document_path, genuine).unwrap();
    let older_server = forest_tests::nats::oldest_supported();
    let with_older_server = [&restore[..restore.len() - 1], &[older_server.to_str().unwrap()]].concat();
    if older_server != cli.engine {
        assert_failure(cli.run(&with_older_server), "restore_refused");
    }
    cli.run_ok(&[&restore[..], &["--dry-run"]].concat());
    assert_eq!(cli.run_ok(&["list"])["forests"], json!([]));

    cli.run_ok(&restore);
    assert_eq!(
        stored_message_count(&BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)), "orders"),
        1
    );
    let after = signed_content(&cli);
    assert_eq!(
        after["operations"].as_array().unwrap().len(),
        1,
        "the plant and the restore should share a record"
    );
    for key in ["spec", "user_credentials", "env"] {
        assert!(
            before[key].is_object() && after[key] == before[key],
            "{key}: {} and {}",
            before[key],
            after[key]
        );
    }
    assert_ne!(after["credentials"], before["credentials"]);
}
