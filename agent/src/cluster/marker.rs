//! The join marker: a small file in `state_dir` that records how this node entered the meta group. It is written before
//! the action that it describes.
//!
//! - `bootstrapping`: this node may start the meta group's first server on an empty store.
//! - `joining`: the server was started on an empty store to join, and has not been observed as a member yet.
//! - `member`: the server has been observed as a member.
//!
//! The marker also holds the bootstrap id, which identifies a store left by a previous forest with the same name.

use serde::{Deserialize, Serialize};

use crate::fault::Fault;
use crate::state::{File, Kept, StateFile};

/// This node's progress towards meta group membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The node is bootstrapping the meta group, or is about to.
    Founding,
    /// The server was started to join an existing meta group.
    Joining,
    Member,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The bootstrap id from the cluster record.
    pub founding: String,
    pub phase: Phase,
}

impl Kept for Marker {
    const FILE: File = File::Cluster;
}

pub type MarkerFile = StateFile<Marker>;

impl MarkerFile {
    /// Writes the phase. It is durable when this returns.
    pub fn note(&self, founding: &str, phase: Phase) -> Result<(), Fault> {
        self.write(&Marker { founding: founding.to_owned(), phase })
    }
}
