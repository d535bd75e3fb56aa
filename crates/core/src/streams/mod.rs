//! The model of a forest's data: every stream and consumer, with the location and state of each replica.
//!
//! This module does no I/O. [`StreamInventory::build`] turns the servers' responses into the model, and everything that
//! reports on streams reads it. The model lists a stream even if no running server has it, and
//! [`StreamInventory::completeness`] says how much could be read.

pub(crate) mod backlog;
mod build;
mod compare;
mod consumer_leaders;
mod copy_progress;
#[cfg(feature = "async")]
pub mod data_guard;
pub mod declared;
mod divergence;
mod failed_jobs;
mod gate;
mod history;
mod interest;
mod interest_gaps;
mod name_list;
mod placement_tags;
mod plan;
mod problems;
pub mod replica_count;
mod restart;
pub mod restore;
pub mod sequence_gap;
mod succession;
mod suspended_interest;
pub mod suspended_limits;
pub mod suspicion;
mod table;
#[cfg(test)]
pub(crate) mod test_inventory;
#[cfg(test)]
mod tests;
mod user_config;
pub mod verification;

use std::collections::BTreeMap;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::nats::monitor::{RetentionPolicy, StorageType};
use crate::nats::quirks::ReplicaProtocol;
use crate::nimsforest::built_in::BUILT_IN_TREES;

pub use backlog::{BacklogTracker, MqttSessionKind, StuckBacklog};
pub use build::{AssignedStreams, StreamServerResponses};
pub use compare::{DataRegression, DataRegressionKind, DataSafetyReport};
pub use consumer_leaders::ConsumerLeaderTracker;
pub use copy_progress::CopyProgress;
pub use failed_jobs::{ConsumerSelection, OldestFailedJob};
pub use gate::{GateBaseline, GateCheck, GateVerdict};
pub use history::{StreamHistory, StreamHistoryEvidence, StreamRollback};
pub use interest_gaps::{SequenceComparisonSchedule, SequenceReadings, StoredMessage, StoredSequences};
pub use name_list::{format_name_list, format_short_name_list, max_list_len, show_full_lists};
pub use placement_tags::tags_match;
pub use plan::balance::{BalanceOptions, BalancePlan, LeaderTransfer, ReplicaMove};
pub use plan::{DataEffectKind, DataSafetyPlan, PlannedDataEffect, ServerOperation};
pub(crate) use problems::counts;
pub use problems::{
    RemedyFacts, StreamHealthInputs, StreamHealthReport, StreamProblem, StreamProblemTracker,
    single_copy_streams,
};
pub use restart::{CatchUpScope, ReplicaCatchUpTracker};
pub use succession::{LeaderCandidate, LeaderRefusal, choose_leader};
pub use suspicion::ReplicaSuspicion;
pub use table::or_dash;

/// Metadata key of a stream whose restore has not been verified yet. Its value identifies the attempt.
pub const RESTORING_KEY: &str = "forest.restoring";

/// Says how to keep a server's start from removing the messages with `Nats-TTL: never` that are older than `max_age`.
pub const PERMANENT_MESSAGES_CURE: &str = "to keep them, set subject_delete_marker_ttl or remove max_age";

/// The work queue stream that NimsForest's input processors ("trees") consume.
pub const RIVER: &str = "RIVER";
/// The stream in which agents of release 0.1 keep messages for [`RIVER`]. Later ones empty and delete it.
pub const HELD: &str = "HELD";
/// The stream in which the agents keep NimsForest's finished and ignored events for a day, and their counts.
pub const HISTORY_STREAM: &str = "FOREST_EVENTS";
/// The stream that NimsForest's `decomposer` consumer reads.
pub const HUMUS: &str = "HUMUS";
/// NimsForest's consumer of [`HUMUS`]. It is the only one that is kept across runs.
pub const DECOMPOSER: &str = "decomposer";
/// The subjects of the trees that are compiled into NimsForest. Each has its own consumer on [`RIVER`].
pub const BUILT_IN_SUBJECTS: [&str; 2] = [BUILT_IN_TREES[0].input, BUILT_IN_TREES[1].input];
/// The key-value bucket that holds NimsForest's state.
pub const SOIL: &str = "KV_SOIL";
/// The streams that must exist before NimsForest starts.
pub const NIMSFOREST_STREAMS: [&str; 3] = [RIVER, HUMUS, SOIL];
/// Minimum number of nodes for automatic failover of NimsForest.
pub const MIN_NODES_FOR_FAILOVER: usize = 3;

