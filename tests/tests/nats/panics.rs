//! The agent recovers from a panic in one of its threads.

use std::fs;

use forest_tests::node::{built_binary, node_builder};
use forest_tests::wait::wait_until;
use forest_tests::{nats, process};
use rustix::process::Signal;

use crate::common::streams::create_stream_with_one_message;

#[test]
#[ignore = "needs nats-server: make test"]
fn panic_in_a_thread_reloads_the_agent_and_keeps_its_servers() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    grove.start_with_binary(&built_binary("panicking-agent"));
    grove.wait_until_healthy();
    let engine = grove.engine_pid();

    // The server logs its reload, and the thread that forwards those lines panics.
    fs::write(grove.path("panic"), "engine").unwrap();
    process::signal(engine, Signal::HUP);
    wait_until("the panic is logged", || {
        grove.log().contains("the test has requested a panic").then_some(())
    });
    fs::remove_file(grove.path("panic")).unwrap();

    wait_until("the agent has re-executed itself", || {
        grove.log().contains("inherited the instance lock").then_some(())
    });
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), engine);
    let events = grove.wait_for_status_code("/events", 200).body;
    assert!(events.contains("agent_panicked"), "{events}");

    create_stream_with_one_message(&grove, "orders");
    assert_eq!(grove.stop(), Some(0));
}
