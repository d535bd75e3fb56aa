//! Many `forest-agent register` processes update one registry, using real file locks.

use std::fs;

use forest_tests::command;
use serde_json::{Value, json};

use crate::common::registrars::{NodeRegistrationFixture, with_concurrent_reader};

#[test]
#[ignore = "needs nats-server: make test"]
fn no_registry_entry_is_lost_when_64_nodes_register_16_at_a_time() {
    let registrars = NodeRegistrationFixture::new(64);
    let ((), reads) = with_concurrent_reader(&registrars.registry(), || {
        std::thread::scope(|scope| {
            for worker in 0..16 {
                let registrars = &registrars;
                scope.spawn(move || {
                    for n in (1..=64).filter(|n| n % 16 == worker) {
                        let output = command::run_with_timeout(&mut registrars.command(n));
                        let stderr = String::from_utf8_lossy(&output.stderr);
                        assert!(output.status.success(), "node {n}: {stderr}");
                    }
                });
            }
        });
    });
    assert_eq!(registrars.registered_ids().len(), 64);
    assert!(reads > 0);
    let document = fs::read(registrars.dir.path().join("share/secrets/grove.signed.json")).unwrap();
    let document: Value = serde_json::from_slice(&document).unwrap();
    let versions = document["document"]["public"]["counter"].as_u64().unwrap();
    assert!(versions < 64, "no two admissions shared a commit");
    let dry_run = command::run_with_timeout(registrars.command(7).args(["--dry-run", "--json"]));
    let plan: Value = serde_json::from_slice(&dry_run.stdout).unwrap();
    assert_eq!(plan["action"], "none");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn register_dry_run_prints_the_registry_diff_and_changes_nothing() {
    let registrars = NodeRegistrationFixture::new(1);
    let output = command::run_with_timeout(registrars.command(1).args(["--dry-run", "--json"]));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let plan: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(plan["action"], "add");
    assert_eq!(plan["forest_id"], "grove");
    assert_eq!(plan["node_id"], "grove-node-1");
    assert_eq!(plan["registry"], json!(registrars.registry()));
    assert_eq!(plan["entry"]["ip"], "fd00::1");
    assert!(plan["diff"].as_str().unwrap().contains("+        \"id\": \"grove-node-1\""), "{plan:#}");
    let mut names: Vec<_> =
        fs::read_dir(registrars.dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["agent-1.yaml", "share"]);
    assert_eq!(fs::read_dir(registrars.dir.path().join("share")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn unknown_json_keys_at_all_levels_survive_registry_updates() {
    let registrars = NodeRegistrationFixture::new(1);
    let before = r#"{
  "version": 1,
  "x-top": {"deep": [1.10, 12345678901234567890123]},
  "forests": {"grove": {"id": "grove", "x-forest": 1e400, "size": "small"}},
  "nodes": {
    "other": [{"id": "other-1", "ip": "fd00::99", "x": null}],
    "grove": [{"x-first": true, "id": "grove-node-1", "ip": "fd00::dead", "forest_id": "grove", "metadata": {"x-meta": "kept"}}]
  }
}"#;
    fs::write(registrars.registry(), before).unwrap();
    for round in 0..3 {
        // Change the address so that every round is an update. Connections to the previous address are refused
        // immediately.
        let config = registrars.dir.path().join("agent-1.yaml");
        let text = fs::read_to_string(&config).unwrap();
        let lines = text.lines().map(|line| match line.starts_with("address:") {
            true => format!("address: 127.9.0.{round}\n"),
            false => format!("{line}\n"),
        });
        let text: String = lines.collect();
        fs::write(&config, text).unwrap();
        let output = command::run_with_timeout(&mut registrars.command(1));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let text = fs::read_to_string(registrars.registry()).unwrap();
    for fragment in
        ["1.10", "12345678901234567890123", "1e400", "\"x-first\": true", "\"x-meta\": \"kept\"", "fd00::99"]
    {
        assert!(
            text.contains(fragment) || text.contains(&fragment.replace("1e400", "1e+400")),
            "{fragment} is missing from the registry: {text}"
        );
    }
    let keys: Vec<_> = registrars.read_registry().as_object().unwrap().keys().cloned().collect();
    assert_eq!(keys[..4], ["version", "x-top", "forests", "nodes"]);
    assert_eq!(registrars.read_registry()["nodes"]["grove"][0]["ip"], "127.9.0.2");
}
