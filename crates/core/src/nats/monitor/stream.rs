//! A stream's configuration and state.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::packing::{UNPACKED_STREAM_FIELDS, unpack};
use super::{DiscardPolicy, JetStreamMetadata, RaftGroup, RetentionPolicy, StorageType};

/// A stream's connection to one of its sources, or to the stream that it mirrors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamOriginState {
    /// The name of the origin.
    pub name: String,
    /// Nanoseconds since the last message or heartbeat, or -1 if there has been none.
    pub active: i64,
    /// The API error with which the connection failed.
    pub error: Option<Value>,
    /// The API prefix of an origin in another account or domain.
    pub external: Option<Value>,
    /// Number of the origin's messages that had not been read at the last contact.
    pub lag: u64,
    /// The origin's sequence number of the last message that a source has copied. 2.12 does not report it, nor does a mirror.
    pub seq: Option<u64>,
}

impl StreamOriginState {
    /// Returns whether the stream had read everything at its last contact, which was less than `max_silence` ago.
    #[must_use]
    pub fn has_caught_up(&self, max_silence: Duration) -> bool {
        let silence = u64::try_from(self.active).map(Duration::from_nanos);
        self.lag == 0 && self.error.is_none() && silence.is_ok_and(|time| time < max_silence)
    }
}

/// The response to `STREAM.INFO`, or an item of `STREAM.LIST`. It comes from the stream leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamInfo {
    /// The stream's configuration, which includes its name.
    pub config: StreamConfig,
    /// The contents of the leader's replica.
    pub state: StreamState,
    /// The stream's leader and replicas. `None` on a standalone server.
    pub cluster: Option<RaftGroup>,
    /// Creation time of the stream.
    pub created: Option<Timestamp>,
    /// The state of the connection to each source.
    pub sources: Vec<StreamOriginState>,
}

/// The configuration of a stream. A limit applies only if it is positive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamConfig {
    /// The stream name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The subjects on which clients publish to the stream.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<String>,
    /// Configured number of replicas.
    pub num_replicas: usize,
    /// The store that holds the messages.
    pub storage: StorageType,
    /// The retention policy. The server treats a missing one as limits retention.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<RetentionPolicy>,
    /// The discard policy. The server treats a missing one as `old`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discard: Option<DiscardPolicy>,
    /// Maximum age of a message in nanoseconds.
    pub max_age: i64,
    /// Maximum number of messages.
    pub max_msgs: i64,
    /// Maximum number of messages with the same subject.
    pub max_msgs_per_subject: i64,
    /// Maximum size in bytes, which the server reserves.
    pub max_bytes: i64,
    /// Whether a message may have its own time to live.
    pub allow_msg_ttl: bool,
    /// Whether a message may replace earlier ones, as in key-value buckets and object stores.
    pub allow_rollup_hdrs: bool,
    /// The restriction on the servers that may host a replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<StreamPlacement>,
    /// The stream that this one mirrors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirror: Option<StreamOrigin>,
    /// The streams from which this one sources messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<StreamOrigin>,
    /// Annotations by the user and the server.
    #[serde(skip_serializing_if = "JetStreamMetadata::is_empty")]
    pub metadata: JetStreamMetadata,
    /// Maximum size of a published message in bytes.
    pub max_msg_size: i64,
    /// Nanoseconds for which a message id is remembered.
    pub duplicate_window: i64,
    /// The rule by which stored messages are published again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub republish: Option<Value>,
    /// The limits for the stream's consumers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer_limits: Option<StreamConsumerLimits>,
    /// In `/jsz`, the fields of `other` as JSON text.
    #[serde(skip)]
    pub packed: Box<str>,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The servers that may host a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamPlacement {
    /// The cluster name, or empty for any cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The tags that a server must have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// A stream that another one mirrors or sources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamOrigin {
    /// The name of the origin stream.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The API prefix of an origin in another account or domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<Value>,
    /// The origin's sequence number at which reading starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opt_start_seq: Option<u64>,
    /// The time at which reading starts, in RFC 3339. It is text so that an update keeps the client's time zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opt_start_time: Option<String>,
    /// The only subjects that are read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter_subject: Option<String>,
    /// The subjects that are read, each with the subject under which it is stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subject_transforms: Vec<SubjectTransform>,
    /// The user's durable consumer through which the origin is read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer: Option<StreamOriginConsumer>,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl StreamOrigin {
    /// Returns the name of the origin, unless it is in another account or domain.
    #[must_use]
    pub fn local_name(&self) -> Option<&str> {
        if self.external.is_some() {
            return None;
        }
        Some(&self.name)
    }

    /// Returns the time at which reading starts, if one is configured.
    #[must_use]
    pub fn start_time(&self) -> Option<Timestamp> {
        self.opt_start_time.as_ref()?.parse().ok()
    }
}

