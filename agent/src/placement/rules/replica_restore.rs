//! Gives streams and consumers the replica counts that their users chose: once the forest has the nodes for them, and
//! after a mover has gone in the middle of its work. It also keeps [the state of MQTT](forest_jetstream::mqtt) replicated.
//!
//! The rule keeps no state, because each stream and consumer has [its own journal](forest_core::streams::replica_count).

use forest_core::streams::{InventoryStream, StreamInventory, is_mqtt_stream};
use forest_jetstream::mover::{ReplicaCountGoal, ReplicaGoal, needs_resizing};
use forest_jetstream::mqtt;

use crate::placement::wish::Wish;

/// A membership of the forest in which this node restores replica counts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RestoreMembership {
    pub routed_peers: Vec<String>,
    /// Whether a new replica would be placed on a node that stays.
    pub may_grow: bool,
    /// Nodes that `morpheus node replace` is about to remove. A replica for one of them would have to be dropped again.
    pub replaced_nodes: Vec<String>,
    /// Streams that the engine's own controller scales. Only their consumers are restored.
    pub self_managed_streams: &'static [&'static str],
}

impl RestoreMembership {
    pub fn wishes(&self, inventory: &StreamInventory) -> Vec<Wish> {
        let mut wishes = Vec::new();
        for stream in &inventory.streams {
            if let Some(count) = self.count_goal(stream, inventory)
                && needs_resizing(stream, count)
            {
                wishes.push(Wish::for_replicas(&stream.name, ReplicaGoal::with_count(count)));
            }
        }
        wishes
    }

    /// Returns the count to which `stream` can be restored now, or `None` if it must be left alone.
    fn count_goal(&self, stream: &InventoryStream, inventory: &StreamInventory) -> Option<ReplicaCountGoal> {
        if stream.settings.as_ref().is_some_and(|settings| settings.restoring) {
            return None;
        }
        let nodes =
            inventory.stores.iter().filter(|store| !self.replaced_nodes.contains(&store.node_id)).count();
        let configured = stream.replication.configured;
        let desired = configured.desired_for_stream();
        // While a node is starting or down, a partial restore would soon be followed by another one.
        let is_premature = desired > nodes && !inventory.unread_nodes.is_empty();
        let is_self_managed = self.self_managed_streams.contains(&stream.name.as_str());
        Some(if !self.may_grow || is_premature || is_self_managed {
            ReplicaCountGoal::Unchanged
        } else if is_mqtt_stream(&stream.name) && desired < mqtt::stream_replicas(nodes) {
            ReplicaCountGoal::Exactly(mqtt::stream_replicas(nodes))
        } else {
            ReplicaCountGoal::AtMost(nodes.max(configured.count))
        })
    }
}

#[cfg(test)]
mod tests {
    use forest_core::streams::replica_count::ReplicaSetting;
    use forest_core::streams::{AssignedStreams, StreamServerResponses, UnreadNode};

    use super::ReplicaCountGoal::{AtMost, Unchanged};
    use super::*;

    #[test]
    fn stream_grows_only_onto_nodes_that_stay_and_not_partly_while_one_is_missing() {
        let servers = ["n1", "n2"].map(|node| (node.to_owned(), Default::default())).into();
        let assigned = AssignedStreams::Listed([("ORDERS".to_owned(), Vec::new())].into());
        let mut inventory =
            StreamInventory::build(&StreamServerResponses { servers, ..Default::default() }, &assigned);
        inventory.streams[0].replication.configured = ReplicaSetting::new(1, 3);
        let settled = || RestoreMembership { may_grow: true, ..RestoreMembership::default() };
        let goal = |membership: RestoreMembership| membership.count_goal(&inventory.streams[0], &inventory);

        assert_eq!(goal(settled()), Some(AtMost(2)));
        assert_eq!(goal(RestoreMembership::default()), Some(Unchanged));
        assert_eq!(
            goal(RestoreMembership { replaced_nodes: vec!["n1".to_owned()], ..settled() }),
            Some(AtMost(1))
        );
        assert_eq!(
            goal(RestoreMembership { self_managed_streams: &["ORDERS"], ..settled() }),
            Some(Unchanged)
        );
        inventory.unread_nodes.push(UnreadNode {
            node_id: "n3".to_owned(),
            error: String::new(),
            may_be_running: false,
        });
        assert_eq!(settled().count_goal(&inventory.streams[0], &inventory), Some(Unchanged));
    }
}
