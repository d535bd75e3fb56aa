//! Finds the messages that one replica of an interest stream lacks although a consumer needs them. Pure.
//!
//! A server skips each message that it applies before it has the consumer that wants it, and still counts as caught up. That
//! happens when it returns after a consumer was created without it, or with an empty store
//! (`findings/nats-server-skips-interest-messages-after-an-absence.sh`). [Counts](super::interest) need not show such a gap,
//! so the replicas are compared by their sequence numbers instead.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use super::{
    DataAvailability, InventoryReplica, InventoryStream, ReplicaState, StreamContents, StreamInventory,
    StreamServerResponses,
};
use crate::nats::monitor::{ConsumerInfo, StreamConfig};
use crate::nats::subjects::subject_covers;

/// Minimum interval between two comparisons of a stream whose servers have all been running in the meantime.
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);
/// Time before its expiry from which a message may be gone on a server whose clock is ahead. A tenth of `max_age` applies
/// if that is shorter.
const MAX_EXPIRY_MARGIN: SignedDuration = SignedDuration::from_mins(1);

/// The sequence numbers that a replica holds. This is the `state` in a `STREAM.INFO` response with `deleted_details`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StoredSequences {
    messages: u64,
    bytes: u64,
    first_seq: u64,
    last_seq: u64,
    /// The sequence numbers between those two that have no message, in ascending order.
    deleted: Vec<u64>,
}

impl StoredSequences {
    /// Returns whether the list of deleted messages agrees with the number of stored ones.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let span = self.last_seq.saturating_add(1).saturating_sub(self.first_seq);
        let is_complete = span.checked_sub(self.deleted.len() as u64) == Some(self.messages);
        self.messages == 0 || (is_complete && self.deleted.is_sorted())
    }

    fn contains(&self, seq: u64) -> bool {
        let is_in_range = self.messages > 0 && (self.first_seq..=self.last_seq).contains(&seq);
        is_in_range && self.deleted.binary_search(&seq).is_err()
    }

    fn is_nearly_full(&self, config: &StreamConfig) -> bool {
        let is_near = |used: u64, limit: i64| {
            u64::try_from(limit).is_ok_and(|limit| limit > 0 && used >= limit - limit / 10)
        };
        is_near(self.messages, config.max_msgs) || is_near(self.bytes, config.max_bytes)
    }
}

/// The description of a message in a `STREAM.MSG.GET` response.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct StoredMessage {
    seq: u64,
    subject: String,
    time: Timestamp,
}

/// The readings by which the replicas of an interest stream are judged.
#[derive(Debug)]
pub struct SequenceReadings<'a> {
    /// The stream's configuration.
    pub config: &'a StreamConfig,
    /// The sequence numbers of every replica, by node.
    pub replicas: BTreeMap<&'a str, StoredSequences>,
    /// The leaders' reports on the consumers. They must have been read after all `replicas`.
    pub consumers: Vec<ConsumerInfo>,
}

