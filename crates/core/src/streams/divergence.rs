//! Identifies the replicas of a stream that have diverged from the others, by their message counts.
//!
//! Servers are never read at exactly the same moment, so the counts of a busy stream differ all the time. A replica is
//! suspected only if two readings, a short time apart, rule that explanation out. The replicas of an interest stream may
//! also [differ](super::interest) in messages that no consumer needs.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::interest::count_needed_messages;
use super::{ReplicaSuspicion, StreamInventory, StreamServerResponses};
use crate::nats::monitor::{StreamConfig, StreamDetail, StreamState};

/// The smallest steady difference that counts as evidence under traffic. A bucket of locks can show a smaller one twice
/// in a row by chance.
const MIN_STEADY_DIFFERENCE: u64 = 16;

impl StreamServerResponses {
    /// Returns whether the replicas of some stream differ in a way that a second reading could confirm as divergence.
    /// Replicas that differ only by the messages that were just appended do not.
    #[must_use]
    pub fn has_unequal_counts(&self) -> bool {
        self.reports_by_stream().values().any(|reports| {
            let counts: BTreeSet<_> =
                reports.values().map(|report| (removed(report.state), holes(report.state))).collect();
            counts.len() > 1
        })
    }
}

impl StreamInventory {
    /// Marks the replicas that lack messages according to two readings of the servers. The pause between the readings
    /// must be long enough for a follower to apply what its leader has applied.
    ///
    /// It also sets the preferred leaders of the consumers of an interest stream whose replicas differ.
    pub fn mark_unequal_counts(&mut self, earlier: &StreamServerResponses, later: &StreamServerResponses) {
        let earlier = earlier.reports_by_stream();
        let later = later.reports_by_stream();
        for stream in &mut self.streams {
            let Some((earlier, later)) = earlier.get(&stream.name).zip(later.get(&stream.name)) else {
                continue;
            };
            let newest_seq = earlier.values().map(|report| report.state.last_seq).max().unwrap_or_default();
            let read_twice = |node: &str| ReplicaReadings::new(earlier.get(node)?, later.get(node)?);
            let is_interest_stream = stream.is_interest_stream();
            // The consumers are read at other moments than a replica, so only what both readings show counts.
            let needed = || count_needed_messages(earlier).min(count_needed_messages(later));

            let replicas = &mut stream.replication.replicas;
            let all: Vec<_> = replicas.iter().filter_map(|replica| read_twice(&replica.node_id)).collect();
            let mut fuller_nodes = Vec::new();
            let mut has_short_minority = false;
            for replica in replicas {
                let Some(own) = read_twice(&replica.node_id) else { continue };
                let fuller = all.iter().filter(|other| own.lacks_messages_of(other, newest_seq)).count();
                stream.replication.has_unequal_counts |= fuller > 0;
                if fuller > 0 && (!is_interest_stream || own.most_messages(newest_seq) < needed()) {
                    replica.suspicion.get_or_insert(ReplicaSuspicion::MessageCount);
                }

                if 2 * fuller >= all.len() {
                    has_short_minority = true;
                } else if own.later.last_seq >= newest_seq && replica.suspicion.is_none() {
                    fuller_nodes.push(replica.node_id.clone());
                }
            }

            // One replica with more messages than the rest is usually a new one, which has kept the unwanted messages.
            // It is no more likely to be intact than the others, so it must not attract their consumers.
            if has_short_minority || !stream.suspect_replicas().is_empty() {
                stream.prefer_consumer_leaders(&fuller_nodes, [earlier, later]);
            }
        }
    }
}

/// The state of one replica in two readings.
struct ReplicaReadings<'a> {
    config: &'a StreamConfig,
    earlier: StreamState,
    later: StreamState,
}

impl<'a> ReplicaReadings<'a> {
    /// Returns `None` if the stream was recreated between the readings.
    fn new(earlier: &'a StreamDetail, later: &StreamDetail) -> Option<Self> {
        if earlier.created != later.created {
            return None;
        }
        Some(Self { config: &earlier.config, earlier: earlier.state, later: later.state })
    }

    /// Returns the most messages that this replica can have held between the readings, had it been at `newest_seq` or later.
    fn most_messages(&self, newest_seq: u64) -> u64 {
        self.later.last_seq.max(newest_seq).saturating_sub(removed(self.earlier))
    }

    /// Returns whether this replica lacks messages that `other` has. `newest_seq` is the highest last sequence number
    /// of any replica in the earlier reading.
    fn lacks_messages_of(&self, other: &Self, newest_seq: u64) -> bool {
        let is_at_rest = [self, other]
            .iter()
            .all(|replica| replica.earlier == replica.later && replica.later.last_seq == newest_seq);
        // A replica that has stored a later message has also applied every removal that preceded it.
        if !is_at_rest && other.later.last_seq <= newest_seq {
            return false;
        }

        // Each server applies the limits by itself, with its own clock, so an older tail is no evidence.
        let older_tail = |own: StreamState, other: StreamState| match self.config.removes_oldest_messages() {
            true => own.first_seq.saturating_sub(other.first_seq),
            false => 0,
        };
        // The number of removed messages only grows, and appending does not change it.
        let explained = removed(other.later).saturating_add(older_tail(self.earlier, other.later));
        if removed(self.earlier) > explained {
            return true;
        }

        // Rapid removals hide a gap from that test. But a key-value bucket keeps its size, and a stream at its limit
        // keeps its holes, so these can be compared. The size of a queue varies too much.
        if !self.config.has_limits_retention() || !(is_at_rest || self.later.last_seq > newest_seq) {
            return false;
        }

        let is_steady = |measure: fn(StreamState) -> u64| {
            [self, other].iter().all(|replica| measure(replica.earlier) == measure(replica.later))
        };
        let threshold = if is_at_rest { 1 } else { MIN_STEADY_DIFFERENCE };
        let tail = older_tail(self.earlier, other.earlier).max(older_tail(self.later, other.later));
        let fewer_messages = other.later.messages.saturating_sub(self.later.messages).saturating_sub(tail);

        let own_tail = older_tail(other.later, self.later);
        // A tail that only this replica still has can contain holes, unless the other replica has none at all.
        let tail_holes = if holes(other.later) == 0 && self.config.max_age <= 0 { 0 } else { own_tail };
        let more_holes = holes(self.later).saturating_sub(holes(other.later)).saturating_sub(tail_holes);

        (is_steady(|state| state.messages) && fewer_messages >= threshold)
            || (is_steady(holes) && more_holes >= threshold)
    }
}

/// Returns the number of messages that a replica no longer has.
fn removed(state: StreamState) -> u64 {
    state.last_seq.saturating_sub(state.messages)
}

/// Returns the number of messages that are absent between a replica's first and last one.
fn holes(state: StreamState) -> u64 {
    removed(state).saturating_sub(state.first_seq.saturating_sub(1))
}
