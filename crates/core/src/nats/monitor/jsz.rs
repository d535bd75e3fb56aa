//! The monitoring responses about JetStream: `/jsz`, `/raftz` and the details of `/healthz`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use super::packing::{lean_consumers, lean_stream_config};
use super::{ConsumerInfo, StreamConfig, StreamOriginState, StreamState};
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
    /// Empty unless the request has `consumers=true`. The configurations are [packed](super::ConsumerConfig::unpacked).
    #[serde(deserialize_with = "lean_consumers")]
    pub consumer_detail: Vec<ConsumerInfo>,
    /// The name of the stream's Raft group. `None` unless the request has `raft=true`.
    pub stream_raft_group: Option<String>,
    /// The state of the connection to the mirrored stream. Only the leader's is meaningful.
    pub mirror: Option<StreamOriginState>,
    /// The state of the connection to each source. Only the leader's is meaningful.
    pub sources: Vec<StreamOriginState>,
}
