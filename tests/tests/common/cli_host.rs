//! Runs morpheus with a private state directory, against local forests.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::{self, RunningCommand};
use forest_tests::node::built_binary;
use forest_tests::process::{self, signal};
use forest_tests::wait::{sleep_random, wait_for_value, wait_until};
use forest_tests::{http, logs, nats};
use rustix::process::Signal;
use serde_json::Value;

/// A fixture that runs the morpheus CLI for local forests, with a private state directory. Dropping it kills all
/// processes of its forests.
pub(crate) struct LocalForestCliFixture {
    pub(crate) state: tempfile::TempDir,
    pub(crate) engine: PathBuf,
}

impl LocalForestCliFixture {
    pub(crate) fn new() -> Self {
        Self { state: tempfile::tempdir().unwrap(), engine: nats::server() }
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = self.raw_command(args);
        command.args(["--json", "--yes"]);
        if args[0] == "plant" {
            command.arg("--engine-binary").arg(&self.engine);
        }
        // The default timeout of one minute is too short under load. Only a hang reaches this one.
        let has_timeout_flag = matches!(
            args,
            ["plant" | "grow" | "upgrade", ..]
                | ["node", "repair" | "restart" | "replace", ..]
                | ["auth", "revoke" | "rotate", ..]
        );
        if has_timeout_flag && !args.contains(&"--timeout") {
            command.args(["--timeout", "5m"]);
        }
        command
    }

