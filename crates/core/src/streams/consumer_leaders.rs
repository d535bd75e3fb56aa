//! Decides which consumers of an interest stream need a leader with a fuller replica. Pure.
//!
//! A consumer's leader counts and delivers from its own replica. If that has a gap, a consumer with a filter reports a
//! smaller backlog, and the missing messages look like [unwanted ones](super::interest) on the other replicas. A change of
//! leader keeps the consumer from skipping the gap, also while the replicas cannot be [compared](super::interest_gaps).

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::{
    InventoryCompleteness, InventoryConsumer, InventoryStream, LeaderCandidate, LeaderTransfer,
    ReplicationState, StreamInventory, choose_leader,
};
use crate::nats::monitor::{ConsumerInfo, StreamDetail};

impl InventoryStream {
    /// Prefers the `fuller_nodes` as leaders of the consumers that a gap in another replica could affect. Each of
    /// the `readings` has the stream's replicas by node.
    pub(super) fn prefer_consumer_leaders(
        &mut self,
        fuller_nodes: &[String],
        readings: [&BTreeMap<&str, &StreamDetail>; 2],
    ) {
        // A move chooses the leaders by itself.
        if !self.has_interest_retention() || self.replication.is_moving() {
            return;
        }

        let mut caught_up = BTreeSet::new();
        for (node, replica) in readings.into_iter().flatten() {
            for consumer in &replica.consumer_detail {
                let is_leader = consumer.cluster.as_ref().is_some_and(|group| group.leader == *node);
                if is_leader && is_caught_up(consumer, replica.state.last_seq) {
                    caught_up.insert(consumer.name.as_str());
                }
            }
        }

        let is_diverged = !self.suspect_replicas().is_empty();
        for consumer in &mut self.consumers {
            // A change of leader stalls the workers, so a mere doubt does not justify it for those that keep up.
            let may_hide_gap = !consumer.filters.is_empty() && !caught_up.contains(consumer.name.as_str());
            if consumer.has_position_to_keep() && (is_diverged || may_hide_gap) {
                let group = &mut consumer.replication;
                let hosts = fuller_nodes.iter().filter(|node| group.replica_on(node).is_some());
                group.preferred_leaders = hosts.cloned().collect();
            }
        }
    }
}

/// Returns whether `consumer`, as reported by its leader, has already passed any gap up to `last_seq`.
fn is_caught_up(consumer: &ConsumerInfo, last_seq: u64) -> bool {
    let has_waiting_client = consumer.push_bound || consumer.num_waiting > 0;
    consumer.delivered.stream_seq >= last_seq || (has_waiting_client && consumer.num_pending == 0)
}

impl ReplicationState {
    /// Returns whether `node` is one of the preferred leaders, or there is no preference.
    pub(super) fn accepts_leader(&self, node: &str) -> bool {
        self.preferred_leaders.is_empty() || self.preferred_leaders.iter().any(|preferred| preferred == node)
    }
}

impl InventoryConsumer {
    /// Returns whether the consumer has preferred leaders and none of them leads, so that its backlog may be too low.
    fn needs_fuller_leader(&self) -> bool {
        match &self.replication.leader {
            Some(leader) => !self.replication.accepts_leader(leader),
            None => !self.replication.preferred_leaders.is_empty(),
        }
    }

    /// Returns the node that should take over, if the consumer [needs that](Self::needs_fuller_leader) and one is ready.
    pub(super) fn fuller_successor(&self) -> Option<&str> {
        if !self.needs_fuller_leader() {
            return None;
        }

        let group = &self.replication;
        let fuller = group.followers().filter(|replica| group.accepts_leader(&replica.node_id));
        choose_leader(fuller.map(LeaderCandidate::from), 0).ok()
    }
}

/// Plans the transfers of consumer leaders to fuller replicas, and does not repeat one that has revealed no gap.
#[derive(Debug, Default)]
pub struct ConsumerLeaderTracker {
    /// The leaders that were asked to step down, by stream, consumer and node.
    doubted: BTreeMap<(String, String, String), DoubtedLeader>,
}

#[derive(Debug)]
struct DoubtedLeader {
    identity: LeaderIdentity,
    /// The number of undelivered messages according to this leader.
    undelivered: u64,
    /// The stream's last sequence number at that time.
    last_seq: u64,
    recount: Recount,
}

/// What a fuller replica has found when it counted the same backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recount {
    Pending,
    Same,
    /// It found more than new messages explain. If filters overlap, that may be the only sign of the gap.
    Higher,
}

/// The facts whose change calls for another check, because a replica gets a gap when it is built or its server starts.
#[derive(Debug, PartialEq, Eq)]
struct LeaderIdentity {
    server_id: Option<String>,
    stream_raft_group: Option<String>,
    consumer_created: Option<Timestamp>,
}

impl ConsumerLeaderTracker {
    /// Returns the transfers that `inventory` calls for. Each is returned again until it has taken effect.
    pub fn observe(&mut self, inventory: &StreamInventory) -> Vec<LeaderTransfer> {
        self.record_outcomes(inventory);

        let mut transfers = Vec::new();
        for stream in &inventory.streams {
            for consumer in &stream.consumers {
                let group = &consumer.replication;
                let (Some(leader), Some(successor)) = (&group.leader, consumer.fuller_successor()) else {
                    continue;
                };

                let key = (stream.name.clone(), consumer.name.clone(), leader.clone());
                let identity = LeaderIdentity {
                    server_id: group.leader_server_id.clone(),
                    stream_raft_group: stream.replication.raft_group.clone(),
                    consumer_created: group.created,
                };
                let known = self.doubted.get(&key).filter(|known| known.identity == identity);
                let recount = known.map_or(Recount::Pending, |known| known.recount);
                if recount == Recount::Same {
                    continue;
                }

                let doubted = DoubtedLeader {
                    identity,
                    undelivered: undelivered(consumer),
                    last_seq: last_seq(stream),
                    recount,
                };
                self.doubted.insert(key, doubted);
                transfers.push(LeaderTransfer {
                    stream: stream.name.clone(),
                    consumer: Some(consumer.name.clone()),
                    to: successor.to_owned(),
                });
            }
        }
        transfers
    }

    /// Notes the transfers that have taken effect, and forgets the consumers that are gone.
    fn record_outcomes(&mut self, inventory: &StreamInventory) {
        let may_be_unlisted = inventory.completeness != InventoryCompleteness::Complete;
        self.doubted.retain(|(stream, consumer, node), doubted| {
            let Some(stream) = inventory.stream(stream) else { return may_be_unlisted };
            let Some(consumer) = stream.consumer(consumer) else { return may_be_unlisted };

            let has_other_leader = consumer.replication.leader.as_ref().is_some_and(|leader| leader != node);
            if has_other_leader && !consumer.needs_fuller_leader() {
                let published = last_seq(stream).saturating_sub(doubted.last_seq);
                if undelivered(consumer) > doubted.undelivered.saturating_add(published) {
                    doubted.recount = Recount::Higher;
                } else if doubted.recount == Recount::Pending {
                    doubted.recount = Recount::Same;
                }
            }

            // A replica with a gap would hide it again after each election that it wins.
            !stream.suspect_replicas().contains(&node.as_str())
        });
    }
}

fn undelivered(consumer: &InventoryConsumer) -> u64 {
    consumer.progress.map_or(0, |progress| progress.undelivered)
}

fn last_seq(stream: &InventoryStream) -> u64 {
    stream.contents.map_or(0, |contents| contents.last_seq)
}
