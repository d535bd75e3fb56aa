//! An engine that writes far more log output than the agent keeps.

use std::fs;

use forest_tests::nats;
use forest_tests::wait::wait_for_value;

use crate::common::faulty_engine::{assert_recovers, start_node_with_engine, write_fake_engine};

#[test]
#[ignore = "slow: make test-slow"]
fn excessive_nats_server_log_output_is_reported_and_the_log_size_stays_bounded() {
    // The script writes 100 MB of log lines and then starts a real server.
    let server = nats::server().display().to_string();
    let body = format!("yes 'the same line over and over' | head -c 100000000\nexec {server} \"$@\"");
    let (node, engine) = start_node_with_engine(|path| write_fake_engine(path, &body));
    let agent = node.agent_pid();
    node.wait_for_reason("engine:process", "engine_log_flood");
    let rotated = wait_for_value(
        "the log size is within its limit",
        || {
            let files = fs::read_dir(node.path("state/log")).unwrap();
            files.map(|entry| entry.unwrap().metadata().unwrap().len()).sum::<u64>()
        },
        |bytes| *bytes < 60_000_000,
    );
    assert!(rotated > 0);
    assert_recovers(node, &engine, agent);
}
