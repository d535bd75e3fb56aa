//! What a restart of one server means for the data: the state that only its memory holds, and the replicas that must
//! catch up afterwards. Pure.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    InventoryConsumer, InventoryReplica, InventoryStream, NodeStoreUsage, ReplicaState, ReplicationState,
    StreamInventory,
};
use crate::nats::monitor::StorageType;

/// Number of consecutive inventories for which a running server that could not be read is waited for. It may host a
/// leader with which a replica has to be compared.
const MAX_UNREAD_OBSERVATIONS: u32 = 5;

impl ReplicationState {
    /// Returns the replica that is assigned to `node`.
    #[must_use]
    pub fn replica_on(&self, node: &str) -> Option<&InventoryReplica> {
        self.replicas.iter().find(|replica| replica.node_id == node)
    }

    /// Says how `replica` is behind, or returns `None` if it has caught up. `previous` is this group in the inventory
    /// before. [`ReplicaCatchUpTracker`] explains the rule.
    #[must_use]
    pub fn describe_lag(&self, replica: &InventoryReplica, previous: &Self) -> Option<String> {
        describe_lag(
            replica,
            self.highest_sequence(),
            previous.leader.as_ref().map(|_| previous.highest_sequence()),
        )
    }

    fn highest_sequence(&self) -> u64 {
        self.replicas.iter().filter_map(InventoryReplica::own_sequence).max().unwrap_or_default()
    }

    /// Returns whether one replica is configured and `node` has it, or still has it during a scale-down.
    fn depends_on(&self, node: &str) -> bool {
        // The replicas that an interrupted move has added may be dropped at any moment.
        let is_raised = self
            .configured
            .journal
            .is_some_and(|journal| journal.desired == 1 && journal.scaled_to == self.configured.count);
        (self.desired_replicas == Some(1) || is_raised) && self.replica_on(node).is_some()
    }
}

impl InventoryConsumer {
    /// Returns whether the consumer is known to belong to one client, so that it is not data.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.settings.is_some_and(super::ConsumerSettings::is_transient)
    }

    /// Returns whether only the server knows the consumer's position. The client of an ordered consumer, such as a
    /// key-value watcher, tracks the position itself and creates a new consumer after a restart.
    #[must_use]
    pub fn has_position_to_keep(&self) -> bool {
        self.settings.is_some_and(|settings| !settings.is_transient())
    }
}

impl InventoryStream {
    /// Returns whether the stream keeps its messages in memory.
    #[must_use]
    pub fn uses_memory_storage(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.storage == StorageType::Memory)
    }

    /// Returns whether the stream's messages or a consumer's position are in memory, on however many nodes.
    #[must_use]
    pub fn has_memory_state(&self) -> bool {
        let mut consumers = self.consumers.iter().filter_map(|consumer| consumer.settings);
        self.uses_memory_storage()
            || consumers.any(|settings| settings.memory_storage && !settings.is_transient())
    }

    /// Returns the consumers whose positions are only in the memory of `node`.
    pub fn memory_consumers_on<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a InventoryConsumer> {
        self.consumers.iter().filter(move |consumer| {
            let is_in_memory = self.uses_memory_storage()
                || consumer.settings.is_some_and(|settings| settings.memory_storage);
            is_in_memory && consumer.has_position_to_keep() && consumer.replication.depends_on(node)
        })
    }

    /// Returns whether the stream must move to another node before `node` restarts. That applies to a one-replica
    /// stream that is in memory, or that has a consumer in memory, because a consumer runs only where its stream does.
    #[must_use]
    pub fn must_move_before_restart_of(&self, node: &str) -> bool {
        self.replication.depends_on(node)
            && (self.uses_memory_storage() || self.memory_consumers_on(node).next().is_some())
    }

    /// Returns whether a restart of `node` would lose the stream's messages or a consumer's position, unless they move.
    #[must_use]
    pub fn has_memory_state_on(&self, node: &str) -> bool {
        self.must_move_before_restart_of(node) || self.memory_consumers_on(node).next().is_some()
    }
}

impl StreamInventory {
    /// Returns the nodes on which the store that holds a replica of `stream` is full.
    #[must_use]
    pub fn full_replicas_of(&self, stream: &InventoryStream) -> Vec<&str> {
        let is_full = |store: &&NodeStoreUsage| {
            let usage = if stream.uses_memory_storage() { store.memory } else { store.file };
            usage.is_full() && stream.replication.replica_on(&store.node_id).is_some()
        };
        self.stores.iter().filter(is_full).map(|store| store.node_id.as_str()).collect()
    }
}

