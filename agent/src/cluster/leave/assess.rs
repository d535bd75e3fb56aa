//! Decides from the stream inventory whether a stream can leave a node, and whether its move is progressing. Pure.

use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use forest_core::streams::{DataAvailability, InventoryStream, ReplicaState, ReplicationState};

use crate::nats::evacuation::plan::NextStreamEvacuationAction;

/// Returns the replication of `stream` and of each consumer, with the consumer's name.
fn raft_groups(stream: &InventoryStream) -> impl Iterator<Item = (Option<&str>, &ReplicationState)> {
    let consumers =
        stream.consumers.iter().map(|consumer| (Some(consumer.name.as_str()), &consumer.replication));
    std::iter::once((None, &stream.replication)).chain(consumers)
}

/// Returns the number of replicas of `stream` and its consumers that are assigned to `node`.
pub(super) fn count_replicas_on(stream: &InventoryStream, node: &str) -> usize {
    raft_groups(stream)
        .flat_map(|(_, group)| &group.replicas)
        .filter(|replica| replica.node_id == node)
        .count()
}

/// Returns whether `stream` has a replica on `node` and no additional one, as it has during a move.
pub(super) fn is_at_rest_on(stream: &InventoryStream, node: &str) -> bool {
    let ReplicationState { replicas, desired_replicas, .. } = &stream.replication;
    replicas.iter().any(|replica| replica.node_id == node) && Some(replicas.len()) <= *desired_replicas
}

/// Returns whether a server other than that of `node` runs a replica of `stream`.
pub(super) fn runs_elsewhere(stream: &InventoryStream, node: &str) -> bool {
    stream.replication.replicas.iter().any(|replica| replica.node_id != node && replica.is_running())
}

/// Returns the reason why `stream` cannot safely be taken off `node` now, if there is one.
pub(super) fn find_obstacle(stream: &InventoryStream, node: &str) -> Option<String> {
    if let Some((account, _)) = stream.name.split_once('/') {
        return Some(format!("only a user of account {account} can move it"));
    }
    // Any replica may come to lead while the new one is copied from the leader.
    let suspect = stream.suspect_replicas().into_iter().find(|suspect| *suspect != node);
    if let Some(suspect) = suspect.or(stream.suspect_leader()) {
        return Some(format!("its replica on {suspect} has diverged; run `morpheus verify FOREST --repair`"));
    }
    raft_groups(stream).find_map(|(consumer, group)| {
        let subject = consumer.map_or_else(|| "it".to_owned(), |name| format!("its consumer {name}"));
        match group.replicas.iter().find(|replica| replica.node_id != node && !replica.is_running()) {
            Some(replica) => {
                Some(format!("{subject} has a replica on {} that is not running", replica.node_id))
            }
            None if group.replicas.is_empty() => Some(format!("{subject} is offline")),
            None => group.leader.is_none().then(|| format!("{subject} has no leader")),
        }
    })
}

/// The progress of one stream's move. Each measure is bounded, so traffic or a flapping leader cannot hide a stall.
#[derive(Debug)]
pub(super) struct StreamMoveProgress {
    /// The leader's last sequence number when the stream was first seen. Every replica must reach it.
    start_seq: u64,
    /// The highest sum of the other replicas' last sequence numbers so far, each counted up to `start_seq`.
    copied: u64,
    /// The lowest number of replicas on the leaving node so far.
    replicas_on_node: usize,
    /// The kinds of steps that have been accepted.
    steps: Vec<Discriminant<NextStreamEvacuationAction>>,
    progressed_at: Instant,
}

impl StreamMoveProgress {
    pub(super) fn new(stream: &InventoryStream, node: &str, now: Instant) -> Self {
        Self {
            start_seq: stream.contents.unwrap_or_default().last_seq,
            copied: 0,
            replicas_on_node: count_replicas_on(stream, node),
            steps: Vec::new(),
            progressed_at: now,
        }
    }

    /// Records the current state of `stream`, and returns for how long its move off `node` has made no progress.
    pub(super) fn observe(&mut self, stream: &InventoryStream, node: &str, now: Instant) -> Duration {
        let others = stream.replication.replicas.iter().filter(|replica| replica.node_id != node);
        let sequences = others
            .filter_map(|replica| replica.contents)
            .map(|contents| contents.last_seq.min(self.start_seq));
        let copied = sequences.fold(0, u64::saturating_add);
        let replicas_on_node = count_replicas_on(stream, node);
        if copied > self.copied || replicas_on_node < self.replicas_on_node {
            self.progressed_at = now;
        }
        self.copied = self.copied.max(copied);
        self.replicas_on_node = self.replicas_on_node.min(replicas_on_node);
        now.saturating_duration_since(self.progressed_at)
    }