impl SequenceReadings<'_> {
    /// Returns the sequence numbers that `own` has passed without a message, although `other` has one and neither the
    /// consumers' progress nor a limit explains that.
    pub fn disputed<'a>(
        &'a self,
        own: &'a StoredSequences,
        other: &'a StoredSequences,
    ) -> impl Iterator<Item = u64> + 'a {
        let floors = self.consumers.iter().map(|consumer| consumer.ack_floor.stream_seq);
        let floor = floors.min().unwrap_or(u64::MAX);
        let first_seq = if own.messages == 0 { own.last_seq.saturating_add(1) } else { own.first_seq };

        // Each server applies the limits by itself. Unwanted messages make it evict sooner, and a gap makes it evict later.
        let is_nearly_full = own.is_nearly_full(self.config);
        let is_evicted =
            move |seq: u64| is_nearly_full && (own.messages >= other.messages || !self.is_in_majority(seq));

        let older = (other.first_seq.max(floor)..first_seq).filter(move |seq| !is_evicted(*seq));
        older.chain(own.deleted.iter().copied()).filter(move |seq| *seq > floor && other.contains(*seq))
    }

    /// Returns whether every replica must hold `message` at the time `now`, because a consumer has not finished with it.
    #[must_use]
    pub fn is_needed(&self, message: &StoredMessage, now: Timestamp) -> bool {
        let max_age = SignedDuration::from_nanos(self.config.max_age);
        let margin = MAX_EXPIRY_MARGIN.min(max_age / 10);
        if max_age.is_positive() && now.duration_since(message.time) + margin >= max_age {
            return false;
        }

        self.consumers.iter().any(|consumer| self.is_needed_by(message, consumer))
    }

    fn is_needed_by(&self, message: &StoredMessage, consumer: &ConsumerInfo) -> bool {
        let filters = consumer.config.selected_subjects();
        if !filters.iter().any(|filter| subject_covers(filter, &message.subject)) {
            return false;
        }

        // A new replica can hold messages that the others have rightly skipped or removed.
        let is_in_majority = self.is_in_majority(message.seq);
        if message.seq > consumer.delivered.stream_seq {
            return is_in_majority || consumer.created.is_none_or(|created| created <= message.time);
        }

        // The servers do not say which delivered messages are pending, and which have used up `max_deliver`.
        let may_be_pending = consumer.num_ack_pending > 0 && message.seq > consumer.ack_floor.stream_seq;
        may_be_pending && is_in_majority && !consumer.config.limits_deliveries()
    }

    fn is_in_majority(&self, seq: u64) -> bool {
        2 * self.replicas.values().filter(|replica| replica.contains(seq)).count() > self.replicas.len()
    }
}

impl InventoryStream {
    /// Returns whether every replica of this interest stream can safely lead it for a moment: all are current and have
    /// their consumers, and none is being added or removed.
    #[must_use]
    pub fn can_compare_sequences(&self) -> bool {
        let group = &self.replication;
        let is_settled = group.availability == DataAvailability::Available
            && !group.is_moving()
            && group.replicas.iter().all(|replica| replica.state == ReplicaState::Current);
        let mut consumer_replicas = self.consumers.iter().flat_map(|consumer| &consumer.replication.replicas);

        self.has_interest_retention()
            && group.replicas.len() > 1
            && is_settled
            && consumer_replicas.all(InventoryReplica::is_running)
    }

    /// Returns whether this reading and an `earlier` one leave it open that a replica has a gap. They rule it out if all
    /// earlier messages are finished, or if the replicas agree in both.
    #[must_use]
    pub fn may_have_gap_since(&self, earlier: &Self) -> bool {
        let earlier_last_seq = earlier.replica_contents().map(|contents| contents.last_seq).max();
        let has_old_messages = self
            .replica_contents()
            .any(|contents| contents.messages > 0 && Some(contents.first_seq) <= earlier_last_seq);

        // Unlike the message count, this does not depend on the messages that arrive between two servers' responses.
        let differs = |stream: &Self| {
            let removed = || stream.replica_contents().map(StreamContents::removed);
            removed().min() != removed().max()
        };
        has_old_messages && !self.consumers.is_empty() && (differs(earlier) || differs(self))
    }

    fn replica_contents(&self) -> impl Iterator<Item = StreamContents> {
        self.replication.replicas.iter().filter_map(|replica| replica.contents)
    }

    /// Returns whether a consumer has messages ahead of it, or may be unable to count them because of a gap.
    fn may_have_backlog(&self) -> bool {
        self.consumers.iter().any(|consumer| {
            let has_backlog = consumer.progress.is_some_and(|progress| progress.undelivered > 0);
            has_backlog || !consumer.replication.preferred_leaders.is_empty()
        })
    }
}

/// Decides when the agents compare the sequence numbers of an interest stream whose counts differ.
///
/// A comparison changes the stream's leader, and harmless differences can last for ever. It is therefore repeated only after
/// something that can cause a gap.
#[derive(Debug, Default)]
pub struct SequenceComparisonSchedule {
    /// The last comparison of each stream, by name.
    compared: BTreeMap<String, PastComparison>,
}