/// Returns whether a command's `--stream` options select one of [`NIMSFOREST_STREAMS`]. An empty list selects all streams.
#[must_use]
pub fn selects_nimsforest_stream(names: &[String]) -> bool {
    names.is_empty() || names.iter().any(|name| NIMSFOREST_STREAMS.contains(&name.as_str()))
}

/// Returns whether `name` has the form that NimsForest uses for its consumers on [`RIVER`]: `observer-` followed by
/// digits.
#[must_use]
pub fn is_observer_name(name: &str) -> bool {
    let digits = name.strip_prefix("observer-");
    digits.is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Formats a count with a regular noun, such as `1 stream` or `2 streams`.
#[must_use]
pub fn format_count(count: u64, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// All streams and consumers of a forest at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamInventory {
    /// How much of the forest could be read.
    pub completeness: InventoryCompleteness,
    /// The reason why the meta leader did not list all streams and consumers, or `null` if it did.
    pub listing_error: Option<String>,
    /// The nodes whose servers did not respond.
    pub unread_nodes: Vec<UnreadNode>,
    /// Those of them on which the meta leader may still place a replica. It takes minutes to notice a dead server.
    #[serde(default)]
    pub placeable_unread_nodes: Vec<String>,
    /// The stores of the nodes whose servers responded.
    pub stores: Vec<NodeStoreUsage>,
    /// The lowest JetStream API level of the servers that responded, or `null` if none did.
    pub api_level: Option<u32>,
    /// The highest JetStream API level of those servers. It is higher than `api_level` only during an upgrade.
    #[serde(default)]
    pub highest_api_level: Option<u32>,
    /// The streams, sorted by name.
    pub streams: Vec<InventoryStream>,
    /// The node that runs NimsForest, or `null` if the forest has another engine.
    pub nimsforest_node: Option<String>,
    /// Number of servers that are known to have served an MQTT client since they started, by account.
    #[serde(skip)]
    pub mqtt_servers: BTreeMap<String, usize>,
}

/// How much of a forest a stream inventory covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum InventoryCompleteness {
    /// The meta leader did not respond, as after a lost quorum. Streams and consumers may be missing from the list.
    #[default]
    Unknown,
    /// Every stream is listed, but some servers did not respond, or the meta leader did not list all consumers.
    Partial,
    /// The meta leader and every server responded.
    Complete,
}

/// A node whose server did not report its streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnreadNode {
    /// The node id.
    pub node_id: String,
    /// The reason why the server could not be read.
    pub error: String,
    /// Whether the server has a route and its machine answers, or the agent could not check. If so, the failed read is no
    /// evidence of an outage.
    pub may_be_running: bool,
}

/// The usage of one node's JetStream stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStoreUsage {
    /// The node id.
    pub node_id: String,
    /// The store of file streams.
    pub file: StoreUsage,
    /// The store of memory streams.
    pub memory: StoreUsage,
    /// The tags of the node's server, by which streams are placed.
    #[serde(default)]
    pub tags: Vec<String>,
}

/// The usage and the limit of a file or memory store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoreUsage {
    /// Bytes in use.
    pub used_bytes: u64,
    /// The server's limit in bytes. It is 0 if the server has no store of this type.
    pub limit_bytes: u64,
}

impl StoreUsage {
    /// Percentage of its limit above which a store is reported as nearly full.
    const NEARLY_FULL_PERCENT: u128 = 85;

    /// Returns whether the server refuses messages. It accepts the message that crosses the limit, so a full store is
    /// slightly above it (measured with 2.12.8 and 2.15.1).
    #[must_use]
    pub fn is_full(self) -> bool {
        self.limit_bytes > 0 && self.used_bytes >= self.limit_bytes
    }

