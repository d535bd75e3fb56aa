//! Runs the morpheus binary against a registry on a WebDAV server.

use forest_core::registry::{Door as _, SystemClock, UpdateOptions};
use forest_core::registry::{FsDoor, Limits, Owner, Registry, edit_forest, update};
use forest_tests::apache::{Apache, PASSWORD, Setup};
use forest_tests::nats;
use forest_tests::node::node;
use forest_tests::wait::until_value;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::webdav_common::laptop::Laptop;

/// Writes a forest record, as `plant` or a legacy tool would.
fn record(apache: &Apache) {
    let door = FsDoor::open(&apache.root(), None).unwrap();
    let options = UpdateOptions { create_missing: true, ..UpdateOptions::default() };
    update(
        &door,
        &SystemClock,
        &Owner::current("test"),
        &Limits::default(),
        &options,
        |registry: &Registry| {
            let edit = |record: &mut serde_json::Map<String, Value>| {
                record.insert("provider".to_owned(), "hetzner".into());
                record.insert("size".to_owned(), "small".into());
            };
            Ok::<_, std::convert::Infallible>(edit_forest(
                registry,
                &"grove".parse().unwrap(),
                Timestamp::now(),
                edit,
            ))
        },
    )
    .unwrap();
    assert_eq!(door.list("").unwrap().len(), 2);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn list_works_over_tls_and_reports_a_reason_for_each_failure() {
    let apache = Apache::start(Setup { tls: true, ..Setup::default() });
    let mut laptop = Laptop::new(&apache, "registry.json");
    assert_eq!(laptop.refused(PASSWORD), "registry_unreachable", "an untrusted certificate should be refused");
    laptop.certificate = Some(apache.certificate());
    assert_eq!(laptop.refused("wrong"), "registry_wrong_password");
    assert_eq!(laptop.says(PASSWORD, &["list"]), (Some(0), json!({"forests": []})));
    record(&apache);
    let listed = json!({"forests": [{
        "forest_id": "grove", "provider": "hetzner", "location": null, "size": "small", "status": null,
        "created_at": null, "nodes": 0, "running": null,
    }]});
    let (code, found) = laptop.says(PASSWORD, &["list"]);
    assert_eq!((code, found.to_string()), (Some(0), listed.to_string()));
    let mut lost = Laptop::new(&apache, "no/such/directory/registry.json");
    lost.certificate = Some(apache.certificate());
    assert_eq!(lost.refused(PASSWORD), "registry_unreadable");
}

/// The node registers through the file system backend, and the CLI finds it through WebDAV.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn status_finds_and_queries_a_node_that_registered_itself() {
    let apache = Apache::start(Setup::default());
    record(&apache);
    let mut grove =
        node("grove-node-1", &nats::server()).registry(apache.root().join("registry.json")).start();
    grove.until_pass();
    let laptop = Laptop::new(&apache, "registry.json");
    // Retry, because an agent that does not respond for a few seconds is reported as unreachable.
    let (_, status) = until_value(
        "status finds the node and reports it healthy",
        || laptop.says(PASSWORD, &["status", "grove"]),
        |(code, status)| *code == Some(0) && status["status"] == "pass",
    );
    assert_eq!(status["provider"], "hetzner");
    assert_eq!(status["nodes"][0]["node_id"], "grove-node-1");
    grove.stop();
    let (code, status) = laptop.says(PASSWORD, &["status", "grove"]);
    assert_eq!((code, &status["nodes"][0]["reachable"]), (Some(4), &json!(false)));
    let (code, unknown) = laptop.says(PASSWORD, &["status", "grov"]);
    assert_eq!((code, &unknown["error"]["reason"]), (Some(3), &json!("forest_unknown")));
}
