//! Plans the move of streams and consumers that are only in one server's memory. Pure.
//!
//! ```text
//!  scale up ──► the new replica catches up ──► transfer leadership to it ──► restore the replica count
//! ```
//!
//! A scale-down keeps the leader's replica, so the last step removes the old one. The consumers of a moving stream go
//! through the same steps before the stream changes its leader.
//!
//! The server's own `STREAM.MOVE` request is not used, because it never finishes between 2.12.8 and 2.15.1, which
//! an upgrade mixes. These steps kept all messages and positions in every mix of the two versions.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::streams::{
    InventoryConsumer, InventoryStream, ReplicaCatchUpTracker, ReplicationState, StreamInventory,
    StreamSettings,
};

/// The state from which the next steps are planned.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoryMoveInputs<'a> {
    /// The node that is about to restart.
    pub(super) node: &'a str,
    pub(super) inventory: &'a StreamInventory,
    /// The tracker of the node's peers, which has observed `inventory`.
    pub(super) tracker: &'a ReplicaCatchUpTracker,
    /// The streams for which the agent has raised a replica count, each with the consumers for which it has. `None`
    /// stands for the stream itself.
    pub(super) scaled_up: &'a BTreeMap<String, BTreeSet<Option<String>>>,
}

/// One request in the move of a stream or its consumers. A `consumer` of `None` stands for the stream itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MemoryMoveStep {
    /// Raise the replica count to `count`.
    ScaleUp { consumer: Option<String>, count: usize },
    /// Transfer leadership to the replica on the node `to`.
    TransferLeader { consumer: Option<String>, to: String },
    /// Restore the replica counts of the stream and its consumers.
    Restore,
    /// The move cannot start, for the given reason.
    Blocked(String),
}

/// Returns the streams whose move is not finished, each with the steps to request now. A stream without steps is
/// waiting for an election, a catch-up or a scale-down.
pub(super) fn next_steps(inputs: &MemoryMoveInputs<'_>) -> BTreeMap<String, Vec<MemoryMoveStep>> {
    let inventory = inputs.inventory;
    // A single node has nowhere to move anything. The safety check announces that loss.
    if inventory.stores.len() + inventory.unread_nodes.len() < 2 {
        return BTreeMap::new();
    }
    let is_unfinished = |stream: &&InventoryStream| {
        stream.has_memory_state_on(inputs.node) || inputs.scaled_up.contains_key(&stream.name)
    };
    let streams = inventory.streams.iter().filter(is_unfinished);
    streams.map(|stream| (stream.name.clone(), inputs.stream_steps(stream))).collect()
}

/// Returns the work queue and interest streams with sources that a restart of `node` may give a new leader.
pub(super) fn queues_with_sources(inventory: &StreamInventory, node: &str) -> Vec<String> {
    let is_affected = |stream: &&InventoryStream| {
        let group = &stream.replication;
        let is_queue =
            |settings: &StreamSettings| settings.retention != "limits" && !settings.sources.is_empty();
        stream.settings.as_ref().is_some_and(is_queue)
            && stream.contents.is_some_and(|contents| contents.messages != contents.last_seq)
            && group.leader.is_some()
            && group.replica_on(node).is_some()
            && (group.replicas.len() > 1 || stream.must_move_before_restart_of(node))
    };
    inventory.streams.iter().filter(is_affected).map(|stream| stream.name.clone()).collect()
}

