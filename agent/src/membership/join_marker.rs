//! The join marker: a small file in `state_dir` that records how this node entered the meta group. It is written before
//! the action that it describes.
//!
//! - `bootstrapping`: this node may start the meta group's first server on an empty store.
//! - `joining`: the server was started on an empty store to join, and has not been observed as a member yet.
//! - `member`: the server has been observed as a member.
//!
//! The marker also holds the bootstrap id, which identifies a store left by a previous forest with the same name.

use forest_basics::fault::Fault;
use serde::{Deserialize, Serialize};

use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// This node's progress towards meta group membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MetaGroupJoinPhase {
    /// The node is bootstrapping the meta group, or is about to.
    Bootstrapping,
    /// The server was started to join an existing meta group.
    Joining,
    Member,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaGroupJoinProgress {
    /// The id of the forest's bootstrap, copied from the cluster record on the share.
    pub bootstrap_id: String,
    pub phase: MetaGroupJoinPhase,
}

impl AgentStateFileContents for MetaGroupJoinProgress {
    const KIND: StateFileKind = StateFileKind::JoinMarker;
}

pub type JoinMarkerFile = AgentStateFile<MetaGroupJoinProgress>;

impl JoinMarkerFile {
    /// Writes this node's progress towards meta group membership to its state file. The write is durable when this
    /// returns.
    pub fn write_phase(&self, bootstrap_id: &str, phase: MetaGroupJoinPhase) -> Result<(), Fault> {
        self.write(&MetaGroupJoinProgress { bootstrap_id: bootstrap_id.to_owned(), phase })
    }
}
