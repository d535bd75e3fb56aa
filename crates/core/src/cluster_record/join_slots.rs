//! Join slots. A node needs a slot to join the meta group with an empty store, or to replace its server because of its
//! store.
//!
//! Servers with empty stores form a separate meta group if they are more than half of the voters that one of them
//! expects. Nodes therefore join one at a time, unless they all expect so many voters that they cannot form a majority
//! together.

use forest_basics::id::NodeId;
use forest_shared_file::CorruptFileError;
use serde_json::{Map, Value, json};

use super::{ClusterRecordFile, parse_url_safe};

/// Cluster record key that is `true` until the forest's first two nodes have elected a leader or the founder has
/// started a witness.
pub(super) const BOOTSTRAP_PAIR_KEY: &str = "bootstrap_pair";

/// The cluster record's key for the permits to join the meta group: a list of `{"node", "expected_voters",
/// "granted"}`, oldest first.
const JOIN_SLOTS_KEY: &str = "join_slots";

/// A join slot: one node's permit to join the meta group with an empty store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterJoinSlot {
    /// The node that holds this permit to join the meta group.
    pub node: String,
    /// The number of voters that the joining node's empty server expects in the meta group, or `None` if the node must
    /// join alone.
    pub expected_voters: Option<usize>,
    /// Whether the node got the slot without asking for it. It may be unable to use the slot.
    pub is_granted: bool,
}

/// Returns whether a node that expects this many voters may join concurrently with `others`. Together they must never
/// be able to form a meta group. `None` means that the node must join alone.
#[must_use]
pub fn may_join(expected_voters: Option<usize>, others: &[ClusterJoinSlot]) -> bool {
    let joining_count = others.len() + 1;
    let is_safe = |expected_voters: Option<usize>| {
        expected_voters.is_some_and(|expected_voters| joining_count * 2 <= expected_voters)
    };
    others.is_empty() || others.iter().map(|slot| slot.expected_voters).chain([expected_voters]).all(is_safe)
}

pub(super) fn parse_slots(json: &Map<String, Value>) -> Result<Vec<ClusterJoinSlot>, CorruptFileError> {
    let slots = match json.get(JOIN_SLOTS_KEY) {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Array(slots)) => slots,
        Some(_) => return Err(CorruptFileError(format!("{JOIN_SLOTS_KEY} must be a list"))),
    };
    let read_slot = |slot: &Value| {
        let node = parse_url_safe(slot.get("node"), "join_slots.node")?;
        let expected_voters =
            slot.get("expected_voters").and_then(Value::as_u64).and_then(|voters| voters.try_into().ok());
        let is_granted = slot.get("granted") == Some(&Value::Bool(true));
        Ok(ClusterJoinSlot { node, expected_voters, is_granted })
    };
    slots.iter().map(read_slot).collect()
}

/// Replaces the join slots (permits to join the meta group) in the cluster record `json`. Also ends the two-node
/// bootstrap, so no later slot holder counts as the bootstrap peer.
pub(super) fn write_slots(json: &mut Map<String, Value>, join_slots: &[ClusterJoinSlot]) {
    json.shift_remove(BOOTSTRAP_PAIR_KEY);
    let slots =
        join_slots.iter().map(|slot| json!({"node": slot.node, "expected_voters": slot.expected_voters, "granted": slot.is_granted}));
    json.insert(JOIN_SLOTS_KEY.to_owned(), slots.collect());
}

impl ClusterRecordFile {
    /// Gives `node` a join slot (a permit to join the meta group) and revokes the slots of the `stale` nodes.
    /// `expected_voters` is `None` for an exclusive slot.
    ///
    /// Returns `None` if the node already has a slot or must wait for other joining nodes.
    #[must_use]
    pub fn acquire_join_slot(
        &self,
        node: &NodeId,
        expected_voters: Option<usize>,
        stale: &[String],
    ) -> Option<Self> {
        let mut slots = self.record.as_ref()?.join_slots.clone();
        slots.retain(|slot| !stale.contains(&slot.node));
        if slots.iter().any(|slot| slot.node == node.as_str()) {
            return None;
        }
        if !may_join(expected_voters, &slots) {
            return None;
        }

        slots.push(ClusterJoinSlot { node: node.to_string(), expected_voters, is_granted: false });
        Some(self.with_join_slots(slots))
    }

    /// Like [`Self::acquire_join_slot`], on behalf of a `node` that has not asked for a slot.
    #[must_use]
    pub fn grant_join_slot(&self, node: &NodeId, expected_voters: Option<usize>) -> Option<Self> {
        let mut slots = self.acquire_join_slot(node, expected_voters, &[])?.record()?.join_slots.clone();
        slots.last_mut()?.is_granted = true;
        Some(self.with_join_slots(slots))
    }