/// The replicas that a [`ReplicaCatchUpTracker`] waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CatchUpScope {
    /// All replicas that are assigned to these nodes.
    OnNodes(Vec<String>),
    /// The running replicas with which a stream or consumer continues while this node restarts.
    PeersOf(String),
}

/// Decides from consecutive inventories whether replicas have caught up with their leaders.
///
/// The leader's `current` flag is not enough, because it can be set for a replica that is still empty (measured with
/// 2.15.1). A replica has caught up once its own server reports the sequence number that the group had in this or the
/// previous inventory. The previous one counts because the servers are not read at the same instant, so that under a
/// steady publisher they never agree.
#[derive(Debug, Clone)]
pub struct ReplicaCatchUpTracker {
    scope: CatchUpScope,
    /// The highest sequence number of each stream and consumer in the previous inventory.
    previous_sequences: BTreeMap<String, u64>,
    /// The replicas that have caught up, as (stream or consumer, node). They need not all be current at the same time.
    caught_up: BTreeSet<(String, String)>,
    unread_observations: u32,
}

impl ReplicaCatchUpTracker {
    /// Creates a tracker that has not seen an inventory yet.
    #[must_use]
    pub fn new(scope: CatchUpScope) -> Self {
        Self {
            scope,
            previous_sequences: BTreeMap::new(),
            caught_up: BTreeSet::new(),
            unread_observations: 0,
        }
    }

    /// Takes the next inventory, and describes each replica that has not caught up, such as `ORDERS on n2 (at sequence
    /// 10 of 400)`. The result is empty once there is nothing to wait for.
    pub fn observe(&mut self, inventory: &StreamInventory) -> Vec<String> {
        let mut pending = Vec::new();
        for stream in &inventory.streams {
            let full_nodes = inventory.full_replicas_of(stream);
            pending.extend(self.observe_group(&stream.name, &stream.replication, stream, &full_nodes));
            for consumer in &stream.consumers {
                let name = format!("{} > {}", stream.name, consumer.name);
                pending.extend(self.observe_group(&name, &consumer.replication, stream, &full_nodes));
            }
        }
        let is_doubtful = inventory.unread_nodes.iter().any(|unread| unread.may_be_running);
        self.unread_observations = if is_doubtful { self.unread_observations.saturating_add(1) } else { 0 };
        let unread = inventory.unread_nodes.iter().filter(|unread| {
            self.is_awaited_node(&unread.node_id)
                || (unread.may_be_running && self.unread_observations <= MAX_UNREAD_OBSERVATIONS)
        });
        pending.extend(unread.map(|unread| format!("all on {} ({})", unread.node_id, unread.error)));
        pending
    }

    fn is_awaited_node(&self, node: &str) -> bool {
        matches!(&self.scope, CatchUpScope::OnNodes(nodes) if nodes.iter().any(|awaited| awaited == node))
    }

    fn is_awaited(&self, group: &ReplicationState, replica: &InventoryReplica) -> bool {
        match &self.scope {
            CatchUpScope::OnNodes(_) => {
                // Without a possible quorum there will be no leader to catch up with.
                let can_vote =
                    |other: &&InventoryReplica| other.is_running() || self.is_awaited_node(&other.node_id);
                self.is_awaited_node(&replica.node_id)
                    && replica.state != ReplicaState::Unreachable
                    && group.replicas.iter().filter(can_vote).count() * 2 > group.replicas.len()
            }
            CatchUpScope::PeersOf(node) => {
                replica.node_id != *node
                    && replica.is_running()
                    && group.leader.is_some()
                    && group.replica_on(node).is_some()
            }
        }
    }

    /// Returns whether `replica` of `group` may be unable to catch up until the stores on `full_nodes` have room, and going on
    /// without it loses nothing of `stream`. A server with a full store neither catches up nor stands for an election, and
    /// the change in progress may be the one that raises its limit.
    fn is_held_up_by_full_store(
        &self,
        group: &ReplicationState,
        replica: &InventoryReplica,
        stream: &InventoryStream,
        full_nodes: &[&str],
    ) -> bool {
        let node = replica.node_id.as_str();
        let is_full_and_keeps_its_files =
            replica.is_running() && full_nodes.contains(&node) && !stream.has_memory_state();
        match self.scope {
            _ if is_full_and_keeps_its_files => true,
            CatchUpScope::OnNodes(_) => {
                let contents = stream.replication.replica_on(node).and_then(|own| own.contents);
                let has_kept_messages =
                    !stream.uses_memory_storage() || contents.is_some_and(|contents| contents.last_seq > 0);
                replica.is_running()
                    && has_kept_messages
                    && group.leader.is_none()
                    && full_nodes.iter().any(|full| *full != node)
            }
            CatchUpScope::PeersOf(_) => false,
        }
    }

