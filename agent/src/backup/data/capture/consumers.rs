//! Finds a position for each consumer that skips no message, and counts the messages that it repeats.
//!
//! The JetStream API reports how many messages await an acknowledgement, but not which. Such a consumer is therefore
//! rewound to its ack floor, unless the snapshot has its exact state. Before 2.15, that is the case for the consumers
//! with file storage that have a replica on the stream's leader.

use std::collections::VecDeque;

use forest_core::nats_monitor::ConsumerInfo;
use forest_core::streams::ConsumerSettings;
use futures::StreamExt as _;
use serde_json::{Value, json};

use super::MAX_CONCURRENT_INFO_REQUESTS;
use crate::backup::data::format::SnapshotMessage;
use crate::backup::data::format::consumer_state::{SequencePair, StoredConsumerState};
use crate::backup::data::record::ConsumerBackupRecord;
use crate::backup::data::subjects::{listed_subjects, subjects_overlap};
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;

/// Maximum number of deliveries for which the start of a consumer is searched. Each takes eight bytes.
const MAX_TRACED_DELIVERIES: u64 = 100_000;

/// A consumer as its leader reports it.
#[derive(Debug, Clone, Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct ListedConsumer {
    pub(super) name: String,
    config: Value,
    delivered: SequencePair,
    ack_floor: SequencePair,
    num_ack_pending: u64,
    num_redelivered: u64,
    /// Number of messages that have not been delivered yet.
    pub(super) num_pending: u64,
}

impl ListedConsumer {
    pub(super) fn fingerprint_input(&self) -> Value {
        json!([self.name, self.config, self.delivered, self.ack_floor, self.num_ack_pending])
    }
}

