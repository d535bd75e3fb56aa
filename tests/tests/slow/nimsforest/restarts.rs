//! NimsForest restarts after every kind of exit without losing an acknowledged message. In between, a standby server
//! prepares its store. `FOREST_CHAOS=long` runs 20 rounds of each test.

use std::cell::Cell;
use std::fs;
use std::process::Command;

use forest_tests::nimsforest::{Feed, Forest};
use forest_tests::wait::{rounds, until, until_value};
use forest_tests::{nats, process};
use rustix::process::Signal;

use super::changes::{plant_by_download, sha256, url};

fn lone() -> Forest {
    let mut forest = Forest::new(1);
    forest.plant();
    forest.until_well(2);
    forest
}

/// Repeatedly stops NimsForest with `stop` under load, and asserts that it restarts without losing messages.
#[track_caller]
fn comes_back(end: impl Fn(&Forest)) {
    each_time(lone(), end);
}

#[track_caller]
fn each_time(mut forest: Forest, end: impl Fn(&Forest)) {
    let feed = Feed::start(&forest.lab, 1);
    for _ in 0..rounds(3, 20) {
        let (lives, count) = (forest.operational(), feed.count());
        until("more messages are acknowledged", || (feed.count() > count).then_some(()));
        end(&forest);
        until_value("a new NimsForest process is operational", || forest.operational(), |now| *now > lives);
        forest.until_well(2);
    }
    let sent = feed.stop();
    forest.nothing_is_lost(1, &sent);
    let events = forest.ask(1, 8223, "/events").to_string();
    assert!(events.contains("observer-"), "the events should name the deleted consumers: {events}");
    assert_eq!(forest.nodes[0].stop(), Some(0));
    assert_eq!(forest.nodes[0].processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn nimsforest_restarts_without_data_loss_after_sigkill() {
    comes_back(|forest| process::signal(forest.nodes[0].engine_pid(), Signal::KILL));
}

#[test]
#[ignore = "slow: make test-full"]
fn nimsforest_restarts_without_data_loss_after_sigterm() {
    comes_back(|forest| process::signal(forest.nodes[0].engine_pid(), Signal::TERM));
}

#[test]
#[ignore = "slow: make test-full"]
fn restart_command_waits_for_nimsforest_and_loses_no_messages() {
    comes_back(|forest| {
        let lives = forest.operational();
        let restarted = forest.nodes[0].run(&["restart"]);
        assert!(restarted.status.success(), "{}", String::from_utf8_lossy(&restarted.stderr));
        assert!(forest.operational() > lives, "the command should wait until NimsForest is operational");
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn upgrade_command_starts_the_new_nimsforest_and_loses_no_messages() {
    let mut forest = Forest::new(1);
    let first = forest.program("first", &[]);
    plant_by_download(&mut forest, &first);
    forest.until_well(2);
    let generation = Cell::new(0);
    each_time(forest, |forest| {
        generation.set(generation.get() + 1);
        let name = format!("forest-{}", generation.get());
        let newer = forest.program(&name, &[("GENERATION", &name)]);
        let args = ["upgrade", "--engine", &url(&newer), "--engine-sha256", &sha256(&newer)];
        let upgraded = forest.nodes[0].run(&args);
        assert!(upgraded.status.success(), "{}", String::from_utf8_lossy(&upgraded.stderr));
        let environment = fs::read_to_string(format!("/proc/{}/environ", forest.nodes[0].engine_pid()));
        assert!(environment.unwrap().contains(&format!("GENERATION={name}\0")));
    });
}

/// The test runs NimsForest without an agent to produce a store on which it can no longer start.
#[test]
#[ignore = "slow: make test-full"]
fn agent_repairs_a_store_on_which_nimsforest_cannot_start() {
    let mut forest = Forest::new(1);
    let mut node = forest.next().prepare();
    let data = node.path("jetstream");
    fs::create_dir_all(&data).unwrap();
    let info = forest.path("node-info.json");
    fs::write(&info, r#"{"forest_id":"grove","node_id":"grove-node-1"}"#).unwrap();
    let start = || {
        let mut command = Command::new(forest.path("forest"));
        command.arg("run").env("NATS_CLUSTER_NODE_INFO", &info).env("JETSTREAM_DIR", &data);
        command.env("NATS_CLUSTER_REGISTRY", forest.path("none"));
        forest.lab.inside(1, || command.spawn().unwrap())
    };
    let mut first = start();
    until_value("NimsForest is operational", || forest.operational(), |lives| *lives == 1);
    let feed = Feed::start(&forest.lab, 1);
    until("messages are acknowledged", || (feed.count() > 20).then_some(()));
    let sent = feed.stop();
    first.kill().unwrap();
    first.wait().unwrap();
    assert_eq!(start().wait().unwrap().code(), Some(1), "NimsForest should fail to restart without the agent");
    node.start();
    forest.nodes.push(node);
    let health = forest.nodes[0].until_pass();
    assert_eq!(health["engine"]["kind"], "nimsforest");
    assert_eq!(forest.operational(), 2);
    forest.nothing_is_lost(1, &sent);
    process::signal(forest.nodes[0].engine_pid(), Signal::KILL);
    until_value("NimsForest restarts on the repaired store", || forest.operational(), |lives| *lives == 3);
    forest.nodes[0].until_pass();
    assert_eq!(forest.nodes[0].stop(), Some(0));
}

/// NimsForest cannot be restarted if the standby server has a different minor version. The agent reports this.
#[test]
#[ignore = "slow: make test-full"]
fn nimsforest_is_not_restarted_without_a_standby_server_of_its_version() {
    let mut forest = Forest::new(1);
    forest.plant();
    forest.until_well(2);
    // The running NimsForest has reported its version. Configure a standby server of a different one.
    let config = forest.nodes[0].path("agent.yaml");
    let text = fs::read_to_string(&config).unwrap();
    let kind = "  kind: nimsforest\n";
    let other = format!("{kind}  server: {{ binary: {} }}\n", nats::server().display());
    fs::write(&config, text.replace(kind, &other)).unwrap();
    let lives = forest.operational();
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    let check = forest.nodes[0].until_reason("engine:process", "nimsforest_no_server");
    let output = check["output"].as_str().unwrap();
    assert!(output.contains("2.12") && output.contains("engine.server.binary"), "{output}");
    assert_eq!(forest.operational(), lives);
    fs::write(&config, text).unwrap();
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    forest.until_well(2);
}
