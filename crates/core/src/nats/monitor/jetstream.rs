//! Responses about JetStream: the meta group, streams and consumers.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use super::RetentionPolicy;
use crate::nats::account::qualify;
use crate::nats::jetstream_config::JetStreamSyncPolicy;

/// The `/jsz` response: one server's JetStream usage and its view of the meta group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Jsz {
    /// The id of the server, which changes whenever it starts.
    pub server_id: String,
    /// Whether JetStream is disabled.
    pub disabled: bool,
    /// Bytes in memory streams.
    pub memory: u64,
    /// Bytes that memory streams reserve with `max_bytes`.
    pub reserved_memory: u64,
    /// Bytes in file streams.
    pub storage: u64,
    /// The server's limits.
    pub config: JszConfig,
    /// The server's limits for the settings of streams and consumers.
    pub limits: super::JetStreamServerLimits,
    /// The time of the response, by the server's clock.
    pub now: Timestamp,
    /// The server's JetStream API.
    pub api: JszApi,
    /// Number of streams on the server.
    pub streams: u64,
    /// Number of consumers on the server.
    pub consumers: u64,
    /// Number of messages on the server.
    pub messages: u64,
    /// The meta group; `None` on a standalone server.
    pub meta_cluster: Option<MetaCluster>,
    /// Empty unless the request has `accounts=true` or `streams=true`.
    pub account_details: Vec<AccountDetail>,
    /// The same server's `/raftz`, if the caller has added it.
    #[serde(skip)]
    pub raftz: Raftz,
    /// The tags in the same server's `/varz`, if the caller has added them.
    #[serde(skip)]
    pub tags: Vec<String>,
    /// The client connections in the same server's `/varz`, if the caller has added them.
    #[serde(skip)]
    pub clients: super::ConnectionUsage,
}

/// The `/raftz` response: one server's Raft groups, by account and by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Raftz(BTreeMap<String, BTreeMap<String, RaftzGroup>>);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct RaftzGroup {
    size: usize,
}

impl Raftz {
    /// Adds the groups of another account.
    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Returns the number of voters of which the server needs a majority in the group called `name`.
    #[must_use]
    pub fn voters(&self, name: &str) -> Option<usize> {
        self.0.values().find_map(|groups| Some(groups.get(name)?.size))
    }
}

impl Jsz {
    /// Returns whether the server is in a meta group that has no leader.
    #[must_use]
    pub fn lacks_meta_leader(&self) -> bool {
        self.meta_cluster.as_ref().is_some_and(|meta| meta.leader.is_empty())
    }

    /// Returns the streams of all accounts. Each has its [qualified name](crate::nats::account).
    pub fn into_streams(self) -> impl Iterator<Item = StreamDetail> {
        self.account_details.into_iter().flat_map(|mut account| {
            let streams = std::mem::take(&mut account.stream_detail).into_iter();
            streams.map(move |stream| StreamDetail { name: qualify(&account.name, &stream.name), ..stream })
        })
    }
}

/// The response to `/healthz?details=true`, in which a server compares what it is assigned with what it runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HealthzDetails {
    /// Everything that the server considers unhealthy.
    pub errors: Vec<HealthzError>,
}

/// One error in [`HealthzDetails`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HealthzError {
    /// The account of the stream.
    pub account: String,
    /// The stream name, or empty if the error concerns no stream.
    pub stream: String,
    /// The consumer name, or empty if the error concerns no consumer.
    pub consumer: String,
    /// The server's description, such as `JetStream stream '$G > A' is not current: stream not found`.
    pub error: String,
}

impl HealthzDetails {
    /// Returns why the server does not run `object`, which has the form `STREAM` or `STREAM > CONSUMER`.
    #[must_use]
    pub fn cause(&self, object: &str) -> Option<&str> {
        let (stream, consumer) = object.split_once(" > ").unwrap_or((object, ""));
        let mut errors = self.errors.iter();
        let found = errors
            .find(|error| qualify(&error.account, &error.stream) == stream && error.consumer == consumer)?;
        Some(found.error.split_once(" is not current: ").map_or(&found.error, |(_, cause)| cause))
    }
}