    /// Builds a morpheus command with exactly `args`, as an operator would type it.
    pub(crate) fn raw_command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(built_binary("morpheus"));
        command.args(args).env("XDG_STATE_HOME", self.state.path());
        command.env("XDG_CONFIG_HOME", self.state.path().join("config"));
        // A plant stores the operator key in the configuration, which must not be the developer's own.
        command.env("HOME", self.state.path());
        command
    }

    /// Writes a nats-server that passes the checks before an upgrade, but does not start. Returns its path.
    pub(crate) fn write_broken_engine(&self) -> String {
        let path = self.state.path().join("broken-server");
        let engine = self.engine.display();
        let text = format!(
            "#!/bin/sh\ncase \" $* \" in *' -t '* | *' -v '* | *--version*) exec {engine} \"$@\" ;; esac\nexit 1\n"
        );
        forest_tests::executables::write_script(&path, &text);
        path.display().to_string()
    }

    /// Returns a path for a config file to pass with `--config`.
    pub(crate) fn config_path(&self) -> String {
        self.state.path().join("config.yaml").display().to_string()
    }

    pub(crate) fn run(&self, args: &[&str]) -> (Option<i32>, Value) {
        let Output { status, stdout, .. } = command::run_with_timeout(&mut self.command(args));
        (status.code(), serde_json::from_slice(&stdout).unwrap_or_default())
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, args: &[&str]) -> Value {
        let (code, value) = self.run(args);
        assert_eq!(code, Some(0), "{args:?}: {value:#}");
        value
    }

    /// Writes `spec` to a file, and builds the `apply` command for it. The fixture's nats-server is first in `PATH`.
    pub(crate) fn apply_command(&self, spec: &str, flags: &[&str]) -> Command {
        let file = self.state.path().join("spec.yaml");
        std::fs::write(&file, spec).unwrap();
        let bin = self.state.path().join("bin");
        if std::fs::create_dir(&bin).is_ok() {
            std::os::unix::fs::symlink(&self.engine, bin.join("nats-server")).unwrap();
        }
        // morpheus takes an older server only if it is named.
        let config = self.state.path().join("config/morpheus/config.yaml");
        if self.engine != nats::server() && !config.exists() {
            std::fs::create_dir_all(config.with_file_name("")).unwrap();
            let text = format!("engine:\n  kind: nats-server\n  binary: {}\n", self.engine.display());
            std::fs::write(&config, text).unwrap();
            std::fs::set_permissions(&config, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        }
        let mut command = self.command(&["apply", "--timeout", "5m"]);
        command.arg("-f").arg(file).args(flags).env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
        command
    }

    /// Applies `spec`, asserts that the output has this `result`, and returns the output.
    #[track_caller]
    pub(crate) fn apply_expecting(&self, result: &str, spec: &str, flags: &[&str]) -> Value {
        let output = command::run_with_timeout(&mut self.apply_command(spec, flags));
        let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        assert_eq!(json["result"], result, "{json:#}\n{output:?}");
        assert_eq!(output.status.success(), json["error"].is_null(), "{json:#}");
        super::schema::assert_matches_schema("change", &json);
        json
    }

    /// Applies `spec`, asserts that the command fails, and returns its error.
    #[track_caller]
    pub(crate) fn apply_error(&self, spec: &str, flags: &[&str]) -> Value {
        let output = command::run_with_timeout(&mut self.apply_command(spec, flags));
        assert!(!output.status.success(), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()["error"].take()
    }

    /// Connects to the forest `grove` with what `morpheus user show` prints for `user`.
    pub(crate) fn connect_as(&self, user: &str) -> BlockingJetStreamTestClient {
        BlockingJetStreamTestClient::connect_as(
            &serde_json::from_value(self.run_ok(&["user", "show", "grove", user])).unwrap(),
        )
    }

    pub(crate) fn start(&self, args: &[&str]) -> RunningCommand {
        RunningCommand::new(&mut self.command(args))
    }

    /// Starts a command, kills it with SIGKILL at a random time, and reruns it to completion.
    pub(crate) fn kill_and_rerun(&self, args: &[&str], max_delay: Duration) -> Value {
        let mut child = self.start(args);
        sleep_random(max_delay);
        // If the command had already finished, a rerun would be refused or would repeat the change.
        if child.kill().success() {
            return serde_json::from_slice(&child.wait_with_output().stdout).unwrap();
        }
        self.run_ok(args)
    }

    /// Returns the node ids from `status`, after waiting until every server's meta group has one peer per node.
    pub(crate) fn wait_for_members(&self, forest: &str) -> Vec<String> {
        // A node that just joined may still be catching up.
        let (_, status) = wait_for_value(
            "the forest is healthy",
            || self.run(&["status", forest]),
            |(code, _)| *code == Some(0),
        );
        let nodes = status["nodes"].as_array().unwrap();
        for node in nodes {
            let jsz = format!("{}:8222", node["ip"].as_str().unwrap()).parse().unwrap();
            // The witness leaves once all real nodes are there.
            wait_until("the meta group has one peer per node", || {
                let response = http::get(jsz, "/jsz").ok()?.json();
                (response["meta_cluster"]["cluster_size"] == nodes.len()).then_some(())
            });
        }
        nodes.iter().map(|node| node["node_id"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until the forest is healthy and has `count` nodes.
    #[track_caller]
    pub(crate) fn wait_until_healthy(&self, forest: &str, count: usize) {
        let is_healthy = |(code, status): &(Option<i32>, Value)| {
            *code == Some(0) && status["nodes"].as_array().unwrap().len() == count
        };
        wait_for_value("the forest is healthy", || self.run(&["status", forest]), is_healthy);
    }

    /// Waits until `doctor` has a finding with this `reason` for the forest `grove`, and returns it.
    #[track_caller]
    pub(crate) fn wait_for_finding(&self, reason: &str) -> Value {
        let findings =
            || self.run(&["doctor", "grove"]).1["findings"].as_array().cloned().unwrap_or_default();
        let has_reason = |finding: &Value| finding["reason"] == reason;
        let found =
            wait_for_value(&format!("doctor finds {reason}"), findings, |all| all.iter().any(has_reason));
        found.into_iter().find(has_reason).unwrap()
    }

    /// Waits until `doctor` finds no problem in the forest `grove`.
    #[track_caller]
    pub(crate) fn wait_until_doctor_is_clean(&self) {
        wait_for_value(
            "doctor finds no problem",
            || self.run(&["doctor", "grove"]),
            |(code, _)| *code == Some(0),
        );
    }

    pub(crate) fn processes(&self) -> Vec<(u32, String)> {
        process::processes_using(self.state.path())
    }

    pub(crate) fn engine_pids(&self) -> Vec<Value> {
        // The exit code is ignored because a restarted witness may still be catching up.
        let (_, status) = self.run(&["status", "grove"]);
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().map(|node| node["health"]["engine"]["pid"].clone()).collect()
    }

    /// Asserts that the engines still have the pids in `before`.
    #[track_caller]
    pub(crate) fn assert_engines_not_restarted(&self, before: &[Value]) {
        assert_eq!(self.engine_pids(), before, "an engine was restarted");
    }

    pub(crate) fn addresses(&self, forest: &str, port: u16) -> Vec<SocketAddr> {
        let status = self.run(&["status", forest]).1;
        let nodes = status["nodes"].as_array().unwrap();
        let address = |node: &Value| format!("{}:{port}", node["ip"].as_str().unwrap()).parse().unwrap();
        nodes.iter().map(address).collect()
    }

    pub(crate) fn engine_versions(&self, forest: &str) -> Vec<String> {
        let status = self.run(&["status", forest]).1;
        let nodes = status["nodes"].as_array().unwrap();
        let version = |node: &Value| node["health"]["engine"]["version"].as_str().unwrap().to_owned();
        nodes.iter().map(version).collect()
    }

    /// Returns the directory of the registry and the signed documents.
    pub(crate) fn share_dir(&self) -> PathBuf {
        self.state.path().join("morpheus/local")
    }
}

impl Drop for LocalForestCliFixture {
    fn drop(&mut self) {
        for (pid, _) in self.processes() {
            signal(pid, Signal::KILL);
        }
        if std::thread::panicking() {
            print_agent_logs(self.state.path());
        }
    }
}

/// Prints the logs of all agents under `dir`.
fn print_agent_logs(dir: &std::path::Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            print_agent_logs(&path);
        } else if entry.file_name() == "agent.log" {
            let log = std::fs::read_to_string(&path).unwrap_or_default();
            eprintln!("--- {}\n{}", path.display(), logs::relevant_tail(&log));
        }
    }
}

pub(crate) fn numbered_node_ids(forest: &str, range: std::ops::RangeInclusive<usize>) -> Vec<String> {
    range.map(|n| format!("{forest}-node-{n}")).collect()
}

/// Kills all processes whose command line contains `part`.
#[track_caller]
pub(crate) fn kill_matching(cli: &LocalForestCliFixture, part: &str) {
    let matching = || cli.processes().into_iter().filter(|(_, line)| line.contains(part)).collect::<Vec<_>>();
    wait_until("all matching processes have exited", || {
        let remaining = matching();
        // Kill on every iteration, because an agent may just have started a child.
        remaining.iter().for_each(|(pid, _)| signal(*pid, Signal::KILL));
        remaining.is_empty().then_some(())
    });
}

/// Returns the subjects of the changes with this `action` in the output of a command.
pub(crate) fn planned_subjects<'a>(output: &'a Value, action: &str) -> Vec<&'a str> {
    let changes = output["changes"].as_array().unwrap().iter().filter(|change| change["action"] == action);
    changes.map(|change| change["subject"].as_str().unwrap()).collect()
}
