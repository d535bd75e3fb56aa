//! Removal marker: records in `state_dir` that the node was removed on purpose, so that the agent knows this after a
//! reboot even if the share is unavailable. A removed node also deletes its copies of the forest's credentials.

use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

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

/// The files in `state_dir` that hold the forest's passwords, CA key and variables.
const CREDENTIAL_CACHE_FILES: [&str; 2] = ["secrets.json", "signed-document.json"];
/// The server configurations in `runtime_dir`, which hold the route password.
const SERVER_CONFIG_FILES: [&str; 4] =
    ["nats-server.conf", "witness.conf", "ingress.conf", "admin-server.conf"];

/// Deletes a removed node's copies of the forest's credentials. A node that rejoins reads them from the share again.
///
/// # Errors
/// Fails with `state_dir` if a file cannot be deleted.
pub fn delete_credentials(settings: &AgentSettings) -> Result<(), Fault> {
    let caches = CREDENTIAL_CACHE_FILES.map(|name| settings.state_dir.join(name));
    let configs = SERVER_CONFIG_FILES.map(|name| settings.runtime_dir.join(name));
    caches.iter().chain(&configs).try_for_each(|path| match std::fs::remove_file(path) {
        Err(err) if err.kind() != std::io::ErrorKind::NotFound => {
            Err(Fault::new(Reason::StateDir, format!("failed to delete {}: {err}", path.display())))
        }
        _ => Ok(()),
    })
}

/// Returns the fault that a removed node reports.
pub fn removed_fault(settings: &AgentSettings, removed_at: &str) -> Fault {
    let AgentSettings { node, forest, .. } = settings;
    let message =
        format!("{node} was removed from forest {forest} at {removed_at}, so its engine is stopped");
    Fault::new(Reason::Removed, message)
}