    /// Returns whether the store is above 85 % of its limit.
    #[must_use]
    pub fn is_nearly_full(self) -> bool {
        self.limit_bytes > 0
            && u128::from(self.used_bytes) * 100 > u128::from(self.limit_bytes) * Self::NEARLY_FULL_PERCENT
    }
}

/// One stream of a forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InventoryStream {
    /// The stream name. A stream outside the default account is named `ACCOUNT/STREAM`, also as an origin.
    pub name: String,
    /// Whether the stream works, and where its replicas are.
    pub replication: ReplicationState,
    /// The stream's configuration, or `null` if the stream is offline.
    pub settings: Option<StreamSettings>,
    /// The leader's contents, or those of the most advanced replica if there is no leader. `null` if the stream is
    /// offline.
    pub contents: Option<StreamContents>,
    /// When the first and the last of those messages were stored.
    pub message_times: StreamMessageTimes,
    /// Whether a replica holds a message that is older than `max_age`, as one with `Nats-TTL: never` can be.
    #[serde(default)]
    pub exceeds_max_age: bool,
    /// The sources, or the mirrored stream, from which the leader has heard nothing for 30 seconds although it reports no
    /// error. Origins in another account or domain are not listed.
    #[serde(default)]
    pub silent_origins: Vec<String>,
    /// A lower bound for the number of messages that have used up `max_deliver`. It is `null` unless this is a work queue
    /// with `max_deliver` whose consumers all have a leader, and that neither allows schedules nor is copied.
    #[serde(default)]
    pub failed_jobs: Option<u64>,
    /// The oldest of them, if they were counted for each consumer. Only the agent that has counted them knows it.
    #[serde(skip)]
    pub oldest_failed_job: Option<OldestFailedJob>,
    /// Whether this is a work queue with `max_deliver` that holds messages for which no consumer waits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_hold_failed_jobs: bool,
    /// The stream's consumers, sorted by name.
    pub consumers: Vec<InventoryConsumer>,
}

/// The parts of a stream's configuration that determine where its messages are and how long they stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamSettings {
    /// The stream's creation time, RFC 3339. A stream that was recreated under the same name has a later one.
    pub created: Option<String>,
    /// Either `file` or `memory`.
    #[schemars(with = "String")]
    pub storage: StorageType,
    /// One of `limits`, `interest` and `workqueue`.
    #[schemars(with = "String")]
    pub retention: RetentionPolicy,
    /// The subjects on which clients publish to the stream.
    pub subjects: Vec<String>,
    /// Whether retention, limits or rollups remove messages.
    pub removes_messages: bool,
    /// Whether messages are removed when they reach an age.
    pub expires_messages: bool,
    /// Whether a new message can remove older ones, through a limit on their number or size, or as a rollup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub displaces_messages: bool,
    /// Whether messages may be scheduled.
    #[serde(default)]
    pub allows_schedules: bool,
    /// Whether the stream can get messages with `Nats-TTL: never`, and a server's start removes those beyond `max_age`.
    #[serde(default)]
    pub start_drops_permanent_messages: bool,
    /// The size limit in bytes, which each replica reserves in its store, or `null` if there is none.
    pub max_bytes: Option<u64>,
    /// Milliseconds for which a message id is remembered.
    #[serde(default)]
    pub duplicate_window_ms: u64,
    /// The configured sequence number of the first message, or 0 if there is none.
    #[serde(default)]
    pub first_seq: u64,
    /// The cluster to which the stream is restricted, if any.
    pub placement_cluster: Option<String>,
    /// The tags that a server needs to host a replica.
    pub placement_tags: Vec<String>,
    /// The stream that this one mirrors, if any.
    pub mirror: Option<String>,
    /// The unqualified names of the mirrored or sourced streams that are in another account or domain.
    #[serde(default)]
    pub external_origins: Vec<String>,
    /// The streams from which this one sources messages.
    pub sources: Vec<String>,
    /// The JetStream API level that a server needs to load the stream.
    pub required_api_level: u32,
    /// Whether a restore that is running or was interrupted keeps the stream closed to publishers.
    #[serde(default)]
    pub restoring: bool,
    /// Whether this interest stream has limits retention for a moment, because it is about to get a new replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interest_suspended: bool,
    /// The `max_msgs` that applies again once this interest stream has its new replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_max_msgs: Option<u64>,
    /// The `max_bytes` that applies again once this interest stream has its new replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspended_max_bytes: Option<u64>,
}

