//! Imports of a large store, and imports that are killed.

use std::collections::HashMap;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry};
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::wait::sleep_before_fault;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::common::backup::{add_message, stored_message_count};
use crate::common::chaos::run_rounds;
use crate::common::cluster::TestForest;
use crate::common::store_import::{
    LARGE_STORE, SMALL_STORE, StandaloneNatsServer, assert_store_intact, assert_store_usable,
    default_stream_config, fill_store, import_ok, import_refused, node_with_standalone_store,
    original_store_path, sorted_dir_entries,
};

#[test]
#[ignore = "slow: make test-slow"]
fn standalone_jetstream_store_of_100_mb_is_imported_and_another_node_can_join() {
    let server = nats::server();
    let mut forest = TestForest::new(&server);
    let (mut old, before) = node_with_standalone_store(&forest, LARGE_STORE);
    let files = sorted_dir_entries(&old.path("jetstream/jetstream/$G/streams"));
    old.start();
    old.wait_for_reason("engine:process", "standalone_store");
    let result = import_ok(&old, &[]);
    assert_eq!((&result["status"], result["left_behind"].as_array().unwrap().len()), (&"imported".into(), 0));
    assert!(result["outage_seconds"].as_f64().unwrap() > 0.0, "{result:#}");
    let sizes: HashMap<&str, u64> = result["streams"]
        .as_array()
        .unwrap()
        .iter()
        .map(|stream| (stream["name"].as_str().unwrap(), stream["bytes"].as_u64().unwrap()))
        .collect();
    assert!(sizes.values().sum::<u64>() > 100_000_000, "{sizes:?}");
    assert_store_intact(&old, &before, LARGE_STORE);
    old.wait_until_healthy();
    assert_eq!(result["old_store_path"], original_store_path(&old).to_str().unwrap());
    assert_eq!(
        sorted_dir_entries(&original_store_path(&old).join("$G/streams")),
        files,
        "the original store should be kept"
    );
    assert!(!old.path("jetstream/store-import").exists(), "the snapshots should be deleted");
    assert_eq!(import_ok(&old, &[]), result, "repeating the import should print the same result");
    forest.nodes.push(old);
    forest.start_node();
    forest.wait_until_healthy();
    assert_eq!(import_ok(&forest.nodes[1], &[])["status"], "nothing_to_do");
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn jetstream_store_import_resumes_when_rerun_after_random_kills() {
    run_rounds("store import with random kills", (3, 30), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let forest = TestForest::new(server);
        let (mut old, before) = node_with_standalone_store(&forest, SMALL_STORE);
        old.start();
        old.wait_for_reason("engine:process", "standalone_store");
        let mut history = Vec::new();
        for _ in 0..random.random_range(1..5) {
            // The export takes a fraction of a second, whereas the bootstrap takes seconds.
            let max_delay_ms = if random.random() { 700 } else { 12_000 };
            let wait = Duration::from_millis(random.random_range(0..max_delay_ms));
            let mut command = old.command(&["import-store"]);
            let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            sleep_before_fault(wait);
            child.kill().unwrap();
            let output = child.wait_with_output().unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_ne!(output.status.code(), Some(1), "the import failed before it was killed: {stderr}");
            let status = output.status;
            let is_moved = original_store_path(&old).exists();
            history.push(format!("killed after {} ms, store moved: {is_moved} ({status})", wait.as_millis()));
        }
        import_ok(&old, &[]);
        assert_store_intact(&old, &before, SMALL_STORE);
        assert!(original_store_path(&old).join("$G/streams/orders").is_dir());
        old.wait_until_healthy();
        assert_eq!(old.stop(), Some(0));
        history.join(", ")
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn jetstream_store_import_does_not_replace_a_stream_that_exists_in_the_cluster() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 1);
    let forest_client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    forest_client.run(|js| async move {
        create_stream_with_retry(&js, default_stream_config("orders")).await;
        js.publish("orders.existing", "existing".into()).await.unwrap().await.unwrap();
    });
    let mut old = node_builder("grove-node-2", &server).registry(forest.registry()).prepare();
    let running = StandaloneNatsServer::start(&old, &server, "");
    let client = BlockingJetStreamTestClient::connect(&[old.client_address()]);
    client.run(|js| fill_store(js, SMALL_STORE));
    drop(client);
    running.stop();
    old.start();
    old.wait_for_reason("engine:process", "standalone_store");
    let message = import_refused(&old, &[], "store_import_conflict");
    assert!(
        message.contains("stream orders already exists") && !message.contains("--overwrite"),
        "{message}"
    );
    old.wait_for_reason("nats:jetstream", "store_importing");
    let result = import_ok(&old, &["--leave-behind", "orders"]);
    assert_eq!(result["left_behind"], Value::from(vec!["orders"]));
    forest_client.run(|js| async move {
        let mut orders = js.get_stream("orders").await.unwrap();
        assert_eq!(orders.info().await.unwrap().state.messages, 1);
        assert_eq!(orders.get_raw_message(1).await.unwrap().payload, "existing");
        assert_store_usable(js, SMALL_STORE).await;
    });
    forest.nodes.push(old);
    forest.wait_until_healthy();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn resumed_store_import_keeps_what_clients_have_written_to_a_finished_stream() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 1);
    let client = BlockingJetStreamTestClient::connect(&forest.client_addresses());
    add_message(&client, "origin", 1, "of the forest");
    let mut old = node_builder("grove-node-2", &server).registry(forest.registry()).prepare();
    let running = StandaloneNatsServer::start(&old, &server, "");
    let old_client = BlockingJetStreamTestClient::connect(&[old.client_address()]);
    for stream in ["first", "last", "origin"] {
        add_message(&old_client, stream, 1, "old");
    }
    old_client.run(async |js| {
        let mirror = Some(stream::Source { name: "origin".to_owned(), ..Default::default() });
        create_stream_with_retry(
            &js,
            stream::Config { name: "reader".to_owned(), mirror, ..Default::default() },
        )
        .await;
    });
    drop(old_client);
    running.stop();
    old.start();
    old.wait_for_reason("engine:process", "standalone_store");
    // The conflict stops the import before its restore, and a missing snapshot then stops it after the first stream.
    let message = import_refused(&old, &["--leave-behind", "origin"], "store_import_conflict");
    assert!(message.contains("stream reader would miss messages"), "{message}");
    let snapshot = old.path("jetstream/store-import/1.snapshot");
    fs::rename(&snapshot, old.path("hidden")).unwrap();
    import_refused(&old, &["--leave-behind", "reader"], "store_import_failed");
    fs::rename(old.path("hidden"), &snapshot).unwrap();
    client.run(async |js| {
        let subject = get_stream_with_retry(&js, "first").await.get_raw_message(1).await.unwrap().subject;
        js.publish(subject, "new".into()).await.unwrap().await.unwrap();
    });

    let result = import_ok(&old, &[]);

    assert_eq!(result["left_behind"], Value::from(vec!["origin", "reader"]));
    assert_eq!(["first", "last"].map(|stream| stored_message_count(&client, stream)), [2, 1]);
    // An application can declare its stream again, which a leftover mark would prevent.
    add_message(&client, "last", 1, "new");
    forest.nodes.push(old);
    forest.wait_until_healthy();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-slow"]
fn store_import_does_not_restore_a_stream_whose_subjects_the_forest_already_stores() {
    let server = nats::server();
    let mut forest = TestForest::with_healthy_nodes(&server, 1);
    BlockingJetStreamTestClient::connect(&forest.client_addresses()).run(|js| async move {
        let mut config = default_stream_config("sales");
        config.subjects = vec!["orders.*".to_owned()];
        create_stream_with_retry(&js, config).await;
    });
    let mut old = node_builder("grove-node-2", &server).registry(forest.registry()).prepare();
    let running = StandaloneNatsServer::start(&old, &server, "");
    BlockingJetStreamTestClient::connect(&[old.client_address()]).run(|js| async move {
        create_stream_with_retry(&js, default_stream_config("orders")).await;
    });
    running.stop();
    old.start();
    old.wait_for_reason("engine:process", "standalone_store");

    let message = import_refused(&old, &[], "store_import_conflict");

    assert!(message.contains("orders has subjects that overlap with those of sales"), "{message}");
    import_ok(&old, &["--leave-behind", "orders"]);
    forest.nodes.push(old);
    forest.wait_until_healthy();
    forest.stop();
}

/// The server syncs each restored message, and aborts a restore if one block of the snapshot takes five seconds.
#[test]
#[ignore = "slow: make test-slow"]
fn store_import_restores_a_stream_of_many_small_messages_with_sync_always() {
    const MESSAGES: u64 = 60_000;
    let server = nats::server();
    let mut forest = TestForest::new(&server);
    let mut old = node_builder("grove-node-1", &server).registry(forest.registry()).prepare();
    let running = StandaloneNatsServer::start(&old, &server, "");
    BlockingJetStreamTestClient::connect(&[old.client_address()]).run(|js| async move {
        let mut config = default_stream_config("ticks");
        config.subjects = vec!["t".to_owned()];
        create_stream_with_retry(&js, config).await;
        for _ in 1..MESSAGES {
            js.client().publish("t", "1".into()).await.unwrap();
        }
        js.publish("t", "1".into()).await.unwrap().await.unwrap();
    });
    running.stop();
    old.start();
    old.wait_for_reason("engine:process", "standalone_store");

    let result = import_ok(&old, &[]);

    assert_eq!(result["streams"][0]["messages"], MESSAGES, "{result:#}");
    forest.nodes.push(old);
    forest.stop();
}