/// A mapping of subjects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubjectTransform {
    /// The filter, or empty for all subjects.
    pub src: String,
    /// The new subject, or empty to keep it.
    pub dest: String,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The consumer through which a stream reads its origin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamOriginConsumer {
    /// The consumer name.
    pub name: String,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The limits that a stream sets for its consumers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamConsumerLimits {
    /// The highest `inactive_threshold` in nanoseconds, or 0 for no limit.
    pub inactive_threshold: u64,
    /// The fields that this program does not interpret. An update sends them back unchanged.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl StreamConfig {
    /// Returns the uninterpreted field `key`, whether or not the configuration is packed.
    fn field(&self, key: &str) -> Option<Value> {
        if self.packed.is_empty() || UNPACKED_STREAM_FIELDS.contains(&key) {
            return self.other.get(key).cloned();
        }
        unpack(&self.packed, &self.other).remove(key)
    }

    /// Returns whether the stream refuses new messages at a limit.
    #[must_use]
    pub fn discards_new_messages(&self) -> bool {
        self.discard == Some(DiscardPolicy::New)
    }

    /// Returns whether the stream is sealed, and so accepts no message.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.field("sealed") == Some(Value::Bool(true))
    }

    /// Makes the stream delete its oldest messages at a limit.
    pub fn discard_old_messages(&mut self) {
        self.discard = Some(DiscardPolicy::Old);
        // The server allows this only with `discard: new`.
        self.other.remove("discard_new_per_subject");
    }

    /// Returns the configuration with all of its fields. Only one from `/jsz` lacks some.
    #[must_use]
    pub fn unpacked(&self) -> Self {
        Self { other: unpack(&self.packed, &self.other), packed: Box::default(), ..self.clone() }
    }

    /// Returns the streams of the same account that this one mirrors or sources from.
    pub fn local_origins(&self) -> impl Iterator<Item = &str> {
        self.origins().filter_map(StreamOrigin::local_name)
    }

    /// Returns the sources or the mirror.
    pub fn origins(&self) -> impl Iterator<Item = &StreamOrigin> {
        self.sources.iter().chain(&self.mirror)
    }

    /// Returns the maximum number of consumers, or `None` if the stream sets none.
    #[must_use]
    pub fn max_consumers(&self) -> Option<u64> {
        self.field("max_consumers")?.as_u64().filter(|limit| *limit > 0)
    }

    /// Returns whether a message stays only while a consumer needs it.
    #[must_use]
    pub fn has_interest_retention(&self) -> bool {
        self.retention == Some(RetentionPolicy::Interest)
    }

    /// Returns whether the stream removes a message at its first acknowledgement.
    #[must_use]
    pub fn is_work_queue(&self) -> bool {
        self.retention == Some(RetentionPolicy::WorkQueue)
    }

    /// Returns whether retention, limits or rollups remove the stream's messages.
    #[must_use]
    pub fn removes_messages(&self) -> bool {
        !self.has_limits_retention() || self.expires_messages() || self.displaces_messages()
    }

    /// Returns whether a new message can remove older ones, through a limit on their number or size, or as a rollup.
    #[must_use]
    pub fn displaces_messages(&self) -> bool {
        self.max_msgs > 0 || self.max_bytes > 0 || self.max_msgs_per_subject > 0 || self.allow_rollup_hdrs
    }

    /// Returns whether messages are removed when they reach an age.
    #[must_use]
    pub fn expires_messages(&self) -> bool {
        self.max_age > 0 || self.allow_msg_ttl
    }

    /// Returns whether messages may be scheduled.
    #[must_use]
    pub fn allows_schedules(&self) -> bool {
        self.field("allow_msg_schedules") == Some(Value::Bool(true))
    }

    /// Returns whether a server that loads the stream from its files removes every message that is older than `max_age`,
    /// even one with `Nats-TTL: never` (measured with 2.12.8 and 2.15.1).
    #[must_use]
    pub fn applies_max_age_at_start(&self) -> bool {
        let has_markers = self.field("subject_delete_marker_ttl").and_then(|ttl| ttl.as_i64()) > Some(0);
        self.max_age > 0 && self.storage != StorageType::Memory && !has_markers
    }

    /// Returns whether the stream's messages expire, or are removed when the whole stream reaches a limit.
    #[must_use]
    pub fn removes_oldest_messages(&self) -> bool {
        self.allow_msg_ttl || [self.max_age, self.max_msgs, self.max_bytes].into_iter().any(|limit| limit > 0)
    }

    /// Returns whether the stream keeps messages that have been consumed.
    #[must_use]
    pub fn has_limits_retention(&self) -> bool {
        matches!(self.retention, None | Some(RetentionPolicy::Limits))
    }
}

/// The contents of one replica of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamState {
    /// Number of stored messages.
    pub messages: u64,
    /// Size of the stored messages in bytes.
    pub bytes: u64,
    /// Sequence number of the first stored message.
    pub first_seq: u64,
    /// Sequence number of the last message, even if that message has been deleted.
    pub last_seq: u64,
    /// The time at which the first stored message was stored.
    pub first_ts: Option<Timestamp>,
    /// The time at which the last message was stored.
    pub last_ts: Option<Timestamp>,
}
