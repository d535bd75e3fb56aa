//! Recovery from a corrupt registry that four agents detect at the same time.

use std::fs;
use std::path::Path;

use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

fn quarantined_files(share: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(share).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.display().to_string().contains("registry.json.corrupt-")).collect()
}

fn registered_ids(registry: &Path) -> Option<Vec<String>> {
    let json: Value = serde_json::from_str(&fs::read_to_string(registry).ok()?).ok()?;
    let list = json["nodes"]["grove"].as_array()?.iter();
    let mut ids: Vec<_> = list.map(|entry| entry["id"].as_str().unwrap_or_default().to_owned()).collect();
    ids.sort();
    Some(ids)
}

/// Starts four agents, corrupts their registry with `damage`, and asserts that it is quarantined once and restored.
fn assert_recovers_from(damage: impl Fn(&[u8]) -> Vec<u8>) {
    let share = tempfile::tempdir().unwrap();
    let registry = share.path().join("registry.json");
    let server = nats::server();
    let mut nodes: Vec<Node> = (1..=4)
        .map(|n| {
            node_builder(&format!("grove-node-{n}"), &server).registry(&registry).short_lease(5000).start()
        })
        .collect();
    let expected_ids: Vec<String> = (1..=4).map(|n| format!("grove-node-{n}")).collect();
    wait_for_value(
        "all four nodes are registered",
        || registered_ids(&registry),
        |ids| ids.as_ref() == Some(&expected_ids),
    );
    for node in &nodes {
        wait_until("the registry:entry check passes", || {
            (node.check("registry:entry")["status"] == "pass").then_some(())
        });
    }

    let good = fs::read(&registry).unwrap();
    let bad = damage(&good);
    wait_until("the corrupt registry is quarantined", || {
        let is_intact = registered_ids(&registry).as_ref() == Some(&expected_ids);
        if !quarantined_files(share.path()).is_empty() {
            return Some(());
        }
        // Corrupt the file again if an update in progress has replaced it with a valid one.
        if is_intact {
            fs::write(&registry, &bad).unwrap();
        }
        None
    });
    // The health check may already have recovered, so search the event log.
    wait_until("a node reports the corrupt or missing registry", || {
        let has_reported = |node: &Node| {
            let events = node.get("/events").map_or(String::new(), |response| response.body);
            events.contains("registry_corrupt") || events.contains("registry_missing")
        };
        nodes.iter().any(has_reported).then_some(())
    });
    wait_for_value(
        "the registry is restored from the last good copy",
        || registered_ids(&registry),
        |ids| ids.as_ref() == Some(&expected_ids),
    );
    let copies = quarantined_files(share.path());
    assert_eq!(copies.len(), 1, "expected exactly one quarantined file: {copies:?}");
    assert_eq!(fs::read(&copies[0]).unwrap(), bad);
    for node in &nodes {
        let check = node.wait_for_reason("registry:entry", "registry_quarantined");
        let name = copies[0].file_name().unwrap().to_string_lossy();
        assert!(check["output"].as_str().unwrap().contains(&*name), "{check:#}");
    }
    fs::remove_file(&copies[0]).unwrap();
    for node in &mut nodes {
        wait_until("the registry:entry check passes again", || {
            (node.check("registry:entry")["status"] == "pass").then_some(())
        });
        assert_eq!(node.stop(), Some(0));
    }
    assert_eq!(quarantined_files(share.path()).len(), 0, "the registry was quarantined a second time");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn truncated_registry_is_quarantined_and_restored() {
    assert_recovers_from(|good| good[..good.len() / 2].to_vec());
}

#[test]
#[ignore = "slow: make test-slow"]
fn empty_registry_file_is_quarantined_and_restored() {
    assert_recovers_from(|_| Vec::new());
}

#[test]
#[ignore = "slow: make test-slow"]
fn registry_replaced_by_a_json_array_is_quarantined_and_restored() {
    assert_recovers_from(|_| b"[1, 2, 3]".to_vec());
}

#[test]
#[ignore = "slow: make test-slow"]
fn registry_replaced_by_binary_data_is_quarantined_and_restored() {
    assert_recovers_from(|_| (0..=255).cycle().take(5000).collect());
}

#[test]
#[ignore = "needs nats-server: make test"]
fn corrupt_registry_is_left_untouched_without_a_last_good_copy() {
    let mut grove = node_builder("grove-node-1", &nats::server()).short_lease(1000).prepare();
    fs::create_dir(grove.path("share")).unwrap();
    fs::write(&grove.registry, "{\"nodes\": ").unwrap();
    grove.start();
    grove.wait_for_reason("registry:entry", "registry_no_copy");
    assert_eq!(fs::read_to_string(&grove.registry).unwrap(), "{\"nodes\": ");
    fs::write(&grove.registry, "{}").unwrap();
    wait_until("the node registers", || (grove.check("registry:entry")["status"] == "pass").then_some(()));
    assert_eq!(grove.stop(), Some(0));
}
