//! Imports a standalone server's store into a forest. An import either succeeds or is refused without changes.

use std::fs;
use std::path::Path;

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::nats;
use forest_tests::node::node_builder;
use serde_json::Value;

use crate::common::cluster::TestForest;
use crate::common::store_import::{
    SMALL_STORE, StandaloneNatsServer, assert_store_intact, default_stream_config, import_ok, import_refused,
    node_with_store_written_by, original_store_path, run_import, sorted_dir_entries, store_summary,
};
use crate::common::streams::{MESSAGE_COUNT, create_compressed_orders};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn jetstream_store_written_by_an_unsupported_old_nats_server_can_be_imported() {
    let forest = TestForest::new(&nats::server());
    let (mut node, before) = node_with_store_written_by(&nats::legacy(), &forest, SMALL_STORE);
    node.start();
    node.wait_for_reason("engine:process", "standalone_store");

    assert_eq!(import_ok(&node, &[])["status"], "imported");

    assert_store_intact(&node, &before, SMALL_STORE);
    node.wait_until_healthy();
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn jetstream_store_import_lists_all_blockers_and_changes_nothing_until_they_are_resolved() {
    let server = nats::server();
    let mut old = node_builder("grove-node-1", &server).prepare();
    let accounts = "accounts { APP: { jetstream: enabled, users: [{ user: app, password: app }] }, DEF: { jetstream: \
                    enabled, users: [{ user: def, password: def }] } }\nno_auth_user: app\n";
    let running = StandaloneNatsServer::start(&old, &server, accounts);
    let client = BlockingJetStreamTestClient::connect(&[old.client_address()]);
    client
        .run(|js| async move { js.create_stream(default_stream_config("ledger")).await.map(drop).unwrap() });
    drop(client);
    running.stop();
    let running = StandaloneNatsServer::start(&old, &server, "");
    let client = BlockingJetStreamTestClient::connect(&[old.client_address()]);
    client.run(|js| async move {
        for name in ["orders", "damaged"] {
            create_stream_with_retry(&js, default_stream_config(name)).await;
        }
        let memory =
            stream::Config { storage: stream::StorageType::Memory, ..default_stream_config("cache") };
        create_stream_with_retry(&js, memory).await;
        let large = stream::Config { max_bytes: 9 << 30, ..default_stream_config("large") };
        create_stream_with_retry(&js, large).await;
        js.publish("orders.x", "1".into()).await.unwrap().await.unwrap();
    });
    drop(client);
    assert_eq!(
        run_import(&old, &[]).1["error"]["reason"],
        "no_agent",
        "the import should require a running agent"
    );
    old.start();
    old.wait_for_reason("engine:process", "standalone_store");
    let message = import_refused(&old, &[], "store_import_refused");
    let parts =
        [format!("process {}", running.child.pid()), "discards these memory streams: cache".to_owned()];
    assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    running.stop();
    fs::write(old.path("jetstream/jetstream/$G/streams/damaged/meta.inf"), "{").unwrap();
    let config = fs::read_to_string(old.path("agent.yaml")).unwrap();
    fs::write(old.path("agent.yaml"), config + "jetstream: { max_file_store: 1GiB }\n").unwrap();
    let before = sorted_dir_entries(&old.path("jetstream/jetstream/$G/streams"));
    let message = import_refused(&old, &[], "store_import_refused");
    for part in [
        "APP/ledger is not in account $G",
        "damaged is unreadable",
        "hold or reserve 9217 MiB, but the engine's storage limit is 1024 MiB",
        "--leave-behind damaged",
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
    let message = import_refused(&old, &["--leave-behind", "order"], "store_import_refused");
    assert!(message.contains("no stream order (found: large, orders)"), "{message}");
    assert_eq!(
        sorted_dir_entries(&old.path("jetstream")),
        ["jetstream"],
        "the refused import changed the data directory"
    );
    assert_eq!(sorted_dir_entries(&old.path("jetstream/jetstream/$G/streams")), before);
    assert!(!old.path("state/store-import.json").exists());
    old.wait_for_reason("engine:process", "standalone_store");
    let skipped = ["APP/ledger", "damaged", "large"];
    let args: Vec<&str> = skipped.iter().flat_map(|name| ["--leave-behind", name]).collect();
    let result = import_ok(&old, &args);
    assert_eq!(result["left_behind"], Value::from(skipped.to_vec()));
    let client = BlockingJetStreamTestClient::connect(&[old.client_address()]);
    let summary = client.run(store_summary);
    assert_eq!(summary.keys().collect::<Vec<_>>(), ["orders"]);
    assert_eq!(sorted_dir_entries(&original_store_path(&old)), ["$G", "APP"]);
    assert_eq!(old.stop(), Some(0));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn jetstream_store_import_refuses_an_older_nats_server_and_never_modifies_the_original() {
    let new = nats::server();
    let old = nats::oldest_supported();
    let mut node = node_builder("grove-node-1", Path::new("ENGINE")).prepare();
    let engine = node.path("nats-server");
    let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), config.replace("ENGINE", engine.to_str().unwrap())).unwrap();
    let running = StandaloneNatsServer::start(&node, &new, "");
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    create_compressed_orders(&client, 1);
    drop(client);
    running.stop();
    let blocks = |store: &Path| {
        let files = sorted_dir_entries(&store.join("$G/streams/orders/msgs")).into_iter();
        files
            .map(|name| fs::read(store.join("$G/streams/orders/msgs").join(name)).unwrap())
            .collect::<Vec<_>>()
    };
    let before = blocks(&node.path("jetstream/jetstream"));
    forest_tests::executables::copy_executable(&old, &engine);
    node.start();
    node.wait_for_reason("engine:process", "standalone_store");
    let message = import_refused(&node, &[], "engine_downgrade");
    assert!(
        message.contains(nats::OLDEST_SUPPORTED_VERSION) && message.contains("nothing was changed"),
        "{message}"
    );
    assert!(blocks(&node.path("jetstream/jetstream")) == before, "the refused import modified the store");
    forest_tests::executables::copy_executable(&new, &engine);
    assert_eq!(import_ok(&node, &[])["streams"][0]["messages"], MESSAGE_COUNT);
    assert!(blocks(&original_store_path(&node)) == before, "the import modified the original store");
    node.wait_until_healthy();
    assert_eq!(node.stop(), Some(0));
}
