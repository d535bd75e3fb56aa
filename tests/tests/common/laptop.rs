//! Runs morpheus with a private state directory, against local forests.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use forest_tests::bounded::{self, Started};
use forest_tests::node::built;
use forest_tests::process::{self, signal};
use forest_tests::wait::{random_moment, until, until_value};
use forest_tests::{http, logs, nats};
use rustix::process::Signal;
use serde_json::Value;

/// A laptop with a state directory of its own; dropped, nothing of it runs any more.
pub(crate) struct Laptop {
    pub(crate) state: tempfile::TempDir,
    pub(crate) engine: PathBuf,
}

impl Laptop {
    pub(crate) fn new() -> Self {
        Self { state: tempfile::tempdir().unwrap(), engine: nats::server() }
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.plain(args);
        command.args(["--json", "--yes"]);
        if args[0] == "plant" {
            command.arg("--engine-binary").arg(&self.engine);
        }
        // Only what hangs reaches it: the usual minute is too short for a busy machine.
        let waits = ["plant", "grow", "rotate-secrets", "upgrade"].contains(&args[0]);
        if waits && !args.contains(&"--timeout") {
            command.args(["--timeout", "5m"]);
        }
        command
    }

    /// As a person types it.
    pub(crate) fn plain(&self, args: &[&str]) -> Command {
        let mut command = Command::new(built("morpheus"));
        command.args(args).env("XDG_STATE_HOME", self.state.path());
        command.env("XDG_CONFIG_HOME", self.state.path().join("config"));
        command
    }

    /// A server that tells its version, and does nothing else.
    pub(crate) fn broken_engine(&self) -> String {
        let (path, engine) = (self.state.path().join("broken-server"), self.engine.display());
        let text = format!("#!/bin/sh\ncase \"$1\" in -v | --version) exec {engine} -v ;; esac\nexit 1\n");
        forest_tests::programs::script(&path, &text);
        path.display().to_string()
    }

    /// Where a configuration may be put for `--config`.
    pub(crate) fn config(&self) -> String {
        self.state.path().join("config.yaml").display().to_string()
    }

    pub(crate) fn run(&self, args: &[&str]) -> (Option<i32>, Value) {
        let Output { status, stdout, .. } = bounded::output(&mut self.command(args));
        (status.code(), serde_json::from_slice(&stdout).unwrap_or_default())
    }

    #[track_caller]
    pub(crate) fn done(&self, args: &[&str]) -> Value {
        let (code, value) = self.run(args);
        assert_eq!(code, Some(0), "{args:?}: {value:#}");
        value
    }

    pub(crate) fn start(&self, args: &[&str]) -> Started {
        Started::new(&mut self.command(args))
    }

    /// Starts a command, kills it with -9 at a random moment, and runs it again to its end.
    pub(crate) fn interrupted(&self, args: &[&str], longest: Duration) -> Value {
        let mut child = self.start(args);
        random_moment(longest);
        // One that was through by then would be refused now, or do as much once more.
        if child.kill().success() {
            return serde_json::from_slice(&child.ended().stdout).unwrap();
        }
        self.done(args)
    }

    /// The members as `status` names them, each of whose servers must have the whole cluster.
    pub(crate) fn members(&self, forest: &str) -> Vec<String> {
        // A node that just joined may still be catching up.
        let status = until("the forest is well", || {
            let (code, status) = self.run(&["status", forest]);
            (code == Some(0)).then_some(status)
        });
        let nodes = status["nodes"].as_array().unwrap();
        for node in nodes {
            let jsz = format!("{}:8222", node["ip"].as_str().unwrap()).parse().unwrap();
            // The witness leaves once all real nodes are there.
            until("the meta group is the nodes", || {
                let answer = http::get(jsz, "/jsz").ok()?.json();
                (answer["meta_cluster"]["cluster_size"] == nodes.len()).then_some(())
            });
        }
        nodes.iter().map(|node| node["node_id"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until all of `count` nodes are well.
    #[track_caller]
    pub(crate) fn well(&self, forest: &str, count: usize) {
        let is_well = |(code, status): &(Option<i32>, Value)| {
            *code == Some(0) && status["nodes"].as_array().unwrap().len() == count
        };
        until_value("the forest is well", || self.run(&["status", forest]), is_well);
    }

    pub(crate) fn processes(&self) -> Vec<(u32, String)> {
        process::of_directory(self.state.path())
    }

    pub(crate) fn engines(&self) -> Vec<Value> {
        // A witness that has just been restarted catches up meanwhile.
        let (_, status) = self.run(&["status", "grove"]);
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().map(|node| node["health"]["engine"]["pid"].clone()).collect()
    }

    /// Asserts that the engines still have the pids in `before`.
    #[track_caller]
    pub(crate) fn went_on(&self, before: &[Value]) {
        assert_eq!(self.engines(), before, "a server was restarted");
    }

    pub(crate) fn addresses(&self, forest: &str, port: u16) -> Vec<SocketAddr> {
        let status = self.run(&["status", forest]).1;
        let nodes = status["nodes"].as_array().unwrap();
        let address = |node: &Value| format!("{}:{port}", node["ip"].as_str().unwrap()).parse().unwrap();
        nodes.iter().map(address).collect()
    }

    pub(crate) fn versions(&self, forest: &str) -> Vec<String> {
        let status = self.run(&["status", forest]).1;
        let nodes = status["nodes"].as_array().unwrap();
        let version = |node: &Value| node["health"]["engine"]["version"].as_str().unwrap().to_owned();
        nodes.iter().map(version).collect()
    }

    /// Gives the forest a server that cannot run: `node` does not come back by it. Where not all were well in the few seconds
    /// that this may take, nothing was begun, or it was at another node: it is tried again.
    #[track_caller]
    pub(crate) fn upgrades_in_vain(&self, node: &str, seconds: &str) -> Value {
        let engine = self.broken_engine();
        let is_it = |(code, told): &(Option<i32>, Value)| {
            let message = told["error"]["message"].as_str().unwrap_or_default();
            *code == Some(4) && message.contains(&format!("{node} did not come back"))
        };
        let upgrade = || self.run(&["upgrade", "grove", "--engine", &engine, "--timeout", seconds]);
        until_value(&format!("{node} does not come back"), upgrade, is_it).1
    }
}

impl Drop for Laptop {
    fn drop(&mut self) {
        for (pid, _) in self.processes() {
            signal(pid, Signal::KILL);
        }
        if std::thread::panicking() {
            explain(self.state.path());
        }
    }
}

/// Prints what the agents below `dir` have logged.
fn explain(dir: &std::path::Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            explain(&path);
        } else if entry.file_name() == "agent.log" {
            let log = std::fs::read_to_string(&path).unwrap_or_default();
            eprintln!("--- {}\n{}", path.display(), logs::news(&log));
        }
    }
}

pub(crate) fn names(forest: &str, range: std::ops::RangeInclusive<usize>) -> Vec<String> {
    range.map(|n| format!("{forest}-node-{n}")).collect()
}

/// Kills what runs of the nodes whose path has `part` in it.
#[track_caller]
pub(crate) fn kill(laptop: &Laptop, part: &str) {
    let all = || laptop.processes().into_iter().filter(|(_, line)| line.contains(part)).collect::<Vec<_>>();
    until("they are dead", || {
        let left = all();
        // Again: an agent may just have started something.
        left.iter().for_each(|(pid, _)| signal(*pid, Signal::KILL));
        left.is_empty().then_some(())
    });
}
