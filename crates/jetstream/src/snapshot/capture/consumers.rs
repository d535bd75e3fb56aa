//! Finds a position for each consumer that skips no message, and counts the messages that it repeats.
//!
//! The JetStream API reports how many messages await an acknowledgement, but not which. Such a consumer is therefore
//! rewound to its ack floor, unless the snapshot has its exact state. Before 2.15, that is the case for the consumers
//! with file storage that have a replica on the stream's leader.
//!
//! A work queue keeps a job that has used up `max_deliver`, but a cluster deletes it when it restores a position beyond
//! it. The consumer of such a queue is therefore rewound to the start, where no acknowledged message is left.

use std::collections::VecDeque;

use forest_core::backup::MessageRange;
use forest_core::nats::monitor::{ConsumerInfo, ConsumerPosition, StreamConfig};
use forest_core::nats::subjects::subjects_overlap;
use forest_core::streams::ConsumerSettings;
use futures::StreamExt as _;

use super::MAX_CONCURRENT_INFO_REQUESTS;
use crate::client::NatsClient;
use crate::error::NatsResult;
use crate::snapshot::consumer_state::StoredConsumerState;
use crate::snapshot::message::SnapshotMessage;
use crate::snapshot::record::ConsumerBackupRecord;

/// Maximum number of deliveries for which the start of a consumer is searched. Each takes eight bytes.
const MAX_TRACED_DELIVERIES: u64 = 100_000;

/// Returns the consumers that are meant to outlive their clients, and the names of those that exist but do not
/// respond. Nothing shows whether the latter are durable. Both lists are sorted by name.
pub(super) async fn list_lasting_consumers(
    nats: &NatsClient,
    stream: &str,
) -> NatsResult<(Vec<ConsumerInfo>, Vec<String>)> {
    let names = list_names(nats, stream).await?;
    let requests = futures::stream::iter(&names).map(|name| read_if_lasting(nats, stream, name));
    let results: Vec<_> = requests.buffered(MAX_CONCURRENT_INFO_REQUESTS).collect().await;

    let mut consumers = Vec::new();
    let mut unavailable = Vec::new();
    for (name, result) in names.iter().zip(results) {
        match result {
            Ok(consumer) => consumers.extend(consumer),
            Err(_) => unavailable.push(name.clone()),
        }
    }

    if !unavailable.is_empty() {
        // Only the meta leader can tell a deleted consumer from one that its server has failed to load.
        let remaining = list_names(nats, stream).await?;
        unavailable.retain(|name| remaining.contains(name));
    }
    Ok((consumers, unavailable))
}

async fn list_names(nats: &NatsClient, stream: &str) -> NatsResult<Vec<String>> {
    let mut names: Vec<String> = nats.fetch_all_pages(&format!("CONSUMER.NAMES.{stream}")).await?;
    names.sort();
    names.dedup();
    Ok(names)
}

async fn read_if_lasting(nats: &NatsClient, stream: &str, name: &str) -> NatsResult<Option<ConsumerInfo>> {
    let subject = format!("CONSUMER.INFO.{stream}.{name}");
    let info = nats.consumer_info(stream, name).await?;
    if ConsumerSettings::from_info(&info, Some(stream)).is_transient() {
        return Ok(None);
    }
    // A member of a group without a leader may respond with an empty position.
    if info.cluster.as_ref().is_some_and(|group| group.leader.is_empty()) {
        return Err(nats.request_error(&subject, "the consumer has no leader"));
    }
    Ok(Some(info))
}

/// Follows the copied messages on behalf of one consumer.
pub(super) struct ConsumerPositionTracker<'a> {
    pub(super) listed: &'a ConsumerInfo,
    filters: Vec<&'a str>,
    /// The position to which the consumer is rewound, or `None` if it has no unacknowledged message.
    rewound_to: Option<ConsumerPosition>,
    /// Whether the stream may hold jobs on which the consumer has given up.
    may_have_failed_jobs: bool,
    /// Number of the consumer's messages between `rewound_to` and its last delivery.
    passed_messages: u64,
    /// Whether the stream keeps messages only for its consumers.
    retains_messages: bool,
    /// Number of the consumer's messages after its last delivery. They are counted only with `retains_messages`.
    pub(super) undelivered_messages: u64,
    /// The sequences of the newest of those messages, at most one for each delivery, if the start is searched.
    newest_passed: Option<VecDeque<u64>>,
}

