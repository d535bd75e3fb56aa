//! The builds to compare: the current one, and the one whose two binaries are in the directory named by
//! `FOREST_BEFORE`. `FOREST_NOW` names a directory to use instead of the current build, such as an unpacked release.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_tests::node::built_binary;
use forest_tests::process::signal;
use forest_tests::wait::wait_until;
use forest_tests::{nats, process};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// Interval between two readings of a process's peak memory, which disappears with the process.
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The result and the cost of a morpheus command.
pub(crate) struct MeasuredCommand {
    pub(crate) output: Value,
    pub(crate) elapsed: Duration,
    /// The peak resident memory of the process that did the work.
    pub(crate) peak_memory_bytes: u64,
}

/// A build of the `morpheus` and `forest-agent` binaries.
pub(crate) struct BenchmarkedBinaries {
    pub(crate) name: &'static str,
    dir: PathBuf,
}

pub(crate) fn builds_to_compare() -> Vec<BenchmarkedBinaries> {
    let current_dir = match std::env::var_os("FOREST_NOW") {
        Some(dir) => dir.into(),
        None => built_binary("morpheus").parent().map(PathBuf::from).unwrap_or_default(),
    };
    let previous =
        std::env::var_os("FOREST_BEFORE").map(|dir| BenchmarkedBinaries { name: "before", dir: dir.into() });
    std::iter::once(BenchmarkedBinaries { name: "now", dir: current_dir }).chain(previous).collect()
}

impl BenchmarkedBinaries {
    /// Returns the path of the forest-agent binary that is being benchmarked.
    pub(crate) fn agent_binary(&self) -> PathBuf {
        self.dir.join("forest-agent")
    }

    /// Returns the path of the morpheus binary that is being benchmarked.
    pub(crate) fn morpheus_binary(&self) -> PathBuf {
        self.dir.join("morpheus")
    }

    /// Creates an isolated state directory for the morpheus CLI, with no forests yet.
    pub(crate) fn new_cli_env(&self) -> anyhow::Result<BenchmarkCliSandbox> {
        Ok(BenchmarkCliSandbox { morpheus: self.morpheus_binary(), state_dir: tempfile::tempdir()? })
    }
}

/// A benchmark environment for the morpheus CLI, with its own state directory. All of its processes are killed on drop.
pub(crate) struct BenchmarkCliSandbox {
    morpheus: PathBuf,
    state_dir: TempDir,
}

impl BenchmarkCliSandbox {
    /// Runs a morpheus command to completion and returns its JSON output. A planted forest syncs like bare servers.
    pub(crate) fn run_morpheus(&self, args: &[&str]) -> anyhow::Result<Value> {
        self.run_morpheus_with(args, &[])
    }