/// The `api` section of `/jsz`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JszApi {
    /// The JetStream API level that the server supports.
    pub level: u32,
}

/// The `config` section of `/jsz`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct JszConfig {
    /// The server's limit for memory streams, in bytes.
    pub max_memory: u64,
    /// The server's limit for file streams, in bytes.
    pub max_storage: u64,
    /// Interval of the background sync, in nanoseconds. The server also reports it with `sync_always`.
    pub sync_interval: u64,
    /// Whether the server syncs every write.
    pub sync_always: bool,
}

impl JszConfig {
    /// Returns the sync policy that the server runs with, or `None` if it reports none.
    #[must_use]
    pub fn sync_policy(&self) -> Option<JetStreamSyncPolicy> {
        match (self.sync_always, self.sync_interval) {
            (true, _) => Some(JetStreamSyncPolicy::Always),
            (false, 0) => None,
            (false, nanos) => Some(JetStreamSyncPolicy::Interval(Duration::from_nanos(nanos))),
        }
    }
}

/// The meta group, as reported by one server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct MetaCluster {
    /// Name of the meta leader; empty while there is none.
    pub leader: String,
    /// Number of servers in the meta group.
    pub cluster_size: u64,
    /// Whether a rescue has lowered the quorum.
    pub rescue: bool,
    /// The members other than the reporting server. Only the leader reports them.
    pub replicas: Vec<RaftPeer>,
}

/// The Raft group of a stream or a consumer, as reported by one of its servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RaftGroup {
    /// The group's name; empty for a single replica.
    pub raft_group: String,
    /// Name of the leader; empty while there is none.
    pub leader: String,
    /// The replicas on other servers. Only the leader knows their state.
    pub replicas: Vec<RaftPeer>,
    /// The target of a change of the replica set, while one is in progress.
    pub desired: Option<Value>,
}

/// A member of a Raft group, as reported by the group's leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RaftPeer {
    /// The server name.
    pub name: String,
    /// Whether the member had caught up with the leader at their last contact.
    pub current: bool,
    /// Whether the member is unreachable. The leader can take minutes to notice.
    pub offline: bool,
    /// Number of operations by which the member is behind the leader.
    pub lag: u64,
}

impl RaftPeer {
    /// Returns whether the member is online and has caught up with the leader.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        self.current && !self.offline
    }
}

/// An account in `/jsz`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AccountDetail {
    /// The account name.
    pub name: String,
    /// Bytes in the account's file streams on all servers.
    pub storage: u64,
    /// Bytes in its memory streams.
    pub memory: u64,
    /// The limit for `storage`, despite its name. It is `u64::MAX` if there is none.
    pub reserved_storage: u64,
    /// The same for `memory`.
    pub reserved_memory: u64,
    /// The streams that the server has a replica of. Empty unless the request has `streams=true`.
    pub stream_detail: Vec<StreamDetail>,
}

/// One server's replica of a stream in `/jsz`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct StreamDetail {
    /// The stream name.
    pub name: String,
    /// Creation time of the stream.
    pub created: Option<Timestamp>,
    /// The default value unless the request has `config=true`. Most of `other` is [packed](StreamConfig::unpacked).
    #[serde(deserialize_with = "lean_stream_config")]
    pub config: StreamConfig,
    /// The contents of this replica.
    pub state: StreamState,
    /// The stream's leader and replicas. `None` on a standalone server.
    pub cluster: Option<RaftGroup>,
    /// Empty unless the request has `consumers=true`. The configurations are [packed](ConsumerConfig::unpacked).
    #[serde(deserialize_with = "lean_consumers")]
    pub consumer_detail: Vec<ConsumerInfo>,
    /// The name of the stream's Raft group. `None` unless the request has `raft=true`.
    pub stream_raft_group: Option<String>,
    /// The state of the connection to the mirrored stream. Only the leader's is meaningful.
    pub mirror: Option<StreamOriginState>,
    /// The state of the connection to each source. Only the leader's is meaningful.
    pub sources: Vec<StreamOriginState>,
}

