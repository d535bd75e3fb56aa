//! Inspects the forest `grove` on ssh machines that have no common directory. Node `n` is on machine `n`.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::ssh::SimulatedSshMachines;
use serde_json::Value;

use super::ssh::morpheus_command;

/// Returns a state file of node `n`, or null.
pub(crate) fn read_state_file(machines: &SimulatedSshMachines, n: usize, name: &str) -> Value {
    let path = machines.disk_path(n, "var-lib/forest-agent").join(name);
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

/// Returns the share's location in the signed document that node `n` has stored, or null.
pub(crate) fn stored_location(machines: &SimulatedSshMachines, n: usize) -> Value {
    read_state_file(machines, n, "signed-document.json")["file"]["document"]["public"]["share"].take()
}

/// Asserts that `nodes` know of a finished move to node `host`.
#[track_caller]
pub(crate) fn assert_moved_to(machines: &SimulatedSshMachines, host: usize, nodes: &[usize]) {
    for n in nodes {
        let location = stored_location(machines, *n);
        assert!(
            location["host"] == format!("grove-node-{host}") && location["is_proposed"] != true,
            "node {n}: {location}"
        );
    }
}

/// Writes `grove.yaml`, the spec of a forest on three machines.
pub(crate) fn write_spec(machines: &SimulatedSshMachines) {
    fs::write(machines.path("grove.yaml"), "name: grove\nmachines: [ops@m1, ops@m2, ops@m3]\n").unwrap();
}

/// Builds a morpheus command that has the operator's ssh access, but another home directory.
pub(crate) fn second_device_command(machines: &SimulatedSshMachines, line: &str) -> Command {
    let home = machines.path("second-device");
    fs::create_dir_all(&home).unwrap();
    let mut command = morpheus_command(machines, line);
    command.env("HOME", home);
    command
}

pub(crate) fn connect_to_node(machines: &SimulatedSshMachines, n: usize) -> BlockingJetStreamTestClient {
    machines
        .network
        .in_namespace(n + 1, || BlockingJetStreamTestClient::connect(&[(Ipv4Addr::LOCALHOST, 4222).into()]))
}