/// Returns the consumers that are meant to outlive their clients, and the names of those that exist but do not respond.
/// Both are sorted by name. Nothing shows whether an unavailable consumer is durable.
pub(super) async fn list_lasting_consumers(
    nats: &NatsClient,
    stream: &str,
) -> Result<(Vec<ListedConsumer>, Vec<String>), NatsServerRequestError> {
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

async fn list_names(nats: &NatsClient, stream: &str) -> Result<Vec<String>, NatsServerRequestError> {
    let mut names: Vec<String> = nats.fetch_all_pages(&format!("CONSUMER.NAMES.{stream}")).await?;
    names.sort();
    names.dedup();
    Ok(names)
}

async fn read_if_lasting(
    nats: &NatsClient,
    stream: &str,
    name: &str,
) -> Result<Option<ListedConsumer>, NatsServerRequestError> {
    let subject = format!("CONSUMER.INFO.{stream}.{name}");
    let response = nats.fetch_info(stream, Some(name)).await?;
    let info: ConsumerInfo = nats.parse_response(&subject, response.clone())?;
    if ConsumerSettings::from_info(&info, Some(stream)).is_transient() {
        return Ok(None);
    }
    // A member of a group without a leader may respond with an empty position.
    if response["cluster"].is_object() && response["cluster"]["leader"].is_null() {
        return Err(nats.request_error(&subject, "the consumer has no leader"));
    }
    nats.parse_response(&subject, response).map(Some)
}

/// Follows the copied messages on behalf of one consumer.
pub(super) struct ConsumerPositionTracker<'a> {
    pub(super) listed: &'a ListedConsumer,
    filters: Vec<&'a str>,
    /// The position to which the consumer is rewound, or `None` if it has no unacknowledged message.
    rewound_to: Option<SequencePair>,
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
        listed: &'a ListedConsumer,
        stream_config: &Value,
        sees_deleted_messages: bool,
    ) -> Self {
        let config = &listed.config;
        let filters =
            listed_subjects(&config["filter_subjects"]).chain(config["filter_subject"].as_str()).collect();
        // A work queue keeps a message that has exhausted `max_deliver` below the ack floor, where a restore would
        // take it for acknowledged. It holds no acknowledged message that could be repeated.
        let may_have_dead_letters = stream_config["retention"] == "workqueue" && listed.num_redelivered > 0;
        let rewound_to = if may_have_dead_letters {
            Some(SequencePair { stream_seq: 0, ..listed.ack_floor })
        } else {
            (listed.num_ack_pending > 0).then_some(listed.ack_floor)
        };
        // The ack floor stays at 0 until the first acknowledgement, wherever the consumer has started. It cannot have
        // started more messages ago than it has made deliveries.
        let policy = config["deliver_policy"].as_str();
        let searches_start = listed.ack_floor.stream_seq == 0
            && matches!(policy, Some("new" | "last" | "by_start_sequence" | "by_start_time"))
            && listed.delivered.consumer_seq <= MAX_TRACED_DELIVERIES
            && !sees_deleted_messages;
        Self {
            listed,
            filters,
            rewound_to,
            passed_messages: 0,
            retains_messages: stream_config["retention"] != "limits",
            undelivered_messages: 0,
            newest_passed: searches_start.then(VecDeque::new),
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
                self.rewound_to = Some(SequencePair { stream_seq, ..self.listed.ack_floor });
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
        if let Some(state) = exact.filter(is_current) {
            record.state = state;
        } else {
            record.state.delivered = self.rewound_to.unwrap_or(listed.delivered);
            record.state.ack_floor = self.rewound_to.unwrap_or(listed.ack_floor);
            record.unacknowledged = listed.num_ack_pending;
            record.repeated = self.passed_messages.saturating_sub(listed.num_ack_pending);
        }
        record.state.truncate(last_seq);
        record.unacknowledged += record.state.pending.len() as u64;
        let starts_at_end =
            matches!(listed.config["deliver_policy"].as_str(), Some("new" | "last" | "last_per_subject"));
        if starts_at_end && record.state.delivered == SequencePair::default() {
            // The server takes a state of zeros for none, and would start at the end of the restored stream.
            record.state.delivered.consumer_seq = 1;
            record.state.ack_floor.consumer_seq = 1;
        }
        record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the record of a consumer of ten messages whose subjects alternate between `odd` and `even`.
    fn record_of(listed: &ListedConsumer, exact: Option<StoredConsumerState>) -> ConsumerBackupRecord {
        let mut tracker = ConsumerPositionTracker::new(listed, &json!({"retention": "limits"}), false);
        for (seq, subject) in (1..=10).zip(["odd", "even"].into_iter().cycle()) {
            tracker.observe(&SnapshotMessage { seq, subject: subject.as_bytes(), ..Default::default() });
        }
        tracker.to_record(exact, 10)
    }

    fn position(consumer_seq: u64, stream_seq: u64) -> SequencePair {
        SequencePair { consumer_seq, stream_seq }
    }

    #[test]
    fn consumer_with_an_unacknowledged_message_repeats_its_own_messages_above_the_ack_floor() {
        let listed = ListedConsumer {
            config: json!({"filter_subject": "even"}),
            ack_floor: position(1, 2),
            delivered: position(4, 8),
            num_ack_pending: 1,
            ..Default::default()
        };
        let record = record_of(&listed, None);
        assert_eq!(record.state.delivered, position(1, 2));
        assert_eq!((record.unacknowledged, record.repeated), (1, 2));
    }

    #[test]
    fn consumer_of_new_messages_that_has_acknowledged_nothing_returns_only_to_its_start() {
        let listed = ListedConsumer {
            config: json!({"deliver_policy": "new", "filter_subjects": ["even"]}),
            delivered: position(2, 10),
            num_ack_pending: 2,
            ..Default::default()
        };
        let record = record_of(&listed, None);
        assert_eq!((record.state.delivered.stream_seq, record.repeated), (6, 0));
    }

    #[test]
    fn exact_state_is_cut_off_at_the_end_of_the_snapshot_and_ignored_if_it_lags() {
        let listed =
            ListedConsumer { ack_floor: position(5, 5), delivered: position(5, 5), ..Default::default() };
        for (exact_seq, expected_seq) in [(14, 10), (3, 5)] {
            let exact = position(exact_seq, exact_seq);
            let state = StoredConsumerState { delivered: exact, ack_floor: exact, ..Default::default() };
            assert_eq!(record_of(&listed, Some(state)).state.delivered.stream_seq, expected_seq);
        }
    }
}