impl<'a> ConsumerPositionTracker<'a> {
    /// `sees_deleted_messages` is whether [`Self::observe`] is also called for messages that no longer exist.
    pub(super) fn new(
        listed: &'a ConsumerInfo,
        stream_config: &StreamConfig,
        sees_deleted_messages: bool,
    ) -> Self {
        let config = &listed.config;
        let filters = config.filters().collect();

        // The server does not report failed jobs. With `max_deliver: 1`, they do not even count as redelivered.
        let may_have_failed_jobs =
            stream_config.is_work_queue() && (config.limits_deliveries() || listed.num_redelivered > 0);
        let rewound_to = if may_have_failed_jobs {
            Some(ConsumerPosition { stream_seq: 0, ..listed.ack_floor })
        } else if listed.num_ack_pending > 0 {
            Some(listed.ack_floor)
        } else {
            None
        };

        // The ack floor stays at 0 until the first acknowledgement, wherever the consumer has started. It cannot have
        // started more messages ago than it has made deliveries.
        let policy = config.deliver_policy.as_deref();
        let searches_start = listed.ack_floor.stream_seq == 0
            && matches!(policy, Some("new" | "last" | "by_start_sequence" | "by_start_time"))
            && listed.delivered.consumer_seq <= MAX_TRACED_DELIVERIES
            && !sees_deleted_messages;

        Self {
            listed,
            filters,
            rewound_to,
            may_have_failed_jobs,
            passed_messages: 0,
            retains_messages: !stream_config.has_limits_retention(),
            undelivered_messages: 0,
            newest_passed: if searches_start { Some(VecDeque::new()) } else { None },
        }
    }

    /// Returns whether the messages of `range` must be observed, because their number alone does not do.
    pub(super) fn must_observe(&self, range: &MessageRange) -> bool {
        let delivered_seq = self.listed.delivered.stream_seq;
        let has_delivered = range.first_seq <= delivered_seq;
        let may_repeat =
            has_delivered && self.rewound_to.is_some_and(|start| range.last_seq > start.stream_seq);
        let counts_undelivered = self.retains_messages && range.last_seq > delivered_seq;
        may_repeat || (counts_undelivered && (has_delivered || !self.filters.is_empty()))
    }

    /// Passes over a range for which [`Self::must_observe`] is false.
    pub(super) fn skip(&mut self, range: &MessageRange) {
        if self.retains_messages && range.first_seq > self.listed.delivered.stream_seq {
            self.undelivered_messages += range.messages;
        }
    }

    pub(super) fn observe(&mut self, message: &SnapshotMessage<'_>) {
        let delivered = self.listed.delivered;
        let is_undelivered = message.seq > delivered.stream_seq;
        let is_repeated = self.rewound_to.is_some_and(|start| message.seq > start.stream_seq);
        let is_counted = if is_undelivered { self.retains_messages } else { is_repeated };
        if !is_counted {
            return;
        }

        let subject = String::from_utf8_lossy(message.subject);
        if !self.filters.is_empty() && !self.filters.iter().any(|filter| subjects_overlap(filter, &subject)) {
            return;
        }

        if is_undelivered {
            self.undelivered_messages += 1;
            return;
        }

        self.passed_messages += 1;
        if let Some(newest) = &mut self.newest_passed {
            newest.push_back(message.seq);
            if self.passed_messages > delivered.consumer_seq
                && let Some(stream_seq) = newest.pop_front()
            {
                self.rewound_to = Some(ConsumerPosition { stream_seq, ..self.listed.ack_floor });
                self.passed_messages -= 1;
            }
        }
    }