/// The messages in one replica of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamContents {
    /// Number of stored messages.
    pub messages: u64,
    /// Size of the stored messages in bytes.
    pub bytes: u64,
    /// Sequence number of the first stored message.
    pub first_seq: u64,
    /// Sequence number of the last message, even if that message has been deleted.
    pub last_seq: u64,
}

impl StreamContents {
    /// Returns the number of sequence numbers up to `last_seq` that have no message.
    fn removed(self) -> u64 {
        self.last_seq.saturating_sub(self.messages)
    }

    /// Returns the number of sequence numbers from `first_seq` to `last_seq` that have no message.
    #[must_use]
    pub fn deleted(self) -> u64 {
        self.removed().saturating_sub(self.first_seq.saturating_sub(1))
    }
}

/// The times at which a stream's first and last messages were stored. They tell a message from a later one that was
/// given the same sequence number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamMessageTimes {
    /// The time of the first stored message, or `null` if there is none.
    #[schemars(with = "Option<forest_basics::time::Rfc3339Schema>")]
    pub first: Option<Timestamp>,
    /// The time of the last message, even if that message has been deleted, or `null` if it is unknown.
    #[schemars(with = "Option<forest_basics::time::Rfc3339Schema>")]
    pub last: Option<Timestamp>,
}

/// One consumer of a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InventoryConsumer {
    /// The consumer name.
    pub name: String,
    /// Whether the consumer works, and where its replicas are.
    pub replication: ReplicationState,
    /// The consumer's configuration, or `null` if the consumer is offline and not known to be transient.
    pub settings: Option<ConsumerSettings>,
    /// The consumer's subject filters. It is empty if the consumer receives every message, or is offline.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<String>,
    /// The consumer's position, or `null` if the consumer is offline.
    pub progress: Option<ConsumerProgress>,
}

/// The parts of a consumer's configuration that determine whether it survives and delivers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerSettings {
    /// Whether the consumer has a durable name. Other consumers disappear with their clients.
    pub durable: bool,
    /// Whether the consumer keeps its state in memory even if its stream uses files.
    pub memory_storage: bool,
    /// Whether clients acknowledge its messages.
    #[serde(default)]
    pub expects_acks: bool,
    /// Milliseconds without a client after which the server deletes the consumer, or `null` if it never does.
    pub inactive_threshold_ms: Option<u64>,
    /// Whether delivery is paused.
    pub paused: bool,
    /// Number of unacknowledged messages at which delivery stops, or `null` if there is no limit.
    pub max_ack_pending: Option<u64>,
    /// Maximum number of messages in a pull request, or `null` if there is no limit.
    pub max_batch: Option<u64>,
    /// The JetStream API level that a server needs to load the consumer.
    pub required_api_level: u32,
    /// Whether this is one of the consumers on `RIVER` that NimsForest replaces at every start.
    #[serde(default)]
    pub nimsforest_observer: bool,
    /// Whether a server reads retained MQTT messages through this consumer. It gets a new one at every start.
    #[serde(default)]
    pub mqtt_retained_feed: bool,
}

/// Returns whether the stream with the qualified `name` holds the state of MQTT clients. Each account has its own.
#[must_use]
pub fn is_mqtt_stream(name: &str) -> bool {
    crate::nats::account::unqualified(name).starts_with("$MQTT_")
}

/// The stream in which nats-server keeps retained MQTT messages.
pub const MQTT_RETAINED_STREAM: &str = "$MQTT_rmsgs";

/// Returns whether `consumer` is one through which a server reads retained MQTT messages.
#[must_use]
pub fn is_mqtt_retained_feed(stream: &str, consumer: &str) -> bool {
    stream == MQTT_RETAINED_STREAM && consumer.starts_with(MQTT_RETAINED_STREAM)
}

impl ConsumerSettings {
    /// Inactive threshold below which a consumer without a durable name is not meant to outlive its client.
    const MIN_LASTING_THRESHOLD_MS: u64 = 60_000;

