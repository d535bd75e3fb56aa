//! The leave request: a file in `state_dir` that records that this node should leave, and the result.
//!
//! The daemon writes it before it acknowledges `forest-agent leave`, so the request survives the exit of either
//! process. The `leave` step records its progress there.

use forest_basics::fault::Fault;
use forest_basics::reason::ReceivedReasonCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// The status of an operator's request that this node leave the forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeLeaveStatus {
    /// The operator has requested that this node leave the forest, and the leave is not finished.
    Requested,
    /// The leave request was refused and the node stays.
    Refused,
    /// The node has left the forest.
    Left,
}

/// A request that this node leave the forest, and its progress, as stored in a state file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLeaveRequest {
    /// Id of the forest.
    pub forest_id: String,
    /// Id of the leaving node.
    pub node_id: String,
    /// Random id that distinguishes this leave request from others.
    pub request: String,
    /// Whether the node leaves the forest even if data is lost.
    pub force: bool,
    /// Status of the request to leave the forest.
    pub state: NodeLeaveStatus,
    /// Stable reason code if the leave request was refused.
    pub reason: Option<ReceivedReasonCode>,
    /// Description of what the node's leave is currently doing, or of its result.
    pub message: String,
    /// Streams whose only replica was moved off the leaving node.
    pub moved: Vec<String>,
    /// Streams that were scaled down because too few nodes remain.
    pub scaled_down: Vec<String>,
    /// Streams that would be lost (if the leave request was refused) or were lost (if it was forced).
    pub lost: Vec<String>,
    /// Whether this node has moved, or abandoned by force, all data that only it had. Other nodes can record on the
    /// share that this node was removed, but they cannot set this local flag.
    pub evacuated: bool,
}

impl AgentStateFileContents for NodeLeaveRequest {
    const KIND: StateFileKind = StateFileKind::LeaveRequest;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The state file that holds this node's request to leave the forest.
pub type LeaveRequestFile = AgentStateFile<NodeLeaveRequest>;

/// Serializes updates of the file, because an operator may add `--force` while the `leave` step records its progress.
static UPDATE_LOCK: Mutex<()> = Mutex::new(());

impl LeaveRequestFile {
    /// Returns the request of a leave that has neither finished nor been refused.
    pub fn in_progress(&self) -> Option<NodeLeaveRequest> {
        self.read().filter(|request| request.state == NodeLeaveStatus::Requested)
    }

    /// Durably records a new request, or joins the one in progress, and returns its id. `force` is never withdrawn.
    pub fn submit(&self, force: bool) -> Result<String, Fault> {
        let _guard = UPDATE_LOCK.lock();
        let mut request = self.in_progress().unwrap_or_else(|| self.new_request(force));
        request.force |= force;
        self.write(&request)?;
        Ok(request.request)
    }

    /// Durably records the progress of `request`. It keeps a `force` that was submitted after `request` was read.
    pub fn save(&self, request: &NodeLeaveRequest) -> Result<(), Fault> {
        let _guard = UPDATE_LOCK.lock();
        let is_forced = self.read().is_some_and(|stored| stored.request == request.request && stored.force);
        self.write(&NodeLeaveRequest { force: request.force || is_forced, ..request.clone() })
    }

    /// Builds a new leave request with a random id, without writing it to the state file.
    #[must_use]
    pub fn new_request(&self, force: bool) -> NodeLeaveRequest {
        let (forest_id, node_id) = self.owner_ids();
        NodeLeaveRequest {
            forest_id,
            node_id,
            request: format!("{:016x}", rand::random::<u64>()),
            force,
            state: NodeLeaveStatus::Requested,
            reason: None,
            message: String::new(),
            moved: Vec::new(),
            scaled_down: Vec::new(),
            lost: Vec::new(),
            evacuated: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_that_is_added_during_a_leave_survives_the_next_progress_update() {
        let dir = tempfile::tempdir().unwrap();
        let file = LeaveRequestFile::new(&crate::host::state_file::tests::settings(dir.path()));
        let id = file.submit(false).unwrap();
        let progress = NodeLeaveRequest { moved: vec!["orders".to_owned()], ..file.read().unwrap() };

        assert_eq!(file.submit(true), Ok(id.clone()));
        file.save(&progress).unwrap();
        assert_eq!(file.submit(false), Ok(id));
        assert_eq!(file.read(), Some(NodeLeaveRequest { force: true, ..progress }));
    }
}