    /// Withdraws the slots that `nodes` were granted, but none that they acquired. Returns `None` if there is none.
    #[must_use]
    pub fn withdraw_granted_slots(&self, nodes: &[String]) -> Option<Self> {
        self.remove_join_slots(|slot| slot.is_granted && nodes.contains(&slot.node))
    }

    /// Releases the join slot (permit to join the meta group) of `node`. Returns `None` if it has none.
    #[must_use]
    pub fn release_join_slot(&self, node: &NodeId) -> Option<Self> {
        self.remove_join_slots(|slot| slot.node == node.as_str())
    }

    /// Returns the record without the selected slots, or `None` if it has no such slot.
    fn remove_join_slots(&self, is_selected: impl Fn(&ClusterJoinSlot) -> bool) -> Option<Self> {
        let mut slots = self.record.as_ref()?.join_slots.clone();
        if !slots.iter().any(&is_selected) {
            return None;
        }
        slots.retain(|slot| !is_selected(slot));
        Some(self.with_join_slots(slots))
    }

    pub(super) fn with_join_slots(&self, slots: Vec<ClusterJoinSlot>) -> Self {
        let mut next = self.clone();
        write_slots(&mut next.json, &slots);
        if let Some(record) = &mut next.record {
            (record.join_slots, record.is_pair_bootstrap) = (slots, false);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use forest_shared_file::SharedFile;
    use jiff::Timestamp;

    use super::*;

    fn node(id: &str) -> NodeId {
        id.parse().unwrap()
    }

    fn bootstrapped() -> ClusterRecordFile {
        ClusterRecordFile::empty().bootstrap(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
    }

    fn slot_holders(file: &ClusterRecordFile) -> Vec<&str> {
        file.record().unwrap().join_slots.iter().map(|slot| slot.node.as_str()).collect()
    }

    #[test]
    fn granted_slot_can_be_withdrawn_but_an_acquired_one_cannot() {
        let acquired = bootstrapped().acquire_join_slot(&node("n2"), Some(14), &[]).unwrap();
        let both = acquired.grant_join_slot(&node("n3"), Some(14)).unwrap();
        let parsed = ClusterRecordFile::parse(both.render().as_bytes()).unwrap();
        let nodes = ["n2".to_owned(), "n3".to_owned()];
        assert_eq!(slot_holders(&parsed.withdraw_granted_slots(&nodes).unwrap()), ["n2"]);
        assert_eq!(acquired.withdraw_granted_slots(&nodes), None);
    }

    #[test]
    fn exclusive_reservation_to_join_the_cluster_blocks_other_nodes_until_revoked() {
        let n2 = node("n2");
        let n3 = node("n3");
        let first = bootstrapped().acquire_join_slot(&n2, None, &[]).unwrap();
        assert_eq!(ClusterRecordFile::parse(first.render().as_bytes()), Ok(first.clone()));
        assert_eq!(
            first.acquire_join_slot(&n3, Some(100), &[]),
            None,
            "another node holds an exclusive slot"
        );
        assert_eq!(first.acquire_join_slot(&n2, None, &[]), None, "the node already has a slot");
        assert_eq!(first.release_join_slot(&n3), None);
        let stolen = first.acquire_join_slot(&n3, None, &["n2".to_owned()]).unwrap();
        assert_eq!(slot_holders(&stolen), ["n3"]);
        assert_eq!(slot_holders(&stolen.release_join_slot(&n3).unwrap()), [""; 0]);
    }

    #[test]
    fn nodes_may_join_concurrently_only_if_too_few_to_form_a_separate_meta_group_majority() {
        let first = bootstrapped().acquire_join_slot(&node("n3"), Some(6), &[]).unwrap();
        let second = first.acquire_join_slot(&node("n2"), Some(8), &[]).unwrap();
        assert_eq!(second.acquire_join_slot(&node("n4"), Some(5), &[]), None);
        assert_eq!(second.acquire_join_slot(&node("n4"), None, &[]), None);
        let third = second.acquire_join_slot(&node("n4"), Some(6), &[]).unwrap();
        assert_eq!(slot_holders(&third), ["n3", "n2", "n4"]);
        assert_eq!(
            third.acquire_join_slot(&node("n5"), Some(100), &[]),
            None,
            "four of six voters could form a separate meta group"
        );
        let remaining = third.release_join_slot(&node("n3")).unwrap();
        let parsed = ClusterRecordFile::parse(remaining.render().as_bytes()).unwrap();
        assert_eq!(parsed, remaining);
        assert_eq!(slot_holders(&parsed), ["n2", "n4"]);
        let all_released =
            parsed.release_join_slot(&node("n4")).unwrap().release_join_slot(&node("n2")).unwrap();
        assert_eq!(slot_holders(&all_released), [""; 0]);
    }
}
