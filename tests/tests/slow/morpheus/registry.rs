//! A local registry that is deleted or rolled back is restored from the nodes' cached copies.

use std::fs;

use forest_tests::wait::{until, until_value};
use serde_json::{Value, json};

use crate::common::laptop::{Laptop, names};

impl Laptop {
    fn registry_files(&self) -> [std::path::PathBuf; 2] {
        ["registry.json", ".registry.last-good.json"]
            .map(|name| self.state.path().join("morpheus/local").join(name))
    }

    fn recorded(&self) -> Value {
        let text = fs::read(&self.registry_files()[0]).unwrap_or_default();
        serde_json::from_slice::<Value>(&text).unwrap_or_default()["forests"]["grove"].take()
    }

    /// Returns the agents and engines. The witness is excluded because it can stop on its own.
    fn serving(&self) -> Vec<(u32, String)> {
        self.processes().into_iter().filter(|(_, line)| !line.contains("witness.conf")).collect()
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn deleted_registry_is_restored_from_the_nodes_and_plant_does_not_replace_them() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    let (before, agents) = (laptop.recorded(), laptop.serving());
    let secrets = laptop.state.path().join("morpheus/local/secrets/grove.json");
    // Compare only these keys, because the witness may still be leaving, which changes the same file.
    let credentials = || {
        let text: Value = serde_json::from_slice(&fs::read(&secrets).unwrap()).unwrap();
        ["founding", "route", "sys", "authority"].map(|key| text[key].clone())
    };
    let known = credentials();
    laptop.registry_files().iter().for_each(|file| fs::remove_file(file).unwrap());
    let (code, refused) = laptop.run(&["plant", "local", "small", "--name", "grove"]);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &json!("name_taken")), "{refused:#}");
    assert_eq!(laptop.done(&["list"])["forests"][0]["nodes"], 3);
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    // The nodes may not have detected the deletion yet.
    let is_back = |members: &Value| *members == before["members"];
    until_value("the forest record is restored", || laptop.recorded()["members"].clone(), is_back);
    assert_eq!(laptop.serving(), agents);
    assert_eq!(credentials(), known);

    // Recovery also works when no process is running, as after a reboot.
    crate::common::laptop::kill(&laptop, "");
    laptop.registry_files().iter().for_each(|file| drop(fs::remove_file(file)));
    laptop.done(&["grow", "grove", "--repair"]);
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.done(&["list"])["forests"], json!([]));
}

#[test]
#[ignore = "slow: make test-full"]
fn rolled_back_registry_does_not_bring_back_a_removed_node() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    let old = laptop.registry_files().map(|file| fs::read(file).unwrap());
    laptop.done(&["shrink", "grove", "grove-node-3"]);
    until("node 1 has cached the registry without the removed node", || {
        let kept = laptop.state.path().join("morpheus/local/forests/grove/grove-node-1/state/registry.json");
        let kept: Value = serde_json::from_slice(&fs::read(kept).ok()?).ok()?;
        (kept["forests"]["grove"]["members"].as_array()?.len() == 2).then_some(())
    });
    for (file, text) in laptop.registry_files().iter().zip(&old) {
        fs::write(file, text).unwrap();
    }
    laptop.done(&["grow", "grove", "--repair"]);
    laptop.well("grove", 2);
    // If the repair had nothing to do, the agents correct the record instead, so wait for it.
    let is_right = |record: &Value| record["members"].as_array().is_some_and(|members| members.len() == 2);
    let record = until_value("the forest record is repaired", || laptop.recorded(), is_right);
    assert!(record["removed"]["grove-node-3"].is_string(), "{record:#}");
    laptop.done(&["teardown", "grove"]);
}
