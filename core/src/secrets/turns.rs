//! Whose turn it is: to join the group on an empty store, or to have its server replaced for its store's sake.
//!
//! Servers on empty stores make a group of their own where they are more than half of the voters that one of them
//! expects. So one joins at a time, or several that expect so many that they can never be enough.

use serde_json::{Map, Value, json};

use super::{Secrets, pairing, word};
use crate::id::NodeId;
use crate::registry::Corrupt;

/// The key of the join slots: a list of `{"node", "expects"}`, oldest first.
const KEY: &str = "joining";

/// A node whose turn it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    /// The node.
    pub node: String,
    /// How many voters its server expects, which is on an empty store; `None`: nobody may go beside it.
    pub expects: Option<usize>,
}

/// May one that expects so many voters, `None`: one that is to be alone, be at it beside `others`? Together they must
/// never be able to make a group.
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
        Some(_) => return Err(Corrupt(format!("{KEY} is not a list"))),
    };
    let read_slot = |slot: &Value| {
        let node = word(slot.get("node"), "joining.node")?;
        let expects = slot.get("expects").and_then(Value::as_u64).and_then(|voters| voters.try_into().ok());
        Ok(Turn { node, expects })
    };
    slots.iter().map(read_slot).collect()
}

/// Replaces what `text` says of turns. Whoever has one after that is not the founder's partner.
pub(super) fn write(text: &mut Map<String, Value>, turns: &[Turn]) {
    text.shift_remove(pairing::KEY);
    let slots = turns.iter().map(|turn| json!({"node": turn.node, "expects": turn.expects}));
    text.insert(KEY.to_owned(), slots.collect());
}

impl Secrets {
    /// It is `node`'s turn too, whose server expects so many voters, or is to be alone; those in `stale` lose theirs.
    /// `None` where it is its turn already, or not yet, for others are at it.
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

    /// `node` has joined; `None` where it was not its turn.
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
        Secrets::empty().found(&node("n1"), "mark", Timestamp::UNIX_EPOCH).unwrap()
    }

    fn at_it(secrets: &Secrets) -> Vec<&str> {
        secrets.record().unwrap().joining.iter().map(|turn| turn.node.as_str()).collect()
    }

    #[test]
    fn one_that_is_to_be_alone_is() {
        let (n2, n3) = (node("n2"), node("n3"));
        let first = founded().take_turn(&n2, None, &[]).unwrap();
        assert_eq!(Secrets::parse(first.render().as_bytes()), Ok(first.clone()));
        assert_eq!(first.take_turn(&n3, Some(100), &[]), None, "another was quicker");
        assert_eq!(first.take_turn(&n2, None, &[]), None, "it has it");
        assert_eq!(first.end_turn(&n3), None);
        let stolen = first.take_turn(&n3, None, &["n2".to_owned()]).unwrap();
        assert_eq!(at_it(&stolen), ["n3"]);
        assert_eq!(at_it(&stolen.end_turn(&n3).unwrap()), [""; 0]);
    }

    #[test]
    fn several_join_at_once_where_they_expect_twice_as_many() {
        let first = founded().take_turn(&node("n3"), Some(6), &[]).unwrap();
        let second = first.take_turn(&node("n2"), Some(8), &[]).unwrap();
        assert_eq!(second.take_turn(&node("n4"), Some(5), &[]), None);
        assert_eq!(second.take_turn(&node("n4"), None, &[]), None);
        let third = second.take_turn(&node("n4"), Some(6), &[]).unwrap();
        assert_eq!(at_it(&third), ["n3", "n2", "n4"]);
        assert_eq!(third.take_turn(&node("n5"), Some(100), &[]), None, "four of six make a group");
        let left = third.end_turn(&node("n3")).unwrap();
        let read = Secrets::parse(left.render().as_bytes()).unwrap();
        assert_eq!(read, left);
        assert_eq!(at_it(&read), ["n2", "n4"]);
        let none = read.end_turn(&node("n4")).unwrap().end_turn(&node("n2")).unwrap();
        assert_eq!(at_it(&none), [""; 0]);
    }
}
