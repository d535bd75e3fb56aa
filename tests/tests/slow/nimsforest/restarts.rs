//! NimsForest restarts after every kind of exit without losing an acknowledged message. In between, a standby server
//! prepares its store. `FOREST_CHAOS=long` runs 20 rounds of each test.

use std::cell::Cell;
use std::fs;
use std::process::Command;

use forest_tests::nimsforest::{NimsforestFixture, NimsforestLoadPublisher, NimsforestTestPublisherStats};
use forest_tests::wait::{round_count, wait_for_value, wait_until};
use forest_tests::{nats, process};
use rustix::process::Signal;

use super::changes::{sha256, start_node_with_download, url};

fn single_node_forest() -> NimsforestFixture {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    forest.wait_until_healthy(2);
    forest
}

/// Repeatedly stops NimsForest with `stop` under load, and then checks the payments with `assert_processed`.
#[track_caller]
fn assert_restarts_repeatedly(
    mut forest: NimsforestFixture,
    assert_processed: fn(&NimsforestFixture, usize, &NimsforestTestPublisherStats),
    stop: impl Fn(&NimsforestFixture),
) {
    let publisher = NimsforestLoadPublisher::start(&forest.network, 1);
    for _ in 0..round_count(3, 20) {
        let run_count = forest.operational_count();
        let count = publisher.acknowledged_count();
        wait_until("more messages are acknowledged", || {
            (publisher.acknowledged_count() > count).then_some(())
        });
        stop(&forest);
        wait_for_value(
            "a new NimsForest process is operational",
            || forest.operational_count(),
            |current| *current > run_count,
        );
        forest.wait_until_healthy(2);
    }
    let sent = publisher.stop();
    assert_processed(&forest, 1, &sent);
    let events = forest.get_json(1, 8223, "/events").to_string();
    assert!(events.contains("observer-"), "the events should name the deleted consumers: {events}");
    assert_eq!(forest.nodes[0].stop(), Some(0));
    assert_eq!(forest.nodes[0].processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_loses_only_what_it_had_in_memory_after_sigkill_or_sigterm() {
    let stop = |forest: &NimsforestFixture| {
        let signal = if forest.operational_count().is_multiple_of(2) { Signal::TERM } else { Signal::KILL };
        process::signal(forest.nodes[0].engine_pid(), signal);
    };
    assert_restarts_repeatedly(
        single_node_forest(),
        NimsforestFixture::assert_only_payments_in_flight_lost,
        stop,
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn restart_command_waits_for_nimsforest_and_loses_no_messages() {
    assert_restarts_repeatedly(single_node_forest(), NimsforestFixture::assert_no_messages_lost, |forest| {
        let run_count = forest.operational_count();
        let restarted = forest.nodes[0].run(&["restart"]);
        assert!(restarted.status.success(), "{}", String::from_utf8_lossy(&restarted.stderr));
        assert!(
            forest.operational_count() > run_count,
            "the command should wait until NimsForest is operational"
        );
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_command_starts_the_new_nimsforest_and_loses_no_messages() {
    let mut forest = NimsforestFixture::new(1);
    let first = forest.write_wrapper_script("first", &[]);
    start_node_with_download(&mut forest, &first);
    forest.wait_until_healthy(2);
    let generation = Cell::new(0);
    assert_restarts_repeatedly(forest, NimsforestFixture::assert_no_messages_lost, |forest| {
        generation.set(generation.get() + 1);
        let name = format!("forest-{}", generation.get());
        let newer = forest.write_wrapper_script(&name, &[("GENERATION", &name)]);
        let args = ["upgrade", "--engine", &url(&newer), "--engine-sha256", &sha256(&newer)];
        let upgraded = forest.nodes[0].run(&args);
        assert!(upgraded.status.success(), "{}", String::from_utf8_lossy(&upgraded.stderr));
        let environment = fs::read_to_string(format!("/proc/{}/environ", forest.nodes[0].engine_pid()));
        assert!(environment.unwrap().contains(&format!("GENERATION={name}\0")));
    });
}

/// The test runs NimsForest without an agent to produce a standalone store.
#[test]
#[ignore = "slow: make test-slow"]
fn agent_refuses_the_store_of_a_standalone_nimsforest_until_it_is_moved_away() {
    let forest = NimsforestFixture::new(1);
    let mut node = forest.next_node().prepare();
    let data = node.path("jetstream");
    fs::create_dir_all(&data).unwrap();
    let info = forest.path("node-info.json");
    fs::write(&info, r#"{"forest_id":"grove","node_id":"grove-node-1"}"#).unwrap();
    let mut command = Command::new(forest.path("forest"));
    command.arg("run").env("NATS_CLUSTER_NODE_INFO", &info).env("JETSTREAM_DIR", &data);
    command.env("NATS_CLUSTER_REGISTRY", forest.path("none"));
    command.stdout(fs::File::create(forest.path("output")).unwrap());
    let mut first = forest.network.in_namespace(1, || command.spawn().unwrap());
    wait_for_value("NimsForest is operational", || forest.operational_count(), |run_count| *run_count == 1);
    first.kill().unwrap();
    first.wait().unwrap();

    node.start();

    node.wait_for_reason("engine:process", "standalone_store");
    assert_eq!(forest.operational_count(), 1);
    fs::rename(data.join("jetstream"), forest.path("old-store")).unwrap();
    node.wait_until_healthy();
    assert_eq!(node.stop(), Some(0));
}

/// NimsForest cannot be restarted if the standby nats-server, which runs while NimsForest is down, has a different
/// minor version than the embedded one. The agent reports this.
#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_is_not_restarted_if_the_standby_nats_server_differs_from_its_embedded_version() {
    let mut forest = NimsforestFixture::new(1);
    forest.start_node();
    forest.wait_until_healthy(2);
    // The running NimsForest has reported its version. Configure a standby server of a different one.
    let config = forest.nodes[0].path("agent.yaml");
    let text = fs::read_to_string(&config).unwrap();
    let kind = "  kind: nimsforest\n";
    let other = format!("{kind}  server: {{ binary: {} }}\n", nats::server().display());
    fs::write(&config, text.replace(kind, &other)).unwrap();
    let run_count = forest.operational_count();
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    let check = forest.nodes[0].wait_for_reason("engine:process", "nimsforest_no_server");
    let output = check["output"].as_str().unwrap();
    assert!(output.contains("2.12") && output.contains("install -D nats-server"), "{output}");
    assert_eq!(forest.operational_count(), run_count);
    fs::write(&config, text).unwrap();
    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    forest.wait_until_healthy(2);
}
