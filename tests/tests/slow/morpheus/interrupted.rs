//! Shrinks and upgrades that fail or are killed, and then resume.

use std::path::Path;
use std::time::Duration;

use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient};
use forest_tests::nats;
use forest_tests::process::signal;
use forest_tests::wait::{sleep_before_fault, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use crate::common::chaos::run_rounds;
use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};

use crate::common::streams::{assert_none_lost, create_orders_stream};

#[test]
#[ignore = "slow: make test-slow"]
fn return_from_a_killed_upgrade_restores_the_dead_node_and_touches_no_running_one() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let before = cli.engine_pids();
    let mut upgrade = cli.start(&["upgrade", "grove", "--engine-binary", &cli.write_broken_engine()]);
    let dead = wait_until("an engine has stopped", || {
        before.iter().position(|pid| !Path::new(&format!("/proc/{pid}")).exists())
    });
    assert!(!upgrade.kill().success());

    let result = cli.run_ok(&["upgrade", "grove", "--engine-binary", cli.engine.to_str().unwrap()]);

    assert_eq!(result["nodes"][0]["node_id"], format!("grove-node-{}", dead + 1), "{result:#}");
    assert_eq!(cli.engine_pids().iter().filter(|pid| before.contains(pid)).count(), 2);
    cli.wait_until_healthy("grove", 3);
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(cli.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn shrink_completes_without_data_loss_after_repeated_kills() {
    run_rounds("shrink with random kills", (3, 30), |seed, _| {
        let mut random = StdRng::seed_from_u64(seed);
        let cli = LocalForestCliFixture::new();
        cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
        cli.wait_for_members("grove");
        let clients = cli.addresses("grove", 4222);
        let client = BlockingJetStreamTestClient::connect(&clients);
        create_orders_stream(&client);
        let publisher = BackgroundPublisher::start(clients, "orders.new");
        let leaving_node = format!("grove-node-{}", random.random_range(1..4));
        let mut history = vec![format!("{leaving_node} leaves")];
        for _ in 0..random.random_range(1..4) {
            let mut command = cli.start(&["shrink", "grove", &leaving_node]);
            let wait = Duration::from_millis(random.random_range(0..6000));
            sleep_before_fault(wait);
            let _ = command.kill();
            history.push(format!("killed after {} ms", wait.as_millis()));
        }
        let (code, result) = cli.run(&["shrink", "grove", &leaving_node]);
        // The last killed run may already have finished.
        assert!(code == Some(0) || result["error"]["reason"] == "node_unknown", "{result:#}");
        cli.wait_until_healthy("grove", 2);
        let published = publisher.stop();
        assert_none_lost(&client, &published.acknowledged);
        cli.run_ok(&["teardown", "grove"]);
        assert_eq!(cli.processes(), []);
        let count = published.acknowledged.len();
        let gap = published.longest_gap;
        format!("{}; {count} acknowledged, none lost, longest gap {gap:.1?}", history.join(", "))
    });
}

/// Each round kills the upgrade command three times and one node's server once. A rerun must then complete the upgrade.
#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_completes_without_data_loss_after_repeated_kills() {
    let new = &nats::server();
    let old = &nats::oldest_supported();
    run_rounds("upgrade with random kills", (3, 30), |seed, _| {
        let mut random = StdRng::seed_from_u64(seed);
        let mut cli = LocalForestCliFixture::new();
        cli.engine.clone_from(old);
        cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
        cli.wait_for_members("grove");
        let clients = cli.addresses("grove", 4222);
        let client = BlockingJetStreamTestClient::connect(&clients);
        create_orders_stream(&client);
        let publisher = BackgroundPublisher::start(clients, "orders.new");
        let upgrade = ["upgrade", "grove", "--engine-binary", new.to_str().unwrap(), "--timeout", "120"];
        let mut history = Vec::new();
        for kill in 0..3 {
            let mut command = cli.start(&upgrade);
            let wait = Duration::from_millis(random.random_range(0..6000));
            sleep_before_fault(wait);
            let _ = command.kill();
            history.push(format!("after {} ms", wait.as_millis()));
            if kill == 1 {
                let node = format!("/grove-node-{}/", random.random_range(1..4));
                let server =
                    |(_, line): &&(u32, String)| line.contains(&node) && line.contains("nats-server.conf");
                if let Some((pid, _)) = cli.processes().iter().find(server) {
                    signal(*pid, Signal::KILL);
                    history.push(format!("with the server of {node}"));
                }
            }
        }
        // A node whose server was killed may have to come back first.
        wait_until("the upgrade succeeds", || (cli.run(&upgrade).0 == Some(0)).then_some(()));
        assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
        let versions = cli.engine_versions("grove");
        assert!(versions.iter().all(|version| version == nats::NEWEST_VERSION), "{versions:?}");
        let published = publisher.stop();
        assert_none_lost(&client, &published.acknowledged);
        cli.run_ok(&["teardown", "grove"]);
        assert_eq!(cli.processes(), []);
        let count = published.acknowledged.len();
        let gap = published.longest_gap;
        format!("killed {}; {count} acknowledged, none lost, longest gap {gap:.1?}", history.join(", "))
    });
}
