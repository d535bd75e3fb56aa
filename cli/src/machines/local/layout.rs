//! Directory layout of local forests.

use std::path::{Path, PathBuf};

use forest_basics::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use forest_shared_file::SharedFile as _;

use crate::record::artifacts::NodeBinaryKind;

/// Root directory of all local forests.
#[derive(Debug, Clone)]
pub struct LocalForestDirLayout(PathBuf);

impl LocalForestDirLayout {
    /// Returns the paths of local forests under `root`. It creates no directories.
    pub fn new(root: PathBuf) -> Self {
        Self(root)
    }

    /// Returns the root directory of the local forests, which contains the registry.
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the registry that all local forests share.
    pub fn registry(&self) -> PathBuf {
        self.0.join("registry.json")
    }

    /// Returns the lock file that serializes registry updates on this host.
    pub fn registry_queue_lock(&self) -> PathBuf {
        self.0.join(".registry.queue")
    }

    /// Returns the parent of all forest directories.
    pub fn forests(&self) -> PathBuf {
        self.0.join("forests")
    }

    /// Returns the directory that holds all of a forest's state except its registry record.
    pub fn forest(&self, forest: &ForestId) -> PathBuf {
        self.forests().join(forest.as_str())
    }

    /// Returns the readable copies of the registry that the local agents have cached.
    pub fn cached_registries(&self) -> Vec<Registry> {
        let list_dir =
            |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let nodes = list_dir(&self.forests()).flat_map(|forest| list_dir(&forest).collect::<Vec<_>>());
        let files = nodes.map(|node| LocalForestNodeDir(node).state().join("registry.json"));
        files.filter_map(|file| Registry::parse(&std::fs::read(file).ok()?).ok()).collect()
    }

    /// Returns a node's directory.
    pub fn node(&self, forest: &ForestId, node: &NodeId) -> LocalForestNodeDir {
        LocalForestNodeDir(self.forest(forest).join(node.as_str()))
    }
}

/// The directory of one node of a local forest.
#[derive(Debug, Clone)]
pub struct LocalForestNodeDir(PathBuf);

impl LocalForestNodeDir {
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the agent's configuration file.
    pub fn config(&self) -> PathBuf {
        self.0.join("agent.yaml")
    }

    /// Returns the path of the node's own binary for a role, which an upgrade replaces.
    pub fn binary(&self, role: NodeBinaryKind) -> PathBuf {
        let dir = if role == NodeBinaryKind::Agent { self.0.clone() } else { self.0.join("bin") };
        dir.join(role.program_name())
    }

    /// Returns the path of the node's forest-agent.
    pub fn agent(&self) -> PathBuf {
        self.binary(NodeBinaryKind::Agent)
    }

    /// Returns the agent's state directory, which persists across reboots.
    pub fn state(&self) -> PathBuf {
        self.0.join("state")
    }

    /// Returns the agent's runtime directory, whose contents are valid until the next boot.
    pub fn runtime(&self) -> PathBuf {
        self.0.join("run")
    }

    /// Returns the file in which the agent records its running child processes.
    pub fn child_records(&self) -> PathBuf {
        self.runtime().join("children.json")
    }

    /// Returns the JetStream store directory.
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Returns the files by which the agent remembers that the node has joined with a store.
    pub fn store_records(&self) -> [PathBuf; 2] {
        ["cluster.json", "store.json"].map(|name| self.state().join(name))
    }

    /// Returns the path of the node's identity file.
    pub fn node_info(&self) -> PathBuf {
        self.0.join("node-info.json")
    }

    /// Returns the path of the agent's log.
    pub fn agent_log(&self) -> PathBuf {
        self.0.join("agent.log")
    }

    /// Returns the log directory of the agent's child processes.
    pub fn child_logs(&self) -> PathBuf {
        self.state().join("log")
    }
}