    /// Returns whether the consumer belongs to one client, which replaces it at will. Such are ephemeral consumers, the
    /// ordered consumers with which clients read a stream or watch a bucket, and NimsForest's observers.
    #[must_use]
    pub fn is_transient(self) -> bool {
        let expires_soon = self.inactive_threshold_ms.is_some_and(|ms| ms < Self::MIN_LASTING_THRESHOLD_MS);
        self.nimsforest_observer
            || self.mqtt_retained_feed
            || (!self.durable && (!self.expects_acks || expires_soon))
    }
}

/// The position of a consumer in its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerProgress {
    /// Stream sequence number of the last delivered message.
    pub delivered_seq: u64,
    /// Stream sequence number up to which all messages have been acknowledged.
    pub ack_floor_seq: u64,
    /// Number of deliveries so far, including redeliveries. NATS calls it the consumer sequence.
    pub deliveries: u64,
    /// Number of delivered messages that await an acknowledgement.
    pub ack_pending: u64,
    /// Number of messages that have been delivered more than once and have not been acknowledged.
    #[serde(default)]
    pub redelivered: u64,
    /// Number of messages that have not been delivered yet. Only a leader counts them, so it is 0 without one.
    pub undelivered: u64,
    /// Whether this is a push consumer with a subscriber.
    #[serde(default)]
    pub push_bound: bool,
}

impl ConsumerProgress {
    /// Returns the number of messages that are undelivered or await an acknowledgement.
    #[must_use]
    pub fn backlog(self) -> u64 {
        self.undelivered.saturating_add(self.ack_pending)
    }
}

/// The replicas of a stream or a consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicationState {
    /// Whether the stream or consumer works.
    pub availability: DataAvailability,
    /// The configured number of replicas, or `null` if the stream or consumer is offline.
    pub desired_replicas: Option<usize>,
    /// The number of replicas before an agent scaled the stream or consumer down, or `null` if none did. It is restored
    /// when the forest has enough nodes.
    pub scaled_down_from: Option<usize>,
    /// The count as it stands in the configuration, with the journal of an agent's changes to it.
    #[serde(default)]
    pub configured: replica_count::ReplicaSetting,
    /// Whether the leader reports a change of the replica set in progress. Servers before 2.15 never do.
    #[serde(default)]
    pub reconfiguring: bool,
    /// Whether a replica still counts a former one as a voter, or does not count a new one, so that its quorum can be
    /// wrong.
    #[serde(default)]
    pub has_stale_voter: bool,
    /// The leader's node id, or `null` if there is none.
    pub leader: Option<String>,
    /// The id of the leader's server, if that was read. It changes whenever the server starts.
    #[serde(skip)]
    pub leader_server_id: Option<String>,
    /// The creation time of the stream or consumer, which tells it from an earlier one with its name.
    #[serde(skip)]
    pub created: Option<Timestamp>,
    /// The name of a stream's Raft group, which even a single replica has. Scaling the stream can change it.
    #[serde(skip)]
    pub raft_group: Option<String>,
    /// Whether two readings agree that one replica of a stream has fewer messages than another.
    #[serde(skip)]
    pub has_unequal_counts: bool,
    /// The nodes that should lead this consumer of an interest stream, because the stream's other replicas may lack
    /// messages that it needs. It is empty if any node may lead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferred_leaders: Vec<String>,
    /// All assigned replicas, including the leader's, sorted by node. Empty if the stream or consumer is offline,
    /// because only the servers that host it reveal where it is.
    pub replicas: Vec<InventoryReplica>,
}

/// Whether a stream or a consumer works.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DataAvailability {
    /// It exists, but no responding server runs a replica.
    #[default]
    Offline,
    /// Some replicas are running, but they have no leader.
    Leaderless,
    /// Its state depends on a server that may be running but could not be read.
    Unknown,
    /// It works, but fewer replicas are running than are configured.
    UnderReplicated,
    /// It has a leader, and all configured replicas are running.
    Available,
}

impl DataAvailability {
    /// Returns the word that tables show.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Offline => "offline",
            Self::Leaderless => "leaderless",
            Self::Unknown => "unknown",
            Self::UnderReplicated => "under-replicated",
            Self::Available => "ok",
        }
    }
}