    fn observe_group(
        &mut self,
        name: &str,
        group: &ReplicationState,
        stream: &InventoryStream,
        full_nodes: &[&str],
    ) -> Vec<String> {
        let highest = group.highest_sequence();
        // Without a leader, the most advanced replica may be missing from the inventory.
        let previous = if group.leader.is_some() {
            self.previous_sequences.insert(name.to_owned(), highest)
        } else {
            None
        };

        let mut pending = Vec::new();
        for replica in &group.replicas {
            let key = (name.to_owned(), replica.node_id.clone());
            if !replica.is_running() {
                self.caught_up.remove(&key);
            }
            if !self.is_awaited(group, replica)
                || self.caught_up.contains(&key)
                || self.is_held_up_by_full_store(group, replica, stream, full_nodes)
            {
                continue;
            }

            match describe_lag(replica, highest, previous) {
                Some(lag) => pending.push(format!("{name} on {} ({lag})", replica.node_id)),
                None => _ = self.caught_up.insert(key),
            }
        }
        pending
    }
}

impl InventoryReplica {
    /// Returns how far the replica has got according to its own server: the last sequence number of a stream, or the
    /// number of deliveries of a consumer.
    pub(super) fn own_sequence(&self) -> Option<u64> {
        self.contents.map(|contents| contents.last_seq).or(self.deliveries)
    }
}

