//! Follows the manual reset instructions from `/health` exactly and checks that they work.

use std::fs;

use forest_basics::reason::Reason;
use forest_tests::nats;
use forest_tests::node::node_builder;
use serde_json::Value;

/// Files on the share that the operator must remove after a forest has lost its only JetStream store.
const SHARE_FILES: [&str; 2] = ["secrets/FOREST.json", "secrets/.FOREST.last-good.json"];
const STATE_FILES: [&str; 5] = ["registry.json", "secrets.json", "cluster.json", "store.json", "witness/"];

#[test]
#[ignore = "needs nats-server: make test"]
fn manual_reset_instructions_recover_a_cluster_whose_first_node_lost_its_jetstream_store() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    let remedy = Reason::FounderLost.remedy();
    for name in SHARE_FILES.iter().chain(&STATE_FILES) {
        assert!(remedy.contains(name), "the remedy should mention {name}: {remedy}");
    }
    fs::remove_dir_all(grove.path("jetstream")).unwrap();
    for name in SHARE_FILES {
        fs::remove_file(grove.path("share").join(name.replace("FOREST", "grove"))).unwrap();
    }
    let mut registry: Value = serde_json::from_slice(&fs::read(&grove.registry).unwrap()).unwrap();
    registry["nodes"].as_object_mut().unwrap().remove("grove").unwrap();
    fs::write(&grove.registry, registry.to_string()).unwrap();
    for name in STATE_FILES {
        let path = grove.path("state").join(name.trim_end_matches('/'));
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
    }
    grove.start();
    let health = grove.wait_until_healthy();
    assert_eq!(
        health["checks"]["nats:jetstream"][0]["observedValue"], 2,
        "expected a new meta group of the node and its witness"
    );
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}
