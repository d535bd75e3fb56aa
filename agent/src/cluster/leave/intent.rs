//! The leave request: a file in `state_dir` that records that this node should leave, and the result.
//!
//! `forest-agent leave` writes the request and the daemon updates it, so it survives the exit of either process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::jetstream::streams::Stream;
use crate::state::{File, Kept, StateFile};

/// The status of a leave request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The operator has requested the leave, and it is not finished.
    Wanted,
    /// The request was refused and the node stays.
    Refused,
    /// The node has left.
    Left,
}

/// The original settings of a stream that was pinned to another node or scaled up in order to move it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The placement before the move.
    pub placement: Value,
    /// The last sequence number before the move. The new replica must have reached at least this number.
    pub last_seq: u64,
    /// The replica count before the move, if the stream was scaled up to move it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<usize>,
}

impl Pin {
    /// Returns the configuration of `stream` with its original placement and replica count.
    #[must_use]
    pub fn undo(&self, stream: &Stream) -> Value {
        let replicas = self.replicas.unwrap_or(stream.replicas);
        let placed = Stream { config: stream.with("placement", self.placement.clone()), ..stream.clone() };
        placed.with("num_replicas", replicas.into())
    }
}

/// A leave request and its progress, as stored in the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// Id of the forest.
    pub forest_id: String,
    /// Id of the leaving node.
    pub node_id: String,
    /// Random id that distinguishes this request from others.
    pub request: String,
    /// Whether to leave even if data is lost.
    pub force: bool,
    /// Status of the request.
    pub state: State,
    /// Stable reason code if the request was refused.
    pub reason: Option<String>,
    /// Description of the current activity or of the result.
    pub message: String,
    /// Streams that are temporarily reconfigured for a move, by name.
    pub pinned: BTreeMap<String, Pin>,
    /// Streams whose only replica was moved.
    pub moved: Vec<String>,
    /// Streams that were scaled down because too few nodes remain.
    pub lowered: Vec<String>,
    /// Streams that would be lost (if the request was refused) or were lost (if it was forced).
    pub lost: Vec<String>,
    /// Whether this node has moved, or abandoned by force, all data that only it had. Other nodes can record on the
    /// share that this node was removed, but they cannot set this local flag.
    pub emptied: bool,
}

impl Kept for Intent {
    const FILE: File = File::Leave;

    fn names(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The state file that holds the leave request.
pub type IntentFile = StateFile<Intent>;

impl IntentFile {
    /// Builds a new request with a random id. It is not written yet.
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
