//! A member whose store is temporarily missing or permanently lost.

use std::fs;

use forest_tests::nats;
use forest_tests::node::Node;
use forest_tests::volume::Volume;
use forest_tests::wait::{until, until_value};
use serde_json::{Value, json};

use crate::common::cluster::{Forest, until_went_on};
use crate::common::streams::{furnish, message_count};

#[test]
#[ignore = "slow: make test-full"]
fn node_with_a_lost_store_rejoins_only_after_accept_empty_store() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 3);
    // Every running node restores its identity files, whether it is the founder or joined later.
    let marks = |node: &Node| ["jetstream/forest-store.json", "state/store.json"].map(|name| node.path(name));
    forest.nodes.iter().flat_map(marks).for_each(|file| fs::remove_file(file).unwrap());
    until("every node has rewritten its store identity files", || forest.nodes.iter().flat_map(marks).all(|file| file.exists()).then_some(()));

    // The meta leader places the stream's only replica, so find the node that has it.
    let at = |forest: &Forest| {
        let holds = |node: &Node| node.path("jetstream/jetstream/$G/streams/ORDERS").exists();
        forest.nodes.iter().position(holds).expect("one node should store the stream")
    };
    furnish(&forest.nodes[0], "ORDERS");
    let at = at(&forest);
    let node = &mut forest.nodes[at];
    assert_eq!(node.stop(), Some(0));
    let (data, away) = (node.path("jetstream"), node.path("away"));
    fs::rename(&data, &away).unwrap();
    node.start();
    let check = node.until_reason("engine:process", "store_missing");
    assert!(check["output"].as_str().unwrap().contains("--accept-empty-store"), "{check:#}");
    assert!(!data.exists(), "the agent should not create an empty store");

    let output = node.run(&["restart", "--accept-empty-store", "--json"]);
    let told: Value = serde_json::from_slice(&output.stdout).unwrap();
    crate::common::schema::check("restart", &told);
    assert_eq!(told["lost"], json!(["ORDERS"]), "{}", String::from_utf8_lossy(&output.stderr));
    forest.until_well();
    assert_eq!(message_count(&forest.nodes[at], "ORDERS"), 0);
    // The other engines were not restarted.
    (0..3).filter(|n| *n != at).for_each(|n| until_went_on(&forest.nodes[n]));

    // If the old disk comes back, it is no longer accepted as this node's store.
    let node = &mut forest.nodes[at];
    assert_eq!(node.stop(), Some(0));
    let volume = Volume::new(&data).unwrap();
    let copied = std::process::Command::new("cp").arg("-a").arg(away.join(".")).arg(&data).status();
    assert!(copied.unwrap().success());
    node.start();
    node.until_reason("engine:process", "store_other");
    drop(volume);
    until_value("the node is healthy again on its current store", || node.health(), |health| health["status"] == "pass");
    forest.until_well();
    forest.stop();
}
