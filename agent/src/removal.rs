//! Removal marker: records in `state_dir` that the node was removed on purpose, so that the agent knows this after a
//! reboot even if the share is unavailable.

use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};

use crate::fault::Fault;
use crate::settings::Settings;
use crate::state::{File, Kept, StateFile};

/// Contents of the removal marker.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Removal {
    forest_id: String,
    node_id: String,
    time: String,
}

impl Kept for Removal {
    const FILE: File = File::Removed;

    fn names(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

pub type RemovalMarker = StateFile<Removal>;

impl RemovalMarker {
    pub fn since(&self) -> Option<String> {
        Some(self.read()?.time)
    }

    /// Writes the marker durably, with `removed_at` as the time of removal.
    pub fn note(&self, since: &str) -> Result<(), Fault> {
        let (forest_id, node_id) = self.whose();
        self.write(&Removal { forest_id, node_id, time: since.to_owned() })
    }
}

/// Returns the fault that a removed node reports.
pub fn fault(settings: &Settings, since: &str) -> Fault {
    let Settings { node, forest, .. } = settings;
    let message = format!("{node} was removed from forest {forest} at {since}, so its engine is stopped");
    Fault::new(Reason::Removed, message)
}
