//! A consumer's configuration and state.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::packing::unpack;
use super::{JetStreamMetadata, RaftGroup};

/// The response to `CONSUMER.INFO`, an item of `CONSUMER.LIST`, or a consumer in `/jsz`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ConsumerInfo {
    /// The consumer name.
    pub name: String,
    /// Creation time of the consumer.
    pub created: Option<Timestamp>,
    /// In `/jsz`, the default value unless the request has `config=true`.
    pub config: ConsumerConfig,
    /// The last delivered message.
    pub delivered: ConsumerDelivery,
    /// The message up to which all have been acknowledged.
    pub ack_floor: ConsumerPosition,
    /// Number of delivered messages that await an acknowledgement.
    pub num_ack_pending: u64,
    /// Number of messages that have not been delivered yet. A follower reports 0.
    pub num_pending: u64,
    /// Number of pull requests that wait for a message. A follower reports 0.
    pub num_waiting: u64,
    /// Whether delivery is paused.
    pub paused: bool,
    /// Whether a subscriber is bound to this push consumer.
    pub push_bound: bool,
    /// The consumer's leader and replicas. `None` on a standalone server.
    pub cluster: Option<RaftGroup>,
    /// Number of unacknowledged messages that have been delivered more than once.
    pub num_redelivered: u64,
}

impl ConsumerInfo {
    /// Returns the number of messages that are undelivered or await their acknowledgement.
    #[must_use]
    pub fn backlog(&self) -> u64 {
        self.num_pending + self.num_ack_pending
    }
}

/// The configuration of a consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerConfig {
    /// The consumer name. An old client may leave it out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `None` for an ephemeral consumer, which disappears with its clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durable_name: Option<String>,
    /// Configured number of replicas, or 0 for the server's default.
    pub num_replicas: usize,
    /// Whether the consumer keeps its state in memory even if its stream uses files.
    pub mem_storage: bool,
    /// How messages are acknowledged, such as `explicit` or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ack_policy: Option<String>,
    /// Nanoseconds without a client after which the server deletes the consumer, or 0 if it never does.
    pub inactive_threshold: u64,
    /// Number of unacknowledged messages at which delivery stops. It applies only if it is positive.
    pub max_ack_pending: i64,
    /// Annotations by the user and the server.
    #[serde(skip_serializing_if = "JetStreamMetadata::is_empty")]
    pub metadata: JetStreamMetadata,
    /// Where delivery starts, such as `all` or `new`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver_policy: Option<String>,
    /// The subject filter, if there is only one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_subject: Option<String>,
    /// The subject filters, if they were given as a list.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filter_subjects: Vec<String>,
    /// Maximum number of messages in a pull request. It applies only if it is positive.
    pub max_batch: i64,
    /// In `/jsz`, the fields of `other` as JSON text.
    #[serde(skip)]
    pub packed: Box<str>,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl ConsumerConfig {
    /// Returns the configuration with all of its fields. Only one from `/jsz` lacks some.
    #[must_use]
    pub fn unpacked(&self) -> Self {
        Self { other: unpack(&self.packed, &self.other), packed: Box::default(), ..self.clone() }
    }

    /// Returns the subject filters. Without any, the consumer receives every message.
    pub fn filters(&self) -> impl Iterator<Item = &str> {
        self.filter_subjects.iter().chain(&self.filter_subject).map(String::as_str)
    }

    /// Returns the filters, or `>` if there are none.
    #[must_use]
    pub fn selected_subjects(&self) -> Vec<&str> {
        if self.filters().next().is_none() { vec![">"] } else { self.filters().collect() }
    }

    /// Returns whether the consumer gives up on a message after `max_deliver` attempts.
    #[must_use]
    pub fn limits_deliveries(&self) -> bool {
        self.unpacked().other.get("max_deliver").and_then(Value::as_i64).is_some_and(|limit| limit > 0)
    }

    /// Returns whether the consumer is durable, and is not one through which the server copies its stream.
    #[must_use]
    pub fn is_declarable(&self) -> bool {
        self.durable_name.is_some() && self.ack_policy.as_deref() != Some("flow_control")
    }
}

/// A position of a consumer in its stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerPosition {
    /// The message's sequence number in the stream.
    pub stream_seq: u64,
    /// The delivery's sequence number in the consumer, which counts redeliveries too.
    pub consumer_seq: u64,
}

/// The last delivery of a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ConsumerDelivery {
    /// The highest sequence number in the stream that has been delivered or skipped.
    pub stream_seq: u64,
    /// Number of deliveries so far, including redeliveries.
    pub consumer_seq: u64,
    /// The time at which this server last recorded a delivery, a delay or an in-progress acknowledgement, if it has done so
    /// since its start.
    pub last_active: Option<Timestamp>,
}

impl ConsumerDelivery {
    /// Returns the sequence numbers without the time.
    #[must_use]
    pub fn position(self) -> ConsumerPosition {
        ConsumerPosition { stream_seq: self.stream_seq, consumer_seq: self.consumer_seq }
    }
}
