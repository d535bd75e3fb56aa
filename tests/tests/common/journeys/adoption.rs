//! The steps in which a new agent adopts a NimsForest that it would have started differently.

use std::fs;

use forest_tests::cloud::cli_host::stripped_agent_binary;
use serde_json::{Value, json};

use super::agreement::Journey;
use super::commands::copy_with_another_digest;
use super::deploy::engine_pids;
use super::external::node_with_role;
use super::forest::JourneyForest;
use crate::common::streams::replicated_stream_config;

const UPGRADE: &str = "upgrade grove --agent-binary other-agent --timeout 5m";

pub(super) fn upgrade_restarts_only_the_outdated_nimsforest(journey: &mut Journey) {
    let forest = &journey.forest;
    let before = engine_pids(forest);
    let outdated_pid = prepare_an_agent_with_another_command(forest);

    forest.run_ok(UPGRADE);

    let after = engine_pids(forest);
    let active = forest.health(&node_with_role(forest, "active"));
    assert_ne!(active["engine"]["pid"], outdated_pid);
    assert!(after.iter().zip(&before).any(|(now, then)| now == then), "{before:?} became {after:?}");
}

/// The only node has nowhere to move a memory stream.
pub(super) fn restart_in_an_upgrade_loses_no_data_unasked(journey: &mut Journey) {
    let forest = &journey.forest;
    let mut config = json!(replicated_stream_config("VOLATILE", 1));
    config["storage"] = "memory".into();
    let client = forest.connect();
    client.request("STREAM.CREATE.VOLATILE", &config);
    client.publish_numbered("VOLATILE.new", 1);

    // Usually, a new agent leaves NimsForest running, which needs no flag.
    copy_with_another_digest(&stripped_agent_binary(), &forest.home().join("new-agent"));
    assert_eq!(forest.run_ok("upgrade grove --agent-binary new-agent --timeout 5m")["result"], "applied");
    let outdated_pid = prepare_an_agent_with_another_command(forest);

    assert_eq!(forest.run(UPGRADE).json()["error"]["reason"], "data_at_risk");
    assert_eq!(engine_pids(forest), [outdated_pid]);
    assert_eq!(forest.stream_info("VOLATILE")["state"]["messages"], 1);

    forest.run_ok(&format!("{UPGRADE} --accept-data-loss"));
    assert_ne!(engine_pids(forest), [outdated_pid]);
    forest.delete_streams(&["VOLATILE"]);
}

/// Writes the agent of [`UPGRADE`], and changes the record from which it learns how NimsForest was started. Returns
/// NimsForest's pid.
fn prepare_an_agent_with_another_command(forest: &JourneyForest) -> u64 {
    // An earlier step may have installed the first copy.
    let [first_copy, second_copy] = ["new-agent", "other-agent"].map(|name| forest.home().join(name));
    copy_with_another_digest(&stripped_agent_binary(), &first_copy);
    copy_with_another_digest(&first_copy, &second_copy);

    let path = forest.runtime_dir(&node_with_role(forest, "active")).join("children.json");
    let mut records: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let engine = &mut records["children"]["engine"];
    engine["command"] = "0".repeat(64).into();
    let pid = engine["process"]["pid"].as_u64().unwrap();
    fs::write(path, records.to_string()).unwrap();
    pid
}
