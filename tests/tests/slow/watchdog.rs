//! Watchdog: the agent automatically restarts a server that is still running but hung.

use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::node::{Node, node_builder};
use forest_tests::stream_contents::stored_numbers;
use forest_tests::wait::{sleep_before_fault, wait_until};
use forest_tests::{nats, process};
use rustix::process::Signal;

/// Creates a stream with one replica and starts a publisher for it.
fn start_publisher(node: &Node) -> BackgroundPublisher {
    BlockingJetStreamTestClient::connect(&[node.client_address()]).run(|js| async move {
        let name = "orders".to_owned();
        let subjects = vec!["orders".to_owned()];
        create_stream_with_retry(&js, stream::Config { name, subjects, ..stream::Config::default() }).await;
    });
    let publisher = BackgroundPublisher::start(vec![node.client_address()], "orders");
    wait_for_more_acks(&publisher, 50);
    publisher
}

#[track_caller]
fn wait_for_more_acks(publisher: &BackgroundPublisher, more: usize) {
    let from = publisher.acknowledged_count();
    wait_until("messages are acknowledged", || (publisher.acknowledged_count() >= from + more).then_some(()));
}

/// Stops the publisher and asserts that every acknowledged message is in the stream.
#[track_caller]
fn assert_no_message_lost(node: &Node, publisher: BackgroundPublisher) {
    let published = publisher.stop();
    let stored = BlockingJetStreamTestClient::connect(&[node.client_address()])
        .run(|js| async move { stored_numbers(&js, "orders").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !stored.contains(number)).collect();
    assert!(lost.is_empty(), "lost out of {} messages: {lost:?}", published.acknowledged.len());
}

#[track_caller]
fn wait_for_new_engine(node: &Node, pid: u32) {
    wait_until("a new engine is running", || {
        let current = node.health()["engine"]["pid"].as_u64()?;
        (current != u64::from(pid)).then_some(())
    });
}

fn has_reported_hang(node: &Node) -> bool {
    node.get("/events").unwrap().json().to_string().contains("engine_hung")
}

#[test]
#[ignore = "slow: make test-slow"]
fn watchdog_restarts_a_frozen_nats_server_and_a_frozen_quorum_witness() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).config("hung_after: 2s").start();
    grove.wait_until_healthy();
    let agent = grove.agent_pid();
    let engine = grove.engine_pid();
    let publisher = start_publisher(&grove);
    process::signal(engine, Signal::STOP);
    wait_for_new_engine(&grove, engine);
    assert!(has_reported_hang(&grove));
    wait_for_more_acks(&publisher, 50);
    grove.wait_until_healthy();

    let witness = |grove: &Node| {
        let process = grove.processes().into_iter().find(|(_, line)| line.contains("witness.conf"));
        process.map(|(pid, _)| pid)
    };
    let engine = grove.engine_pid();
    let old = witness(&grove).unwrap();
    process::signal(old, Signal::STOP);
    wait_until("a new witness is running", || witness(&grove).filter(|pid| *pid != old));
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), engine, "restarting the witness also restarted the engine");
    assert_eq!(grove.agent_pid(), agent);
    assert_no_message_lost(&grove, publisher);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn restart_command_replaces_a_frozen_engine() {
    let mut grove = node_builder("grove-node-1", &nats::server()).config("hung_after: 0").start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    process::signal(engine, Signal::STOP);
    let restarted = grove.run(&["restart", "--accept-data-loss"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(grove.engine_pid(), engine);
    assert!(!process::is_running(engine) && !has_reported_hang(&grove));

    // An agent that is unresponsive for longer than one request timeout must not be treated as absent.
    process::signal(grove.agent_pid(), Signal::STOP);
    let mut restart = grove.command(&["restart"]).spawn().unwrap();
    sleep_before_fault(Duration::from_secs(3));
    process::signal(grove.agent_pid(), Signal::CONT);
    assert!(restart.wait().unwrap().success());
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn engine_is_restarted_and_streams_recover_once_a_full_disk_has_space() {
    let server = nats::server();
    // On most machines, the store and the state directory are on the same disk.
    let mut grove = node_builder("grove-node-1", &server).prepare();
    let disk = SizeLimitedTmpfs::for_node_dirs(&grove, &["jetstream", "state"]);
    grove.start();
    grove.wait_until_healthy();
    let agent = grove.agent_pid();
    let engine = grove.engine_pid();
    let publisher = start_publisher(&grove);
    disk.fill_until_reported(&grove);
    assert_eq!(grove.engine_pid(), engine, "the engine should not be restarted while the disk is full");
    disk.free();
    wait_for_new_engine(&grove, engine);
    assert!(has_reported_hang(&grove));
    wait_for_more_acks(&publisher, 50);
    grove.wait_until_healthy();
    assert_eq!(grove.agent_pid(), agent);
    assert_no_message_lost(&grove, publisher);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}
