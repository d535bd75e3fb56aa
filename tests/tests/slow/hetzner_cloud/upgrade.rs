//! Upgrading a cloud forest: binaries are distributed through the share, and the agents install them one node at a
//! time.

use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, signed};
use serde_json::Value;

use super::logins::{command_logs_in_to_each_cloud_server_once, generate_ssh_key};
use crate::common::cloud::{cloud_with_backing, reported_node_ids};
use crate::common::schema::assert_matches_schema;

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
    let mut recorded =
        ["agent", "engine"].map(|name| format!("{}.gz", binaries[name]["file"].as_str().unwrap()));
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
fn upgrade_distributes_only_the_binaries_that_every_node_accepts() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    generate_ssh_key(&cli);
    run_command(&mut cli.plant_command(&nats::previous(), &["--nodes", "2", "--name", "grove"]))
        .assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    agent_binary_refused_during_an_upgrade_is_not_signed(&cloud, &cli);
    upgrade_installs_a_new_agent_and_engine_on_every_node_and_resumes_after_a_kill(&cloud, &cli);
    command_logs_in_to_each_cloud_server_once(&cloud, &cli);
}

fn upgrade_installs_a_new_agent_and_engine_on_every_node_and_resumes_after_a_kill(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let before = engines(cli);
    assert!(!before.iter().any(runs_the_newest), "{before:?}");
    cli.run(&["upgrade", "grove"]).assert_exit_code(2);
    // A file that is not a binary for these machines is refused.
    let text = cli.path("text");
    std::fs::write(&text, "text").unwrap();
    let refused = cli
        .run(&["upgrade", "grove", "--engine-binary", text.to_str().unwrap(), "--json"])
        .assert_exit_code(1);
    assert_eq!(refused.json()["error"]["reason"], "binary_architecture");
    assert!(!engines(cli).iter().any(runs_the_newest));

    // Simulate a newer agent with a binary that has a different digest.
    let agent = cli.path("newer-agent");
    let mut bytes = std::fs::read(stripped_agent_binary()).unwrap();
    let args = ["upgrade", "grove", "--agent-binary", agent.to_str().unwrap(), "--json", "--yes"];
    let pids_before = engine_pids(cloud);
    bytes.extend(b"newer");
    std::fs::write(&agent, &bytes).unwrap();
    let result = cli.run(&args).assert_exit_code(0).json();
    assert_matches_schema("change", &result);
    assert_eq!(reported_node_ids(&result).len(), 2);
    engines(cli);
    assert_eq!(engine_pids(cloud), pids_before, "upgrading the agent restarted an engine");
    assert_share_has_only_current_binaries(cloud);

    let new = nats::server().display().to_string();
    let args = ["upgrade", "grove", "--engine-binary", &new, "--json", "--yes"];
    let counter = || signed::read_document(&cloud.share_dir(), "grove").counter;
    let counter_before = counter();
    let mut command = RunningCommand::new(&mut cli.command(&args));
    wait_until("the upgrade has signed its first progress", || {
        (counter() >= counter_before + 2).then_some(())
    });
    let _ = command.kill();
    cli.run(&args).assert_exit_code(0);
    let after = engines(cli);
    let pids_after = engine_pids(cloud);
    assert!(after.iter().all(runs_the_newest), "{after:?}");
    assert_eq!(signed::unfinished_stage(&cloud.share_dir(), "grove"), None);
    assert_share_has_only_current_binaries(cloud);
    // A second run changes nothing.
    cli.run(&args).assert_exit_code(0);
    engines(cli);
    assert_eq!(engine_pids(cloud), pids_after);
}

fn agent_binary_refused_during_an_upgrade_is_not_signed(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    engines(cli);
    let binaries = signed::read_binaries(&cloud.share_dir(), "grove");
    let assert_refused = |agent: &str, reason: &str| {
        let result = cli
            .run(&["upgrade", "grove", "--agent-binary", agent, "--json", "--yes"])
            .assert_exit_code(1)
            .json();
        assert_eq!(result["error"]["reason"], reason, "{result:#}");
        assert_eq!(signed::read_binaries(&cloud.share_dir(), "grove"), binaries);
        assert_eq!(signed::unfinished_stage(&cloud.share_dir(), "grove"), None);
        assert_share_has_only_current_binaries(cloud);
    };

    assert_refused("/bin/true", "agent_start");

    // Only the second node refuses, so the first one must not have been upgraded by then.
    let new_agent = cli.path("new-agent");
    let contents = [std::fs::read(stripped_agent_binary()).unwrap(), b"new".to_vec()].concat();
    std::fs::write(&new_agent, contents).unwrap();
    let mut format_file = None;
    cloud.for_each_machine(|machine| {
        if machine.name == "grove-node-2" {
            format_file = Some(machine.disk_dir().join("var-lib/forest-agent/format.json"));
        }
    });
    let format_file = format_file.unwrap();
    let original = std::fs::read(&format_file).unwrap();
    std::fs::write(&format_file, r#"{"format_version":3}"#).unwrap();
    assert_refused(new_agent.to_str().unwrap(), "state_format");
    cloud.for_each_machine(|machine| {
        assert!(!machine.disk_dir().join("usr-local-bin/forest-agent.before").exists());
    });
    std::fs::write(format_file, original).unwrap();
}
