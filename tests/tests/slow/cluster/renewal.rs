//! Certificate renewal with a one-minute lifetime, and with a clock that is off by 23 hours. No route may be closed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, make};
use forest_tests::node::{Node, node};
use forest_tests::stored::numbers;
use forest_tests::wait::{rounds, until, until_value};
use forest_tests::{http, nats, process};
use rustix::process::Signal;

use crate::common::cluster::Forest;

/// Acknowledgement timeout, generous enough for any machine. Disconnections are detected by comparing routes instead.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns all route connections as `(node id, route id)` pairs.
fn routes(forest: &Forest) -> BTreeSet<(String, u64)> {
    let of = |node: &Node| {
        let told = http::get((node.ip, 8222).into(), "/routez").unwrap().json();
        let rids = told["routes"].as_array().unwrap().iter().map(|route| route["rid"].as_u64().unwrap());
        rids.map(|rid| (node.id.clone(), rid)).collect::<Vec<_>>()
    };
    forest.nodes.iter().flat_map(of).collect()
}

fn certificate(node: &Node) -> String {
    node.health()["certificate"]["fingerprint"].as_str().unwrap_or_default().to_owned()
}

/// Waits for one renewal per node, or for ten if `FOREST_CHAOS=long` is set.
#[test]
#[ignore = "slow: make test-full"]
fn short_lived_certificates_are_renewed_under_load_without_closing_routes() {
    let server = nats::server();
    let mut forest = Forest::new(&server);
    for n in 1..=3 {
        let node = node(&format!("grove-node-{n}"), &server).registry(forest.registry());
        forest.nodes.push(node.config("certificate_lifetime: 1m").start());
    }
    forest.until_well();
    Client::connect(&forest.clients()).run(|js| async move {
        let (name, subjects) = ("all".to_owned(), vec!["all".to_owned()]);
        make(&js, stream::Config { name, subjects, num_replicas: 3, ..stream::Config::default() }).await;
    });
    let publisher = Publisher::patient(forest.clients(), "all", PATIENCE);
    let stood = routes(&forest);
    for _ in 0..rounds(1, 10) {
        for (node, before) in forest.nodes.iter().map(|node| (node, certificate(node))).collect::<Vec<_>>() {
            until_value("the node's certificate is renewed", || certificate(node), |now| *now != before);
        }
    }
    // Each pair of servers has several routes, and some may have been opened after the first snapshot.
    assert!(routes(&forest).is_superset(&stood), "{}: a route was closed", server.display());
    let published = publisher.stop();
    let kept = Client::connect(&forest.clients()).run(|js| async move { numbers(&js, "all").await });
    assert_eq!(published.sent, published.acknowledged.len());
    assert!(published.acknowledged.iter().all(|number| kept.contains(number)), "an acknowledged message was lost");
    // A restarted server presents its latest certificate and is accepted.
    process::signal(forest.nodes[1].engine_pid(), Signal::KILL);
    forest.until_well();
    forest.stop();
}

/// Returns the path of libfaketime.
fn faketime() -> PathBuf {
    let places = fs::read_dir("/usr/lib").unwrap().flatten();
    let found = places.map(|place| place.path().join("faketime/libfaketime.so.1")).find(|file| file.exists());
    found.expect("libfaketime should be installed; run make test-system")
}

/// Starts a node whose agent reads its clock offset from the file `clock`.
fn dreamer(forest: &Forest, clock: &Path) -> Node {
    let node = node("grove-node-2", &forest.server).registry(forest.registry());
    let node = node.env("LD_PRELOAD", faketime().to_str().unwrap());
    let node = node.env("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()).env("FAKETIME_NO_CACHE", "1");
    node.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1").start()
}

#[test]
#[ignore = "slow: make test-full"]
fn node_keeps_its_routes_when_the_agent_clock_is_off_by_23_hours() {
    let mut forest = Forest::new(&nats::server());
    let clock = forest.share.path().join("clock");
    fs::write(&clock, "+23h").unwrap();
    forest.plant();
    let second = dreamer(&forest, &clock);
    forest.nodes.push(second);
    forest.plant();
    forest.until_well();
    let hours = |node: &Node| {
        let time: jiff::Timestamp = node.check("nats:server")["time"].as_str().unwrap().parse().unwrap();
        time.duration_since(jiff::Timestamp::now()).as_hours()
    };
    for (told, off) in [("-23h", -23..=-22), ("+23h", 22..=23), ("+0", 0..=0)] {
        let before = routes(&forest);
        fs::write(&clock, told).unwrap();
        until("the agent uses the shifted clock", || off.contains(&hours(&forest.nodes[1])).then_some(()));
        forest.until_well();
        assert!(routes(&forest).is_superset(&before), "{told}: a route was closed");
        process::signal(forest.nodes[1].engine_pid(), Signal::KILL);
        forest.until_well();
    }
    forest.stop();
}
