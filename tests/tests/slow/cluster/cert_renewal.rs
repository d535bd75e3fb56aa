//! Certificate renewal with shifted clocks. No route may be closed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient};
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{fake_clock, http, nats, process};
use rustix::process::Signal;

use crate::common::cluster::TestForest;
use crate::common::streams::{assert_none_lost, create_orders_stream};

/// Publish acknowledgement timeout, generous enough for any machine. Disconnections are detected by comparing routes
/// instead.
const ACK_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns all route connections as `(node id, route id)` pairs.
fn routes(forest: &TestForest) -> BTreeSet<(String, u64)> {
    let routes_of = |node: &Node| {
        let routez = http::get((node.ip, 8222).into(), "/routez").unwrap().json();
        let rids = routez["routes"].as_array().unwrap().iter().map(|route| route["rid"].as_u64().unwrap());
        rids.map(|rid| (node.id.clone(), rid)).collect::<Vec<_>>()
    };
    forest.nodes.iter().flat_map(routes_of).collect()
}

/// Starts a node whose agent reads its clock offset from the file `clock`.
fn node_with_fake_clock(forest: &TestForest, clock: &Path) -> Node {
    let node = node_builder(&format!("grove-node-{}", forest.nodes.len() + 1), &forest.server)
        .registry(forest.registry());
    fake_clock::environment(clock).iter().fold(node, |node, (name, value)| node.env(name, value)).start()
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_keeps_its_routes_when_the_agent_clock_is_off_by_23_hours() {
    let mut forest = TestForest::new(&nats::server());
    let clock = forest.share.path().join("clock");
    fs::write(&clock, "+23h").unwrap();
    forest.start_node();
    let second = node_with_fake_clock(&forest, &clock);
    forest.nodes.push(second);
    forest.start_node();
    forest.wait_until_healthy();
    let hours = |node: &Node| {
        let time: jiff::Timestamp = node.check("nats:server")["time"].as_str().unwrap().parse().unwrap();
        time.duration_since(jiff::Timestamp::now()).as_hours()
    };
    for (offset, expected_hours) in [("-23h", -23..=-22), ("+23h", 22..=23), ("+0", 0..=0)] {
        let before = routes(&forest);
        fs::write(&clock, offset).unwrap();
        wait_until("the agent uses the shifted clock", || {
            expected_hours.contains(&hours(&forest.nodes[1])).then_some(())
        });
        forest.wait_until_healthy();
        assert!(routes(&forest).is_superset(&before), "{offset}: a route was closed");
        let pid = forest.nodes[1].engine_pid();
        process::signal(pid, Signal::KILL);
        forest.wait_until_restarted(&[(1, pid)]);
        forest.wait_until_healthy();
    }
}

/// The agents begin in the past, because the clock of nats-server cannot be shifted.
#[test]
#[ignore = "slow: make test-slow"]
fn certificates_are_renewed_after_61_days_without_an_operator_and_with_the_same_pins() {
    let mut forest = TestForest::new(&nats::server());
    let clock = forest.share.path().join("clock");
    fs::write(&clock, "-61d").unwrap();
    for _ in 0..3 {
        let node = node_with_fake_clock(&forest, &clock);
        forest.nodes.push(node);
    }
    forest.wait_until_healthy();
    let pins_and_document = |node: &Node| {
        ["run/routes.pins.conf", "state/signed-document.json"]
            .map(|file| fs::read_to_string(node.path(file)).unwrap())
    };
    let remaining_days = |node: &Node| {
        let varz = http::get((node.ip, 8222).into(), "/varz").unwrap().json();
        let not_after: jiff::Timestamp =
            varz["cluster"]["tls_cert_not_after"].as_str().unwrap().parse().unwrap();
        not_after.duration_since(jiff::Timestamp::now()).as_hours() / 24
    };
    assert!(forest.nodes.iter().all(|node| remaining_days(node) == 28));
    let before: Vec<_> = forest.nodes.iter().map(pins_and_document).collect();
    let client = BlockingJetStreamTestClient::connect(&[forest.nodes[0].client_address()]);
    create_orders_stream(&client);
    let publisher =
        BackgroundPublisher::start_with_timeout(forest.client_addresses(), "orders.new", ACK_TIMEOUT);
    wait_until("a message is acknowledged", || (publisher.acknowledged_count() > 0).then_some(()));
    let routes_before = routes(&forest);

    fs::write(&clock, "+0").unwrap();

    for (node, before) in forest.nodes.iter().zip(before) {
        wait_for_value("the server has a new certificate", || remaining_days(node), |days| *days == 89);
        assert_eq!(pins_and_document(node), before);
    }
    assert!(routes(&forest).is_superset(&routes_before), "a route was closed");
    let published = publisher.stop();
    assert_eq!(published.sent, published.acknowledged.len());
    // Only a new route uses the new certificates.
    let pid = forest.nodes[1].engine_pid();
    process::signal(pid, Signal::KILL);
    forest.wait_until_restarted(&[(1, pid)]);
    forest.wait_until_healthy();
    assert_none_lost(&client, &published.acknowledged);
}
