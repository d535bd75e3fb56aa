//! A node whose engine is the fake NimsForest: it is supervised like nats-server, and its failures are reported.

mod clients;
mod forest;
mod view;

use std::fs;
use std::path::Path;

use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::nimsforest::{
    NimsforestFixture, NimsforestLoadPublisher, skip_unless_fake, write_wrapper_script,
};
use forest_tests::node::{Node, node_builder};
use forest_tests::ports::{self, ReservedPort};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{executables, nats, process};
use rustix::process::Signal;

/// Runs `test` in a network namespace that has an IPv6 address, which NimsForest requires and the host may lack. These
/// tests change the fake's ports or inject faults.
fn on_ipv6_host(test: impl FnOnce() + Send) {
    if skip_unless_fake() {
        return;
    }
    SimulatedHostsBridgeNetwork::new(1).unwrap().in_namespace(1, test);
}

/// Starts a node in the caller's network namespace, on unused ports, with `fault` injected into the fake NimsForest.
fn start_nimsforest_node(fault: &str) -> (Node, [ReservedPort; 2]) {
    let mut grove = node_builder("grove-node-1", Path::new("/replaced/below"))
        .engine_kind("nimsforest")
        .engine_config(&format!("server: {{ binary: {} }}", nats::oldest_supported().display()))
        .prepare();
    let engine = grove.path("forest");
    // NimsForest's monitoring port listens on all addresses, so each test needs its own ports.
    let ports = [ports::reserve_port(), ports::reserve_port()];
    let [monitor, cluster] = [&ports[0], &ports[1]].map(|port| port.number.to_string());
    let variables = [
        ("FAKE_NIMSFOREST_MONITOR", &*monitor),
        ("FAKE_NIMSFOREST_CLUSTER", &*cluster),
        ("FAKE_NIMSFOREST_FAULT", fault),
    ];
    write_wrapper_script(&engine, &variables);
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let config = config.replace("/replaced/below", &engine.display().to_string());
    let config = config.replace(&format!("{}:8222", grove.ip), &format!("[::]:{monitor}"));
    let config = config.replace(&format!("{}:6222", grove.ip), &format!("[::]:{cluster}"));
    let listen = format!("{{ client: \"{ip}:4223\", cluster: \"{ip}:6223\" }}", ip = grove.ip);
    let config = format!("{config}witness: {{ listen: {listen} }}\n");
    fs::write(grove.path("agent.yaml"), config).unwrap();
    grove.start();
    (grove, ports)
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn agent_reports_that_the_host_lacks_the_ipv6_address_that_nimsforest_needs() {
    let network = SimulatedHostsBridgeNetwork::new(1).unwrap();
    network.run(1, &["ip", "link", "delete", "eth0"]).unwrap();
    network.in_namespace(1, || {
        let (mut grove, _ports) = start_nimsforest_node("server_only");
        grove.wait_for_reason("engine:process", "nimsforest_no_address");
        assert_eq!(grove.stop(), Some(0));
    });
}

/// Starts a single node on its own host.
fn single_node_forest() -> NimsforestFixture {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    forest
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nimsforest_starts_once_its_witness_has_a_binary_and_is_probed_at_its_random_port() {
    let mut forest = NimsforestFixture::new(1);
    forest.server = forest.path("bin/nats-server");
    let mut node = forest.next_node().prepare();
    let prediction = node.run(&["check"]);
    let remedy = format!("install -D nats-server {}", forest.server.display());
    assert_eq!(prediction.status.code(), Some(1), "{prediction:?}");
    assert!(String::from_utf8_lossy(&prediction.stdout).contains(&remedy), "{prediction:?}");
    node.start();
    node.wait_for_reason("engine:process", "nimsforest_no_server");
    forest.nodes.push(node);

    fs::create_dir(forest.path("bin")).unwrap();
    executables::copy_executable(&nats::oldest_supported(), &forest.server);

    // The node is clustered from the start, with the witness as the second member.
    forest.wait_until_healthy(2);
    let publisher = NimsforestLoadPublisher::start(&forest.network, 1);
    wait_until("a hundred messages are acknowledged", || {
        (publisher.acknowledged_count() >= 100).then_some(())
    });
    forest.assert_no_messages_lost(1, &publisher.stop());
    let grove = &mut forest.nodes[0];
    assert_eq!(grove.health()["engine"]["kind"], "nimsforest");
    let view = fs::read_to_string(grove.path("run/registry.json")).unwrap();
    assert!(view.contains("grove-node-1"), "{view}");
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
    assert!(
        !grove.log().contains("action=Kill"),
        "NimsForest should stop on SIGTERM without being killed: {}",
        grove.log()
    );
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn repeated_failures_are_reported_with_their_cause_until_nimsforest_recovers() {
    if skip_unless_fake() {
        return;
    }
    let mut forest = single_node_forest();
    forest.wait_until_healthy(2);
    forest.set_faults(&["exit:7", "exit:7", "exit:7"]);
    let grove = &mut forest.nodes[0];
    let data_file = grove.path("jetstream/precious");
    fs::write(&data_file, "data").unwrap();
    process::signal(grove.engine_pid(), Signal::KILL);
    let check = wait_for_value(
        "the check reports the repeated failures",
        || grove.check("engine:process"),
        |check| check["output"].as_str().is_some_and(|output| output.contains("failed 3 times")),
    );
    assert_eq!(check["status"], "fail", "the check should fail while NimsForest is held: {check:#}");
    assert_eq!(check["reason"], "engine_exited");
    assert!(check["output"].as_str().unwrap().contains("exited with code 7"), "{check:#}");
    grove.wait_until_healthy();
    assert_eq!(fs::read_to_string(&data_file).unwrap(), "data");
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nimsforest_that_ignores_its_hold_is_stopped() {
    on_ipv6_host(|| {
        let (grove, _ports) = start_nimsforest_node("unholdable");

        grove.wait_for_reason("engine:process", "nimsforest_cannot_be_held");

        wait_for_value(
            "it has stopped",
            || grove.health()["engine"]["pid"].take(),
            serde_json::Value::is_null,
        );
    });
}
