//! That this node is to leave, and what came of it: a file in state_dir, written by `forest-agent leave`, read and
//! answered by the daemon, so that neither's end is the end of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::jetstream::streams::Stream;
use crate::state::{File, Kept, StateFile};

/// How far it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// A person wants it.
    Wanted,
    /// It was refused: the node stays.
    Refused,
    /// It has left.
    Left,
}

/// A stream that was pinned to another node, or got company, so that it moves there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// Its placement before.
    pub placement: Value,
    /// Its last message's number before: the copy has no smaller one.
    pub last_seq: u64,
    /// How many replicas it had before, where it has more for as long as it moves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<usize>,
}

impl Pin {
    /// The stream's configuration as it was.
    #[must_use]
    pub fn undo(&self, stream: &Stream) -> Value {
        let replicas = self.replicas.unwrap_or(stream.replicas);
        let placed = Stream { config: stream.with("placement", self.placement.clone()), ..stream.clone() };
        placed.with("num_replicas", replicas.into())
    }
}

/// The file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The forest.
    pub forest_id: String,
    /// The node.
    pub node_id: String,
    /// Tells one request from the next.
    pub request: String,
    /// Whatever is lost?
    pub force: bool,
    /// How far.
    pub state: State,
    /// Why it was refused; a stable code.
    pub reason: Option<String>,
    /// What is being done, or what came of it.
    pub message: String,
    /// Streams that are pinned to another node for now.
    pub pinned: BTreeMap<String, Pin>,
    /// Streams whose only copy was moved.
    pub moved: Vec<String>,
    /// Streams that have fewer replicas now, for no more nodes stay.
    pub lowered: Vec<String>,
    /// Streams that would be lost (refused), or are (forced).
    pub lost: Vec<String>,
    /// This node has moved, or by force given up, all that only it had. Others can write that it is out, and not this.
    pub emptied: bool,
}

impl Kept for Intent {
    const FILE: File = File::Leave;

    fn names(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The file.
pub type IntentFile = StateFile<Intent>;

impl IntentFile {
    /// A new request.
    #[must_use]
    pub fn request(&self, force: bool) -> Intent {
        let (forest_id, node_id) = self.whose();
        Intent {
            forest_id,
            node_id,
            request: format!("{:016x}", rand::random::<u64>()),
            force,
            state: State::Wanted,
            reason: None,
            message: String::new(),
            pinned: BTreeMap::new(),
            moved: Vec::new(),
            lowered: Vec::new(),
            lost: Vec::new(),
            emptied: false,
        }
    }
}