#[derive(Debug)]
struct PastComparison {
    /// The ids of the replicas' servers, which change at every start.
    server_ids: Vec<String>,
    raft_group: Option<String>,
    newest_consumer: Option<Timestamp>,
    started_at: Instant,
    has_failed: bool,
}

impl SequenceComparisonSchedule {
    /// Forgets the comparisons of the streams of which a replica is absent or behind, because it may now skip messages.
    pub fn observe(&mut self, inventory: &StreamInventory) {
        self.compared
            .retain(|name, _| inventory.stream(name).is_some_and(InventoryStream::can_compare_sequences));
    }

    /// Returns the streams that are due, and records that their comparison starts `now`.
    pub fn start_due(
        &mut self,
        inventory: &StreamInventory,
        responses: &StreamServerResponses,
        now: Instant,
    ) -> Vec<String> {
        let mut due = Vec::new();
        for stream in &inventory.streams {
            let group = &stream.replication;
            let is_doubtful = group.has_unequal_counts && stream.suspect_replicas().is_empty();
            if !is_doubtful || !stream.can_compare_sequences() || !stream.may_have_backlog() {
                continue;
            }

            let servers = group.nodes().filter_map(|node| responses.servers.get(node));
            let comparison = PastComparison {
                server_ids: servers.map(|server| server.server_id.clone()).collect(),
                raft_group: group.raft_group.clone(),
                newest_consumer: stream
                    .consumers
                    .iter()
                    .filter_map(|consumer| consumer.replication.created)
                    .max(),
                started_at: now,
                has_failed: false,
            };
            if self.compared.get(&stream.name).is_none_or(|past| comparison.is_due_after(past)) {
                self.compared.insert(stream.name.clone(), comparison);
                due.push(stream.name.clone());
            }
        }
        due
    }

    /// Records that the comparison of `stream` did not finish, so that it is tried again after some minutes.
    pub fn record_failure(&mut self, stream: &str) {
        if let Some(past) = self.compared.get_mut(stream) {
            past.has_failed = true;
        }
    }

    /// Records that the comparison of `stream` was cancelled, so that it is due again.
    pub fn record_cancellation(&mut self, stream: &str) {
        self.compared.remove(stream);
    }
}

