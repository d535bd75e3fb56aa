//! Whose turn it is: to join the group on an empty store, or to have its server replaced for its store's sake.
//!
//! Servers on empty stores make a group of their own where they are more than half of the voters that one of them
//! expects. So one joins at a time, or several that expect so many that they can never be enough.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{Secrets, pairing, word};
use crate::id::NodeId;
use crate::registry::Corrupt;

/// What earlier agents read and write: the node that has been at it for longest.
const FIRST: &str = "joining";
/// How many voters each expects; without it a node is at it alone.
const EXPECTS: &str = "joiners";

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
    let mut expected: BTreeMap<String, Option<usize>> = BTreeMap::new();
    for (node, expects) in text.get(EXPECTS).and_then(Value::as_object).into_iter().flatten() {
        let node = word(Some(&node.as_str().into()), EXPECTS)?;
        expected.insert(node, expects.as_u64().and_then(|expects| usize::try_from(expects).ok()));
    }
    let mut turns = Vec::new();
    if let Some(first) = text.get(FIRST).filter(|node| !node.is_null()) {
        let node = word(Some(first), FIRST)?;
        let expects = expected.remove(&node).flatten();
        turns.push(Turn { node, expects });
    }
    turns.extend(expected.into_iter().map(|(node, expects)| Turn { node, expects }));
    Ok(turns)
}

/// Replaces what `text` says of turns. Whoever has one after that is not the founder's partner.
pub(super) fn write(text: &mut Map<String, Value>, turns: &[Turn]) {
    text.shift_remove(pairing::KEY);
    text.insert(FIRST.to_owned(), turns.first().map(|turn| turn.node.as_str()).into());
    let expected = turns.iter().filter_map(|turn| Some((turn.node.clone(), turn.expects?.into())));
    let expected: Map<String, Value> = expected.collect();
    if expected.is_empty() {
        text.remove(EXPECTS);
    } else {
        text.insert(EXPECTS.to_owned(), expected.into());
    }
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
    use serde_json::json;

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

    fn json(secrets: &Secrets) -> Value {
        serde_json::from_str(&secrets.render()).unwrap()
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
        // Earlier agents read of one, until all have joined.
        assert_eq!(json(&third)["joining"], "n3");
        let left = third.end_turn(&node("n3")).unwrap();
        assert_eq!(json(&left)["joining"], "n2");
        let read = Secrets::parse(left.render().as_bytes()).unwrap();
        assert_eq!(at_it(&read), ["n2", "n4"]);
        let none = read.end_turn(&node("n4")).unwrap().end_turn(&node("n2")).unwrap();
        assert_eq!(json(&none).get("joiners"), None);
        assert_eq!(json(&none)["joining"], Value::Null);
    }

    #[test]
    fn the_turn_of_an_earlier_agent_is_its_own_alone() {
        let mut text = json(&founded());
        text["joining"] = "n2".into();
        let secrets = Secrets::parse(text.to_string().as_bytes()).unwrap();
        assert_eq!(secrets.take_turn(&node("n3"), Some(8), &[]), None);
        // It took over from one that was stale, and has ended: others are at it still.
        text["joining"] = Value::Null;
        text["joiners"] = json!({"n3": 8});
        let secrets = Secrets::parse(text.to_string().as_bytes()).unwrap();
        assert_eq!(at_it(&secrets), ["n3"]);
        assert_eq!(secrets.take_turn(&node("n4"), None, &[]), None);
    }
}
