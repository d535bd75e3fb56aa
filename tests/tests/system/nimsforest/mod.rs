//! A node whose engine is the fake NimsForest: it is supervised like nats-server, and its failures are reported.

mod clients;
mod forest;
mod view;

use std::fs;
use std::path::Path;

use forest_tests::lab::Lab;
use forest_tests::nimsforest::{Feed, Forest, program};
use forest_tests::node::{Node, node};
use forest_tests::ports::{self, Port};
use forest_tests::wait::{until, until_value};
use forest_tests::{nats, process};
use rustix::process::Signal;

/// Runs `test` in a network namespace that has an IPv6 address, which NimsForest requires and the host may lack.
fn on_ipv6_host(test: impl FnOnce() + Send) {
    Lab::new(1).unwrap().inside(1, test);
}

/// Starts a node in the caller's network namespace, on unused ports, with this fault of the fake NimsForest.
fn grove(fault: &str) -> (Node, [Port; 2]) {
    let mut grove = node("grove-node-1", Path::new("/replaced/below")).kind("nimsforest").prepare();
    let engine = grove.path("forest");
    // NimsForest's monitoring port listens on all addresses, so each test needs its own ports.
    let ports = [ports::claim(), ports::claim()];
    let [monitor, cluster] = [&ports[0], &ports[1]].map(|port| port.number.to_string());
    let variables =
        [("STAND_IN_MONITOR", &*monitor), ("STAND_IN_CLUSTER", &*cluster), ("STAND_IN_FAULT", fault)];
    program(&engine, &variables);
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let config = config.replace("/replaced/below", &engine.display().to_string());
    let config = config.replace(&format!("{}:8222", grove.ip), &format!("[::]:{monitor}"));
    let config = config.replace(&format!("{}:6222", grove.ip), &format!("[::]:{cluster}"));
    let listen = format!("{{ client: \"{ip}:4223\", cluster: \"{ip}:6223\" }}", ip = grove.ip);
    let witness = nats::oldest_supported().display().to_string();
    let config = format!("{config}witness: {{ binary: {witness}, listen: {listen} }}\n");
    fs::write(grove.path("agent.yaml"), config).unwrap();
    grove.start();
    (grove, ports)
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn agent_reports_a_missing_ipv6_address() {
    let lab = Lab::new(1).unwrap();
    lab.run(1, &["ip", "link", "delete", "eth0"]).unwrap();
    lab.inside(1, || {
        let (mut grove, _ports) = grove("server_only");
        grove.until_reason("engine:process", "nimsforest_no_address");
        assert_eq!(grove.stop(), Some(0));
    });
}

/// Starts a single node on its own host.
fn lone() -> Forest {
    let mut forest = Forest::new(1);
    forest.plant();
    forest
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nimsforest_runs_and_is_probed_at_its_random_port() {
    let mut forest = lone();
    // The node is clustered from the start, with the witness as the second member.
    forest.until_well(2);
    let feed = Feed::start(&forest.lab, 1);
    until("a hundred messages are acknowledged", || (feed.count() >= 100).then_some(()));
    forest.nothing_is_lost(1, &feed.stop());
    let grove = &mut forest.nodes[0];
    assert_eq!(grove.health()["engine"]["kind"], "nimsforest");
    let view = fs::read_to_string(grove.path("run/registry.json")).unwrap();
    assert!(view.contains("grove-node-1"), "{view}");
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
    assert!(!grove.log().contains("action=Kill"), "NimsForest should stop on SIGTERM without being killed: {}", grove.log());
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn repeated_failures_are_reported_with_their_cause_until_nimsforest_recovers() {
    let mut forest = lone();
    forest.until_well(2);
    forest.faults(&["exit:7", "exit:7", "exit:7"]);
    let grove = &mut forest.nodes[0];
    let kept = grove.path("jetstream/precious");
    fs::write(&kept, "data").unwrap();
    process::signal(grove.engine_pid(), Signal::KILL);
    let check = until_value(
        "the check reports the repeated failures",
        || grove.check("engine:process"),
        |check| check["output"].as_str().is_some_and(|output| output.contains("failed 3 times")),
    );
    assert_eq!(check["status"], "fail", "the check should fail while only the standby server runs: {check:#}");
    assert_eq!(check["reason"], "engine_exited");
    assert!(check["output"].as_str().unwrap().contains("exit code 7"), "{check:#}");
    grove.until_pass();
    assert_eq!(fs::read_to_string(&kept).unwrap(), "data");
    assert_eq!(grove.stop(), Some(0));
}
