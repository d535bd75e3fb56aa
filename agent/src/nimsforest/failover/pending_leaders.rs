//! Tracks the nodes that must become meta leader once, so that they snapshot the meta group's state. These are nodes
//! that held the only replica of a stream that has since been scaled up. This module does no I/O.
//!
//! A restarted server replays from its last meta snapshot. It takes one once a minute, when it becomes leader, and on
//! shutdown unless it is a leader that is catching up a follower. If its snapshot shows it holding the only replica of a
//! stream, it briefly leads that stream although other replicas now exist. It then appends new messages to its own replica
//! without the ones that it has missed. Acknowledged messages are lost if that replica is used later (seen with 2.12.8).

use std::collections::{BTreeMap, BTreeSet};

use forest_jetstream::system::MetaGroup;

/// The nodes that must become meta leader once to take a snapshot, each with whether another node has been meta leader
/// since it was added.
#[derive(Debug, Clone, Default)]
pub struct PendingMetaLeaderTransfers {
    nodes: BTreeMap<String, bool>,
    next_leader: Option<String>,
}

impl PendingMetaLeaderTransfers {
    /// Notes that `node` must become meta leader once, because it holds the only replica of a stream that is being
    /// scaled up.
    pub fn add(&mut self, node: String) {
        self.nodes.insert(node, false);
        self.next_leader = None;
    }

    /// Updates the set of nodes that must become meta leader once. A node is done when it becomes leader, but not if it
    /// has been leader all along. Nodes that have left the forest are dropped.
    pub fn observe(&mut self, group: &MetaGroup, nodes: &BTreeSet<String>) {
        self.nodes.retain(|node, was_follower| {
            let is_leader = *node == group.leader;
            let became_leader = *was_follower && is_leader;
            *was_follower |= !is_leader;
            nodes.contains(node) && !became_leader
        });
        let mut pending =
            self.nodes.iter().filter(|(node, was_follower)| **was_follower && group.has_current_member(node));
        self.next_leader = pending.next().map(|(node, _)| node.clone());
    }

    /// Returns the node that should become meta leader next.
    pub fn next_leader(&self) -> Option<&str> {
        self.next_leader.as_deref()
    }

    /// Returns whether no node still has to become meta leader to take a snapshot.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forest_jetstream::system::MetaGroupMember;

    #[test]
    fn node_stays_queued_for_a_meta_leadership_transfer_until_it_is_newly_elected() {
        let nodes: BTreeSet<String> = ["n1", "n2", "n3"].map(str::to_owned).into();
        let mut pending = PendingMetaLeaderTransfers::default();
        let next = |pending: &mut PendingMetaLeaderTransfers, leader: &str, down_node: &str| {
            let member = |name: &String| MetaGroupMember { name: name.clone(), current: name != down_node };
            let members = nodes.iter().map(member).collect();
            pending.observe(&MetaGroup { leader: leader.to_owned(), members }, &nodes);
            pending.next_leader().map(str::to_owned)
        };
        pending.add("n1".to_owned());
        assert_eq!(next(&mut pending, "n1", ""), None, "n1 was already leader and took no snapshot");
        assert_eq!(next(&mut pending, "n2", "").as_deref(), Some("n1"));
        pending.add("n3".to_owned());
        assert_eq!(next(&mut pending, "n2", "n1").as_deref(), Some("n3"), "n1 is down");
        assert_eq!(next(&mut pending, "n3", ""), Some("n1".to_owned()));
        assert_eq!(next(&mut pending, "n1", ""), None);
        assert!(pending.is_empty());
        pending.add("n4".to_owned());
        assert_eq!(next(&mut pending, "n2", ""), None, "n4 is no longer in the forest");
    }
}
