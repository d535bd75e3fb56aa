//! Operator keys and the signed document in running forests: replays, a second operator, and a lost key.

use std::fs;

use forest_core::keys::{NodeKey, OperatorKey};
use forest_shared_file::SingleInstanceLock;
use forest_tests::command::{self, RunningCommand};
use forest_tests::process::signal;
use forest_tests::signed;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::backup::add_message;
use crate::common::cli_host::{LocalForestCliFixture, kill_matching, planned_subjects};
use crate::common::schema::assert_matches_schema;

impl LocalForestCliFixture {
    /// Runs morpheus as the operator who has `key`, and returns its JSON output.
    fn run_as(&self, key: &OperatorKey, args: &[&str]) -> Value {
        let output =
            command::run_with_timeout(self.command(args).env("MORPHEUS_OPERATOR_KEY", key.seed().expose()));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Waits until the check `registry:entry` of every node has `reason`.
    fn wait_for_registry_reason(&self, reason: &Value) {
        let reports = || {
            let nodes = self.run(&["status", "grove"]).1["nodes"].as_array().unwrap().clone();
            nodes.iter().map(|node| node["health"].clone()).collect::<Vec<_>>()
        };
        let has_reason = |health: &Value| health["checks"]["registry:entry"][0]["reason"] == *reason;
        wait_for_value(&format!("every node reports {reason}"), reports, |reports| {
            reports.iter().all(has_reason)
        });
    }

    fn user_names(&self) -> Vec<Value> {
        let listed = self.run_ok(&["user", "list", "grove"]);
        listed["users"].as_array().unwrap().iter().map(|user| user["name"].clone()).collect()
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn replayed_or_deleted_document_does_not_bring_back_a_removed_user() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let file = cli.share_dir().join("secrets/grove.signed.json");
    cli.run_ok(&["user", "add", "grove", "former"]);
    let replayed = fs::read(&file).unwrap();
    cli.run_ok(&["user", "remove", "grove", "former"]);
    let current = fs::read(&file).unwrap();

    fs::remove_file(&file).unwrap();
    wait_until("the node restores the document", || (fs::read(&file).ok()? == current).then_some(()));

    fs::write(&file, &replayed).unwrap();
    wait_until("the node replaces the replayed document", || {
        (fs::read(&file).ok()? == current).then_some(())
    });
    assert_eq!(cli.user_names(), [""; 0]);

    // A machine that has never seen the newer document gets it from the nodes before it signs or adds a node.
    for args in [&["grow", "grove", "--nodes", "1"][..], &["user", "add", "grove", "app"]] {
        fs::write(&file, &replayed).unwrap();
        fs::remove_dir_all(cli.state.path().join("morpheus/documents")).unwrap();
        cli.run_ok(args);
    }
    assert_eq!(cli.user_names(), ["app"]);
    cli.wait_until_healthy("grove", 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn document_from_a_private_copy_of_the_share_does_not_bring_back_a_revoked_node() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let share = cli.share_dir();
    let mut private_copy = signed::read_document(&share, "grove");
    private_copy.counter += 100;
    cli.run_ok(&["auth", "revoke", "grove", "grove-node-3"]);
    // The device that has signed the private copy knows nothing of the revocation.
    let put_on_share = || {
        signed::write_document(&share, &private_copy, &signed::local_operator_key(&share).unwrap());
        fs::remove_dir_all(cli.state.path().join("morpheus/documents")).unwrap();
    };

    put_on_share();
    let output = command::run_with_timeout(cli.command(&["env", "grove", "TOKEN"]).env("TOKEN", "canary"));
    assert!(output.status.success(), "{output:?}");
    let current = signed::read_document(&share, "grove");
    assert_eq!((current.admitted().count(), current.revoked_identities().count()), (2, 1));

    put_on_share();
    cli.wait_for_registry_reason(&json!("document_forked"));
    let findings = cli.run(&["doctor", "grove"]).1["findings"].take();
    assert!(findings[0]["next"].to_string().contains("morpheus node repair grove"), "{findings:#}");
    cli.run_ok(&["node", "repair", "grove"]);
    cli.wait_for_registry_reason(&Value::Null);
    assert_eq!(cli.run_ok(&["env", "grove"])["variables"], json!(["TOKEN"]));
    cli.run_ok(&["user", "add", "grove", "app", "--unrestricted"]);
    add_message(&cli.connect_as("app"), "orders", 2, "order");
}

#[test]
#[ignore = "slow: make test-slow"]
fn recovery_that_is_killed_after_the_first_node_can_be_repeated() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.run_ok(&["user", "add", "grove", "app"]);
    let key = &*signed::OPERATOR_KEY;
    let recover = ["auth", "operator", "recover", "grove"];
    let nodes = cli.state.path().join("morpheus/local/forests/grove");
    let follows_key = |node: &str| {
        let document = fs::read_to_string(nodes.join(node).join("state/signed-document.json")).unwrap();
        document.contains(&key.public_key().to_string())
    };
    // The second node cannot pin a key while this lock is held.
    let lock = SingleInstanceLock::acquire(&nodes.join("grove-node-2/state/upgrade.lock")).unwrap();
    let recovery =
        RunningCommand::new(cli.command(&recover).env("MORPHEUS_OPERATOR_KEY", key.seed().expose()));
    wait_until("the first node follows the new key", || follows_key("grove-node-1").then_some(()));
    drop(recovery);
    kill_matching(&cli, "forest-agent rpc");
    drop(lock);
    assert!(!follows_key("grove-node-2"));

    assert_eq!(cli.run_as(key, &recover)["error"], Value::Null);

    assert!(follows_key("grove-node-2") && follows_key("grove-node-3"));
    assert_eq!(cli.run_as(key, &["user", "add", "grove", "shop"])["error"], Value::Null);
    assert_eq!(cli.user_names(), ["app", "shop"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn operator_keys_can_be_added_and_removed_and_root_access_replaces_a_lost_one() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let first = cli.run_ok(&["auth", "operator", "key"]);
    assert_matches_schema("operator-key", &first);
    let second = OperatorKey::generate().unwrap();
    let third = signed::OPERATOR_KEY.clone();
    let document = || signed::read_document(&cli.share_dir(), "grove");
    let set_variable = || {
        let output =
            command::run_with_timeout(cli.command(&["env", "grove", "TOKEN"]).env("TOKEN", "canary"));
        assert!(output.status.success(), "{output:?}");
    };
    set_variable();
    cli.run_ok(&["node", "restart", "grove"]);
    let engines = cli.engine_pids();
    let second_public = second.public_key().to_string();
    let add_user = |key, name| cli.run_as(key, &["user", "add", "grove", name])["error"]["reason"].clone();
    assert_eq!(add_user(&second, "app"), "operator_key");

    let added = cli.run_ok(&["auth", "operator", "add", "grove", &second_public]);
    assert_matches_schema("operator", &added["details"]);
    assert_eq!(added["details"]["keys"], json!([first["key"], second_public]));
    assert_eq!(add_user(&second, "app"), Value::Null);

    let list = command::run_with_timeout(&mut cli.raw_command(&["auth", "operator", "list", "grove"]));
    assert!(String::from_utf8_lossy(&list.stdout).contains(&second_public), "{list:?}");

    let removed = cli.run_ok(&["auth", "operator", "remove", "grove", &second_public]);
    assert!(removed["details"]["exposed"].to_string().contains("morpheus env grove TOKEN"), "{removed:#}");
    replace_exposed_user_key(&cli, &removed["details"]["exposed"]);
    let repeated = cli.run_ok(&["auth", "operator", "remove", "grove", &second_public]);
    assert!(repeated["notes"].to_string().contains("not listed"), "{repeated:#}");
    assert_eq!(cli.run_as(&second, &["env", "grove"])["error"]["reason"], "operator_key");
    assert_eq!(add_user(&second, "shop"), "operator_key");
    let mut by_removed_key = document();
    by_removed_key.counter += 1;
    signed::write_document(&cli.share_dir(), &by_removed_key, &second);
    cli.wait_for_registry_reason(&json!("unsigned_change"));
    cli.run_ok(&["auth", "operator", "sign", "grove"]);
    cli.wait_for_registry_reason(&Value::Null);

    // The machine with the first key is lost.
    let before = document();
    for dir in ["config", "morpheus/documents"] {
        fs::remove_dir_all(cli.state.path().join(dir)).unwrap();
    }
    assert_eq!(
        cli.run_as(&third, &["auth", "operator", "recover", "grove"])["error"]["reason"],
        "unsigned_change"
    );
    cli.run_ok(&["auth", "operator", "trust", "grove", first["key"].as_str().unwrap()]);
    let recovered = cli.run_as(&third, &["auth", "operator", "recover", "grove"]);
    assert_eq!(
        (&recovered["details"]["keys"], &recovered["error"]),
        (&json!([third.public_key().to_string()]), &Value::Null)
    );
    assert_eq!(add_user(&third, "shop"), Value::Null);
    assert_eq!(cli.user_names(), ["app", "shop"]);
    let after = document();
    assert_eq!(after.env["TOKEN"].expose(), "canary");
    assert_eq!((&after.first_instance, &after.membership), (&before.first_instance, &before.membership));
    let grown = cli.run_as(&third, &["grow", "grove", "--nodes", "1"]);
    assert!(grown["notes"].to_string().contains("reject new nodes"), "{grown:#}");
    let doctor = cli.run_as(&third, &["doctor", "grove"]);
    assert!(doctor["findings"].to_string().contains("rotation_unfinished"), "{doctor:#}");
    assert!(doctor["notes"].to_string().contains("removed operator"), "{doctor:#}");
    assert_eq!(cli.run_as(&third, &["auth", "rotate", "grove", "--switch-ca"])["error"], Value::Null);
    assert_eq!(
        forest_tests::nats::without_upgrade_advice(cli.run_as(&third, &["doctor", "grove"])["notes"].take()),
        json!([])
    );
    assert_eq!(cli.run_as(&third, &["shrink", "grove", "grove-node-2"])["error"], Value::Null);
    assert!(!after.root.has_key() && document().root.has_key());
    cli.assert_engines_not_restarted(&engines);

    // A thief of the key admits a node of their own, and knows the key of the root.
    let mut by_thief = document();
    by_thief.counter += 1;
    by_thief.admit(&"canary".parse().unwrap(), NodeKey::generate().unwrap().public_key()).unwrap();
    signed::write_document(&cli.share_dir(), &by_thief, &third);
    cli.run_ok(&["auth", "operator", "recover", "grove", "--from-scratch"]);
    assert_eq!(cli.user_names(), [""; 0]);
    assert_eq!(document().membership.members, before.membership.members);
    assert_ne!(document().root.certificate, by_thief.root.certificate);
    assert!(document().env.is_empty());
    set_variable();
    cli.wait_until_healthy("grove", 1);
    cli.run_ok(&["user", "add", "grove", "new"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn changes_wait_for_neither_a_frozen_agent_nor_a_node_that_was_revoked_while_the_forest_was_stopped() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    repair_restores_the_quorum_before_it_creates_an_empty_node(&cli);

    let is_agent = |(_, line): &(u32, String)| line.contains("grove-node-3/forest-agent");
    let (agent, _) = cli.processes().into_iter().find(is_agent).unwrap();
    signal(agent, Signal::STOP);
    let output = command::run_with_timeout(cli.command(&["env", "grove", "TOKEN"]).env("TOKEN", "canary"));
    signal(agent, Signal::CONT);
    assert!(output.status.success(), "{output:?}");

    cli.run_ok(&["node", "stop", "grove", "--accept-data-loss"]);
    assert_eq!(
        cli.run(&["auth", "revoke", "grove", "grove-node-3"]).1["error"]["reason"],
        "revocation_unfinished"
    );
    cli.run_ok(&["node", "repair", "grove"]);

    cli.wait_until_healthy("grove", 2);
    cli.run_ok(&["user", "add", "grove", "app", "--unrestricted"]);
    add_message(&cli.connect_as("app"), "orders", 2, "order");
}

fn repair_restores_the_quorum_before_it_creates_an_empty_node(cli: &LocalForestCliFixture) {
    kill_matching(cli, "/grove-node-1/");
    kill_matching(cli, "/grove-node-2/");
    fs::remove_dir_all(cli.state.path().join("morpheus/local/forests/grove/grove-node-2")).unwrap();

    let (_, first) = cli.run(&["node", "repair", "grove"]);

    assert_eq!(planned_subjects(&first, "start"), ["grove-node-1"], "{first:#}");
    assert!(first["error"].to_string().contains("`morpheus node repair grove` again"), "{first:#}");
    cli.run_ok(&["node", "repair", "grove"]);
}

/// Follows the advice on the key of the user `app`, which a former operator has added.
fn replace_exposed_user_key(cli: &LocalForestCliFixture, exposed: &Value) {
    let entry =
        exposed.as_array().unwrap().iter().find(|entry| entry["secret"] == "key of user app").unwrap();
    let advice = entry["advice"].as_str().unwrap();
    assert!(advice.contains("only if it is still needed") && advice.contains("cut off"), "{advice}");

    let read_key = || fs::read(cli.state.path().join("config/morpheus/clients/grove/app.nk")).unwrap();
    let exposed_key = read_key();
    for command in entry["commands"].as_array().unwrap() {
        let words = command.as_str().unwrap().split(' ').skip(1).map(|word| word.trim_matches('\''));
        cli.run_ok(&Vec::from_iter(words));
    }
    assert_ne!(read_key(), exposed_key);
}
