//! Runs `forest-agent register` for many nodes against one registry file.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use forest_tests::command::RunningCommand;
use forest_tests::node::agent_binary;
use serde_json::Value;

/// A temporary directory with one registry and a config file for each node.
pub(crate) struct NodeRegistrationFixture {
    pub(crate) dir: tempfile::TempDir,
}

impl NodeRegistrationFixture {
    pub(crate) fn new(nodes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("share")).unwrap();
        for n in 1..=nodes {
            let base = dir.path().display();
            let config = format!(
                "forest_id: grove\nnode_id: grove-node-{n}\naddress: fd00::{n:x}\nregistry: {base}/share/registry.json\n\
                 state_dir: {base}/state-{n}\nruntime_dir: {base}/run-{n}\nnode_info: {base}/info-{n}.json\n"
            );
            fs::write(dir.path().join(format!("agent-{n}.yaml")), config).unwrap();
        }
        Self { dir }
    }

    pub(crate) fn registry(&self) -> PathBuf {
        self.dir.path().join("share/registry.json")
    }

    pub(crate) fn command(&self, n: usize) -> Command {
        let mut command = Command::new(agent_binary());
        command.arg("register").arg("--config").arg(self.dir.path().join(format!("agent-{n}.yaml")));
        command
    }

    pub(crate) fn spawn(&self, n: usize) -> RunningCommand {
        RunningCommand::new(&mut self.command(n))
    }

    pub(crate) fn read_registry(&self) -> Value {
        serde_json::from_str(&fs::read_to_string(self.registry()).unwrap()).unwrap()
    }

    pub(crate) fn registered_ids(&self) -> Vec<String> {
        let registry = self.read_registry();
        let list = registry["nodes"]["grove"].as_array().unwrap().iter();
        let mut ids: Vec<_> = list.map(|entry| entry["id"].as_str().unwrap().to_owned()).collect();
        ids.sort();
        ids
    }
}

/// Reads the registry file in a loop until `stop` is set, and returns the number of reads. Once the file has appeared,
/// it must exist and parse on every read.
fn read_until_stopped(path: &Path, stop: &AtomicBool) -> usize {
    let mut reads = 0;
    while !stop.load(Ordering::Relaxed) {
        match fs::read_to_string(path) {
            Ok(text) => {
                serde_json::from_str::<Value>(&text)
                    .unwrap_or_else(|err| panic!("read a partly written registry ({err}): {text:?}"));
                reads += 1;
            }
            Err(err) => assert!(reads == 0, "the registry file disappeared: {err}"),
        }
    }
    reads
}

pub(crate) fn with_concurrent_reader<T>(path: &Path, work: impl FnOnce() -> T) -> (T, usize) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_until_stopped(path, &stop));
        // Stop the reader even if `work` panics. Otherwise the scope would never end.
        let stopper = SetStopFlagOnDrop(&stop);
        let result = work();
        drop(stopper);
        (result, reader.join().unwrap())
    })
}

struct SetStopFlagOnDrop<'a>(&'a AtomicBool);

impl Drop for SetStopFlagOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
