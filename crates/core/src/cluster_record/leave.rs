//! The leave record: the node that is leaving permanently, its stage, and its witness while that is still a member.
//!
//! Only one node leaves at a time, so that a leaving node never depends on another that is also leaving.

use forest_basics::id::NodeId;
use forest_basics::time::rfc3339;
use forest_shared_file::CorruptFileError;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    ClusterRecordFile, QuorumWitnessAssignment, non_null, parse_url_safe, parse_witness, witness_to_json,
};

/// The stage of a leaving node. Stages only advance, but a leave can be cancelled during [`NodeLeaveStage::Moving`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum NodeLeaveStage {
    /// The leaving node still serves while its data is evacuated.
    Moving,
    /// The leaving node has no data left to keep. Its engine stops and is not restarted.
    Stopping,
    /// The leaving node's engine has stopped or the node is dead. Another node peer-removes it and removes it from the
    /// registry.
    Stopped,
}

/// The cluster record's entry for a node that is leaving the forest permanently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeavingNode {
    /// The node id.
    pub node: String,
    /// The time at which the node began to leave the forest, RFC 3339.
    pub since: String,
    /// The current stage of the node's departure from the forest.
    pub stage: NodeLeaveStage,
    /// The witness that the leaving node still runs after the witness assignment has moved to another node. `None` if
    /// it runs no witness or still has the assignment.
    pub witness: Option<QuorumWitnessAssignment>,
}

impl LeavingNode {
    pub(super) fn to_json(&self) -> Value {
        let Self { node, since, stage, witness } = self;
        json!({"node": node, "since": since, "stage": stage.to_string(), "witness": witness_to_json(witness.as_ref())})
    }

    pub(super) fn from_json(value: &Value) -> Result<Self, CorruptFileError> {
        let stage = value.get("stage").and_then(|stage| stage.as_str()?.parse().ok());
        Ok(Self {
            node: parse_url_safe(value.get("node"), "leaving.node")?,
            since: value.get("since").and_then(Value::as_str).unwrap_or_default().to_owned(),
            stage: stage.ok_or_else(|| {
                CorruptFileError("leaving.stage must be moving, stopping or stopped".to_owned())
            })?,
            witness: non_null(value.get("witness")).map(parse_witness).transpose()?,
        })
    }
}

impl ClusterRecordFile {
    /// Records that `node` starts to leave the forest. Returns `None` if a node is already leaving.
    #[must_use]
    pub fn begin_leave(&self, node: &NodeId, now: Timestamp) -> Option<Self> {
        self.begin_leave_at_stage(node, NodeLeaveStage::Moving, now)
    }

    /// Records that `node` is dead and must be removed by the others. Returns `None` if that is already recorded or
    /// another node is leaving.
    #[must_use]
    pub fn mark_dead(&self, node: &NodeId, now: Timestamp) -> Option<Self> {
        match &self.record()?.leaving {
            Some(leaving) if leaving.node == node.as_str() => {
                self.advance_leave(node, NodeLeaveStage::Stopped)
            }
            _ => self.begin_leave_at_stage(node, NodeLeaveStage::Stopped, now),
        }
    }

    fn begin_leave_at_stage(&self, node: &NodeId, stage: NodeLeaveStage, now: Timestamp) -> Option<Self> {
        if self.record()?.leaving.is_some() {
            return None;
        }
        let node = node.to_string();
        let since = rfc3339(now);
        self.with_leave_record(Some(&LeavingNode { node, since, stage, witness: None }))
    }

    /// Advances the leaving `node` to `stage`. Returns `None` if it is not leaving or has already reached that stage.
    #[must_use]
    pub fn advance_leave(&self, node: &NodeId, stage: NodeLeaveStage) -> Option<Self> {
        let leaving = self.leave_record_of(node.as_str())?;
        if leaving.stage >= stage {
            return None;
        }
        self.with_leave_record(Some(&LeavingNode { stage, ..leaving }))
    }

    /// Records that the leaving node's witness `name` has been peer-removed and stopped. Returns `None` if that node
    /// has no such witness.
    #[must_use]
    pub fn clear_leaving_witness(&self, name: &str) -> Option<Self> {
        let leaving = self.record()?.leaving.clone()?;
        if leaving.witness.as_ref()?.name != name {
            return None;
        }
        self.with_leave_record(Some(&LeavingNode { witness: None, ..leaving }))
    }

    /// Cancels the leave of `node`. Returns `None` if it is not leaving, or if it has reached the stage at which its
    /// engine stops.
    #[must_use]
    pub fn cancel_leave(&self, node: &NodeId) -> Option<Self> {
        let leaving = self.leave_record_of(node.as_str())?;
        if leaving.stage != NodeLeaveStage::Moving {
            return None;
        }
        self.with_leave_record(None)
    }

