//! A cloned VM: it has the same machine-id and state directory as the original, but a different address.

use std::fs;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::node::{Node, agent_binary, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{command, nats, process};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// A clone of a node. Its agent sees the copied files at the original paths, and none of the original's processes.
struct ClonedNode {
    files: TempDir,
    dir: PathBuf,
    host: String,
    agent: Option<Child>,
}

impl ClonedNode {
    /// Clones a stopped node for a host with a different address.
    fn from_node(node: &Node, host: String, address: Ipv6Addr) -> Self {
        let files = tempfile::tempdir().unwrap();
        let copied = Command::new("cp").arg("-a").arg(node.path(".")).arg(files.path()).status().unwrap();
        assert!(copied.success());
        let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
        let lines = config.lines().map(|line| match line.starts_with("address:") {
            true => format!("address: \"{address}\"\n"),
            false => format!("{line}\n"),
        });
        fs::write(files.path().join("agent.yaml"), lines.collect::<String>()).unwrap();
        Self { files, dir: node.dir.path().to_owned(), host, agent: None }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("ip");
        let script = "mount --bind \"$1\" \"$2\" && shift 2 && exec unshare --pid --fork --mount-proc \"$@\"";
        command.args(["netns", "exec", &self.host, "sh", "-c", script, "sh"]);
        command.arg(self.files.path()).arg(&self.dir).arg(agent_binary()).args(args);
        command.arg("--config").arg(self.dir.join("agent.yaml"));
        command
    }

    fn start(&mut self) {
        let log = fs::File::create(self.files.path().join("agent.log")).unwrap();
        let agent = self.command(&["run"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        self.agent = Some(agent.unwrap());
    }

    fn check(&self, key: &str) -> Value {
        let output = command::run_with_timeout(&mut self.command(&["status", "--json"]));
        let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        health["checks"][key][0].clone()
    }

    /// Stops the agent as systemd would.
    fn stop(&mut self) {
        let mut agent = self.agent.take().expect("the clone's agent should have been started");
        let children = format!("/proc/{0}/task/{0}/children", agent.id());
        let child = fs::read_to_string(children).unwrap().trim().parse().unwrap();
        process::signal(child, Signal::TERM);
        wait_until("the clone's agent has exited", || agent.try_wait().unwrap());
    }
}

impl Drop for ClonedNode {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.files.path().join("agent.log")).unwrap_or_default();
            eprintln!("--- log of the clone's agent:\n{log}");
        }
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloned_vm_and_its_original_both_report_the_node_id_conflict_without_flapping() {
    let network = SimulatedHostsBridgeNetwork::new(2).unwrap();
    let share = tempfile::tempdir().unwrap();
    let registry = share.path().join("registry.json");
    let mut original = node_builder("grove-node-1", &nats::server())
        .host(&network.namespace(1), network.address(1))
        .registry(&registry)
        .start();
    original.wait_until_healthy();
    assert_eq!(original.stop(), Some(0));
    let mut clone = ClonedNode::from_node(&original, network.namespace(2), network.address(2));
    let original_ip = network.address(1).to_string();
    let clone_ip = network.address(2).to_string();
    let entry = || {
        let registry: Value = serde_json::from_slice(&fs::read(&registry).unwrap()).unwrap();
        registry["nodes"]["grove"][0].clone()
    };
    let names_conflict = |check: &Value, other: &str| {
        let output = check["output"].as_str().unwrap_or_default();
        check["reason"] == "id_conflict" && output.contains(&format!("at {other},"))
    };

    original.start();
    original.wait_until_healthy();
    clone.start();
    wait_for_value(
        "the clone reports the id conflict",
        || clone.check("registry:entry"),
        |check| names_conflict(check, &original_ip),
    );
    wait_for_value(
        "the original reports the id conflict",
        || original.check("registry:entry"),
        |check| names_conflict(check, &clone_ip),
    );
    // The clone must not start a second server with the same name.
    wait_for_value(
        "the clone refuses to start an engine",
        || clone.check("engine:process"),
        |check| check["reason"] == "id_conflict",
    );
    wait_for_value(
        "the original's engine keeps running",
        || original.check("engine:process"),
        |check| check["status"] == "pass",
    );
    let registry_before = fs::read(&registry).unwrap();
    for _ in 0..10 {
        wait_for_value(
            "the clone still reports the id conflict",
            || clone.check("registry:entry"),
            |check| names_conflict(check, &original_ip),
        );
        wait_for_value(
            "the original still reports the id conflict",
            || original.check("registry:entry"),
            |check| names_conflict(check, &clone_ip),
        );
    }
    assert_eq!(fs::read(&registry).unwrap(), registry_before, "the registry entry should not flap");

    clone.stop();
    original.wait_until_healthy();
    assert!(entry()["ip"] == *original_ip && entry()["metadata"]["clone_address"].is_null(), "{:#}", entry());
    // Once nothing responds at the old address, the clone is treated as the node with a new address.
    assert_eq!(original.stop(), Some(0));
    clone.start();
    wait_for_value(
        "the clone starts an engine",
        || clone.check("engine:process"),
        |check| check["status"] == "pass",
    );
    wait_for_value("the registry entry has the clone's address", entry, |entry| entry["ip"] == *clone_ip);
    clone.stop();
}