/// One replica of a stream or a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InventoryReplica {
    /// The node that hosts the replica.
    pub node_id: String,
    /// The state of the replica.
    pub state: ReplicaState,
    /// Number of Raft log entries by which the replica is behind the leader.
    pub lag: u64,
    /// The messages that this replica itself holds. `null` for a consumer, and for a replica that was not read.
    pub contents: Option<StreamContents>,
    /// Number of deliveries that this replica itself has recorded. `null` for a stream, and for a replica that was not
    /// read.
    pub deliveries: Option<u64>,
    /// The evidence that this replica of a stream has diverged from the others, or `null` if there is none.
    pub suspicion: Option<ReplicaSuspicion>,
}

/// The state of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// The replica is the leader, or has caught up with it.
    Current,
    /// The replica is running, but has not caught up with the leader.
    Behind,
    /// The replica is running, but there is no leader to compare it with.
    Leaderless,
    /// The node's server responds, but does not run the replica.
    Stopped,
    /// The node's server does not respond.
    Unreachable,
}

impl InventoryReplica {
    /// Returns whether a responding server runs the replica.
    #[must_use]
    pub fn is_running(&self) -> bool {
        !matches!(self.state, ReplicaState::Stopped | ReplicaState::Unreachable)
    }

    /// Describes what is wrong with this replica in particular, such as `12 behind`.
    #[must_use]
    pub fn remark(&self) -> Option<String> {
        if self.suspicion.is_some() && self.is_running() {
            return Some("suspect".to_owned());
        }

        match self.state {
            ReplicaState::Current | ReplicaState::Leaderless => None,
            ReplicaState::Behind if self.lag > 0 => Some(format!("{} behind", self.lag)),
            ReplicaState::Behind => Some("behind".to_owned()),
            ReplicaState::Stopped => Some("stopped".to_owned()),
            ReplicaState::Unreachable => Some("unreachable".to_owned()),
        }
    }
}

impl InventoryStream {
    /// Returns the consumer called `name`.
    #[must_use]
    pub fn consumer(&self, name: &str) -> Option<&InventoryConsumer> {
        self.consumers.iter().find(|consumer| consumer.name == name)
    }

    /// Returns the consumer that is furthest behind, with the number of messages that it has yet to receive or acknowledge.
    #[must_use]
    pub fn largest_consumer_lag(&self) -> Option<(&str, u64)> {
        let with_leader = self.consumers.iter().filter(|consumer| consumer.replication.leader.is_some());
        let lags =
            with_leader.filter_map(|consumer| Some((consumer.name.as_str(), consumer.progress?.backlog())));
        lags.max_by_key(|(_, lag)| *lag)
    }

    /// Returns the names of the streams that this one mirrors or sources from.
    pub fn origins(&self) -> impl Iterator<Item = &String> {
        self.settings.iter().flat_map(|settings| settings.sources.iter().chain(&settings.mirror))
    }

    /// Returns whether the stream keeps a message only while a consumer needs it.
    #[must_use]
    pub fn has_interest_retention(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.retention == RetentionPolicy::Interest)
    }

    /// Returns whether the stream has interest retention, or gets it back after a move.
    fn is_interest_stream(&self) -> bool {
        self.has_interest_retention()
            || self.settings.as_ref().is_some_and(|settings| settings.interest_suspended)
    }

    /// Returns whether a consumer that does not read keeps the stream's messages from being removed.
    fn keeps_messages_for_consumers(&self) -> bool {
        self.is_interest_stream()
            || self.settings.as_ref().is_some_and(|settings| settings.retention == RetentionPolicy::WorkQueue)
    }

    /// Returns whether the stream sources messages from other streams.
    #[must_use]
    pub fn has_sources(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| !settings.sources.is_empty())
    }
}