    /// Counts the first accepted step of each kind as progress.
    pub(super) fn note_step(&mut self, step: &NextStreamEvacuationAction, now: Instant) {
        if !self.steps.contains(&discriminant(step)) {
            self.steps.push(discriminant(step));
            self.progressed_at = now;
        }
    }

    /// Returns whether every replica on a responding server has the messages from before the move.
    pub(super) fn is_copied(&self, stream: &InventoryStream) -> bool {
        stream.replication.replicas.iter().all(|replica| {
            replica.state != ReplicaState::Stopped
                && replica.contents.is_none_or(|contents| contents.last_seq >= self.start_seq)
        })
    }

    /// Returns whether `stream` and its consumers have leaders again, and the stream's replicas are complete.
    pub(super) fn has_settled(&self, stream: &InventoryStream) -> bool {
        let works =
            |(_, group): (_, &ReplicationState)| group.availability >= DataAvailability::UnderReplicated;
        raft_groups(stream).all(works) && self.is_copied(stream)
    }
}

#[cfg(test)]
mod tests {
    use forest_core::streams::{AssignedStreams, ReplicaSuspicion, StreamInventory, StreamServerResponses};
    use serde_json::{Value, json};

    use super::*;

    /// Returns a stream on `n1`, `n2` and `n3`, led by `n1`, whose replicas end at `last_seqs`. `None` is not running.
    fn stream(last_seqs: [Option<u64>; 3], assigned_consumers: &[&str]) -> InventoryStream {
        let server = |(index, last_seq): (usize, Option<u64>)| {
            let followers = json!([{"name": "n2", "current": true}, {"name": "n3", "current": true}]);
            let detail = last_seq.map(|last_seq| {
                json!({
                    "name": "orders", "config": {"num_replicas": 3}, "state": {"last_seq": last_seq},
                    "cluster": {"leader": "n1", "replicas": followers},
                })
            });
            let jsz = json!({"account_details": [{"name": "$G", "stream_detail": detail.into_iter().collect::<Value>()}]});
            (format!("n{}", index + 1), serde_json::from_value(jsz).unwrap())
        };
        let servers = last_seqs.into_iter().enumerate().map(server).collect();
        let consumers = assigned_consumers.iter().map(|name| (*name).to_owned()).collect();
        let assigned = AssignedStreams::Listed([("orders".to_owned(), consumers)].into());
        StreamInventory::build(&StreamServerResponses { servers, ..Default::default() }, &assigned)
            .streams
            .remove(0)
    }

    #[test]
    fn stopped_or_diverged_replica_is_an_obstacle_unless_it_is_a_follower_on_the_leaving_node() {
        let stopped = stream([Some(9), Some(9), None], &[]);
        assert_eq!(find_obstacle(&stopped, "n2").unwrap(), "it has a replica on n3 that is not running");
        assert_eq!(find_obstacle(&stopped, "n3"), None);
        assert_eq!(
            find_obstacle(&stream([Some(9); 3], &["mail"]), "n3").unwrap(),
            "its consumer mail is offline"
        );

        for (suspect, leaving, is_obstacle) in [(2, "n3", false), (2, "n2", true), (0, "n1", true)] {
            let mut diverged = stream([Some(9); 3], &[]);
            diverged.replication.replicas[suspect].suspicion = Some(ReplicaSuspicion::MessageCount);
            assert_eq!(find_obstacle(&diverged, leaving).is_some(), is_obstacle, "{suspect} {leaving}");
        }
    }

    #[test]
    fn copying_counts_as_progress_but_new_messages_do_not() {
        let started_at = Instant::now();
        let mut progress = StreamMoveProgress::new(&stream([Some(9), Some(9), None], &[]), "n1", started_at);
        let mut observe = |second, last_seqs: [u64; 3]| {
            let stream = stream(last_seqs.map(Some), &[]);
            let stall = progress.observe(&stream, "n1", started_at + Duration::from_secs(second));
            (stall.as_secs(), progress.has_settled(&stream))
        };
        assert_eq!(observe(10, [9, 9, 4]), (0, false));
        assert_eq!(observe(30, [50, 50, 4]), (20, false));
        assert_eq!(observe(40, [60, 60, 9]), (0, true));
    }
}