/// Says how `replica` is behind, or returns `None` if it has caught up. `highest` and `previous` are the highest
/// sequence numbers of its group in this inventory and in the one before.
fn describe_lag(replica: &InventoryReplica, highest: u64, previous: Option<u64>) -> Option<String> {
    // A group that was at 0 may only have been starting, which says nothing about what the replica needs.
    let earlier = previous.filter(|previous| (1..highest).contains(previous));
    match (replica.state, replica.own_sequence()) {
        (ReplicaState::Stopped | ReplicaState::Unreachable, _) => Some("not running".to_owned()),
        (ReplicaState::Leaderless, _) => Some("no leader".to_owned()),
        (_, Some(own)) if own < earlier.unwrap_or(highest) => Some(format!("at sequence {own} of {highest}")),
        // The followers of a busy group are often a few entries behind, but an idle group has no such excuse.
        (ReplicaState::Behind, _) if earlier.is_none() => replica.remark(),
        (ReplicaState::Behind | ReplicaState::Current, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::streams::{AssignedStreams, StoreUsage, StreamServerResponses, UnreadNode};

    /// Builds an inventory from each server's report of one stream. A server without a report does not run it.
    fn inventory(reports: &[(&str, Option<Value>)], dead: &[&str]) -> StreamInventory {
        let servers = reports.iter().map(|(node, stream)| {
            let account = json!({"name": "$G", "stream_detail": stream.iter().collect::<Vec<_>>()});
            ((*node).to_owned(), serde_json::from_value(json!({"account_details": [account]})).unwrap())
        });
        let unread = |node: &&str| UnreadNode {
            node_id: (*node).to_owned(),
            error: "no route".to_owned(),
            may_be_running: false,
        };
        let responses = StreamServerResponses {
            servers: servers.collect(),
            unread_nodes: dead.iter().map(unread).collect(),
            ..StreamServerResponses::default()
        };
        StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()))
    }

    /// Returns a report of a stream whose leader `n1` calls both followers current.
    fn replicated(last_seq: u64) -> Value {
        let peers = json!([{"name": "n2", "current": true}, {"name": "n3", "current": true}]);
        json!({
            "name": "ORDERS", "cluster": {"leader": "n1", "replicas": peers},
            "config": {"num_replicas": 3, "storage": "memory"}, "state": {"last_seq": last_seq},
        })
    }

    fn at_sequences([first, second, third]: [u64; 3]) -> StreamInventory {
        let reports = [("n1", first), ("n2", second), ("n3", third)];
        inventory(&reports.map(|(node, last_seq)| (node, Some(replicated(last_seq)))), &[])
    }

    fn tracker_for(node: &str) -> ReplicaCatchUpTracker {
        ReplicaCatchUpTracker::new(CatchUpScope::OnNodes(vec![node.to_owned()]))
    }

    #[test]
    fn empty_replica_has_not_caught_up_although_the_leader_calls_it_current() {
        let mut tracker = tracker_for("n2");
        assert_eq!(tracker.observe(&at_sequences([400, 0, 400])), ["ORDERS on n2 (at sequence 0 of 400)"]);
        assert_eq!(tracker.observe(&at_sequences([400, 399, 400])).len(), 1);
        assert_eq!(tracker.observe(&at_sequences([400, 400, 7])), [""; 0]);
    }

    #[test]
    fn replica_of_a_busy_stream_has_caught_up_once_it_reaches_the_previous_sequence() {
        let mut tracker = tracker_for("n2");
        assert_eq!(tracker.observe(&at_sequences([400, 398, 400])).len(), 1);
        assert_eq!(tracker.observe(&at_sequences([500, 399, 500])).len(), 1);
        assert_eq!(tracker.observe(&at_sequences([600, 598, 600])), [""; 0]);
    }

    #[test]
    fn consumer_replica_is_compared_by_its_own_deliveries() {
        let report = |deliveries: u64| {
            let mut stream = replicated(400);
            let consumer = json!({"name": "mail", "cluster": stream["cluster"], "delivered": {"consumer_seq": deliveries}});
            stream["consumer_detail"] = json!([consumer]);
            Some(stream)
        };
        let inventory = inventory(&[("n1", report(12)), ("n2", report(0)), ("n3", report(12))], &[]);
        assert_eq!(tracker_for("n2").observe(&inventory), ["ORDERS > mail on n2 (at sequence 0 of 12)"]);
    }

    #[test]
    fn stopped_replica_is_awaited_on_the_restarted_node_but_does_not_block_a_restart_elsewhere() {
        let inventory = inventory(&[("n1", Some(replicated(400))), ("n2", None)], &["n3"]);
        assert_eq!(tracker_for("n2").observe(&inventory), ["ORDERS on n2 (not running)"]);
        assert_eq!(tracker_for("n3").observe(&inventory), ["all on n3 (no route)"]);
        let mut peers = ReplicaCatchUpTracker::new(CatchUpScope::PeersOf("n1".to_owned()));
        assert_eq!(peers.observe(&inventory), [""; 0]);
        assert_eq!(peers.observe(&at_sequences([400, 400, 9])), ["ORDERS on n3 (at sequence 9 of 400)"]);
    }

    #[test]
    fn only_replicas_that_a_full_store_holds_up_are_not_awaited() {
        let with_full_third_node = |storage: &str, leader: &str, sequences: [u64; 3]| {
            let reports = [0, 1, 2].map(|index| {
                let mut stream = replicated(sequences[index]);
                stream["config"]["storage"] = storage.into();
                stream["cluster"]["leader"] = leader.into();
                (["n1", "n2", "n3"][index], Some(stream))
            });
            let mut inventory = inventory(&reports, &[]);
            let full = StoreUsage { used_bytes: 9, limit_bytes: 9 };
            inventory.stores =
                vec![NodeStoreUsage { node_id: "n3".to_owned(), file: full, memory: full, tags: Vec::new() }];
            inventory
        };
        let peers = || ReplicaCatchUpTracker::new(CatchUpScope::PeersOf("n1".to_owned()));

        let lagging = peers().observe(&with_full_third_node("file", "n1", [400, 7, 9]));
        assert_eq!(lagging, ["ORDERS on n2 (at sequence 7 of 400)"]);
        assert_eq!(peers().observe(&with_full_third_node("memory", "n1", [400, 400, 9])).len(), 1);

        assert_eq!(tracker_for("n3").observe(&with_full_third_node("file", "n1", [400, 400, 9])), [""; 0]);
        assert_eq!(tracker_for("n2").observe(&with_full_third_node("file", "", [400, 399, 400])), [""; 0]);
        assert_eq!(tracker_for("n2").observe(&with_full_third_node("memory", "", [400, 0, 400])).len(), 1);
        assert_eq!(tracker_for("n2").observe(&with_full_third_node("file", "n1", [400, 399, 400])).len(), 1);
    }

    #[test]
    fn one_replica_stream_must_move_if_it_or_a_consumer_with_a_position_is_in_memory() {
        let must_move = |storage: &str, consumer: Value| {
            let stream = json!({
                "name": "ORDERS", "config": {"num_replicas": 1, "storage": storage},
                "consumer_detail": [{"name": "mail", "config": consumer}],
            });
            let inventory = inventory(&[("n1", Some(stream))], &[]);
            assert!(!inventory.streams[0].has_memory_state_on("n2"));
            inventory.streams[0].must_move_before_restart_of("n1")
        };
        assert!(must_move("memory", json!({})));
        assert!(must_move("file", json!({"mem_storage": true, "ack_policy": "explicit"})));
        assert!(
            !must_move("file", json!({"mem_storage": true, "ack_policy": "none"})),
            "an ordered consumer"
        );
        assert!(!must_move("file", json!({"durable_name": "mail", "ack_policy": "explicit"})));
    }
}
