//! Join slots. A node needs a slot to join the meta group with an empty store, or to replace its server because of its
//! store.
//!
//! Servers with empty stores form a separate meta group if they are more than half of the voters that one of them
//! expects. Nodes therefore join one at a time, unless they all expect so many voters that they cannot form a majority
//! together.

use serde_json::{Map, Value, json};

use super::{Secrets, pairing, word};
use crate::id::NodeId;
use crate::registry::Corrupt;

/// The key of the join slots: a list of `{"node", "expected_voters"}`, oldest first.
const KEY: &str = "join_slots";

/// A join slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    /// The node that holds the slot.
    pub node: String,
    /// The number of voters that the node's empty server expects, or `None` if the slot is exclusive.
    pub expects: Option<usize>,
}

/// Returns whether a node that expects this many voters may join concurrently with `others`. Together they must never
/// be able to form a meta group. `None` requests an exclusive slot.
#[must_use]
pub fn may_join(expects: Option<usize>, others: &[Turn]) -> bool {
    let all = others.len() + 1;
    let is_safe = |expects: Option<usize>| expects.is_some_and(|expects| all * 2 <= expects);
    others.is_empty() || others.iter().map(|turn| turn.expects).chain([expects]).all(is_safe)
}

pub(super) fn read(text: &Map<String, Value>) -> Result<Vec<Turn>, Corrupt> {
    let slots = match text.get(KEY) {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Array(slots)) => slots,
        Some(_) => return Err(Corrupt(format!("{KEY} must be a list"))),
    };
    let read_slot = |slot: &Value| {
        let node = word(slot.get("node"), "join_slots.node")?;
        let expects = slot.get("expected_voters").and_then(Value::as_u64).and_then(|voters| voters.try_into().ok());
        Ok(Turn { node, expects })
    };
    slots.iter().map(read_slot).collect()
}

/// Replaces the join slots in `json`. Also ends the paired bootstrap, so no later slot holder counts as the bootstrap
/// peer.
pub(super) fn write(text: &mut Map<String, Value>, turns: &[Turn]) {
    text.shift_remove(pairing::KEY);
    let slots = turns.iter().map(|turn| json!({"node": turn.node, "expected_voters": turn.expects}));
    text.insert(KEY.to_owned(), slots.collect());
}

impl Secrets {
    /// Gives `node` a join slot and revokes the slots of the `stale` nodes. `expected_voters` is the expected number of voters,
    /// or `None` for an exclusive slot.
    ///
    /// Returns `None` if the node already has a slot or must wait for other joining nodes.
    #[must_use]
    pub fn take_turn(&self, node: &NodeId, expects: Option<usize>, stale: &[String]) -> Option<Self> {
        let mut turns = self.record.as_ref()?.joining.clone();
        turns.retain(|turn| !stale.contains(&turn.node));
        if turns.iter().any(|turn| turn.node == node.as_str()) {
            return None;
        }
        may_join(expects, &turns).then(|| {
            turns.push(Turn { node: node.to_string(), expects });
            self.with_turns(turns)
        })
    }

    /// Releases the join slot of `node`. Returns `None` if it has none.
    #[must_use]
    pub fn end_turn(&self, node: &NodeId) -> Option<Self> {
        let mut turns = self.record.as_ref()?.joining.clone();
        let before = turns.len();
        turns.retain(|turn| turn.node != node.as_str());
        (turns.len() < before).then(|| self.with_turns(turns))
    }

    fn with_turns(&self, turns: Vec<Turn>) -> Self {
        let mut next = self.clone();
        write(&mut next.text, &turns);
        if let Some(record) = &mut next.record {
            (record.joining, record.is_pairing) = (turns, false);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::registry::Document;

    fn node(id: &str) -> NodeId {
        id.parse().unwrap()
    }

    fn founded() -> Secrets {
        Secrets::empty().found(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
    }

    fn at_it(secrets: &Secrets) -> Vec<&str> {
        secrets.record().unwrap().joining.iter().map(|turn| turn.node.as_str()).collect()
    }

    #[test]
    fn exclusive_join_slot_blocks_other_nodes_until_revoked() {
        let (n2, n3) = (node("n2"), node("n3"));
        let first = founded().take_turn(&n2, None, &[]).unwrap();
        assert_eq!(Secrets::parse(first.render().as_bytes()), Ok(first.clone()));
        assert_eq!(first.take_turn(&n3, Some(100), &[]), None, "another node holds an exclusive slot");
        assert_eq!(first.take_turn(&n2, None, &[]), None, "the node already has a slot");
        assert_eq!(first.end_turn(&n3), None);
        let stolen = first.take_turn(&n3, None, &["n2".to_owned()]).unwrap();
        assert_eq!(at_it(&stolen), ["n3"]);
        assert_eq!(at_it(&stolen.end_turn(&n3).unwrap()), [""; 0]);
    }

    #[test]
    fn nodes_join_concurrently_if_each_expects_twice_their_number_of_voters() {
        let first = founded().take_turn(&node("n3"), Some(6), &[]).unwrap();
        let second = first.take_turn(&node("n2"), Some(8), &[]).unwrap();
        assert_eq!(second.take_turn(&node("n4"), Some(5), &[]), None);
        assert_eq!(second.take_turn(&node("n4"), None, &[]), None);
        let third = second.take_turn(&node("n4"), Some(6), &[]).unwrap();
        assert_eq!(at_it(&third), ["n3", "n2", "n4"]);
        assert_eq!(third.take_turn(&node("n5"), Some(100), &[]), None, "four of six voters could form a separate meta group");
        let left = third.end_turn(&node("n3")).unwrap();
        let read = Secrets::parse(left.render().as_bytes()).unwrap();
        assert_eq!(read, left);
        assert_eq!(at_it(&read), ["n2", "n4"]);
        let none = read.end_turn(&node("n4")).unwrap().end_turn(&node("n2")).unwrap();
        assert_eq!(at_it(&none), [""; 0]);
    }
}
