//! Shrinking a cloud forest: morpheus runs `leave` on each node over SSH, which enters the node's namespaces, and then
//! deletes its server.

use std::time::Duration;

use forest_tests::bounded::Started;
use forest_tests::cloud::laptop::said;
use forest_tests::cloud::{Behind, Cloud, Laptop};
use forest_tests::hetzner::{Account, Fault, Rule};
use forest_tests::nats;
use forest_tests::wait::{random_moment, until_value};
use serde_json::{Value, json};

use crate::common::cloud::{behind, names, well};
use crate::common::schema::check as fits;

/// Plants three real nodes and waits until they form one cluster.
fn grove() -> (Cloud, Laptop) {
    let (cloud, laptop) = behind(Behind::Machine);
    said(&mut laptop.plant(&nats::server(), &["medium", "--name", "grove"])).exits(0);
    cloud.open_to(&laptop);
    // The witness leaves once there are enough nodes.
    until_value(
        "the meta group has three members",
        || laptop.run(&["status", "grove", "--json"]).json(),
        |status| {
            let nodes = status["nodes"].as_array().unwrap();
            nodes.iter().all(|node| node["health"]["checks"]["nats:jetstream"][0]["observedValue"] == 3)
        },
    );
    (cloud, laptop)
}

/// Asserts that the forest is healthy and consists of exactly `nodes`, with no orphans. Returns the status.
#[track_caller]
fn consists_of(cloud: &Cloud, laptop: &Laptop, nodes: &[&str]) -> Value {
    let status = until_value(
        "all nodes are healthy",
        || laptop.run(&["status", "grove", "--json"]).json(),
        |status| status["status"] == "pass",
    );
    assert_eq!(names(&status), nodes);
    assert_eq!(status["orphans"], json!([]));
    let servers: Vec<String> = cloud.api.world().names("servers").into_iter().collect();
    assert_eq!(servers, nodes);
    assert_eq!(cloud.registry()["forests"]["grove"]["members"], json!(nodes));
    let entries = cloud.registry()["nodes"]["grove"].as_array().unwrap().len();
    assert_eq!(entries, nodes.len());
    status
}

/// Returns the HTTP status that the share gives to a request with a node's credentials.
fn opens(cloud: &Cloud, laptop: &Laptop, account: &Account) -> String {
    let url = format!("https://{}/registry.json", cloud.storage.accounts_host());
    laptop.fetches(&url, &format!("{}:{}", account.username, account.password))
}

#[test]
#[ignore = "slow: make test-full"]
fn shrink_removes_the_node_deletes_its_server_and_revokes_its_account() {
    let (cloud, laptop) = grove();
    let known = cloud.account("grove-node-1");
    assert_eq!(opens(&cloud, &laptop, &known), "200");
    let unknown = laptop.run(&["shrink", "grove", "grove-node-4", "--yes"]).exits(3);
    assert!(unknown.err.contains("known: grove-node-1"), "{unknown:?}");
    laptop.run(&["shrink", "grove", "grove-node-2"]).exits(2);
    let all = ["shrink", "grove", "grove-node-1", "grove-node-2", "grove-node-3", "--yes", "--json"];
    assert_eq!(laptop.run(&all).exits(1).json()["error"]["reason"], "leave_last_node");
    // Remove the founder. The first attempt to delete its server fails.
    cloud.api.inject(Rule::on("DELETE", "/servers", Fault::Refuse(403, "forbidden")));
    let shrink = ["shrink", "grove", "grove-node-1", "--yes", "--json"];
    let failed = laptop.run(&shrink).exits(1).json();
    fits("action", &failed);
    assert_eq!(failed["error"]["reason"], "hetzner_forbidden");
    assert!(failed["error"]["message"].as_str().unwrap().contains("run it again"), "{failed:#}");
    assert_eq!(cloud.api.world().all("servers").len(), 3);
    let orphans = laptop.run(&["status", "grove", "--json"]).json()["orphans"].clone();
    assert_eq!(orphans, json!([{"kind": "server", "id": "grove-node-1"}]), "the removed node's server should be an orphan");
    let done = laptop.run(&shrink).exits(0).json();
    fits("action", &done);
    assert_eq!((names(&done), &done["nodes"][0]["status"]), (vec!["grove-node-1"], &json!("removed")));
    consists_of(&cloud, &laptop, &["grove-node-2", "grove-node-3"]);
    assert_eq!(opens(&cloud, &laptop, &known), "401", "the removed node's account should be revoked");
    laptop.run(&["grow", "grove", "--nodes", "1"]).exits(0);
    cloud.open_to(&laptop);
    consists_of(&cloud, &laptop, &["grove-node-2", "grove-node-3", "grove-node-4"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn dead_node_is_removed_only_with_force() {
    let (cloud, laptop) = grove();
    cloud.crash("grove-node-3");
    let shrink =
        |more: &[&str]| laptop.run(&[&["shrink", "grove", "grove-node-3", "--yes", "--json"], more].concat());
    let refused = shrink(&[]).exits(1).json();
    fits("action", &refused);
    assert_eq!(refused["error"]["reason"], "ssh_failed");
    assert!(refused["error"]["message"].as_str().unwrap().contains("--force"), "{refused:#}");
    assert_eq!(cloud.api.world().all("servers").len(), 3);
    // Growing succeeds although the new node cannot reach the dead one.
    laptop.run(&["grow", "grove", "--nodes", "1"]).exits(0);
    cloud.open_to(&laptop);
    shrink(&["--force"]).exits(0);
    consists_of(&cloud, &laptop, &["grove-node-1", "grove-node-2", "grove-node-4"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn shrink_completes_when_rerun_after_a_kill() {
    let (cloud, laptop) = grove();
    let args = ["shrink", "grove", "grove-node-2", "--yes", "--json"];
    let mut command = Started::new(&mut laptop.command(&args));
    random_moment(Duration::from_secs(6));
    let _ = command.kill();
    // The node is unknown if the first run finished before it was killed.
    laptop.run(&args).exits_or(0, "node_unknown");
    consists_of(&cloud, &laptop, &["grove-node-1", "grove-node-3"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn forced_shrink_deletes_the_server_of_a_node_that_never_registered() {
    let (cloud, laptop) = well();
    said(&mut laptop.plant(&nats::server(), &["--nodes", "2", "--name", "grove"])).exits(0);
    cloud.open_to(&laptop);
    let shrink =
        |more: &[&str]| laptop.run(&[&["shrink", "grove", "grove-node-2", "--yes", "--json"], more].concat());
    let refused = shrink(&[]).exits(1).json();
    assert!(refused["error"]["message"].as_str().unwrap().contains("never registered"), "{refused:#}");
    shrink(&["--force"]).exits(0);
    assert_eq!(cloud.api.world().names("servers"), ["grove-node-1".to_owned()].into());
    assert_eq!(cloud.registry()["forests"]["grove"]["members"], json!(["grove-node-1"]));
}
