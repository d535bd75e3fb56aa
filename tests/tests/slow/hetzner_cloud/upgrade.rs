//! Upgrading a cloud forest: binaries are distributed through the share, and the agents install them one node at a
//! time.

use std::time::Duration;

use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::node::agent_binary;
use forest_tests::wait::{sleep_random, wait_for_value};
use forest_tests::{nats, signed};
use serde_json::Value;

use crate::common::cloud::{cloud_with_backing, reported_node_ids};
use crate::common::schema::assert_matches_schema;

/// Plants two real nodes with the oldest supported nats-server. Also returns the path of the newest one.
fn plant_with_old_engine() -> (SimulatedCloud, OperatorMachineFixture, String) {
    let new = &nats::server();
    let old = &nats::oldest_supported();
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    run_command(&mut cli.plant_command(old, &["--nodes", "2", "--name", "grove"])).assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    (cloud, cli, new.to_str().unwrap().to_owned())
}

/// Waits until the forest is healthy and returns each node's engine report.
#[track_caller]
fn engines(cli: &OperatorMachineFixture) -> Vec<Value> {
    let status = wait_for_value(
        "all nodes are healthy",
        || cli.run(&["status", "grove", "--json"]).json(),
        |status| status["status"] == "pass",
    );
    let nodes = status["nodes"].as_array().unwrap();
    nodes.iter().map(|node| node["health"]["engine"].clone()).collect()
}

/// Returns the engine pids from the agents' pid files, because remote callers are not shown pids.
fn engine_pids(cloud: &SimulatedCloud) -> Vec<u64> {
    let mut pids = Vec::new();
    cloud.for_each_machine(|machine| {
        let text = std::fs::read(machine.disk_dir().join("run/forest-agent/children.json")).unwrap();
        let recorded: Value = serde_json::from_slice(&text).unwrap();
        pids.push(recorded["children"]["engine"]["process"]["pid"].as_u64().unwrap());
    });
    pids
}

fn runs_the_newest(engine: &Value) -> bool {
    engine["version"] == nats::NEWEST_VERSION
}

/// Asserts that the share holds exactly the binaries that the signed document names.
#[track_caller]
fn assert_share_has_only_current_binaries(cloud: &SimulatedCloud) {
    let binaries = signed::read_binaries(&cloud.share_dir(), "grove");
    let mut recorded: Vec<&str> =
        ["agent", "engine"].iter().map(|name| binaries[name]["file"].as_str().unwrap()).collect();
    recorded.sort_unstable();
    let files = std::fs::read_dir(cloud.storage.root().join("morpheus/bin")).unwrap();
    let mut files: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    // Partial uploads are only cleaned up after a day.
    files.retain(|name| !name.starts_with(".part."));
    files.sort_unstable();
    assert_eq!(files, recorded);
}

#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_installs_a_new_agent_and_engine_on_every_node_and_resumes_after_a_kill() {
    let (cloud, cli, new) = plant_with_old_engine();
    let before = engines(&cli);
    assert!(!before.iter().any(runs_the_newest), "{before:?}");
    cli.run(&["upgrade", "grove"]).assert_exit_code(2);
    // A file that is not a binary for these machines is refused.
    let text = cli.path("text");
    std::fs::write(&text, "text").unwrap();
    let refused = cli
        .run(&["upgrade", "grove", "--engine-binary", text.to_str().unwrap(), "--json"])
        .assert_exit_code(1);
    assert_eq!(refused.json()["error"]["reason"], "binary_architecture");
    assert!(!engines(&cli).iter().any(runs_the_newest));

    // Simulate a newer agent with a binary that has a different digest.
    let agent = cli.path("newer-agent");
    let mut bytes = std::fs::read(agent_binary()).unwrap();
    let args = ["upgrade", "grove", "--agent-binary", agent.to_str().unwrap(), "--json", "--yes"];
    let pids_before = engine_pids(&cloud);
    bytes.extend(b"newer");
    std::fs::write(&agent, &bytes).unwrap();
    let result = cli.run(&args).assert_exit_code(0).json();
    assert_matches_schema("change", &result);
    assert_eq!(reported_node_ids(&result).len(), 2);
    engines(&cli);
    assert_eq!(engine_pids(&cloud), pids_before, "upgrading the agent restarted an engine");
    assert_share_has_only_current_binaries(&cloud);

    let args = ["upgrade", "grove", "--engine-binary", &new, "--json", "--yes"];
    for _ in 0..2 {
        let mut command = RunningCommand::new(&mut cli.command(&args));
        sleep_random(Duration::from_secs(12));
        let _ = command.kill();
    }
    cli.run(&args).assert_exit_code(0);
    let after = engines(&cli);
    let pids_after = engine_pids(&cloud);
    assert!(after.iter().all(runs_the_newest), "{after:?}");
    assert_eq!(signed::unfinished_stage(&cloud.share_dir(), "grove"), None);
    assert_share_has_only_current_binaries(&cloud);
    // A second run changes nothing.
    cli.run(&args).assert_exit_code(0);
    engines(&cli);
    assert_eq!(engine_pids(&cloud), pids_after);
    // New nodes start with the upgraded engine.
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
    assert_eq!(engines(&cli).iter().filter(|engine| runs_the_newest(engine)).count(), 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_binary_refused_during_an_upgrade_is_not_signed() {
    let (cloud, cli, _) = plant_with_old_engine();
    engines(&cli);
    let binaries = signed::read_binaries(&cloud.share_dir(), "grove");
    let assert_refused = |agent: &str, reason: &str| {
        let result = cli
            .run(&["upgrade", "grove", "--agent-binary", agent, "--json", "--yes"])
            .assert_exit_code(1)
            .json();
        assert_eq!(result["error"]["reason"], reason, "{result:#}");
        assert_eq!(signed::read_binaries(&cloud.share_dir(), "grove"), binaries);
        assert_eq!(signed::unfinished_stage(&cloud.share_dir(), "grove"), None);
        assert_share_has_only_current_binaries(&cloud);
    };

    assert_refused("/bin/true", "agent_start");

    // Only the second node refuses, so the first one must not have been upgraded by then.
    let new_agent = cli.path("new-agent");
    let contents =
        [std::fs::read(forest_tests::cloud::cli_host::stripped_agent_binary()).unwrap(), b"new".to_vec()]
            .concat();
    std::fs::write(&new_agent, contents).unwrap();
    cloud.for_each_machine(|machine| {
        if machine.name == "grove-node-2" {
            std::fs::write(
                machine.disk_dir().join("var-lib/forest-agent/format.json"),
                r#"{"format_version":2}"#,
            )
            .unwrap();
        }
    });
    assert_refused(new_agent.to_str().unwrap(), "state_format");
    cloud.for_each_machine(|machine| {
        assert!(!machine.disk_dir().join("usr-local-bin/forest-agent.before").exists());
    });
}
