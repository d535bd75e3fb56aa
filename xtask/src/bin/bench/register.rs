//! Compares `forest-agent register` with a typical hand-written script (flock, jq, mv). Each node registers from its
//! own process, in a registry on the local disk.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_core::registry::{Document as _, Registry};

use crate::build::builds;
use crate::row;

const ROUNDS: usize = 10;
const NODES: usize = 64;
/// The number of concurrent processes.
const AT_ONCE: usize = 16;
/// The registration script of `xtask/vm/baseline.yaml`, generalized to any node. Its arguments are the registry path,
/// the node id and the node's address.
const CLASSIC: &str = r#"set -e
exec 9>"$1.lock"
flock 9
jq --arg id "$2" --arg ip "$3" '.nodes.grove = ((.nodes.grove // []) | map(select(.id != $id))) +
  [{id: $id, ip: $ip, forest_id: "grove", status: "active"}]' "$1" >"$1.new"
mv "$1.new" "$1"
"#;

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== {NODES} nodes register on a local disk, {AT_ONCE} at a time ({ROUNDS} alternating rounds)");
    let builds = builds();
    let mut times = vec![Vec::new(); builds.len() + 1];
    for _ in 0..ROUNDS {
        for (build, times) in builds.iter().zip(&mut times) {
            let agent = build.agent();
            times.push(round(|bench, node| {
                let mut command = Command::new(&agent);
                command.arg("register").arg("--config").arg(bench.config(node)?);
                Ok(command)
            })?);
        }
        times[builds.len()].push(round(|bench, node| {
            let mut command = Command::new("sh");
            command.args(["-c", CLASSIC, "baseline"]).arg(bench.registry());
            command.arg(id(node)).arg(address(node));
            Ok(command)
        })?);
    }
    let names = builds.iter().map(|build| format!("forest-agent register: {}", build.name));
    for (name, times) in names.chain(["flock, jq and mv from a script".to_owned()]).zip(&mut times) {
        row(&name, times);
    }
    Ok(())
}

fn id(node: usize) -> String {
    format!("grove-node-{node}")
}

fn address(node: usize) -> String {
    format!("127.88.0.{node}")
}

struct Bench(tempfile::TempDir);

impl Bench {
    fn registry(&self) -> PathBuf {
        self.0.path().join("registry.json")
    }

    fn config(&self, node: usize) -> anyhow::Result<PathBuf> {
        let dir = self.0.path().join(format!("node-{node}"));
        std::fs::create_dir(&dir)?;
        let at = |name: &str| dir.join(name).display().to_string();
        let text = format!(
            "forest_id: grove\nnode_id: {}\naddress: {}\nregistry: {}\nnode_info: {}\nstate_dir: {}\n\
             runtime_dir: {}\nengine: {{ kind: nats-server, binary: /bin/true, data_dir: {} }}\n\
             firewall: {{ manage: false }}\n",
            id(node),
            address(node),
            self.registry().display(),
            at("node-info.json"),
            at("state"),
            at("run"),
            at("jetstream"),
        );
        std::fs::write(dir.join("agent.yaml"), text)?;
        Ok(dir.join("agent.yaml"))
    }
}

/// Registers every node once and returns the total time. Fails if an entry is missing afterwards.
fn round(command: impl Fn(&Bench, usize) -> anyhow::Result<Command>) -> anyhow::Result<Duration> {
    let bench = Bench(tempfile::tempdir()?);
    std::fs::write(bench.registry(), "{\"version\":1,\"forests\":{},\"nodes\":{}}\n")?;
    let commands: Vec<_> = (1..=NODES).map(|node| command(&bench, node)).collect::<Result<_, _>>()?;
    let commands: Vec<_> = commands.into_iter().map(std::sync::Mutex::new).collect();
    let next = AtomicUsize::new(0);
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(|| work(&commands, &next))).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker thread panicked"))
    })?;
    let took = begun.elapsed();
    entered(&bench.registry())?;
    Ok(took)
}

fn work(commands: &[std::sync::Mutex<Command>], next: &AtomicUsize) -> anyhow::Result<()> {
    while let Some(command) = commands.get(next.fetch_add(1, Ordering::Relaxed)) {
        let mut command = command.lock().expect("the command's mutex is poisoned");
        let output = command.stdin(Stdio::null()).output().context("failed to start the registration command")?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

fn entered(registry: &Path) -> anyhow::Result<()> {
    let registry = Registry::parse(&std::fs::read(registry)?)?;
    let entered = registry.entries(&"grove".parse()?).len();
    ensure!(entered == NODES, "{entered} of {NODES} nodes are in the registry");
    Ok(())
}
