//! Operator keys and the signed document in running forests: replays, a second operator, a lost key, and nodes that were
//! set up by hand.

use std::fs;

use forest_core::node_key::{NodeKey, NodePublicKey};
use forest_core::signed_document::OperatorKey;
use forest_tests::nimsforest::NimsforestFixture;
use forest_tests::node::node_builder;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{command, nats, signed};
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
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
    cli.run_ok(&["teardown", "grove"]);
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

    let removed = cli.run_ok(&["auth", "operator", "remove", "grove", &second_public]);
    assert!(removed["details"]["exposed"].to_string().contains("morpheus env grove TOKEN"), "{removed:#}");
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
    assert_eq!((&after.first_instance, after.member_keys()), (&before.first_instance, before.member_keys()));
    let grown = cli.run_as(&third, &["grow", "grove", "--nodes", "1"]);
    assert!(grown["notes"].to_string().contains("reject new nodes"), "{grown:#}");
    let doctor = cli.run_as(&third, &["doctor", "grove"]);
    assert!(doctor["findings"].to_string().contains("rotation_unfinished"), "{doctor:#}");
    assert!(doctor["notes"].to_string().contains("a removed operator can pose"), "{doctor:#}");
    assert_eq!(cli.run_as(&third, &["auth", "rotate", "grove", "--switch-ca"])["error"], Value::Null);
    assert_eq!(cli.run_as(&third, &["doctor", "grove"])["notes"], json!([]));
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
    assert_eq!(document().member_keys(), before.member_keys());
    assert_ne!(document().root.certificate, by_thief.root.certificate);
    assert!(document().env.is_empty());
    set_variable();
    cli.wait_until_healthy("grove", 1);
    cli.run_ok(&["user", "add", "grove", "new"]);
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn open_forest_is_closed_once_all_nodes_pin_the_key_and_then_follows_a_spec_and_revokes_a_node() {
    let cli = LocalForestCliFixture::new();
    let first = node_builder("grove-node-1", &nats::server()).start();
    first.wait_until_healthy();
    let second = node_builder("grove-node-2", &nats::server()).registry(&first.registry).start();
    second.wait_until_healthy();
    let nodes = [&first, &second];
    let config = cli.config_path();
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", first.registry.display())).unwrap();
    let run = |args: &[&str]| cli.run_as(&signed::OPERATOR_KEY, &[args, &["--config", &config]].concat());
    let apply = |keys: &str| {
        let file = cli.state.path().join("grove.yaml");
        fs::write(&file, format!("name: grove\n{keys}\n")).unwrap();
        run(&["apply", "-f", file.to_str().unwrap()])
    };
    let refused = run(&["user", "add", "grove", "shop"]);
    assert!(refused["error"]["message"].as_str().unwrap().contains("operator init grove"), "{refused:#}");
    let share = first.path("share");
    let open = signed::read_document(&share, "grove");
    let engine_pids = || nodes.map(|node| node.health()["engine"]["pid"].take());
    let engines = engine_pids();
    let init = || run(&["auth", "operator", "init", "grove"]);

    let initialized = init();
    let is_shown = |key: &NodePublicKey| initialized["changes"].to_string().contains(&key.fingerprint());
    assert!(open.member_keys().values().all(is_shown), "{initialized:#}");
    let pin: Vec<&str> = initialized["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
    for (node, remaining) in nodes.into_iter().zip([json!(["grove-node-2"]), json!([])]) {
        let pinned = node.run(&[&pin[..], &["--json"]].concat());
        assert_matches_schema("pin", &serde_json::from_slice(&pinned.stdout).unwrap());
        wait_for_value("the command names the nodes that remain", init, |output| {
            output["details"]["unpinned"] == remaining
        });
    }
    let old_root = open.root.certificate.lines().nth(1).unwrap();
    assert_eq!(
        files_containing(&share, &[open.open_key.as_ref().unwrap().seed().expose(), old_root]),
        [""; 0]
    );
    assert_eq!(engine_pids(), engines);
    wait_for_value(
        "the forest is healthy",
        || run(&["status", "grove"]),
        |status| status["status"] == "pass",
    );

    let spec = "users: { shop: {} }\nserver: { max_payload: 2MB }";
    for expected in ["applied", "unchanged"] {
        let output = apply(spec);
        assert_eq!(output["result"], expected, "{output:#}");
    }
    assert!(nodes.iter().all(|node| node.health()["ingress"].is_object()));
    assert_eq!(apply("nodes: 3")["error"]["reason"], "not_supported");
    assert_eq!(run(&["user", "add", "grove", "app"])["details"]["user"], "app");
    assert_eq!(run(&["export", "grove"])["users"].as_object().unwrap().len(), 2);

    for step in ["--ca", "--switch-ca"] {
        assert_eq!(run(&["auth", "rotate", "grove", step])["error"], Value::Null);
    }
    let root = signed::read_document(&share, "grove").root.fingerprint();
    assert!(nodes.iter().all(|node| node.health()["certificate"]["ca_fingerprint"] == root));

    let mut revoke = cli.command(&["auth", "revoke", "grove", "grove-node-2", "--config", &config]);
    let output =
        command::run_with_timeout(revoke.env("MORPHEUS_OPERATOR_KEY", signed::OPERATOR_KEY.seed().expose()));
    assert!(
        output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("warning"),
        "{output:?}"
    );
    let revoked: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(revoked["details"]["next_steps"].to_string().contains("forget grove-node-2 --compromised"));
    let forgotten = first.run(&["forget", "grove-node-2", "--compromised"]);
    assert!(forgotten.status.success(), "{forgotten:?}");
    first.wait_until_healthy();
    wait_until("the revoked node has stopped all of its servers", || {
        (!second.processes().iter().any(|(_, command)| command.contains("nats-server"))).then_some(())
    });
    assert_eq!(run(&["user", "add", "grove", "late"])["error"], Value::Null);
}

#[test]
#[ignore = "slow: make test-slow"]
fn hand_made_forest_keeps_its_members_and_its_bootstrap_in_a_recovery_and_reports_stale_pins() {
    let cli = LocalForestCliFixture::new();
    let first = node_builder("grove-node-1", &nats::server()).start();
    first.wait_until_healthy();
    let second = node_builder("grove-node-2", &nats::server()).registry(&first.registry).start();
    second.wait_until_healthy();
    let config = cli.config_path();
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", first.registry.display())).unwrap();
    let run_as = |key, args: &[&str]| cli.run_as(key, &[args, &["--config", &config]].concat());
    let pin_all = |output: Value| {
        let pin: Vec<&str> = output["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
        assert!([&first, &second].iter().all(|node| node.run(&pin).status.success()));
    };
    let [lost, removed, new] = [(); 3].map(|()| OperatorKey::generate().unwrap());
    let wait_for_findings = |key, reasons: Value| {
        let found = || {
            let findings = run_as(key, &["doctor", "grove"])["findings"].take();
            findings.as_array().unwrap().iter().map(|finding| finding["reason"].clone()).collect::<Value>()
        };
        wait_for_value(&format!("doctor reports {reasons}"), found, |found| *found == reasons);
    };
    pin_all(run_as(&lost, &["auth", "operator", "init", "grove"]));
    let removed = removed.public_key().to_string();
    pin_all(run_as(&lost, &["auth", "operator", "add", "grove", &removed]));
    let removal = run_as(&lost, &["auth", "operator", "remove", "grove", &removed]);
    wait_for_findings(&lost, json!(["operator_unpinned"]));
    pin_all(removal);
    wait_for_findings(&lost, json!([]));

    let record = || fs::read(first.path("share/secrets/grove.json")).unwrap();
    let bootstrap_id = || serde_json::from_slice::<Value>(&record()).unwrap()["bootstrap_id"].take();
    let before = bootstrap_id();
    pin_all(run_as(&new, &["auth", "operator", "recover", "grove", "--from-scratch"]));

    wait_for_findings(&new, json!([]));
    assert_eq!(run_as(&new, &["status", "grove"])["nodes"].as_array().unwrap().len(), 2);
    assert_eq!(bootstrap_id(), before);
    // The command tests the new user's login on every node.
    assert_eq!(run_as(&new, &["user", "add", "grove", "app"])["error"], Value::Null);
}

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_forest_that_was_set_up_by_hand_gets_a_user_and_a_new_root() {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    forest.wait_until_healthy(2);
    let cli = LocalForestCliFixture::new();
    let config = cli.config_path();
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", forest.nodes[0].registry.display()))
        .unwrap();
    let run = |args: &[&str]| cli.run_as(&signed::OPERATOR_KEY, &[args, &["--config", &config]].concat());
    forest.network.in_namespace(1, || {
        let initialized = run(&["auth", "operator", "init", "grove"]);
        let pin: Vec<&str> =
            initialized["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
        assert!(forest.nodes[0].run(&pin).status.success());
        let is_pinned = |status: &Value| status["nodes"][0]["health"]["ignores_spec"] == false;
        wait_for_value("the node follows the signed document", || run(&["status", "grove"]), is_pinned);
        let added = run(&["user", "add", "grove", "shop", "--publish", "river.>"]);
        assert_eq!(added["result"], "applied", "{added:#}");
        assert!(forest.nodes[0].health()["ingress"].is_object());
        for step in ["--ca", "--switch-ca"] {
            assert_eq!(run(&["auth", "rotate", "grove", step])["error"], Value::Null);
        }
        // This logs in, and trusts only the new root.
        assert_eq!(run(&["user", "add", "grove", "shop"])["error"], Value::Null);
    });
}
