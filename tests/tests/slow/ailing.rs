//! Watchdog: the agent automatically restarts a server that is still running but hung.

use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::client::{Client, Publisher, make};
use forest_tests::disk::Disk;
use forest_tests::node::{Node, node};
use forest_tests::stored::numbers;
use forest_tests::wait::{moment, until};
use forest_tests::{nats, process};
use rustix::process::Signal;

/// Creates a stream with one replica and starts a publisher for it.
fn publish(node: &Node) -> Publisher {
    Client::connect(&[node.client_address()]).run(|js| async move {
        let (name, subjects) = ("kept".to_owned(), vec!["kept".to_owned()]);
        make(&js, stream::Config { name, subjects, ..stream::Config::default() }).await;
    });
    let publisher = Publisher::start(vec![node.client_address()], "kept");
    until_more(&publisher, 50);
    publisher
}

#[track_caller]
fn until_more(publisher: &Publisher, more: usize) {
    let from = publisher.count();
    until("messages are acknowledged", || (publisher.count() >= from + more).then_some(()));
}

/// Stops the publisher and asserts that every acknowledged message is in the stream.
#[track_caller]
fn all_are_there(node: &Node, publisher: Publisher) {
    let published = publisher.stop();
    let kept = Client::connect(&[node.client_address()]).run(|js| async move { numbers(&js, "kept").await });
    let lost: Vec<_> = published.acknowledged.iter().filter(|number| !kept.contains(number)).collect();
    assert!(lost.is_empty(), "lost out of {} messages: {lost:?}", published.acknowledged.len());
}

#[track_caller]
fn until_another(node: &Node, pid: u32) {
    until("a new engine is running", || {
        let now = node.health()["engine"]["pid"].as_u64()?;
        (now != u64::from(pid)).then_some(())
    });
}

fn said_hung(node: &Node) -> bool {
    node.get("/events").unwrap().json().to_string().contains("engine_hung")
}

#[test]
#[ignore = "slow: make test-full"]
fn watchdog_restarts_a_frozen_engine_and_a_frozen_witness() {
    let server = nats::server();
    let mut grove = node("grove-node-1", &server).config("hung_after: 2s").start();
    grove.until_pass();
    let (agent, engine, publisher) = (grove.agent_pid(), grove.engine_pid(), publish(&grove));
    process::signal(engine, Signal::STOP);
    until_another(&grove, engine);
    assert!(said_hung(&grove));
    until_more(&publisher, 50);
    grove.until_pass();

    let witness = |grove: &Node| {
        let found = grove.processes().into_iter().find(|(_, line)| line.contains("witness.conf"));
        found.map(|(pid, _)| pid)
    };
    let (engine, old) = (grove.engine_pid(), witness(&grove).unwrap());
    process::signal(old, Signal::STOP);
    until("a new witness is running", || witness(&grove).filter(|pid| *pid != old));
    grove.until_pass();
    assert_eq!(grove.engine_pid(), engine, "restarting the witness also restarted the engine");
    assert_eq!(grove.agent_pid(), agent);
    all_are_there(&grove, publisher);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn restart_command_replaces_a_frozen_engine() {
    let mut grove = node("grove-node-1", &nats::server()).config("hung_after: 0").start();
    grove.until_pass();
    let engine = grove.engine_pid();
    process::signal(engine, Signal::STOP);
    let restarted = grove.run(&["restart"]);
    assert!(restarted.status.success(), "{restarted:?}");
    assert_ne!(grove.engine_pid(), engine);
    assert!(!process::runs(engine) && !said_hung(&grove));

    // An agent that is unresponsive for longer than one request timeout must not be treated as absent.
    process::signal(grove.agent_pid(), Signal::STOP);
    let mut restart = grove.command(&["restart"]).spawn().unwrap();
    moment(Duration::from_secs(3));
    process::signal(grove.agent_pid(), Signal::CONT);
    assert!(restart.wait().unwrap().success());
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-full"]
fn engine_is_restarted_and_streams_recover_once_a_full_disk_has_space() {
    let server = nats::server();
    // On most machines, the store and the state directory are on the same disk.
    for dirs in [&["jetstream"][..], &["jetstream", "state"]] {
        let mut grove = node("grove-node-1", &server).prepare();
        let disk = Disk::holding(&grove, dirs);
        grove.start();
        grove.until_pass();
        let (agent, engine, publisher) = (grove.agent_pid(), grove.engine_pid(), publish(&grove));
        disk.fill_until_said(&grove);
        assert_eq!(grove.engine_pid(), engine, "the engine should not be restarted while the disk is full");
        disk.free();
        until_another(&grove, engine);
        assert!(said_hung(&grove));
        until_more(&publisher, 50);
        grove.until_pass();
        assert_eq!(grove.agent_pid(), agent);
        all_are_there(&grove, publisher);
        assert_eq!(grove.stop(), Some(0));
        assert_eq!(grove.processes(), []);
    }
}
