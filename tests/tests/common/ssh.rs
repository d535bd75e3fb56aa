//! Runs morpheus against simulated machines that have a real sshd.

use std::fs;
use std::path::Path;
use std::process::Command;

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, signed};
use serde_json::Value;

pub(crate) fn dir_entry_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Creates `count` simulated SSH machines with a shared directory, and configures morpheus to keep the registry there.
pub(crate) fn machines_with_share(count: usize) -> SimulatedSshMachines {
    let machines = SimulatedSshMachines::new(count);
    machines.create_share();
    machines
}

pub(crate) fn morpheus_command(machines: &SimulatedSshMachines, line: &str) -> Command {
    machines.morpheus(&line.split(' ').collect::<Vec<_>>())
}

pub(crate) fn run_morpheus(machines: &SimulatedSshMachines, line: &str) -> CapturedCommandOutput {
    run_command(&mut morpheus_command(machines, line))
}

/// Builds a plant command that uses this build's agent and the oldest supported nats-server.
pub(crate) fn plant_command(machines: &SimulatedSshMachines, line: &str) -> Command {
    let mut command = morpheus_command(machines, line);
    command
        .arg("--agent-binary")
        .arg(stripped_agent_binary())
        .arg("--engine-binary")
        .arg(nats::oldest_supported());
    command
}

pub(crate) fn run_plant(machines: &SimulatedSshMachines, line: &str) -> CapturedCommandOutput {
    run_command(&mut plant_command(machines, line))
}

/// Returns the registry as JSON, or null if it does not exist yet.
pub(crate) fn read_registry(machines: &SimulatedSshMachines) -> Value {
    let text = fs::read(machines.path("share/registry.json")).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Asserts that machine `n` has no node processes, and no node files other than data.
#[track_caller]
pub(crate) fn assert_uninstalled(machines: &SimulatedSshMachines, n: usize) {
    let remaining =
        ["etc/morpheus", "opt", "etc/systemd/system"].map(|dir| dir_entry_names(&machines.disk_path(n, dir)));
    assert_eq!(remaining.concat(), [""; 0]);
    assert!(!machines.disk_path(n, "usr-local-bin/forest-agent").exists());
    assert_eq!(machines.run(n, "pgrep -l 'nats|forest'").stdout, "");
}

/// Reruns a command until it succeeds, because it may fail temporarily under load.
#[track_caller]
pub(crate) fn retry_until_success(machines: &SimulatedSshMachines, line: &str) -> CapturedCommandOutput {
    wait_for_value(line, || run_morpheus(machines, line), |output| output.code == Some(0))
}

/// Signs a successor of the forest's document that has no SSH inventory.
pub(crate) fn remove_inventory(machines: &SimulatedSshMachines, forest: &str) {
    let mut document = signed::read_document(&machines.path("share"), forest);
    document.counter += 1;
    document.deployment.remove("ssh_inventory").unwrap();
    signed::write_document(&machines.path("share"), &document, &signed::OPERATOR_KEY);
}
