//! The output and the events of clean changes to a forest, and of a real fault after them.

use std::time::Instant;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::quiet::{events_without_problems, plant_quietly, run_quietly};
use crate::common::streams::create_compressed_orders;

#[test]
#[ignore = "slow: make test-slow"]
fn grow_rotation_and_shrink_report_no_problem_but_a_dead_node_does() {
    let cli = LocalForestCliFixture::new();
    let planted_at = Instant::now();
    plant_quietly(&cli);
    create_compressed_orders(&BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)), 3);

    let lines = run_quietly(&cli, &["user", "add", "grove", "app"]);
    let count_phase = |phase: &str| lines.iter().filter(|line| line.ends_with(phase)).count();
    assert_eq!(count_phase("change applied"), count_phase("applying the change").max(1), "{lines:#?}");
    run_quietly(&cli, &["grow", "grove", "--nodes", "1", "--timeout", "5m"]);
    run_quietly(&cli, &["auth", "rotate", "grove", "--ca", "--timeout", "5m"]);
    run_quietly(&cli, &["shrink", "grove", "grove-node-1"]);

    for message in ["the node is ready", "removed from the registry: grove-node-1"] {
        wait_for_value(
            &format!("each node has recorded `{message}` once"),
            || events_without_problems(&cli, planted_at),
            |events| events.iter().filter(|event| event["message"] == message).count() == 3,
        );
    }

    kill_matching(&cli, "/grove-node-2/");
    let names_dead_node = |event: &Value| {
        event["reason"] == "peer_unreachable" && event["message"].as_str().unwrap().contains("grove-node-2")
    };
    wait_for_value(
        "a peer reports the dead node",
        || cli.run_ok(&["events", "grove"]),
        |output| output["events"].as_array().unwrap().iter().any(names_dead_node),
    );
    run_quietly(&cli, &["node", "repair", "grove", "--timeout", "5m"]);
}
