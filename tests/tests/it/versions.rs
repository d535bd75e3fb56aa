//! Servers of several versions on one store: an older one is never let at what a newer one wrote.

use std::fs;
use std::path::{Path, PathBuf};

use async_nats::jetstream::stream;
use forest_tests::client::{Client, existing, make, put};
use forest_tests::node::{Node, node};
use forest_tests::wait::until;
use forest_tests::{nats, process, programs};
use rustix::process::Signal;
use serde_json::Value;

pub(crate) const MESSAGES: u64 = 400;

/// The newest server, and the oldest.
pub(crate) fn newest_and_oldest() -> (PathBuf, PathBuf) {
    let servers = nats::servers();
    let [new, old] = &servers[..] else { panic!("two versions are needed: run make tools") };
    (new.clone(), old.clone())
}

/// A stream as servers before 2.10 cannot read it, and messages in it.
pub(crate) fn compressed(client: &Client, replicas: usize) {
    client.run(|js| async move {
        let config = stream::Config {
            name: "orders".to_owned(),
            subjects: vec!["orders.>".to_owned()],
            num_replicas: replicas,
            compression: Some(stream::Compression::S2),
            ..stream::Config::default()
        };
        make(&js, config).await;
        for number in 0..MESSAGES {
            let text = format!("{number} {}", "the same again and again ".repeat(20));
            put(&js, "orders.new", &text).await;
        }
    });
}

pub(crate) fn messages(client: &Client) -> u64 {
    client.run(|js| async move { existing(&js, "orders").await.cached_info().state.messages })
}

fn told(grove: &Node, args: &[&str]) -> (Option<i32>, Value) {
    let output = grove.run(args);
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

fn names_both(text: &Value) {
    let text = text.as_str().unwrap();
    assert!(text.contains("2.15.1") && text.contains("2.9.10"), "{text}");
}

/// A node whose engine is a file of its own, with messages in its store.
fn planted(new: &Path) -> (Node, PathBuf, Client) {
    let dir = tempfile::tempdir().unwrap().keep();
    let engine = dir.join("nats-server");
    programs::copy(new, &engine);
    let grove = node("grove-node-1", &engine).start();
    grove.until_pass();
    let client = Client::connect(&[grove.client_address()]);
    compressed(&client, 1);
    (grove, engine, client)
}

#[test]
fn an_older_server_in_the_engines_place_is_not_started_and_all_heals_when_the_newer_is_back() {
    let (new, old) = newest_and_oldest();
    let (mut grove, engine, client) = planted(&new);
    until("the entry tells who wrote the store", || {
        fs::read_to_string(&grove.registry).unwrap().contains("\"engine_version\": \"2.15.1\"").then_some(())
    });
    programs::copy(&old, &engine);
    // The engine goes on, and whoever wants it restarted hears what would become of it.
    let check = grove.until_reason("engine:process", "engine_downgrade");
    assert_eq!(check["status"], "warn");
    names_both(&check["output"]);
    let (code, refused) = told(&grove, &["restart", "--json"]);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &"engine_downgrade".into()), "{refused:#}");
    names_both(&refused["error"]["message"]);
    let (code, seen) = told(&grove, &["check", "--json"]);
    assert!(code == Some(1) && seen.to_string().contains("engine_downgrade"), "{seen:#}");
    let pid = grove.engine_pid();
    process::signal(pid, Signal::KILL);
    let check = until("it is not started again", || {
        let check = grove.check("engine:process");
        (check["status"] == "fail" && check["reason"] == "engine_downgrade").then_some(check)
    });
    names_both(&check["output"]);
    // A restarted agent refuses it too, even if the version file is lost.
    assert_eq!(grove.stop(), Some(0));
    fs::remove_file(grove.path("state/engine-version.json")).unwrap();
    grove.start();
    until("it is not started by the next agent", || {
        let check = grove.check("engine:process");
        (check["status"] == "fail" && check["reason"] == "engine_downgrade").then_some(())
    });
    programs::copy(&new, &engine);
    grove.until_pass();
    assert_eq!(messages(&client), MESSAGES);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
    fs::remove_dir_all(engine.parent().unwrap()).unwrap();
}

#[test]
fn a_witness_too_old_to_found_a_group_with_the_engine_is_named_before_anything_is_founded() {
    let (new, old) = newest_and_oldest();
    let witness = tempfile::tempdir().unwrap();
    let witness = witness.path().join("witness");
    programs::copy(&old, &witness);
    let config = format!("witness: {{ binary: {} }}", witness.display());
    let mut grove = node("grove-node-1", &new).config(&config).start();
    let check = grove.until_reason("engine:process", "engine_versions_apart");
    names_both(&check["output"]);
    programs::copy(&new, &witness);
    grove.until_pass();
    assert_eq!(grove.stop(), Some(0));
}
