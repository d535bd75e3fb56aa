//! Forests side by side, interrupted commands and prompts at a terminal.

use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, make};
use forest_tests::process::signal;
use forest_tests::terminal::Terminal;
use forest_tests::wait::{random_moment, until};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::laptop::{Laptop, names};

#[test]
#[ignore = "slow: make test-full"]
fn two_local_forests_run_independently() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    for node in laptop.done(&["status", "grove"])["nodes"].as_array().unwrap() {
        let group = &node["health"]["checks"]["nats:jetstream"][0]["observedValue"];
        assert_eq!(*group, 3, "the meta group should have three members after plant: {node:#}");
    }
    assert_eq!(laptop.done(&["status"])["forest_id"], "grove", "the only forest should be the default");
    laptop.done(&["plant", "local", "medium", "--name", "wood"]);
    assert_eq!(laptop.run(&["status"]).0, Some(2), "with two forests, status should require a name");
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    assert_eq!(laptop.members("wood"), names("wood", 1..=3));
    let (code, refused) = laptop.run(&["plant", "local", "small", "--name", "grove"]);
    assert_eq!(code, Some(1), "{refused:#}");
    let (code, _) = laptop.run(&["status", "grave"]);
    assert_eq!(code, Some(3));
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.members("wood"), names("wood", 1..=3), "teardown should not affect the other forest");
    laptop.done(&["teardown", "wood"]);
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn plant_grow_repair_and_teardown_complete_when_rerun_after_a_kill() {
    let laptop = Laptop::new();
    laptop.interrupted(&["plant", "local", "medium", "--name", "grove"], Duration::from_millis(1200));
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    // Kill the command before any node can have joined.
    laptop.interrupted(&["grow", "grove", "--nodes", "2"], Duration::from_millis(300));
    let grown = names("grove", 1..=5);
    assert_eq!(laptop.members("grove"), grown);
    laptop.interrupted(&["grow", "grove", "--repair"], Duration::from_secs(1));
    assert_eq!(laptop.members("grove"), grown);
    let mut child = laptop.start(&["teardown", "grove"]);
    random_moment(Duration::from_secs(2));
    let _ = child.kill();
    // The forest is unknown if the first run finished before it was killed.
    let (code, value) = laptop.run(&["teardown", "grove"]);
    assert!(matches!(code, Some(0 | 3)), "{value:#}");
    assert_eq!(laptop.processes(), []);
    assert_eq!(laptop.done(&["list"])["forests"], Value::Array(Vec::new()));
}

#[test]
#[ignore = "slow: make test-full"]
fn grow_and_teardown_ask_for_confirmation_on_a_terminal() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    let ip = laptop.done(&["status", "grove"])["nodes"][0]["ip"].as_str().unwrap().to_owned();
    let at = vec![format!("{ip}:4222").parse().unwrap()];
    Client::connect(&at).run(|js| async move {
        let (name, subjects) = ("orders".to_owned(), vec!["orders.>".to_owned()]);
        make(&js, stream::Config { name, subjects, ..stream::Config::default() }).await;
    });
    let publisher = Publisher::start(at, "orders.new");
    for (answer, nodes) in [("n", 1), ("y", 2)] {
        until("grow reports high CPU load", || {
            let load = laptop.done(&["grow", "grove", "--threshold", "0"]);
            (load["cpu_high"] == true).then_some(())
        });
        // Retry, because there is no prompt if the server was idle during the second that it sampled.
        let words = ["grow", "grove", "--threshold", "0", "--timeout", "5m"];
        let mut grow = until("grow prompts for confirmation", || {
            let mut grow = Terminal::start(&mut laptop.plain(&words));
            grow.asks("add a node to grove? [y/N] ").then_some(grow)
        });
        grow.types(answer);
        let (status, screen) = grow.ended();
        assert_eq!(status.code(), Some(0), "{screen}");
        laptop.well("grove", nodes);
    }
    let _ = publisher.stop();

    for (answer, code) in [("wood", 2), ("grove", 0)] {
        let mut teardown = Terminal::start(&mut laptop.plain(&["teardown", "grove"]));
        teardown.shows("type grove to go on: ");
        teardown.types(answer);
        let (status, screen) = teardown.ended();
        assert_eq!(status.code(), Some(code), "{screen}");
        assert_eq!(screen.contains("not confirmed: nothing was done"), code == 2, "{screen}");
    }
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn repair_restarts_a_forest_after_all_processes_are_killed() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    for (pid, _) in laptop.processes() {
        signal(pid, Signal::KILL);
    }
    until("all processes of the forest have exited", || laptop.processes().is_empty().then_some(()));
    let (code, status) = laptop.run(&["status", "grove"]);
    assert_eq!(code, Some(4), "{status:#}");
    laptop.done(&["grow", "grove", "--repair"]);
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
    // Teardown also deletes the credentials, so that the name can be reused.
    assert!(!laptop.state.path().join("morpheus/local/secrets").exists());
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    laptop.done(&["teardown", "grove"]);
}
