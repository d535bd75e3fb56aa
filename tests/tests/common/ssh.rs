//! Runs morpheus against simulated machines that have a real sshd.

use std::fs;
use std::path::Path;
use std::process::Command;

use forest_tests::cloud::Said;
use forest_tests::cloud::laptop::{agent, said};
use forest_tests::nats;
use forest_tests::ssh::Machines;
use forest_tests::wait::until_value;
use serde_json::Value;

pub(crate) fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Creates `count` machines with a shared directory, and configures morpheus to keep the registry there.
pub(crate) fn with_a_share(count: usize) -> Machines {
    let machines = Machines::new(count);
    let share = machines.path("share");
    fs::create_dir(&share).unwrap();
    let registry = format!("{{ type: local, path: {}/registry.json }}", share.display());
    fs::write(machines.path("config.yaml"), format!("machine: {{ provider: ssh }}\nregistry: {registry}\n"))
        .unwrap();
    machines
}

pub(crate) fn words(machines: &Machines, line: &str) -> Command {
    machines.morpheus(&line.split(' ').collect::<Vec<_>>())
}

pub(crate) fn run(machines: &Machines, line: &str) -> Said {
    said(&mut words(machines, line))
}

/// Builds a plant command that uses this build's agent and the oldest supported nats-server.
pub(crate) fn planting(machines: &Machines, line: &str) -> Command {
    let mut command = words(machines, line);
    command.arg("--agent-binary").arg(agent()).arg("--engine-binary").arg(nats::oldest_supported());
    command
}

pub(crate) fn plant(machines: &Machines, line: &str) -> Said {
    said(&mut planting(machines, line))
}

/// Returns the registry as JSON, or null if it does not exist yet.
pub(crate) fn registry(machines: &Machines) -> Value {
    let text = fs::read(machines.path("share/registry.json")).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Asserts that machine `n` has no node processes, and no node files other than data.
#[track_caller]
pub(crate) fn is_given_back(machines: &Machines, n: usize) {
    let left = ["etc/morpheus", "opt", "etc/systemd/system"].map(|dir| names(&machines.disk(n, dir)));
    assert_eq!(left.concat(), [""; 0]);
    assert!(!machines.disk(n, "usr-local-bin/forest-agent").exists());
    assert_eq!(machines.run(n, "pgrep -l 'nats|forest'").out, "");
}

/// Reruns a command until it succeeds, because it may fail temporarily under load.
#[track_caller]
pub(crate) fn comes_to(machines: &Machines, line: &str) -> Said {
    until_value(line, || run(machines, line), |said| said.code == Some(0))
}