impl MemoryMoveInputs<'_> {
    fn is_scaled_up(&self, stream: &InventoryStream, consumer: Option<&str>) -> bool {
        let scaled_up = self.scaled_up.get(&stream.name);
        scaled_up.is_some_and(|scaled_up| scaled_up.contains(&consumer.map(str::to_owned)))
    }

    fn is_node(&self, server: &str) -> bool {
        self.inventory.stores.iter().any(|store| store.node_id == server)
    }

    /// Returns whether a node other than the restarting one leads `group`.
    fn is_led_elsewhere(&self, group: &ReplicationState) -> bool {
        group.leader.as_deref().is_some_and(|leader| leader != self.node && self.is_node(leader))
    }

    fn stream_steps(&self, stream: &InventoryStream) -> Vec<MemoryMoveStep> {
        let group = &stream.replication;
        let is_moving = stream.must_move_before_restart_of(self.node) || self.is_scaled_up(stream, None);
        let has_stream_moved = !is_moving || self.is_led_elsewhere(group);
        let mut transfer = None;
        if !has_stream_moved {
            match self.group_step(stream, None, group) {
                step @ Some(MemoryMoveStep::TransferLeader { .. }) => transfer = step,
                step => return Vec::from_iter(step),
            }
        }
        let in_memory: Vec<_> = stream.memory_consumers_on(self.node).collect();
        let must_move = |consumer: &&InventoryConsumer| {
            let is_concerned = (is_moving && consumer.has_position_to_keep())
                || in_memory.contains(consumer)
                || self.is_scaled_up(stream, Some(&consumer.name));
            is_concerned && !self.is_led_elsewhere(&consumer.replication)
        };
        let consumers: Vec<_> = stream.consumers.iter().filter(must_move).collect();
        if !consumers.is_empty() {
            let step = |consumer: &InventoryConsumer| {
                self.group_step(stream, Some(&consumer.name), &consumer.replication)
            };
            return consumers.into_iter().filter_map(step).collect();
        }
        let restore = self.scaled_up.contains_key(&stream.name).then_some(MemoryMoveStep::Restore);
        Vec::from_iter(transfer.or(restore))
    }

    /// Returns the next step that takes the leadership of `group` to another node, or `None` if it has to wait.
    fn group_step(
        &self,
        stream: &InventoryStream,
        consumer: Option<&str>,
        group: &ReplicationState,
    ) -> Option<MemoryMoveStep> {
        group.leader.as_ref()?;
        let owned_name = consumer.map(str::to_owned);
        let mut others = group.replicas.iter().filter(|replica| replica.node_id != self.node);
        let target = others.clone().find(|replica| {
            self.is_node(&replica.node_id)
                && self.tracker.has_caught_up(&stream.name, consumer, &replica.node_id)
        });
        if let Some(target) = target {
            return Some(MemoryMoveStep::TransferLeader { consumer: owned_name, to: target.node_id.clone() });
        }
        let is_changing = group.desired_replicas > Some(group.replicas.len());
        if is_changing || others.any(|replica| self.is_node(&replica.node_id)) {
            return None;
        }
        Some(match (consumer, self.inventory.unread_nodes.first()) {
            // With all replicas of its stream, the consumer keeps a quorum even if one of those nodes is down.
            (Some(_), _) => {
                MemoryMoveStep::ScaleUp { consumer: owned_name, count: stream.replication.desired_replicas? }
            }
            // The server takes minutes to notice a dead node. A second replica there would stop the stream.
            (None, Some(unread)) => MemoryMoveStep::Blocked(format!("{} does not respond", unread.node_id)),
            // This is more than 2 if the first new replica was placed on a witness.
            (None, None) => MemoryMoveStep::ScaleUp { consumer: None, count: group.replicas.len() + 1 },
        })
    }
}

#[cfg(test)]
mod tests {
    use forest_core::streams::{AssignedStreams, CatchUpScope, StreamServerResponses, UnreadNode};
    use serde_json::{Value, json};

    use super::*;

    /// Returns a Raft group in which every follower is called current. The first member leads.
    fn group(members: &[&str]) -> Value {
        let followers: Vec<_> =
            members[1..].iter().map(|name| json!({"name": name, "current": true})).collect();
        json!({"leader": members[0], "replicas": followers})
    }

