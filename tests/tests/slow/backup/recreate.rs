//! A lost forest comes back from a backup and a recovery key alone, and never from a forged spec.

use std::fs;

use forest_core::backup::BackupIdentity;
use forest_core::keys::OperatorKey;
use forest_shared_file::SharedFile as _;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use forest_tests::secret_scan::files_containing;
use forest_tests::signed;
use serde_json::{Value, json};

use super::{replace_file, share_path};
use crate::common::backup::{add_message, assert_failure, read_manifest, stored_message_count};
use crate::common::cli_host::LocalForestCliFixture;

const SPEC: &str = "name: grove
engine: { env: [API_TOKEN] }
server: { max_payload: 2MB, jetstream: { key: '${STORE_KEY}' } }
users: { shop: { publish: [orders.>] } }
backup: { every: 6h, recipients: [RECOVERY_KEY] }";

/// Adds a later backup whose operator and node are an attacker's, and returns the path of its manifest.
fn add_forged_backup(created: &Value) -> String {
    let (repository, mut manifest) = read_manifest(created);
    let mut document = signed::new_document("grove");
    let node_key = signed::admit(&mut document, "grove-node-1", tempfile::tempdir().unwrap().path());
    let file = document.sign(&OperatorKey::generate().unwrap()).unwrap().file().render();
    manifest.backup.id = "29990101-000000-000".parse().unwrap();
    manifest.backup.instance.clone_from(&document.instance);
    let document_path = repository.join(manifest.backup.id.document_path());
    fs::create_dir(document_path.parent().unwrap()).unwrap();
    manifest.document = replace_file(&document_path, file.as_bytes());
    manifest.sign(&document, &node_key);
    let path = repository.join(manifest.backup.id.manifest_path());
    fs::write(&path, serde_json::to_vec(&manifest).unwrap()).unwrap();
    path.display().to_string()
}

#[test]
#[ignore = "slow: make test-slow"]
fn recreated_forest_has_the_access_of_the_spec_file() {
    let cli = LocalForestCliFixture::new();
    let open = "name: grove\nusers: { intern: { unrestricted: true }, shop: { publish: [a] } }";
    cli.apply_expecting("applied", open, &[]);
    add_message(&BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)), "orders", 1, "first");
    cli.run_ok(&["backup", "create", "grove"]);
    let before = signed::read_document(&share_path(&cli), "grove");
    cli.run_ok(&["teardown", "grove"]);
    let restore = |forest: &str, flag: &str| {
        let engine = cli.engine.to_str().unwrap();
        cli.run_ok(&["backup", "restore", forest, "--from", "latest", "--engine-binary", engine, flag])
    };

    let warnings = restore("grove", "--dry-run")["warnings"].to_string();
    let file = cli.state.path().join("narrowed.yaml");
    let narrowed = open.replace("unrestricted: true", "subscribe: [news]");
    fs::write(&file, format!("{narrowed}\nclients: {{ from: [127.0.0.0/8] }}")).unwrap();
    restore(file.to_str().unwrap(), "--timeout=5m");

    let after = signed::read_document(&share_path(&cli), "grove");
    assert!(after.spec.users().values().all(|(_, user)| user.is_limited()), "{:?}", after.spec);
    assert_eq!(after.spec.clients.from, Some(vec!["127.0.0.0/8".to_owned()]));
    assert_eq!(after.user_credentials, before.user_credentials);
    assert!(warnings.contains("user intern with no restrictions"), "{warnings}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn lost_forest_is_recreated_on_another_machine_only_from_a_spec_that_its_operator_signed() {
    let lost = LocalForestCliFixture::new();
    let secrets = [("API_TOKEN", "token-of-the-test"), ("STORE_KEY", "key-of-the-test")];
    let recovery_key = BackupIdentity::generate();
    let spec = SPEC.replace("RECOVERY_KEY", &recovery_key.recipient().to_string());
    let applied = run_with_timeout(lost.apply_command(&spec, &[]).envs(secrets));
    assert!(applied.status.success(), "{applied:?}");
    add_message(&BlockingJetStreamTestClient::connect(&lost.addresses("grove", 4222)), "orders", 1, "first");
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().to_str().unwrap();
    let created = lost.run_ok(&["backup", "create", "grove", "--to", from]);
    let before = signed::read_document(&share_path(&lost), "grove");
    assert_eq!(
        files_containing(dir.path(), &["token-of-the-test", "key-of-the-test", "PRIVATE KEY"]),
        [""; 0]
    );
    lost.run_ok(&["backup", "create", "grove"]);
    lost.run_ok(&["teardown", "grove"]);
    let seed_path = lost.state.path().join("config/morpheus/clients/grove/shop.nk");
    assert!(seed_path.exists(), "teardown should keep the key of a user that a backup can bring back");
    drop(lost);

    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["auth", "operator", "key"]);
    let identity = cli.state.path().join("recovery.key");
    fs::write(&identity, recovery_key.to_secret().expose()).unwrap();
    let signer = before.operators[0].to_string();
    let mut restore = vec!["backup", "restore", "grove", "--from", from, "--timeout", "5m"];
    assert!(assert_failure(cli.run(&restore), "backup_untrusted").contains("spec file"));
    restore.extend(["--signer", &signer]);
    assert_failure(cli.run(&restore), "backup_key");
    restore.extend([
        "--identity",
        identity.to_str().unwrap(),
        "--engine-binary",
        cli.engine.to_str().unwrap(),
    ]);

    // A recovery key does not unseal the root CA, on which the user depends.
    assert!(assert_failure(cli.run(&restore), "backup_key").contains("--new-ca"));
    restore.insert(3, "--new-ca");

    let forged = add_forged_backup(&created);
    let from_forged: Vec<_> =
        restore.iter().map(|&word| if word == from { forged.as_str() } else { word }).collect();
    assert_failure(cli.run(&from_forged), "backup_untrusted");
    assert_failure(cli.run(&restore), "backup_untrusted");
    fs::remove_file(&forged).unwrap();
    let older_server = forest_tests::nats::oldest_supported();
    let with_older_server = [&restore[..restore.len() - 1], &[older_server.to_str().unwrap()]].concat();
    if older_server != cli.engine {
        assert_failure(cli.run(&with_older_server), "restore_refused");
    }
    cli.run_ok(&[&restore[..], &["--dry-run"]].concat());
    assert_eq!(cli.run_ok(&["list"])["forests"], json!([]));

    assert_eq!(cli.run_ok(&restore)["details"]["backup"], created["backup"]);
    let after = signed::read_document(&share_path(&cli), "grove");
    assert_eq!(after.operations.len(), 1, "the plant and the restore should share a record");
    assert_eq!(after.spec, before.spec);
    assert_eq!(after.user_credentials, before.user_credentials);
    for (name, value) in secrets {
        assert_eq!(after.variables()[name].expose(), value);
    }
    assert_ne!(after.root.certificate, before.root.certificate);
    assert!(after.admitted().ne(before.admitted()));
    assert_eq!(after.former_members(), []);

    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    add_message(&client, "orders", 1, "second");
    assert_eq!(stored_message_count(&client, "orders"), 2);
}
