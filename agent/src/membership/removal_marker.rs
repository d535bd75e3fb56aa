//! Removal marker: records in `state_dir` that the node was removed on purpose, so that the agent knows this after a
//! reboot even if the share is unavailable. A removed node also deletes its copies of the forest's credentials.

use std::io;
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::engine_dir::{if_exists, remove_path};
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// Contents of the marker file that says that this node was removed from its forest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeRemovedMarkerFile {
    forest_id: String,
    node_id: String,
    time: String,
}

impl AgentStateFileContents for NodeRemovedMarkerFile {
    const KIND: StateFileKind = StateFileKind::RemovalMarker;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

pub type RemovalMarker = AgentStateFile<NodeRemovedMarkerFile>;

impl RemovalMarker {
    pub fn removed_at(&self) -> Option<String> {
        Some(self.read()?.time)
    }

    /// Writes the node's removal marker file durably, with `removed_at` as the time of removal.
    pub fn record(&self, removed_at: &str) -> Result<(), Fault> {
        let (forest_id, node_id) = self.owner_ids();
        self.write(&NodeRemovedMarkerFile { forest_id, node_id, time: removed_at.to_owned() })
    }
}

/// The beginnings of the names in `runtime_dir` that can hold server options or the key of a supplied certificate.
const SERVER_FILE_PREFIXES: [&str; 3] = ["nats-server.conf", "witness.conf", "ingress."];

/// Deletes the files in which a removed node has the forest's secrets in plain text: NimsForest's files, and the servers'
/// configurations and certificates. Its copy of the signed document is sealed.
///
/// # Errors
/// Fails with `state_dir` if the files cannot be listed or deleted.
pub fn delete_credentials(settings: &AgentSettings) -> Result<(), Fault> {
    let holds_secrets = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        SERVER_FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    };
    let paths = list_directory(&settings.runtime_dir)?
        .into_iter()
        .filter(holds_secrets)
        .chain([StateFileKind::EngineFiles.path(settings)]);

    for path in paths {
        if_exists(remove_path(&path)).map_err(|err| {
            Fault::new(Reason::StateDir, format!("failed to delete {}: {err}", path.display()))
        })?;
    }
    Ok(())
}

/// Returns the paths of the entries in `dir`. A missing directory has none.
fn list_directory(dir: &Path) -> Result<Vec<PathBuf>, Fault> {
    let list = || -> io::Result<Vec<PathBuf>> { dir.read_dir()?.map(|entry| Ok(entry?.path())).collect() };
    let paths = if_exists(list())
        .map_err(|err| Fault::new(Reason::StateDir, format!("failed to list {}: {err}", dir.display())))?;
    Ok(paths.unwrap_or_default())
}

/// Returns the fault that a removed node reports.
pub fn removed_fault(settings: &AgentSettings, removed_at: &str) -> Fault {
    let AgentSettings { node, forest, .. } = settings;
    let message =
        format!("{node} was removed from forest {forest} at {removed_at}, so its engine is stopped");
    Fault::new(Reason::Removed, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directory_is_empty_but_an_unreadable_one_is_a_fault() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run");
        assert_eq!(list_directory(&path), Ok(Vec::new()));

        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert_eq!(list_directory(&path).unwrap_err().reason, Reason::StateDir);
    }
}
