//! A cloned VM: it has the same machine-id and state directory as the original, but a different address.

use std::fs;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use forest_tests::lab::Lab;
use forest_tests::node::{Node, agent_binary, node};
use forest_tests::wait::{until, until_value};
use forest_tests::{bounded, nats, process};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// A clone of a node. Its agent sees the copied files at the original paths, and none of the original's processes.
struct Copy {
    files: TempDir,
    dir: PathBuf,
    host: String,
    agent: Option<Child>,
}

impl Copy {
    /// Clones a stopped node for a host with a different address.
    fn of(node: &Node, host: String, address: Ipv6Addr) -> Self {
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
        let there = "mount --bind \"$1\" \"$2\" && shift 2 && exec unshare --pid --fork --mount-proc \"$@\"";
        command.args(["netns", "exec", &self.host, "sh", "-c", there, "sh"]);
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
        let output = bounded::output(&mut self.command(&["status", "--json"]));
        let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        health["checks"][key][0].clone()
    }

    /// Stops the agent as systemd would.
    fn stop(&mut self) {
        let mut agent = self.agent.take().expect("the clone's agent should have been started");
        let children = format!("/proc/{0}/task/{0}/children", agent.id());
        let child = fs::read_to_string(children).unwrap().trim().parse().unwrap();
        process::signal(child, Signal::TERM);
        until("the clone's agent has exited", || agent.try_wait().unwrap());
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.files.path().join("agent.log")).unwrap_or_default();
            eprintln!("--- log of the clone's agent:\n{log}");
        }
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn clone_and_original_both_report_the_id_conflict_without_flapping() {
    let lab = Lab::new(2).unwrap();
    let share = tempfile::tempdir().unwrap();
    let registry = share.path().join("registry.json");
    let mut original =
        node("grove-node-1", &nats::server()).host(&lab.host(1), lab.address(1)).registry(&registry).start();
    original.until_pass();
    assert_eq!(original.stop(), Some(0));
    let mut copy = Copy::of(&original, lab.host(2), lab.address(2));
    let (one, two) = (lab.address(1).to_string(), lab.address(2).to_string());
    let entry = || {
        let registry: Value = serde_json::from_slice(&fs::read(&registry).unwrap()).unwrap();
        registry["nodes"]["grove"][0].clone()
    };
    let names = |check: &Value, other: &str| {
        let output = check["output"].as_str().unwrap_or_default();
        check["reason"] == "id_conflict" && output.contains(&format!("at {other},"))
    };

    original.start();
    original.until_pass();
    copy.start();
    until_value("the clone reports the id conflict", || copy.check("registry:entry"), |check| names(check, &one));
    until_value("the original reports the id conflict", || original.check("registry:entry"), |check| names(check, &two));
    // The clone must not start a second server with the same name.
    until_value("the clone refuses to start an engine", || copy.check("engine:process"), |check| check["reason"] == "id_conflict");
    until_value("the original's engine keeps running", || original.check("engine:process"), |check| check["status"] == "pass");
    let stands = fs::read(&registry).unwrap();
    for _ in 0..10 {
        until_value("the clone still reports the id conflict", || copy.check("registry:entry"), |check| names(check, &one));
        until_value("the original still reports the id conflict", || original.check("registry:entry"), |check| names(check, &two));
    }
    assert_eq!(fs::read(&registry).unwrap(), stands, "the registry entry should not flap");

    copy.stop();
    original.until_pass();
    assert!(entry()["ip"] == *one && entry()["metadata"]["copy_at"].is_null(), "{:#}", entry());
    // Once nothing responds at the old address, the clone is treated as the node with a new address.
    assert_eq!(original.stop(), Some(0));
    copy.start();
    until_value("the clone starts an engine", || copy.check("engine:process"), |check| check["status"] == "pass");
    until_value("the registry entry has the clone's address", entry, |entry| entry["ip"] == *two);
    copy.stop();
}