    /// A stream with the consumer `mail`, in a forest of three nodes of which `n1` is about to restart.
    struct MoveScenario {
        storage: &'static str,
        stream: &'static [&'static str],
        consumer: &'static [&'static str],
        /// The last sequence number on the nodes other than `n1`, which has 400.
        copied: u64,
        scaled_up: &'static [Option<&'static str>],
        dead: &'static [&'static str],
    }

    const UNTOUCHED: MoveScenario = MoveScenario {
        storage: "memory",
        stream: &["n1"],
        consumer: &["n1"],
        copied: 400,
        scaled_up: &[],
        dead: &[],
    };

    impl MoveScenario {
        fn server_report(&self, node: &str) -> Value {
            let consumer = json!({
                "name": "mail", "cluster": group(self.consumer),
                "config": {"durable_name": "mail", "mem_storage": true, "num_replicas": self.consumer.len()},
            });
            let last_seq = if node == "n1" { 400 } else { self.copied };
            let consumers = Vec::from_iter(self.consumer.contains(&node).then_some(consumer));
            let stream = json!({
                "name": "CACHE", "cluster": group(self.stream), "state": {"last_seq": last_seq},
                "config": {"storage": self.storage, "num_replicas": self.stream.len()}, "consumer_detail": consumers,
            });
            let streams = Vec::from_iter(self.stream.contains(&node).then_some(stream));
            json!({"account_details": [{"name": "$G", "stream_detail": streams}]})
        }

        fn steps(&self) -> Option<Vec<MemoryMoveStep>> {
            let mut responses = StreamServerResponses::default();
            for node in ["n1", "n2", "n3"] {
                let node_id = node.to_owned();
                if self.dead.contains(&node) {
                    responses.unread_nodes.push(UnreadNode {
                        node_id,
                        error: String::new(),
                        may_be_running: false,
                    });
                } else {
                    responses
                        .servers
                        .insert(node_id, serde_json::from_value(self.server_report(node)).unwrap());
                }
            }
            let inventory = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));
            let mut tracker = ReplicaCatchUpTracker::new(CatchUpScope::PeersOf("n1".to_owned()));
            tracker.observe(&inventory);
            let mut scaled_up = BTreeMap::<_, BTreeSet<_>>::new();
            for consumer in self.scaled_up {
                scaled_up.entry("CACHE".to_owned()).or_default().insert(consumer.map(str::to_owned));
            }
            let inputs = MemoryMoveInputs {
                node: "n1",
                inventory: &inventory,
                tracker: &tracker,
                scaled_up: &scaled_up,
            };
            next_steps(&inputs).remove("CACHE")
        }
    }

    fn scale_up(consumer: Option<&str>, count: usize) -> Vec<MemoryMoveStep> {
        vec![MemoryMoveStep::ScaleUp { consumer: consumer.map(str::to_owned), count }]
    }

    fn transfer(consumer: Option<&str>) -> Vec<MemoryMoveStep> {
        vec![MemoryMoveStep::TransferLeader { consumer: consumer.map(str::to_owned), to: "n2".to_owned() }]
    }

    #[test]
    fn memory_stream_changes_its_leader_only_after_its_messages_and_consumers_have_arrived() {
        assert_eq!(UNTOUCHED.steps(), Some(scale_up(None, 2)));
        let copied = MoveScenario { stream: &["n1", "n2"], scaled_up: &[None], ..UNTOUCHED };
        assert_eq!(MoveScenario { copied: 0, ..copied }.steps(), Some(Vec::new()));
        assert_eq!(copied.steps(), Some(scale_up(Some("mail"), 2)));
        let both = MoveScenario { consumer: &["n1", "n2"], scaled_up: &[None, Some("mail")], ..copied };
        assert_eq!(both.steps(), Some(transfer(Some("mail"))));
        let consumer_moved = MoveScenario { consumer: &["n2", "n1"], ..both };
        assert_eq!(consumer_moved.steps(), Some(transfer(None)));
        let moved = MoveScenario { stream: &["n2", "n1"], ..consumer_moved };
        assert_eq!(moved.steps(), Some(vec![MemoryMoveStep::Restore]));
        assert_eq!(MoveScenario { stream: &["n2"], consumer: &["n2"], ..UNTOUCHED }.steps(), None);
    }

    #[test]
    fn memory_consumer_of_a_replicated_stream_moves_without_its_stream() {
        let start = MoveScenario { storage: "file", stream: &["n1", "n2", "n3"], ..UNTOUCHED };
        assert_eq!(start.steps(), Some(scale_up(Some("mail"), 3)));
        let copied = MoveScenario { consumer: &["n1", "n2", "n3"], scaled_up: &[Some("mail")], ..start };
        assert_eq!(copied.steps(), Some(transfer(Some("mail"))));
        let moved = MoveScenario { consumer: &["n2", "n1", "n3"], ..copied };
        assert_eq!(moved.steps(), Some(vec![MemoryMoveStep::Restore]));
    }

    #[test]
    fn stream_is_not_scaled_up_while_a_dead_node_could_get_the_new_replica() {
        let blocked = MemoryMoveStep::Blocked("n3 does not respond".to_owned());
        assert_eq!(MoveScenario { dead: &["n3"], ..UNTOUCHED }.steps(), Some(vec![blocked]));
    }
}