    /// Records that `node` has left the forest, and clears its join slot and witness assignment. If it was the founder,
    /// the given successor becomes the founder. Returns `None` if `node` is not leaving.
    #[must_use]
    pub fn finish_leave(&self, node: &NodeId, successor: &NodeId) -> Option<Self> {
        self.leave_record_of(node.as_str())?;
        let record = self.record()?;
        let mut json = self.json.clone();
        json.insert("leaving".to_owned(), Value::Null);
        if record.witness.as_ref().is_some_and(|assignment| assignment.node == node.as_str()) {
            json.insert("witness".to_owned(), Value::Null);
        }
        if record.founder == node.as_str() {
            json.insert("founder".to_owned(), successor.as_str().into());
        }
        let next = Self::from_json(json).ok()?;
        Some(next.release_join_slot(node).unwrap_or(next))
    }

    fn leave_record_of(&self, node: &str) -> Option<LeavingNode> {
        self.record()?.leaving.clone().filter(|leaving| leaving.node == node)
    }

    fn with_leave_record(&self, leaving: Option<&LeavingNode>) -> Option<Self> {
        self.with_fields([("leaving", leaving.map_or(Value::Null, LeavingNode::to_json))])
    }
}

#[cfg(test)]
mod tests {
    use forest_shared_file::SharedFile;

    use super::*;

    fn node(id: &str) -> NodeId {
        id.parse().unwrap()
    }

    fn bootstrapped() -> ClusterRecordFile {
        ClusterRecordFile::empty().bootstrap(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
    }

    fn leaving(file: &ClusterRecordFile) -> Option<LeavingNode> {
        file.record().unwrap().leaving.clone()
    }

    #[test]
    fn only_one_node_leaves_the_cluster_at_a_time_and_its_progress_never_goes_back() {
        let one = node("n1");
        let two = node("n2");
        let started = bootstrapped().begin_leave(&one, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(ClusterRecordFile::parse(started.render().as_bytes()), Ok(started.clone()));
        assert_eq!(started.begin_leave(&two, Timestamp::UNIX_EPOCH), None);
        assert_eq!(started.mark_dead(&two, Timestamp::UNIX_EPOCH), None);
        assert_eq!(started.advance_leave(&two, NodeLeaveStage::Stopped), None);
        let stopping = started.advance_leave(&one, NodeLeaveStage::Stopping).unwrap();
        assert_eq!(stopping.advance_leave(&one, NodeLeaveStage::Moving), None);
        assert_eq!(stopping.cancel_leave(&one), None, "too late to cancel: the engine is stopping");
        assert_eq!(leaving(&started.cancel_leave(&one).unwrap()), None);
        let dead = stopping.mark_dead(&one, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(leaving(&dead).unwrap().stage, NodeLeaveStage::Stopped);
        let finished = dead.finish_leave(&one, &two).unwrap();
        assert_eq!(leaving(&finished), None);
        assert_eq!(finished.record().unwrap().founder, "n2");
        assert_eq!(finished.finish_leave(&one, &two), None);
    }

    #[test]
    fn quorum_witness_on_a_departing_node_moves_to_another_node_under_a_new_name() {
        let one = node("n1");
        let two = node("n2");
        assert_eq!(bootstrapped().assign_witness(&two), None, "no node is leaving");
        let started = bootstrapped().begin_leave(&one, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(started.assign_witness(&one), None, "the leaving node cannot take the witness");
        let reassigned = started.assign_witness(&two).unwrap();
        assert_eq!(reassigned.record().unwrap().witness.as_ref().unwrap().name, "w-n2-2");
        assert_eq!(leaving(&reassigned).unwrap().witness.unwrap().name, "w-n1-1");
        assert_eq!(reassigned.assign_witness(&node("n3")), None, "the witness is already reassigned");
        assert_eq!(reassigned.clear_leaving_witness("w-n2-2"), None);
        let cleared = reassigned.clear_leaving_witness("w-n1-1").unwrap();
        assert_eq!(leaving(&cleared).unwrap().witness, None);
    }

    #[test]
    fn cluster_record_with_an_unknown_node_removal_stage_fails_to_parse() {
        let text = bootstrapped().begin_leave(&node("n1"), Timestamp::UNIX_EPOCH).unwrap().render();
        let text = text.replace("\"moving\"", "\"flying\"");
        assert!(ClusterRecordFile::parse(text.as_bytes()).unwrap_err().0.contains("leaving.stage"));
    }
}
