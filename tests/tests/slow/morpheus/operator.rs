//! Operator keys and the signed document in running forests: replays, a second operator, a lost key, and nodes that were
//! set up by hand.

use std::fs;

use forest_core::cluster_record::{ExternalNatsUser, UserPermissions};
use forest_core::signed_document::OperatorKey;
use forest_tests::nimsforest::NimsforestFixture;
use forest_tests::node::node_builder;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{command, nats, signed};
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

const USER_KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

impl LocalForestCliFixture {
    /// Runs morpheus as the operator who has `key`, and returns its JSON output.
    fn run_as(&self, key: &OperatorKey, args: &[&str]) -> Value {
        let output =
            command::run_with_timeout(self.command(args).env("MORPHEUS_OPERATOR_KEY", key.seed().expose()));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Waits until the check `registry:entry` of every node has `reason`, and returns the health reports.
    fn wait_for_registry_reason(&self, reason: &Value) -> Vec<Value> {
        let reports = || {
            let nodes = self.run(&["status", "grove"]).1["nodes"].as_array().unwrap().clone();
            nodes.iter().map(|node| node["health"].clone()).collect::<Vec<_>>()
        };
        let has_reason = |health: &Value| health["checks"]["registry:entry"][0]["reason"] == *reason;
        wait_for_value(&format!("every node reports {reason}"), reports, |reports| {
            reports.iter().all(has_reason)
        })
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
    assert_eq!(cli.wait_for_registry_reason(&json!("document_outdated"))[0]["ingress"], Value::Null);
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
    let engines = cli.engine_pids();
    let first = cli.run_ok(&["operator", "key"]);
    assert_matches_schema("operator-key", &first);
    let [second, third] = [2, 3].map(|_| OperatorKey::generate().unwrap());
    let second_public = second.public_key().to_string();
    let add_user = |key, name| cli.run_as(key, &["user", "add", "grove", name])["error"]["reason"].clone();
    assert_eq!(add_user(&second, "app"), "operator_key");

    let added = cli.run_ok(&["operator", "add", "grove", &second_public]);
    assert_matches_schema("operator", &added["details"]);
    assert_eq!(added["details"]["keys"], json!([first["key"], second_public]));
    assert_eq!(add_user(&second, "app"), Value::Null);

    cli.run_ok(&["operator", "remove", "grove", &second_public]);
    assert_eq!(add_user(&second, "shop"), "operator_key");
    let mut by_removed_key = signed::read_document(&cli.share_dir(), "grove");
    by_removed_key.counter += 1;
    signed::write_document(&cli.share_dir(), &by_removed_key, &second);
    cli.wait_for_registry_reason(&json!("unsigned_change"));
    cli.run_ok(&["operator", "sign", "grove"]);
    cli.wait_for_registry_reason(&Value::Null);

    // The machine with the first key is lost.
    for dir in ["config", "morpheus/documents"] {
        fs::remove_dir_all(cli.state.path().join(dir)).unwrap();
    }
    assert_eq!(cli.run_as(&third, &["operator", "recover", "grove"])["error"]["reason"], "unsigned_change");
    cli.run_ok(&["operator", "trust", "grove", first["key"].as_str().unwrap()]);
    let recovered = cli.run_as(&third, &["operator", "recover", "grove"]);
    assert_eq!(
        (&recovered["details"]["keys"], &recovered["error"]),
        (&json!([third.public_key().to_string()]), &Value::Null)
    );
    assert_eq!(add_user(&third, "shop"), Value::Null);
    assert_eq!(cli.user_names(), ["app", "shop"]);
    cli.assert_engines_not_restarted(&engines);

    let old = cli.record().credentials;
    assert_eq!(cli.run_as(&third, &["operator", "recover", "grove", "--from-scratch"])["error"], Value::Null);
    assert_eq!(cli.user_names(), [""; 0]);
    assert_ne!(cli.record().credentials.ca, old.ca);
    cli.wait_until_healthy("grove", 1);
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn nodes_that_were_set_up_by_hand_run_without_a_key_and_accept_users_once_they_pin_one() {
    let cli = LocalForestCliFixture::new();
    let first = node_builder("grove-node-1", &nats::server()).start();
    first.wait_until_healthy();
    let share = first.path("share");
    let config = cli.config_path();
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", first.registry.display())).unwrap();

    let initialized = cli.run_as(&signed::OPERATOR_KEY, &["operator", "init", "grove", "--config", &config]);
    first.wait_for_reason("registry:entry", "unsigned_change");
    let pin: Vec<&str> = initialized["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
    let pinned = first.run(&[&pin[..], &["--json"]].concat());
    assert_matches_schema("pin", &serde_json::from_slice(&pinned.stdout).unwrap());
    let mut document = signed::read_document(&share, "grove");
    let ca = document.credentials.ca.as_ref().unwrap().fingerprint();
    let uses_signed_ca =
        |health: &Value| health["status"] == "pass" && health["certificate"]["ca_fingerprint"] == ca;
    wait_for_value("the first node uses the signed CA", || first.health(), uses_signed_ca);

    let keyless = node_builder("grove-node-2", &nats::server()).registry(&first.registry).start();
    wait_for_value("the node without a key has joined", || keyless.health(), uses_signed_ca);
    document.counter += 1;
    document.set_user(ExternalNatsUser {
        name: "app".parse().unwrap(),
        key: USER_KEY.parse().unwrap(),
        permissions: UserPermissions::Unrestricted,
    });
    signed::write_document(&share, &document, &signed::OPERATOR_KEY);
    wait_until("the first node accepts the user", || first.health()["ingress"].is_object().then_some(()));
    let has_document =
        |health: &Value| health["signed_document"]["counter"] == 2 && health["status"] == "pass";
    wait_for_value("the node without a key has the document", || keyless.health(), has_document);
    assert!(!keyless.path("run/ingress.conf").exists() && first.path("run/ingress.conf").exists());
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_that_was_set_up_by_hand_follows_a_spec_and_rotates_its_credentials() {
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
    let initialized = run(&["operator", "init", "grove"]);
    let pin: Vec<&str> = initialized["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
    assert!(first.run(&pin).status.success());
    let names_second_node = |output: &Value| output["error"].to_string().contains("the node grove-node-2,");
    wait_for_value("apply reports the node without a key", || apply(""), names_second_node);
    assert!(second.run(&pin).status.success());
    wait_for_value("the node has the key", || second.health(), |health| health["ignores_spec"] == false);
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

    assert_eq!(run(&["rotate-secrets", "grove"])["error"], Value::Null);
    let password = signed::read_document(&first.path("share"), "grove").credentials.route.password;
    for node in nodes {
        assert_eq!(node.health()["rotation"]["epoch"], 1);
        assert!(fs::read_to_string(node.path("run/ingress.conf")).unwrap().contains(password.expose()));
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn user_is_added_to_a_nimsforest_forest_that_was_set_up_by_hand() {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    forest.wait_until_healthy(2);
    let cli = LocalForestCliFixture::new();
    let config = cli.config_path();
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", forest.nodes[0].registry.display()))
        .unwrap();
    let run = |args: &[&str]| cli.run_as(&signed::OPERATOR_KEY, &[args, &["--config", &config]].concat());
    forest.network.in_namespace(1, || {
        let initialized = run(&["operator", "init", "grove"]);
        let pin: Vec<&str> =
            initialized["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
        assert!(forest.nodes[0].run(&pin).status.success());
        let is_pinned = |status: &Value| status["nodes"][0]["health"]["signed_document"].is_object();
        wait_for_value("the node follows the signed document", || run(&["status", "grove"]), is_pinned);
        let added = run(&["user", "add", "grove", "shop", "--publish", "river.>"]);
        assert_eq!(added["result"], "applied", "{added:#}");
        assert!(forest.nodes[0].health()["ingress"].is_object());
    });
}
