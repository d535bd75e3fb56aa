//! The store of a standalone server becomes part of a forest: whole, whatever is killed, or not at all.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use async_nats::jetstream::{Context, consumer, object_store, stream};
use forest_agent::testing::child::Command;
use forest_tests::client::{Client, existing, make};
use forest_tests::nats;
use forest_tests::node::{Node, node};
use forest_tests::running::Running;
use forest_tests::wait::{moment, until, until_value};
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::common::chaos::rounds;
use crate::common::cluster::Forest;
use crate::common::schema::check as check_schema;
use crate::common::store_import::{
    SMALL, Standalone, WHOLE, config, contents, done, durable, fill, kept, names, node_with_store_of,
    old_node, refused, take_over, usable, whole,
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
fn what_cannot_be_carried_over_is_named_and_nothing_is_changed() {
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
    assert_eq!(take_over(&old, &[]).1["error"]["reason"], "no_agent", "nobody would run the engine");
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
    assert_eq!(names(&old.path("jetstream")), ["jetstream"], "nothing was changed");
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
fn a_stream_that_the_forest_has_already_is_nobodys_to_replace() {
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
    until_value("health tells of it", || old.check("nats:jetstream"), says);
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
#[ignore = "needs root and system packages: make test-system"]
fn a_consumer_that_is_not_where_it_was_is_restored_with_its_stream_unless_that_was_written_to() {
    let server = nats::server();
    let mut forest = Forest::grown(&server, 1);
    let theirs = Client::connect(&forest.clients());
    // In the way of one stream, so that the command ends before all is done.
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
    until_value("it is restored once more", || theirs.run(contents), |now| now["orders"] == before["orders"]);
    // What somebody has written to is theirs by now, and so is what they did to its consumers.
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

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn an_engine_older_than_the_store_is_refused_and_the_old_store_is_kept_as_it_was() {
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
    assert!(blocks(&node.path("jetstream/jetstream")) == before, "the store is as it was");
    forest_tests::programs::copy(&new, &engine);
    assert_eq!(done(&node, &[])["streams"][0]["messages"], MESSAGES);
    assert!(blocks(&kept(&node)) == before, "a copy was read");
    node.until_pass();
    assert_eq!(node.stop(), Some(0));
}