impl ReplicationState {
    /// Returns the nodes to which a replica is assigned, in order.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        self.replicas.iter().map(|replica| replica.node_id.as_str())
    }

    /// Returns whether the replica set is changing. Before 2.15, that shows only in that both the source and the
    /// destination of a move are listed.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.reconfiguring || self.desired_replicas.is_some_and(|desired| self.replicas.len() > desired)
    }

    /// Returns the number of running replicas.
    #[must_use]
    pub fn running_replicas(&self) -> usize {
        self.replicas.iter().filter(|replica| replica.is_running()).count()
    }

    /// Returns the replicas other than the leader's.
    pub fn followers(&self) -> impl Iterator<Item = &InventoryReplica> {
        self.replicas.iter().filter(|replica| self.leader.as_ref() != Some(&replica.node_id))
    }

    /// Returns the word that tables show as the state. The lack of a leader takes precedence over divergence.
    #[must_use]
    pub fn state_label(&self) -> &'static str {
        let has_suspect = self.replicas.iter().any(|replica| replica.suspicion.is_some());
        if has_suspect && self.leader.is_some() { "diverged" } else { self.availability.label() }
    }

    /// Formats the running and the configured number of replicas, such as `2/3` or `1/1 (scaled down from 3)`.
    #[must_use]
    pub fn format_replica_count(&self) -> String {
        let desired = self.desired_replicas.map_or_else(|| "?".to_owned(), |count| count.to_string());
        let original = self.scaled_down_from.map(|count| format!(" (scaled down from {count})"));
        format!("{}/{desired}{}", self.running_replicas(), original.unwrap_or_default())
    }
}

impl StreamInventory {
    /// Returns the way in which the servers that responded change the replicas of a stream.
    #[must_use]
    pub fn replica_protocol(&self) -> ReplicaProtocol {
        ReplicaProtocol::of_api_levels(self.api_level, self.highest_api_level)
    }

    /// Returns the stream called `name`.
    #[must_use]
    pub fn stream(&self, name: &str) -> Option<&InventoryStream> {
        self.streams.iter().find(|stream| stream.name == name)
    }

    /// Returns whether some stream mirrors or sources the stream `name`.
    fn is_origin(&self, name: &str) -> bool {
        self.streams.iter().flat_map(InventoryStream::origins).any(|origin| origin == name)
    }

    /// Returns whether `stream` has stopped reading a source or the stream that it mirrors, although that origin works.
    #[must_use]
    pub fn has_stalled_origin(&self, stream: &InventoryStream) -> bool {
        stream.silent_origins.iter().any(|origin| self.working_origin(origin).is_some())
    }

    /// Returns the stream called `origin`, if it has a leader.
    fn working_origin(&self, origin: &str) -> Option<&InventoryStream> {
        self.stream(origin).filter(|origin| origin.replication.leader.is_some())
    }

    /// Returns the ids of all nodes, whether or not their servers responded.
    pub fn node_ids(&self) -> impl Iterator<Item = &str> {
        let unread = self.unread_nodes.iter().map(|node| node.node_id.as_str());
        self.stores.iter().map(|store| store.node_id.as_str()).chain(unread)
    }

    /// Returns whether the server of `node` reported its streams.
    #[must_use]
    pub fn has_read(&self, node: &str) -> bool {
        self.stores.iter().any(|store| store.node_id == node)
    }

    /// Returns the streams in the order of a table: the least available first, then the largest.
    #[must_use]
    pub fn streams_by_urgency(&self) -> Vec<&InventoryStream> {
        let mut streams: Vec<_> = self.streams.iter().collect();
        streams.sort_by_key(|stream| {
            (stream.replication.availability, std::cmp::Reverse(stream.contents.unwrap_or_default().bytes))
        });
        streams
    }

    /// Explains what the inventory lacks. Returns `None` if it is complete.
    #[must_use]
    pub fn describe_gaps(&self) -> Option<String> {
        let missing = match self.completeness {
            InventoryCompleteness::Unknown => "streams and consumers",
            InventoryCompleteness::Partial | InventoryCompleteness::Complete => "consumers",
        };
        let listing = self.listing_error.iter().map(|error| {
            format!("{missing} may be missing, because the meta leader did not list them ({error})")
        });
        let nodes =
            self.unread_nodes.iter().map(|node| format!("{} was not read ({})", node.node_id, node.error));

        let gaps: Vec<_> = listing.chain(nodes).collect();
        if gaps.is_empty() { None } else { Some(gaps.join("; ")) }
    }
}