    /// Returns the consumer's record for a snapshot that ends at `last_seq`, and that may have its `exact` state.
    pub(super) fn to_record(
        &self,
        exact: Option<StoredConsumerState>,
        last_seq: u64,
    ) -> ConsumerBackupRecord {
        let listed = self.listed;
        let mut record = ConsumerBackupRecord {
            name: listed.name.clone(),
            config: listed.config.clone(),
            last_delivered_seq: listed.delivered.stream_seq,
            ..Default::default()
        };

        // The replica on the stream's leader may lag behind the consumer's own leader.
        let is_current = |state: &StoredConsumerState| {
            state.delivered.stream_seq >= listed.delivered.stream_seq
                && state.ack_floor.stream_seq >= listed.ack_floor.stream_seq
        };
        if let Some(state) = exact.filter(is_current)
            && !self.may_have_failed_jobs
        {
            record.state = state;
        } else {
            record.state.delivered = self.rewound_to.unwrap_or(listed.delivered.position());
            record.state.ack_floor = self.rewound_to.unwrap_or(listed.ack_floor);
            record.unacknowledged = listed.num_ack_pending;
            record.repeated = self.passed_messages.saturating_sub(listed.num_ack_pending);
        }
        record.state.truncate(last_seq);
        record.unacknowledged += record.state.pending.len() as u64;

        let starts_at_end =
            matches!(listed.config.deliver_policy.as_deref(), Some("new" | "last" | "last_per_subject"));
        if starts_at_end && record.state.delivered == ConsumerPosition::default() {
            // The server takes a state of zeros for none, and would start at the end of the restored stream.
            record.state.delivered.consumer_seq = 1;
            record.state.ack_floor.consumer_seq = 1;
        }
        record
    }
}

#[cfg(test)]
mod tests {
    use forest_core::nats::monitor::ConsumerDelivery;
    use serde_json::{from_value, json};

    use super::*;

    /// Returns the record of a consumer of ten messages whose subjects alternate between `odd` and `even`.
    fn record_of(listed: &ConsumerInfo, exact: Option<StoredConsumerState>) -> ConsumerBackupRecord {
        let mut tracker = ConsumerPositionTracker::new(listed, &StreamConfig::default(), false);
        for (seq, subject) in (1..=10).zip(["odd", "even"].into_iter().cycle()) {
            tracker.observe(&SnapshotMessage { seq, subject: subject.as_bytes(), ..Default::default() });
        }
        tracker.to_record(exact, 10)
    }

    fn delivery(consumer_seq: u64, stream_seq: u64) -> ConsumerDelivery {
        ConsumerDelivery { consumer_seq, stream_seq, last_active: None }
    }

    fn position(consumer_seq: u64, stream_seq: u64) -> ConsumerPosition {
        ConsumerPosition { consumer_seq, stream_seq }
    }

    #[test]
    fn consumer_with_an_unacknowledged_message_repeats_its_own_messages_above_the_ack_floor() {
        let listed = ConsumerInfo {
            config: from_value(json!({"filter_subject": "even"})).unwrap(),
            ack_floor: position(1, 2),
            delivered: delivery(4, 8),
            num_ack_pending: 1,
            ..Default::default()
        };
        let record = record_of(&listed, None);
        assert_eq!(record.state.delivered, position(1, 2));
        assert_eq!((record.unacknowledged, record.repeated), (1, 2));
    }

    #[test]
    fn consumer_of_new_messages_that_has_acknowledged_nothing_returns_only_to_its_start() {
        let listed = ConsumerInfo {
            config: from_value(json!({"deliver_policy": "new", "filter_subjects": ["even"]})).unwrap(),
            delivered: delivery(2, 10),
            num_ack_pending: 2,
            ..Default::default()
        };
        let record = record_of(&listed, None);
        assert_eq!((record.state.delivered.stream_seq, record.repeated), (6, 0));
    }

    #[test]
    fn consumer_of_a_work_queue_with_max_deliver_starts_again_even_if_its_exact_state_is_known() {
        let listed = ConsumerInfo {
            config: from_value(json!({"max_deliver": 1})).unwrap(),
            ack_floor: position(2, 2),
            delivered: delivery(2, 2),
            ..Default::default()
        };
        let work_queue = from_value(json!({"retention": "workqueue"})).unwrap();
        let exact = StoredConsumerState {
            delivered: position(2, 2),
            ack_floor: position(2, 2),
            ..Default::default()
        };

        let record = ConsumerPositionTracker::new(&listed, &work_queue, false).to_record(Some(exact), 2);

        assert_eq!(record.state.ack_floor.stream_seq, 0);
        assert_eq!(record.state.delivered.stream_seq, 0);
    }

    #[test]
    fn exact_state_is_cut_off_at_the_end_of_the_snapshot_and_ignored_if_it_lags() {
        let listed =
            ConsumerInfo { ack_floor: position(5, 5), delivered: delivery(5, 5), ..Default::default() };
        for (exact_seq, expected_seq) in [(14, 10), (3, 5)] {
            let exact = position(exact_seq, exact_seq);
            let state = StoredConsumerState { delivered: exact, ack_floor: exact, ..Default::default() };
            assert_eq!(record_of(&listed, Some(state)).state.delivered.stream_seq, expected_seq);
        }
    }
}
