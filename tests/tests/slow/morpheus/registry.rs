//! A local registry that is deleted is restored from the nodes' cached copies, and can then take a second forest.

use std::fs;

use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};

impl LocalForestCliFixture {
    fn registry_files(&self) -> [std::path::PathBuf; 2] {
        ["registry.json", ".registry.last-good.json"]
            .map(|name| self.state.path().join("morpheus/local").join(name))
    }

    fn forest_record(&self) -> Value {
        let text = fs::read(&self.registry_files()[0]).unwrap_or_default();
        serde_json::from_slice::<Value>(&text).unwrap_or_default()["forests"]["grove"].take()
    }

    /// Returns the running agent and engine processes. The witness is excluded because it can stop on its own.
    fn processes_without_witness(&self) -> Vec<(u32, String)> {
        self.processes().into_iter().filter(|(_, line)| !line.contains("witness.conf")).collect()
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn deleted_registry_is_restored_from_node_caches_and_recreating_the_cluster_keeps_its_nodes() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    for node in cli.run_ok(&["status", "grove"])["nodes"].as_array().unwrap() {
        let meta_group_size = &node["health"]["checks"]["nats:jetstream"][0]["observedValue"];
        assert_eq!(*meta_group_size, 3, "the meta group should have three members after plant: {node:#}");
    }

    let before = cli.forest_record();
    let agents = cli.processes_without_witness();
    let secrets = cli.state.path().join("morpheus/local/secrets/grove.json");
    // Compare only these keys, because the witness may still be leaving, which changes the same file.
    let credentials = || {
        let text: Value = serde_json::from_slice(&fs::read(&secrets).unwrap()).unwrap();
        let signed = forest_tests::signed::read_document(&cli.state.path().join("morpheus/local"), "grove");
        (text["bootstrap_id"].clone(), signed.root)
    };
    let credentials_before = credentials();
    cli.registry_files().iter().for_each(|file| fs::remove_file(file).unwrap());
    let (code, refused) = cli.run(&["plant", "local", "small", "--name", "grove"]);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &json!("name_taken")), "{refused:#}");
    assert_eq!(cli.run_ok(&["list"])["forests"][0]["nodes"], 3);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    // The nodes may not have detected the deletion yet.
    let is_restored = |members: &Value| *members == before["members"];
    wait_for_value("the forest record is restored", || cli.forest_record()["members"].clone(), is_restored);
    assert_eq!(cli.processes_without_witness(), agents);
    assert_eq!(credentials(), credentials_before);

    // Recovery also works when no process is running, as after a reboot.
    crate::common::cli_host::kill_matching(&cli, "");
    cli.registry_files().iter().for_each(|file| drop(fs::remove_file(file)));
    cli.run_ok(&["node", "repair", "grove"]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));

    two_local_forests_run_independently(&cli);
    assert_eq!(cli.run_ok(&["list"])["forests"], json!([]));
}

/// Ends with both forests torn down.
fn two_local_forests_run_independently(cli: &LocalForestCliFixture) {
    assert_eq!(cli.run_ok(&["status"])["forest_id"], "grove", "the only forest should be the default");
    cli.run_ok(&["plant", "local", "small", "--name", "wood"]);
    assert_eq!(cli.run(&["status"]).0, Some(2), "with two forests, status should require a name");
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    let (code, _) = cli.run(&["status", "grave"]);
    assert_eq!(code, Some(3));
    cli.run_ok(&["teardown", "grove"]);
    cli.wait_until_healthy("wood", 1);
    cli.run_ok(&["teardown", "wood"]);
    assert_eq!(cli.processes(), []);
}