/// The uninterpreted fields that every inventory reads, and that therefore stay at hand in a packed configuration.
const UNPACKED_STREAM_FIELDS: [&str; 3] = ["first_seq", "allow_msg_schedules", "subject_delete_marker_ttl"];

/// Returns the uninterpreted fields of a configuration, which are either `packed` or all in `other`.
fn unpack(packed: &str, other: &Map<String, Value>) -> Map<String, Value> {
    if packed.is_empty() {
        return other.clone();
    }
    serde_json::from_str(packed).unwrap_or_default()
}

/// Packs the uninterpreted fields as soon as a stream has been decoded. As maps, they would be most of a large `/jsz` in memory.
fn lean_stream_config<'de, D: Deserializer<'de>>(deserializer: D) -> Result<StreamConfig, D::Error> {
    let mut config = StreamConfig::deserialize(deserializer)?;
    config.packed = serde_json::to_string(&config.other).unwrap_or_default().into();
    config.other =
        UNPACKED_STREAM_FIELDS.into_iter().filter_map(|key| config.other.remove_entry(key)).collect();
    Ok(config)
}

/// Like [`lean_stream_config`], for the consumers of one stream.
fn lean_consumers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<ConsumerInfo>, D::Error> {
    let mut consumers = Vec::<ConsumerInfo>::deserialize(deserializer)?;
    for consumer in &mut consumers {
        consumer.config.packed = Value::from(std::mem::take(&mut consumer.config.other)).to_string().into();
        // The server annotates every consumer with its own version and level.
        let is_annotated = consumer.config.metadata.0.keys().any(|key| !key.starts_with("_nats."));
        if !is_annotated && consumer.config.metadata.required_api_level() == 0 {
            consumer.config.metadata = JetStreamMetadata::default();
        }
    }
    consumers.shrink_to_fit();
    Ok(consumers)
}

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
    /// Either `file` or `memory`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub storage: String,
    /// The retention policy. The server treats a missing one as limits retention.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<RetentionPolicy>,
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
        self.field("discard").is_some_and(|policy| policy == "new")
    }

    /// Makes the stream delete its oldest messages at a limit.
    pub fn discard_old_messages(&mut self) {
        self.other.insert("discard".to_owned(), "old".into());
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
        self.max_age > 0 && self.storage != "memory" && !has_markers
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

/// The metadata of a stream or a consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JetStreamMetadata(BTreeMap<String, String>);

impl JetStreamMetadata {
    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Sets `key` to `value`, or removes it if `value` is `None`.
    pub fn set(&mut self, key: &str, value: Option<String>) {
        match value {
            Some(value) => self.0.insert(key.to_owned(), value),
            None => self.0.remove(key),
        };
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the JetStream API level that a server needs to load the stream or consumer.
    #[must_use]
    pub fn required_api_level(&self) -> u32 {
        self.0.get("_nats.req.level").and_then(|level| level.parse().ok()).unwrap_or_default()
    }
}

/// One page of the response to a `LIST` or `NAMES` request for streams or consumers.
#[derive(Debug, Deserialize)]
pub struct JetStreamListPage<T> {
    /// Number of items on all pages.
    #[serde(default)]
    total: usize,
    /// The server sends null for an empty list of names.
    #[serde(rename = "streams", alias = "consumers")]
    items: Option<Vec<T>>,
}

impl<T> JetStreamListPage<T> {
    /// Appends the items to those of the previous pages, and returns whether this is the last page.
    #[must_use]
    pub fn append_to(self, collected: &mut Vec<T>) -> bool {
        let items = self.items.unwrap_or_default();
        let is_empty = items.is_empty();
        collected.extend(items);
        is_empty || collected.len() >= self.total
    }
}
