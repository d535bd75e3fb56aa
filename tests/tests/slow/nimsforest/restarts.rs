//! NimsForest comes back from every end, and nothing that was acknowledged meanwhile is lost: a nats-server stands in its
//! place and makes its store ready. FOREST_CHAOS=long: twenty times each.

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

/// Ends NimsForest by `end` again and again, while messages come in.
#[track_caller]
fn comes_back(end: impl Fn(&Forest)) {
    each_time(lone(), end);
}

#[track_caller]
fn each_time(mut forest: Forest, end: impl Fn(&Forest)) {
    let feed = Feed::start(&forest.lab, 1);
    for _ in 0..rounds(3, 20) {
        let (lives, count) = (forest.operational(), feed.count());
        until("messages come in", || (feed.count() > count).then_some(()));
        end(&forest);
        until_value("another is operational", || forest.operational(), |now| *now > lives);
        forest.until_well(2);
    }
    let sent = feed.stop();
    forest.nothing_is_lost(1, &sent);
    let events = forest.ask(1, 8223, "/events").to_string();
    assert!(events.contains("observer-"), "what was deleted is told: {events}");
    assert_eq!(forest.nodes[0].stop(), Some(0));
    assert_eq!(forest.nodes[0].processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn killed() {
    comes_back(|forest| process::signal(forest.nodes[0].engine_pid(), Signal::KILL));
}

#[test]
#[ignore = "slow: make test-full"]
fn ended_by_term() {
    comes_back(|forest| process::signal(forest.nodes[0].engine_pid(), Signal::TERM));
}

#[test]
#[ignore = "slow: make test-full"]
fn restarted() {
    comes_back(|forest| {
        let lives = forest.operational();
        let restarted = forest.nodes[0].run(&["restart"]);
        assert!(restarted.status.success(), "{}", String::from_utf8_lossy(&restarted.stderr));
        assert!(forest.operational() > lives, "the command waits for it");
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn upgraded() {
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

/// A store on which NimsForest cannot start any more, made without an agent.
#[test]
#[ignore = "slow: make test-full"]
fn a_store_in_a_crash_loop_is_mended() {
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
    until_value("it is operational", || forest.operational(), |lives| *lives == 1);
    let feed = Feed::start(&forest.lab, 1);
    until("messages came in", || (feed.count() > 20).then_some(()));
    let sent = feed.stop();
    first.kill().unwrap();
    first.wait().unwrap();
    assert_eq!(start().wait().unwrap().code(), Some(1), "it does not start again by itself");
    node.start();
    forest.nodes.push(node);
    let health = forest.nodes[0].until_pass();
    assert_eq!(health["engine"]["kind"], "nimsforest");
    assert_eq!(forest.operational(), 2);
    forest.nothing_is_lost(1, &sent);
    process::signal(forest.nodes[0].engine_pid(), Signal::KILL);
    until_value("it comes back on this store as well", || forest.operational(), |lives| *lives == 3);
    forest.nodes[0].until_pass();
    assert_eq!(forest.nodes[0].stop(), Some(0));
}

/// Beside a server of another minor version NimsForest does not start again: it is started once, and that is said.
#[test]
#[ignore = "slow: make test-full"]
fn without_a_server_of_its_version_it_starts_once_and_says_so() {
    let mut forest = Forest::new(1);
    forest.plant();
    forest.until_well(2);
    // What runs tells its version; from now on only another is there.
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
