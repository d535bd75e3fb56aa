//! Compares `forest-agent register` with typical hand-written scripts, in shell and in Python. Each node registers from its
//! own process, in a registry on the local disk.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_core::registry::Registry;
use forest_shared_file::SharedFile as _;

use crate::build::builds_to_compare;
use crate::print_latency_row;

const ROUNDS: usize = 10;
const NODES: usize = 64;
/// The number of concurrent processes in the node registration benchmark.
const CONCURRENCY: usize = 16;
/// The registration script of `xtask/vm/baseline.yaml`, generalized to any node. Its arguments are the registry path,
/// the node id and the node's address.
const BASELINE_SCRIPT: &str = r#"set -e
exec 9>"$1.lock"
flock 9
jq --arg id "$2" --arg ip "$3" '.nodes.grove = ((.nodes.grove // []) | map(select(.id != $id))) +
  [{id: $id, ip: $ip, forest_id: "grove", status: "active"}]' "$1" >"$1.new"
mv "$1.new" "$1"
"#;
/// The same registration as a cloud-init script would make it with Python. It also takes the same arguments.
const PYTHON_SCRIPT: &str = r#"exec flock "$1.lock" /usr/bin/python3 -c '
import json, os, sys
path, node, ip = sys.argv[1:]
with open(path) as file:
    registry = json.load(file)
nodes = [entry for entry in registry["nodes"].get("grove", []) if entry["id"] != node]
registry["nodes"]["grove"] = nodes + [{"id": node, "ip": ip, "forest_id": "grove", "status": "active"}]
with open(path + ".new", "w") as file:
    json.dump(registry, file, indent=2)
os.replace(path + ".new", path)
' "$@"
"#;
const BASELINES: [(&str, &str); 2] =
    [("flock, jq and mv", BASELINE_SCRIPT), ("flock and Python", PYTHON_SCRIPT)];

pub(crate) fn run() -> anyhow::Result<()> {
    println!(
        "== {NODES} nodes register on a local disk, {CONCURRENCY} at a time ({ROUNDS} alternating rounds)"
    );
    let builds = builds_to_compare();
    let mut times = vec![Vec::new(); builds.len() + BASELINES.len()];
    for _ in 0..ROUNDS {
        for (build, times) in builds.iter().zip(&mut times) {
            times.push(time_agents(&build.agent_binary())?);
        }
        for ((_, script), times) in BASELINES.iter().zip(&mut times[builds.len()..]) {
            times.push(time_scripts(script)?);
        }
    }
    let names = builds.iter().map(|build| format!("forest-agent register: {}", build.name));
    for (name, times) in names.chain(BASELINES.map(|(name, _)| name.to_owned())).zip(&mut times) {
        print_latency_row(&name, times);
    }
    Ok(())
}

/// Returns the time in which all nodes register with the program `agent`.
fn time_agents(agent: &Path) -> anyhow::Result<Duration> {
    time_round(|fixture, node| {
        let mut command = Command::new(agent);
        command.arg("register").arg("--config").arg(fixture.write_config(node)?);
        Ok(command)
    })
}

/// Returns the time in which all nodes register with `script`.
fn time_scripts(script: &str) -> anyhow::Result<Duration> {
    time_round(|fixture, node| {
        let mut command = Command::new("sh");
        command.args(["-c", script, "baseline"]).arg(fixture.registry_path());
        command.arg(node_id(node)).arg(node_address(node));
        Ok(command)
    })
}

fn node_id(node: usize) -> String {
    format!("grove-node-{node}")
}

fn node_address(node: usize) -> String {
    format!("127.88.0.{node}")
}

struct RegistrationBenchmarkFixture(tempfile::TempDir);

impl RegistrationBenchmarkFixture {
    fn registry_path(&self) -> PathBuf {
        self.0.path().join("registry.json")
    }

    fn write_config(&self, node: usize) -> anyhow::Result<PathBuf> {
        let dir = self.0.path().join(format!("node-{node}"));
        std::fs::create_dir(&dir)?;
        let path_of = |name: &str| dir.join(name).display().to_string();
        let text = format!(
            "forest_id: grove\nnode_id: {}\naddress: {}\nregistry: {}\nnode_info: {}\nstate_dir: {}\n\
             runtime_dir: {}\nengine: {{ kind: nats-server, binary: /bin/true, data_dir: {} }}\n\
             firewall: {{ manage: false }}\n",
            node_id(node),
            node_address(node),
            self.registry_path().display(),
            path_of("node-info.json"),
            path_of("state"),
            path_of("run"),
            path_of("jetstream"),
        );
        std::fs::write(dir.join("agent.yaml"), text)?;
        Ok(dir.join("agent.yaml"))
    }
}

/// Registers every node once and returns the total time. Fails if an entry is missing afterwards.
fn time_round(
    command: impl Fn(&RegistrationBenchmarkFixture, usize) -> anyhow::Result<Command>,
) -> anyhow::Result<Duration> {
    let fixture = RegistrationBenchmarkFixture(tempfile::tempdir()?);
    std::fs::write(fixture.registry_path(), "{\"version\":1,\"forests\":{},\"nodes\":{}}\n")?;
    let commands: Vec<_> = (1..=NODES).map(|node| command(&fixture, node)).collect::<Result<_, _>>()?;
    let commands: Vec<_> = commands.into_iter().map(std::sync::Mutex::new).collect();
    let next = AtomicUsize::new(0);
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        let workers: Vec<_> =
            (0..CONCURRENCY).map(|_| scope.spawn(|| run_worker(&commands, &next))).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker thread panicked"))
    })?;
    let elapsed = started_at.elapsed();
    check_all_registered(&fixture.registry_path())?;
    Ok(elapsed)
}

fn run_worker(commands: &[std::sync::Mutex<Command>], next: &AtomicUsize) -> anyhow::Result<()> {
    while let Some(command) = commands.get(next.fetch_add(1, Ordering::Relaxed)) {
        let mut command = command.lock().expect("the command's mutex is poisoned");
        let output =
            command.stdin(Stdio::null()).output().context("failed to start the registration command")?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

fn check_all_registered(registry: &Path) -> anyhow::Result<()> {
    let registry = Registry::parse(&std::fs::read(registry)?)?;
    let registered_count = registry.entries(&"grove".parse()?).len();
    ensure!(registered_count == NODES, "{registered_count} of {NODES} nodes are in the registry");
    Ok(())
}