impl PastComparison {
    fn is_due_after(&self, past: &Self) -> bool {
        if self.server_ids != past.server_ids || self.raft_group != past.raft_group {
            return true;
        }

        // A server that is only milliseconds behind rarely skips a message, and MQTT creates consumers all the time.
        let may_be_outdated = past.has_failed || self.newest_consumer > past.newest_consumer;
        may_be_outdated && self.started_at >= past.started_at + REPEAT_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::streams::test_inventory::{configured_stream, consumer, forest};

    /// Returns a replica that holds a message for each `x` in `pattern`, which starts at sequence 1.
    fn stored(pattern: &str) -> StoredSequences {
        let sequences = || (1..).zip(pattern.chars());
        let last_seq = pattern.len() as u64;
        let first_seq = sequences().find(|(_, mark)| *mark == 'x').map_or(last_seq + 1, |(seq, _)| seq);
        let deleted = sequences().filter(|(seq, mark)| *seq > first_seq && *mark != 'x').map(|(seq, _)| seq);
        let messages = pattern.matches('x').count() as u64;
        StoredSequences { messages, bytes: 0, first_seq, last_seq, deleted: deleted.collect() }
    }

    /// Returns the readings of replicas with these `patterns`, and of one consumer.
    fn readings<'a>(config: &'a StreamConfig, patterns: [&str; 3], consumer: Value) -> SequenceReadings<'a> {
        let replicas = ["n1", "n2", "n3"].into_iter().zip(patterns.map(stored)).collect();
        SequenceReadings { config, replicas, consumers: vec![serde_json::from_value(consumer).unwrap()] }
    }

    #[test]
    fn replica_misses_what_it_has_passed_unless_that_is_acknowledged_or_evicted() {
        for (patterns, ack_floor, max_msgs, expected) in [
            (["x.xx.", "xxxxx", "xxxxx"], 0, -1, vec![2, 5]),
            (["x.xx.", "xxxxx", "xxxxx"], 2, -1, vec![5]),
            (["x.x", "x.xxx", "x.xxx"], 0, -1, vec![]),
            (["..x.x", "xxxxx", "..x.x"], 0, -1, vec![1, 2, 4]),
            (["...", ".x.x", ".x.x"], 0, -1, vec![2]),
            (["x..", "...", "..."], 0, -1, vec![]),
            // It is nearly full, but has a gap at its start.
            ([".xxxxxxxxx", "xxxxxxxxxx", "xxxxxxxxxx"], 0, 10, vec![1]),
            // Its unwanted message has evicted the oldest.
            ([".xxx", "xx.x", "xx.x"], 0, 3, vec![]),
            // The other's gap has left room for older messages.
            (["..xxxxxxxxx", "xxx.xxxxxxx", "..xxxxxxxxx"], 0, 10, vec![]),
        ] {
            let config = StreamConfig { max_msgs, ..<_>::default() };
            let readings = readings(&config, patterns, json!({"ack_floor": {"stream_seq": ack_floor}}));
            let disputed = readings.disputed(&readings.replicas["n1"], &readings.replicas["n2"]);

            assert!(readings.replicas.values().all(StoredSequences::is_consistent));
            assert_eq!(Vec::from_iter(disputed), expected, "{patterns:?}");
        }
    }

    #[test]
    fn response_without_the_deleted_sequences_is_inconsistent() {
        assert!(!StoredSequences { deleted: Vec::new(), ..stored("x.x") }.is_consistent());
    }

    const IN_MAJORITY: [&str; 3] = ["x.x", "xxx", "xxx"];
    const IN_MINORITY: [&str; 3] = ["x.x", "x.x", "xxx"];

    fn second_message() -> StoredMessage {
        StoredMessage { seq: 2, subject: "I.a".to_owned(), time: Timestamp::UNIX_EPOCH }
    }

    #[test]
    fn message_is_needed_until_each_consumer_that_wanted_it_has_finished_with_it() {
        let later = json!({"created": "2027-01-01T12:00:00Z"});
        let pending =
            |config: Value| json!({"delivered": {"stream_seq": 3}, "num_ack_pending": 1, "config": config});

        for (patterns, consumer, is_needed) in [
            (IN_MINORITY, json!({"delivered": {"stream_seq": 1}}), true),
            (IN_MINORITY, json!({"config": {"filter_subjects": ["J", "I.*"]}}), true),
            (IN_MAJORITY, json!({"config": {"filter_subject": "I.b"}}), false),
            (IN_MAJORITY, json!({"delivered": {"stream_seq": 2}}), false),
            (IN_MAJORITY, later.clone(), true),
            (IN_MINORITY, later, false),
            (IN_MAJORITY, pending(json!({"max_deliver": -1})), true),
            (IN_MINORITY, pending(json!({"max_deliver": -1})), false),
            (IN_MAJORITY, pending(json!({"max_deliver": 3})), false),
        ] {
            let config = StreamConfig::default();
            let readings = readings(&config, patterns, consumer.clone());
            assert_eq!(
                readings.is_needed(&second_message(), Timestamp::now()),
                is_needed,
                "{patterns:?} {consumer}"
            );
        }
    }

    #[test]
    fn message_near_its_expiry_is_not_needed() {
        for (max_age, age, is_needed) in
            [(3600, 3500, true), (3600, 3590, false), (60, 50, true), (60, 55, false)]
        {
            let config = StreamConfig { max_age: max_age * 1_000_000_000, ..<_>::default() };
            let readings = readings(&config, IN_MAJORITY, json!({}));
            let now = Timestamp::from_second(age).unwrap();
            assert_eq!(readings.is_needed(&second_message(), now), is_needed, "{age} of {max_age} s");
        }
    }

    /// Returns an interest stream with a backlog. Each replica has a first sequence, a last sequence and a count.
    fn interest_stream(states: &str, replicas: [(u64, u64, u64); 3]) -> InventoryStream {
        let mut stream = configured_stream("I", states, json!({"retention": "interest"}));
        for (replica, (first_seq, last_seq, messages)) in stream.replication.replicas.iter_mut().zip(replicas)
        {
            replica.contents = Some(StreamContents { messages, bytes: 0, first_seq, last_seq });
        }
        stream.replication.has_unequal_counts = true;

        let mut absent = consumer("absent", "+++", 0);
        absent.progress.as_mut().unwrap().undelivered = 5;
        stream.consumers.push(absent);
        stream
    }

    const UNEQUAL: [(u64, u64, u64); 3] = [(1, 10, 9), (1, 10, 8), (1, 10, 9)];

    #[test]
    fn gap_is_ruled_out_only_by_two_equal_readings_or_by_finished_messages() {
        let unequal = interest_stream("+++", UNEQUAL);
        let equal = interest_stream("+++", [(1, 12, 11), (1, 11, 10), (1, 10, 9)]);
        let drained = interest_stream("+++", [(11, 15, 5), (13, 15, 3), (16, 15, 0)]);

        assert!(unequal.may_have_gap_since(&equal));
        assert!(equal.may_have_gap_since(&unequal));
        assert!(!equal.may_have_gap_since(&equal));
        assert!(!drained.may_have_gap_since(&unequal));
    }

    fn is_due(schedule: &mut SequenceComparisonSchedule, stream: &InventoryStream, now: Instant) -> bool {
        let inventory = forest("+++", vec![stream.clone()]);
        schedule.observe(&inventory);
        !schedule.start_due(&inventory, &StreamServerResponses::default(), now).is_empty()
    }

    #[test]
    fn lasting_difference_is_compared_again_only_after_a_replica_was_absent() {
        let stream = interest_stream("+++", UNEQUAL);
        let mut schedule = SequenceComparisonSchedule::default();
        let start = Instant::now();

        assert!(is_due(&mut schedule, &stream, start));
        assert!(!is_due(&mut schedule, &stream, start + 2 * REPEAT_INTERVAL));

        assert!(!is_due(&mut schedule, &interest_stream("+x+", UNEQUAL), start));
        assert!(is_due(&mut schedule, &stream, start));
    }

    #[test]
    fn new_consumer_or_failure_causes_a_comparison_only_after_some_minutes() {
        let mut stream = interest_stream("+++", UNEQUAL);
        let mut schedule = SequenceComparisonSchedule::default();
        let start = Instant::now();
        assert!(is_due(&mut schedule, &stream, start));

        stream.consumers[0].replication.created = Some(Timestamp::UNIX_EPOCH);
        assert!(!is_due(&mut schedule, &stream, start));
        assert!(is_due(&mut schedule, &stream, start + REPEAT_INTERVAL));

        schedule.record_failure("I");
        assert!(!is_due(&mut schedule, &stream, start + REPEAT_INTERVAL));
        assert!(is_due(&mut schedule, &stream, start + 2 * REPEAT_INTERVAL));
    }

    #[test]
    fn stream_is_not_compared_without_a_backlog_or_before_its_consumers_have_arrived() {
        let mut finished = interest_stream("+++", UNEQUAL);
        finished.consumers[0] = consumer("absent", "+++", 10);
        let mut incomplete = interest_stream("+++", UNEQUAL);
        incomplete.consumers.push(consumer("new", "+-+", 0));

        for stream in [finished, incomplete] {
            assert!(!is_due(&mut SequenceComparisonSchedule::default(), &stream, Instant::now()));
        }
    }
}
