//! The leave record: the node that is leaving permanently, its stage, and its witness while that is still a member.
//!
//! Only one node leaves at a time, so that a leaving node never depends on another that is also leaving.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Duty, Secrets, Turn, duty_json, read_duty, turns, word};
use crate::id::NodeId;
use crate::registry::Corrupt;
use crate::time::rfc3339;

/// The stage of a leaving node. Stages only advance, but a leave can be cancelled during [`Stage::Moving`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The node still serves while its data is evacuated.
    Moving,
    /// The node has no data left to keep. Its engine stops and is not restarted.
    Stopping,
    /// The engine has stopped or the node is dead. Another node peer-removes it and removes it from the registry.
    Stopped,
}

impl Stage {
    const ALL: [Self; 3] = [Self::Moving, Self::Stopping, Self::Stopped];

    fn word(self) -> &'static str {
        match self {
            Self::Moving => "moving",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
        }
    }
}

/// The record of a node that is leaving permanently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaving {
    /// The node id.
    pub node: String,
    /// The start of the leave, RFC 3339.
    pub since: String,
    /// The current stage.
    pub stage: Stage,
    /// The witness that the node still runs after the assignment has moved to another node. `None` if it runs no
    /// witness or still has the assignment.
    pub witness: Option<Duty>,
}

impl Leaving {
    pub(super) fn json(&self) -> Value {
        let Self { node, since, stage, witness } = self;
        json!({"node": node, "since": since, "stage": stage.word(), "witness": duty_json(witness.as_ref())})
    }

    pub(super) fn read(value: &Value) -> Result<Self, Corrupt> {
        let stage = value.get("stage").and_then(Value::as_str);
        let stage = Stage::ALL.into_iter().find(|known| Some(known.word()) == stage);
        Ok(Self {
            node: word(value.get("node"), "leaving.node")?,
            since: value.get("since").and_then(Value::as_str).unwrap_or_default().to_owned(),
            stage: stage.ok_or_else(|| Corrupt("leaving.stage must be moving, stopping or stopped".to_owned()))?,
            witness: match value.get("witness") {
                None | Some(Value::Null) => None,
                Some(duty) => Some(read_duty(duty)?),
            },
        })
    }
}

impl Secrets {
    /// Records that `node` starts to leave. Returns `None` if a node is already leaving.
    #[must_use]
    pub fn begin_leaving(&self, node: &NodeId, now: Timestamp) -> Option<Self> {
        self.leaves_at(node, Stage::Moving, now)
    }

    /// Records that `node` is dead and must be removed by the others. Returns `None` if that is already recorded or
    /// another node is leaving.
    #[must_use]
    pub fn forget(&self, node: &NodeId, now: Timestamp) -> Option<Self> {
        match &self.record()?.leaving {
            Some(leaving) if leaving.node == node.as_str() => self.advance_leaving(node, Stage::Stopped),
            _ => self.leaves_at(node, Stage::Stopped, now),
        }
    }

    fn leaves_at(&self, node: &NodeId, stage: Stage, now: Timestamp) -> Option<Self> {
        if self.record()?.leaving.is_some() {
            return None;
        }
        let (node, since) = (node.to_string(), rfc3339(now));
        self.with_leaving(Some(&Leaving { node, since, stage, witness: None }))
    }

    /// Advances the leaving `node` to `stage`. Returns `None` if it is not leaving or has already reached that stage.
    #[must_use]
    pub fn advance_leaving(&self, node: &NodeId, stage: Stage) -> Option<Self> {
        let leaving = self.leaving(node.as_str())?;
        (leaving.stage < stage).then(|| self.with_leaving(Some(&Leaving { stage, ..leaving })))?
    }

    /// Records that the leaving node's witness `name` has been peer-removed and stopped. Returns `None` if that node
    /// has no such witness.
    #[must_use]
    pub fn discharge_left_witness(&self, name: &str) -> Option<Self> {
        let leaving = self.record()?.leaving.clone()?;
        let its = leaving.witness.as_ref().is_some_and(|duty| duty.name == name);
        its.then(|| self.with_leaving(Some(&Leaving { witness: None, ..leaving })))?
    }

    /// Cancels the leave of `node`. Returns `None` if it is not leaving, or if it has reached the stage at which its
    /// engine stops.
    #[must_use]
    pub fn stay(&self, node: &NodeId) -> Option<Self> {
        let leaving = self.leaving(node.as_str())?;
        (leaving.stage == Stage::Moving).then(|| self.with_leaving(None))?
    }