    /// Like [`Self::run_morpheus`], with additional environment `variables`.
    pub(crate) fn run_morpheus_with(
        &self,
        args: &[&str],
        variables: &[(&str, String)],
    ) -> anyhow::Result<Value> {
        let mut command = Command::new(&self.morpheus);
        command.envs(variables.iter().cloned());
        command.args(args).args(["--yes", "--json"]).env("XDG_STATE_HOME", self.state_dir.path());
        if args.first() == Some(&"plant") {
            command.args(["--sync", "2m"]);
        }
        command.env("HOME", self.state_dir.path());
        command.env("XDG_CONFIG_HOME", self.state_dir.path().join("config")).stdin(Stdio::null());
        let output =
            command.output().with_context(|| format!("failed to run {}", self.morpheus.display()))?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(
            output.status.success(),
            "{args:?} failed: {stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        serde_json::from_str(&stdout).with_context(|| format!("{args:?} printed invalid JSON: {stdout}"))
    }

    /// Plants a local forest, and returns the time until all of its nodes were healthy.
    pub(crate) fn time_plant(&self, forest: &str, nodes: u8) -> anyhow::Result<Duration> {
        let server = nats::server().display().to_string();
        let count = nodes.to_string();
        let started_at = Instant::now();
        self.run_morpheus(&[
            "plant",
            "local",
            "--nodes",
            &count,
            "--name",
            forest,
            "--engine-binary",
            &server,
        ])?;
        Ok(started_at.elapsed())
    }

    pub(crate) fn node_dir(&self, forest: &str, node: &str) -> PathBuf {
        self.state_dir.path().join("morpheus/local/forests").join(forest).join(node)
    }

    /// Returns the pids of a node's agent and servers.
    pub(crate) fn node_pids(&self, forest: &str, node: &str) -> Vec<u32> {
        // The trailing slash keeps node 1 from matching node 10.
        let dir = self.node_dir(forest, node).join("");
        process::processes_using(&dir).into_iter().map(|(pid, _)| pid).collect()
    }

    /// Returns the address in a node's agent.yaml. Unlike `morpheus status`, this causes no work for the agents.
    pub(crate) fn configured_address(&self, forest: &str, node: &str) -> anyhow::Result<IpAddr> {
        let config = std::fs::read_to_string(self.node_dir(forest, node).join("agent.yaml"))?;
        let address = config.lines().find_map(|line| line.strip_prefix("address: "));
        Ok(address.context("agent.yaml has no address")?.trim_matches('"').parse()?)
    }

    /// Returns the addresses of a forest's nodes, in node order.
    pub(crate) fn node_addresses(&self, forest: &str) -> anyhow::Result<Vec<IpAddr>> {
        let status = self.run_morpheus(&["status", forest])?;
        let nodes = status["nodes"].as_array().context("`morpheus status` lists no nodes")?;
        let ips: Option<Vec<_>> = nodes.iter().map(|node| node["ip"].as_str()?.parse().ok()).collect();
        ips.context("a node in `morpheus status` has no valid address")
    }

    /// Runs the agent subcommand `subcommand` for `node` to completion.
    pub(crate) fn run_agent_command(&self, forest: &str, node: &str, subcommand: &str) -> anyhow::Result<()> {
        let dir = self.node_dir(forest, node);
        let mut command = Command::new(self.morpheus.with_file_name("forest-agent"));
        let output = command.args([subcommand, "--config"]).arg(dir.join("agent.yaml")).output()?;
        ensure!(
            output.status.success(),
            "{subcommand} failed on {node}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Runs a morpheus command like [`Self::run_morpheus`], and watches the memory of the processes whose command lines
    /// contain one of `workers`.
    #[expect(clippy::disallowed_methods, reason = "the memory is sampled periodically")]
    pub(crate) fn measure_morpheus(
        &self,
        args: &[&str],
        workers: &[&str],
    ) -> anyhow::Result<MeasuredCommand> {
        let find_worker = || {
            let mut processes = process::processes_using(self.state_dir.path()).into_iter();
            processes
                .find(|(_, command_line)| workers.iter().any(|worker| command_line.contains(worker)))
                .map(|(pid, _)| pid)
        };
        let mut peak_memory_bytes = 0;
        let (output, elapsed) = std::thread::scope(|scope| {
            let command = scope.spawn(|| {
                let started_at = Instant::now();
                (self.run_morpheus(args), started_at.elapsed())
            });
            let mut pid = None;
            while !command.is_finished() {
                pid = pid.filter(|pid| process::is_running(*pid)).or_else(find_worker);
                peak_memory_bytes = peak_memory_bytes.max(pid.map_or(0, process::peak_memory) << 10);
                std::thread::sleep(MEMORY_SAMPLE_INTERVAL);
            }
            command.join().expect("the thread that runs morpheus panicked")
        });
        let output = output?;
        // The worker of a short command can start and end between two samples.
        let is_short = elapsed.as_secs() < 2;
        ensure!(peak_memory_bytes > 0 || is_short, "no process with {workers:?} was found");
        Ok(MeasuredCommand { output, elapsed, peak_memory_bytes })
    }

    /// Returns the pids of the agents started in this benchmark environment.
    pub(crate) fn agent_pids(&self) -> Vec<u32> {
        let processes = process::processes_using(self.state_dir.path()).into_iter();
        processes
            .filter(|(_, command_line)| command_line.contains("forest-agent"))
            .map(|(pid, _)| pid)
            .collect()
    }
}

impl Drop for BenchmarkCliSandbox {
    fn drop(&mut self) {
        // An agent may start another server before it is killed itself.
        wait_until("the processes of the benchmark have exited", || {
            let processes = process::processes_using(self.state_dir.path());
            for (pid, _) in &processes {
                signal(*pid, Signal::KILL);
            }
            processes.is_empty().then_some(())
        });
    }
}
