//! Imports of a large store, and imports that are killed.

use std::collections::HashMap;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use forest_tests::client::{Client, existing, make};
use forest_tests::nats;
use forest_tests::node::node;
use forest_tests::wait::{moment, until_value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::common::chaos::rounds;
use crate::common::cluster::Forest;
use crate::common::store_import::{
    SMALL, Standalone, WHOLE, config, contents, done, durable, fill, kept, names, old_node, refused, usable,
    whole,
};

#[test]
#[ignore = "slow: make test-full"]
fn store_of_100_mb_is_imported_and_another_node_can_join() {
    let server = nats::server();
    let mut forest = Forest::new(&server);
    let (mut old, before) = old_node(&forest, WHOLE);
    let files = names(&old.path("jetstream/jetstream/$G/streams"));
    old.start();
    old.until_reason("engine:process", "standalone_store");
    let told = done(&old, &[]);
    assert_eq!((&told["status"], told["left_behind"].as_array().unwrap().len()), (&"taken_over".into(), 0));
    assert!(told["outage_seconds"].as_f64().unwrap() > 0.0, "{told:#}");
    let sizes: HashMap<&str, u64> = told["streams"]
        .as_array()
        .unwrap()
        .iter()
        .map(|stream| (stream["name"].as_str().unwrap(), stream["bytes"].as_u64().unwrap()))
        .collect();
    assert!(sizes.values().sum::<u64>() > 100_000_000, "{sizes:?}");
    whole(&old, &before, WHOLE);
    old.until_pass();
    assert_eq!(told["kept_at"], kept(&old).to_str().unwrap());
    assert_eq!(names(&kept(&old).join("$G/streams")), files, "the original store should be kept");
    assert!(!old.path("jetstream/take-over").exists(), "the snapshots should be deleted");
    assert_eq!(done(&old, &[]), told, "repeating the import should print the same result");
    forest.nodes.push(old);
    forest.plant();
    forest.until_well();
    assert_eq!(done(&forest.nodes[1], &[])["status"], "nothing_to_do");
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn import_resumes_when_rerun_after_random_kills() {
    rounds("store import with random kills", (3, 30), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let forest = Forest::new(server);
        let (mut old, before) = old_node(&forest, SMALL);
        old.start();
        old.until_reason("engine:process", "standalone_store");
        let mut told = Vec::new();
        for _ in 0..random.random_range(1..5) {
            // The export takes a fraction of a second, whereas the bootstrap takes seconds.
            let within = if random.random() { 700 } else { 12_000 };
            let wait = Duration::from_millis(random.random_range(0..within));
            let mut command = old.command(&["take-over"]);
            let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            moment(wait);
            child.kill().unwrap();
            let output = child.wait_with_output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert_ne!(output.status.code(), Some(1), "the import failed before it was killed: {said}");
            let ended = output.status;
            let journal = fs::read(old.path("state/take-over.json")).unwrap_or_default();
            let journal: Value = serde_json::from_slice(&journal).unwrap_or_default();
            told.push(format!("killed after {} ms, {} ({ended})", wait.as_millis(), journal["stage"]));
        }
        done(&old, &[]);
        whole(&old, &before, SMALL);
        assert!(kept(&old).join("$G/streams/orders").is_dir());
        old.until_pass();
        assert_eq!(old.stop(), Some(0));
        told.join(", ")
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn import_does_not_replace_a_stream_that_exists_in_the_forest() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 1);
    let theirs = Client::connect(&forest.clients());
    theirs.run(|js| async move {
        make(&js, config("orders")).await;
        js.publish("orders.theirs", "theirs".into()).await.unwrap().await.unwrap();
    });
    let mut old = node("grove-node-2", &server).registry(forest.registry()).prepare();
    let running = Standalone::start(&old, &server, "");
    let client = Client::connect(&[old.client_address()]);
    client.run(|js| fill(js, SMALL));
    drop(client);
    running.stop();
    old.start();
    old.until_reason("engine:process", "standalone_store");
    let message = refused(&old, &[], "take_over_conflict");
    assert!(message.contains("orders (its last message has the number 1)"), "{message}");
    let says = |check: &Value| {
        check["reason"] == "taking_over"
            && check["output"].as_str().is_some_and(|output| output.contains("4 of 5 streams are restored"))
    };
    until_value("/health reports the import's progress", || old.check("nats:jetstream"), says);
    let told = done(&old, &["--leave-behind", "orders"]);
    assert_eq!(told["left_behind"], Value::from(vec!["orders"]));
    theirs.run(|js| async move {
        let mut orders = js.get_stream("orders").await.unwrap();
        assert_eq!(orders.info().await.unwrap().state.messages, 1);
        assert_eq!(orders.get_raw_message(1).await.unwrap().payload, "theirs");
        usable(js, SMALL).await;
    });
    forest.nodes.push(old);
    forest.until_well();
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn import_restores_a_stream_with_a_reset_consumer_unless_it_has_new_messages() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 1);
    let theirs = Client::connect(&forest.clients());
    // Create a conflict for one stream, so that the import stops before it completes.
    theirs.run(|js| async move {
        make(&js, config("empty")).await;
        js.publish("empty.theirs", "theirs".into()).await.unwrap().await.unwrap();
    });
    let mut old = node("grove-node-2", &server).registry(forest.registry()).prepare();
    let running = Standalone::start(&old, &server, "");
    let client = Client::connect(&[old.client_address()]);
    client.run(|js| fill(js, SMALL));
    let before = client.run(contents);
    drop(client);
    running.stop();
    old.start();
    old.until_reason("engine:process", "standalone_store");
    refused(&old, &[], "take_over_conflict");
    let begin_again = || {
        theirs.run(|js| async move {
            let orders = existing(&js, "orders").await;
            orders.delete_consumer("mail").await.unwrap();
            orders.create_consumer(durable("mail")).await.unwrap();
        });
    };
    begin_again();
    refused(&old, &[], "take_over_conflict");
    // Consumers are restored shortly after their stream.
    until_value("the stream is restored again", || theirs.run(contents), |now| now["orders"] == before["orders"]);
    // Once a client has written to the stream, the import leaves the stream and its consumers alone.
    begin_again();
    theirs.run(|js| async move { js.publish("orders.0", "new".into()).await.unwrap().await.unwrap() });
    let told = done(&old, &["--leave-behind", "empty"]);
    assert_eq!(told["left_behind"], Value::from(vec!["empty"]));
    let now = theirs.run(contents);
    assert!(now["orders"][0].starts_with("401 messages"), "{now:#?}");
    assert!(now["orders"][1].starts_with("mail: 0 0 401 pending"), "{now:#?}");
    forest.nodes.push(old);
    forest.until_well();
    forest.stop();
}
