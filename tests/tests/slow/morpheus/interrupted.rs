//! Shrinks and upgrades that fail or are killed, and then resume.

use std::time::Duration;

use forest_tests::client::{Client, Publisher};
use forest_tests::nats;
use forest_tests::process::signal;
use forest_tests::wait::{moment, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use crate::common::chaos::rounds;
use crate::common::laptop::{Laptop, names};

use crate::common::streams::{none_lost, orders};

#[test]
#[ignore = "slow: make test-full"]
fn resumed_upgrade_restores_the_dead_node_before_touching_running_ones() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    laptop.upgrades_in_vain("grove-node-1", "5");
    // Exclude the short-lived `-t` processes with which the agent repeatedly validates the config for the new binary.
    let serves = |line: &str| line.contains("/grove-node-1/run/nats-server.conf") && !line.contains(" -t ");
    let first = || laptop.processes().into_iter().filter(|(_, line)| serves(line)).collect::<Vec<_>>();
    let before = first();
    assert_eq!(before.len(), 1, "{before:?}");
    for pid in laptop.of_node("grove-node-2") {
        signal(pid, Signal::KILL);
    }
    // The broken binary cannot restore the dead node, so the running server is left alone.
    laptop.upgrades_in_vain("grove-node-2", "2");
    assert_eq!(first(), before);
    let server = laptop.engine.to_str().unwrap();
    let told = laptop.done(&["upgrade", "grove", "--engine", server]);
    assert_eq!(told["nodes"][0]["node_id"], "grove-node-2", "{told:#}");
    laptop.well("grove", 3);
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn shrink_completes_without_data_loss_after_repeated_kills() {
    rounds("shrink with random kills", (3, 30), |seed, _| {
        let mut random = StdRng::seed_from_u64(seed);
        let laptop = Laptop::new();
        laptop.done(&["plant", "local", "medium", "--name", "grove"]);
        laptop.members("grove");
        let clients = laptop.addresses("grove", 4222);
        let client = Client::connect(&clients);
        orders(&client);
        let publisher = Publisher::start(clients, "orders.new");
        let leaver = format!("grove-node-{}", random.random_range(1..4));
        let mut told = vec![format!("{leaver} leaves")];
        for _ in 0..random.random_range(1..4) {
            let mut command = laptop.start(&["shrink", "grove", &leaver]);
            let wait = Duration::from_millis(random.random_range(0..6000));
            moment(wait);
            let _ = command.kill();
            told.push(format!("killed after {} ms", wait.as_millis()));
        }
        let (code, end) = laptop.run(&["shrink", "grove", &leaver]);
        // The last killed run may already have finished.
        assert!(code == Some(0) || end["error"]["reason"] == "node_unknown", "{end:#}");
        laptop.well("grove", 2);
        let published = publisher.stop();
        none_lost(&client, &published.acknowledged);
        laptop.done(&["teardown", "grove"]);
        assert_eq!(laptop.processes(), []);
        let (count, gap) = (published.acknowledged.len(), published.longest_gap);
        format!("{}; {count} acknowledged, none lost, longest gap {gap:.1?}", told.join(", "))
    });
}

/// Each round kills the command three times and one node's server once. A rerun must then complete the upgrade.
#[test]
#[ignore = "slow: make test-full"]
fn upgrade_completes_without_data_loss_after_repeated_kills() {
    let new = &nats::server();
    let old = &nats::oldest_supported();
    rounds("upgrade with random kills", (3, 30), |seed, _| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut laptop = Laptop::new();
        laptop.engine.clone_from(old);
        laptop.done(&["plant", "local", "medium", "--name", "grove"]);
        laptop.members("grove");
        let clients = laptop.addresses("grove", 4222);
        let client = Client::connect(&clients);
        orders(&client);
        let publisher = Publisher::start(clients, "orders.new");
        let upgrade = ["upgrade", "grove", "--engine", new.to_str().unwrap(), "--timeout", "120"];
        let mut told = Vec::new();
        for kill in 0..3 {
            let mut command = laptop.start(&upgrade);
            let wait = Duration::from_millis(random.random_range(0..6000));
            moment(wait);
            let _ = command.kill();
            told.push(format!("after {} ms", wait.as_millis()));
            if kill == 1 {
                let node = format!("/grove-node-{}/", random.random_range(1..4));
                let server =
                    |(_, line): &&(u32, String)| line.contains(&node) && line.contains("nats-server.conf");
                if let Some((pid, _)) = laptop.processes().iter().find(server) {
                    signal(*pid, Signal::KILL);
                    told.push(format!("with the server of {node}"));
                }
            }
        }
        // A node whose server was killed may have to come back first.
        until("the upgrade succeeds", || (laptop.run(&upgrade).0 == Some(0)).then_some(()));
        assert_eq!(laptop.members("grove"), names("grove", 1..=3));
        let versions = laptop.versions("grove");
        assert!(versions.iter().all(|version| version == nats::NEWEST_VERSION), "{versions:?}");
        let published = publisher.stop();
        none_lost(&client, &published.acknowledged);
        laptop.done(&["teardown", "grove"]);
        assert_eq!(laptop.processes(), []);
        let (count, gap) = (published.acknowledged.len(), published.longest_gap);
        format!("killed {}; {count} acknowledged, none lost, longest gap {gap:.1?}", told.join(", "))
    });
}
