//! An engine that writes far more log output than the agent keeps.

use std::fs;

use forest_tests::nats;
use forest_tests::wait::until_value;

use crate::common::faulty_engine::{grove, heals, script};

#[test]
#[ignore = "slow: make test-full"]
fn floods_its_log() {
    // 100 MB, in lines, and then a server as it should be.
    let server = nats::server().display().to_string();
    let body = format!("yes 'the same line over and over' | head -c 100000000\nexec {server} \"$@\"");
    let (node, engine) = grove(|path| script(path, &body));
    let agent = node.agent_pid();
    node.until_reason("engine:process", "engine_log_flood");
    let rotated = until_value(
        "the log is bounded",
        || {
            let files = fs::read_dir(node.path("state/log")).unwrap();
            files.map(|entry| entry.unwrap().metadata().unwrap().len()).sum::<u64>()
        },
        |bytes| *bytes < 60_000_000,
    );
    assert!(rotated > 0);
    heals(node, &engine, agent);
}