    /// Records that `node` has left, and clears its join slot and witness assignment. If it was the founder, the given
    /// successor becomes the founder. Returns `None` if `node` is not leaving.
    #[must_use]
    pub fn left(&self, node: &NodeId, heir: &NodeId) -> Option<Self> {
        self.leaving(node.as_str())?;
        let record = self.record()?;
        let mut text = self.text.clone();
        text.insert("leaving".to_owned(), Value::Null);
        if record.witness.as_ref().is_some_and(|duty| duty.node == node.as_str()) {
            text.insert("witness".to_owned(), Value::Null);
        }
        if record.founder == node.as_str() {
            text.insert("founder".to_owned(), heir.as_str().into());
        }
        let stay = |turn: &&Turn| turn.node != node.as_str();
        let turns: Vec<_> = record.joining.iter().filter(stay).cloned().collect();
        if turns.len() < record.joining.len() {
            turns::write(&mut text, &turns);
        }
        Self::of(text).ok()
    }

    fn leaving(&self, node: &str) -> Option<Leaving> {
        self.record()?.leaving.clone().filter(|leaving| leaving.node == node)
    }

    fn with_leaving(&self, leaving: Option<&Leaving>) -> Option<Self> {
        let mut text = self.text.clone();
        text.insert("leaving".to_owned(), leaving.map_or(Value::Null, Leaving::json));
        Self::of(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::Document;

    fn node(id: &str) -> NodeId {
        id.parse().unwrap()
    }

    fn founded() -> Secrets {
        Secrets::empty().found(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
    }

    fn leaving(secrets: &Secrets) -> Option<Leaving> {
        secrets.record().unwrap().leaving.clone()
    }

    #[test]
    fn only_one_node_leaves_at_a_time_and_stages_only_advance() {
        let (one, two) = (node("n1"), node("n2"));
        let begun = founded().begin_leaving(&one, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(Secrets::parse(begun.render().as_bytes()), Ok(begun.clone()));
        assert_eq!(begun.begin_leaving(&two, Timestamp::UNIX_EPOCH), None);
        assert_eq!(begun.forget(&two, Timestamp::UNIX_EPOCH), None);
        assert_eq!(begun.advance_leaving(&two, Stage::Stopped), None);
        let stopping = begun.advance_leaving(&one, Stage::Stopping).unwrap();
        assert_eq!(stopping.advance_leaving(&one, Stage::Moving), None);
        assert_eq!(stopping.stay(&one), None, "too late to cancel: the engine is stopping");
        assert_eq!(leaving(&begun.stay(&one).unwrap()), None);
        let dead = stopping.forget(&one, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(leaving(&dead).unwrap().stage, Stage::Stopped);
        let left = dead.left(&one, &two).unwrap();
        assert_eq!(leaving(&left), None);
        assert_eq!(left.record().unwrap().founder, "n2");
        assert_eq!(left.left(&one, &two), None);
    }

    #[test]
    fn witness_of_a_leaving_node_is_reassigned_under_a_new_name() {
        let (one, two) = (node("n1"), node("n2"));
        assert_eq!(founded().take_witness(&two), None, "no node is leaving");
        let begun = founded().begin_leaving(&one, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(begun.take_witness(&one), None, "the leaving node cannot take the witness");
        let taken = begun.take_witness(&two).unwrap();
        assert_eq!(taken.record().unwrap().witness.as_ref().unwrap().name, "w-n2-2");
        assert_eq!(leaving(&taken).unwrap().witness.unwrap().name, "w-n1-1");
        assert_eq!(taken.take_witness(&node("n3")), None, "the witness is already reassigned");
        assert_eq!(taken.discharge_left_witness("w-n2-2"), None);
        let gone = taken.discharge_left_witness("w-n1-1").unwrap();
        assert_eq!(leaving(&gone).unwrap().witness, None);
    }

    #[test]
    fn unknown_leave_stage_is_corrupt() {
        let text = founded().begin_leaving(&node("n1"), Timestamp::UNIX_EPOCH).unwrap().render();
        let text = text.replace("\"moving\"", "\"flying\"");
        assert!(Secrets::parse(text.as_bytes()).unwrap_err().0.contains("leaving.stage"));
    }
}
