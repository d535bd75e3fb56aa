//! The builds to compare: the current one, and the one whose two binaries are in the directory named by
//! `FOREST_BEFORE`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use forest_tests::node::built;
use forest_tests::process;
use forest_tests::process::signal;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// A build of the `morpheus` and `forest-agent` binaries.
pub(crate) struct Build {
    pub(crate) name: &'static str,
    dir: PathBuf,
}

pub(crate) fn builds() -> Vec<Build> {
    let ours = built("morpheus").parent().map(PathBuf::from).unwrap_or_default();
    let before = std::env::var_os("FOREST_BEFORE").map(|dir| Build { name: "before", dir: dir.into() });
    std::iter::once(Build { name: "now", dir: ours }).chain(before).collect()
}

impl Build {
    /// Returns the path of the build's forest-agent.
    pub(crate) fn agent(&self) -> PathBuf {
        self.dir.join("forest-agent")
    }

    /// Creates a CLI environment that has no forests.
    pub(crate) fn laptop(&self) -> anyhow::Result<Laptop> {
        Ok(Laptop { morpheus: self.dir.join("morpheus"), state: tempfile::tempdir()? })
    }
}

/// A CLI environment with its own state directory. All of its processes are killed on drop.
pub(crate) struct Laptop {
    morpheus: PathBuf,
    state: TempDir,
}

impl Laptop {
    /// Runs a morpheus command to completion and returns its JSON output.
    pub(crate) fn done(&self, args: &[&str]) -> anyhow::Result<Value> {
        let mut command = Command::new(&self.morpheus);
        command.args(args).args(["--yes", "--json"]).env("XDG_STATE_HOME", self.state.path());
        command.env("XDG_CONFIG_HOME", self.state.path().join("config")).stdin(Stdio::null());
        let output =
            command.output().with_context(|| format!("failed to run {}", self.morpheus.display()))?;
        let told = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success(), "{args:?} failed: {told}{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_str(&told).with_context(|| format!("{args:?} printed invalid JSON: {told}"))
    }

    /// Returns the addresses of a forest's nodes, in node order.
    pub(crate) fn addresses(&self, forest: &str) -> anyhow::Result<Vec<IpAddr>> {
        let status = self.done(&["status", forest])?;
        let nodes = status["nodes"].as_array().context("`morpheus status` lists no nodes")?;
        let ips: Option<Vec<_>> = nodes.iter().map(|node| node["ip"].as_str()?.parse().ok()).collect();
        ips.context("a node in `morpheus status` has no valid address")
    }

    /// Runs the agent subcommand `subcommand` for `node` to completion.
    pub(crate) fn done_at(&self, forest: &str, node: &str, word: &str) -> anyhow::Result<()> {
        let dir = self.state.path().join("morpheus/local/forests").join(forest).join(node);
        let mut command = Command::new(self.morpheus.with_file_name("forest-agent"));
        let output = command.args([word, "--config"]).arg(dir.join("agent.yaml")).output()?;
        ensure!(output.status.success(), "{word} failed on {node}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// Returns the pids of this environment's agents.
    pub(crate) fn agents(&self) -> Vec<u32> {
        let all = process::of_directory(self.state.path()).into_iter();
        all.filter(|(_, line)| line.contains("forest-agent")).map(|(pid, _)| pid).collect()
    }
}

impl Drop for Laptop {
    fn drop(&mut self) {
        for (pid, _) in process::of_directory(self.state.path()) {
            signal(pid, Signal::KILL);
        }
    }
}
