//! Tracks the nodes that must become meta leader once, so that they snapshot the meta group's state. These are nodes
//! that held the only replica of a stream that has since been scaled up. [`machine`](super::machine) explains why this
//! matters. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::jetstream::sys::Group;

/// The pending nodes, each with whether another node has been meta leader since it was added.
#[derive(Debug, Clone, Default)]
pub struct Due {
    nodes: BTreeMap<String, bool>,
    next: Option<String>,
}

impl Due {
    /// Adds `node`, which holds the only replica of a stream that is being scaled up.
    pub fn add(&mut self, node: String) {
        self.nodes.insert(node, false);
        self.next = None;
    }

    /// Updates the pending nodes from the meta group. A node is done when it becomes leader, but not if it has been
    /// leader all along. Nodes that have left the forest are dropped.
    pub fn saw(&mut self, group: &Group, nodes: &BTreeSet<String>) {
        self.nodes.retain(|node, was_away| {
            let leads = *node == group.leader;
            let came = *was_away && leads;
            *was_away |= !leads;
            nodes.contains(node) && !came
        });
        let mut due = self.nodes.iter().filter(|(node, was_away)| **was_away && group.has_current(node));
        self.next = due.next().map(|(node, _)| node.clone());
    }

    /// Returns the node that should become meta leader next.
    pub fn next(&self) -> Option<&str> {
        self.next.as_deref()
    }

    /// Returns whether no node is pending.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jetstream::sys::Member;

    #[test]
    fn node_is_pending_until_it_newly_becomes_meta_leader() {
        let nodes: BTreeSet<String> = ["n1", "n2", "n3"].map(str::to_owned).into();
        let mut due = Due::default();
        let next = |due: &mut Due, leader: &str, away: &str| {
            let member = |name: &String| Member { name: name.clone(), current: name != away };
            let members = nodes.iter().map(member).collect();
            due.saw(&Group { leader: leader.to_owned(), members }, &nodes);
            due.next().map(str::to_owned)
        };
        due.add("n1".to_owned());
        assert_eq!(next(&mut due, "n1", ""), None, "n1 was already leader and took no snapshot");
        assert_eq!(next(&mut due, "n2", "").as_deref(), Some("n1"));
        due.add("n3".to_owned());
        assert_eq!(next(&mut due, "n2", "n1").as_deref(), Some("n3"), "n1 is down");
        assert_eq!(next(&mut due, "n3", ""), Some("n1".to_owned()));
        assert_eq!(next(&mut due, "n1", ""), None);
        assert!(due.is_empty());
        due.add("n4".to_owned());
        assert_eq!(next(&mut due, "n2", ""), None, "n4 is no longer in the forest");
    }
}
