//! Imports a standalone server's store into a forest. An import either succeeds or is refused without changes.

use std::fs;
use std::path::Path;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, make};
use forest_tests::nats;
use forest_tests::node::node;
use serde_json::Value;

use crate::common::cluster::Forest;
use crate::common::store_import::{
    SMALL, Standalone, config, contents, done, kept, names, node_with_store_of, refused, take_over, whole,
};
use crate::common::streams::{MESSAGES, compressed};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn store_written_by_an_unsupported_server_is_imported() {
    let forest = Forest::new(&nats::server());
    let (mut node, before) = node_with_store_of(&nats::legacy(), &forest, SMALL);
    node.start();
    node.until_reason("engine:process", "standalone_store");

    assert_eq!(done(&node, &[])["status"], "taken_over");

    whole(&node, &before, SMALL);
    node.until_pass();
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn import_lists_all_obstacles_and_changes_nothing_until_they_are_resolved() {
    let server = nats::server();
    let mut old = node("grove-node-1", &server).prepare();
    let accounts = "accounts { APP: { jetstream: enabled, users: [{ user: app, password: app }] }, DEF: { jetstream: \
                    enabled, users: [{ user: def, password: def }] } }\nno_auth_user: app\n";
    let running = Standalone::start(&old, &server, accounts);
    let client = Client::connect(&[old.client_address()]);
    client.run(|js| async move { js.create_stream(config("ledger")).await.map(drop).unwrap() });
    drop(client);
    running.stop();
    let running = Standalone::start(&old, &server, "");
    let client = Client::connect(&[old.client_address()]);
    client.run(|js| async move {
        for name in ["orders", "damaged"] {
            make(&js, config(name)).await;
        }
        let memory = stream::Config { storage: stream::StorageType::Memory, ..config("cache") };
        make(&js, memory).await;
        let large = stream::Config { max_bytes: 9 << 30, ..config("large") };
        make(&js, large).await;
        js.publish("orders.x", "1".into()).await.unwrap().await.unwrap();
    });
    drop(client);
    assert_eq!(take_over(&old, &[]).1["error"]["reason"], "no_agent", "the import should require a running agent");
    old.start();
    old.until_reason("engine:process", "standalone_store");
    let message = refused(&old, &[], "take_over_refused");
    let parts = [format!("process {}", running.running.pid()), "in memory ends with it: cache".to_owned()];
    assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    running.stop();
    fs::write(old.path("jetstream/jetstream/$G/streams/damaged/meta.inf"), "{").unwrap();
    fs::write(old.path("state/limits.json"), r#"{"max_memory": 33554432, "max_file": 1073741824}"#).unwrap();
    let before = names(&old.path("jetstream/jetstream/$G/streams"));
    let message = refused(&old, &[], "take_over_refused");
    for part in [
        "APP/ledger is of another account",
        "damaged cannot be read",
        "hold or reserve 9217 MiB, and the engine may store 1024 MiB",
        "--leave-behind damaged",
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
    let message = refused(&old, &["--leave-behind", "order"], "take_over_refused");
    assert!(message.contains("no stream order; it has large, orders"), "{message}");
    assert_eq!(names(&old.path("jetstream")), ["jetstream"], "the refused import changed the data directory");
    assert_eq!(names(&old.path("jetstream/jetstream/$G/streams")), before);
    assert!(!old.path("state/take-over.json").exists());
    old.until_reason("engine:process", "standalone_store");
    let behind = ["APP/ledger", "damaged", "large"];
    let args: Vec<&str> = behind.iter().flat_map(|name| ["--leave-behind", name]).collect();
    let told = done(&old, &args);
    assert_eq!(told["left_behind"], Value::from(behind.to_vec()));
    let client = Client::connect(&[old.client_address()]);
    let now = client.run(contents);
    assert_eq!(now.keys().collect::<Vec<_>>(), ["orders"]);
    assert_eq!(names(&kept(&old)), ["$G", "APP"]);
    assert_eq!(old.stop(), Some(0));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn import_refuses_an_older_engine_and_never_modifies_the_original_store() {
    let new = nats::server();
    let old = nats::oldest_supported();
    let mut node = node("grove-node-1", Path::new("ENGINE")).prepare();
    let engine = node.path("nats-server");
    let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), config.replace("ENGINE", engine.to_str().unwrap())).unwrap();
    let running = Standalone::start(&node, &new, "");
    let client = Client::connect(&[node.client_address()]);
    compressed(&client, 1);
    drop(client);
    running.stop();
    let blocks = |at: &Path| {
        let files = names(&at.join("$G/streams/orders/msgs")).into_iter();
        files.map(|name| fs::read(at.join("$G/streams/orders/msgs").join(name)).unwrap()).collect::<Vec<_>>()
    };
    let before = blocks(&node.path("jetstream/jetstream"));
    forest_tests::programs::copy(&old, &engine);
    node.start();
    node.until_reason("engine:process", "standalone_store");
    let message = refused(&node, &[], "engine_downgrade");
    assert!(
        message.contains(nats::OLDEST_SUPPORTED_VERSION) && message.contains("nothing was changed"),
        "{message}"
    );
    assert!(blocks(&node.path("jetstream/jetstream")) == before, "the refused import modified the store");
    forest_tests::programs::copy(&new, &engine);
    assert_eq!(done(&node, &[])["streams"][0]["messages"], MESSAGES);
    assert!(blocks(&kept(&node)) == before, "the import modified the original store");
    node.until_pass();
    assert_eq!(node.stop(), Some(0));
}
