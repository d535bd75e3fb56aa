//! JetStream usage, as each node reports it.

use forest_basics::size;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HealthReport;
use crate::streams::{StoreUsage, StreamHealthReport};

/// JetStream usage on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JetStreamUsageReport {
    /// File storage in use, in bytes.
    pub storage_bytes: u64,
    /// File storage limit, in bytes.
    pub storage_limit_bytes: u64,
    /// Memory storage in use, in bytes.
    pub memory_bytes: u64,
    /// When the running server syncs messages to disk: `always`, or an interval such as `2m`. It is `null` if unknown.
    pub sync: Option<String>,
    /// Memory storage limit, in bytes.
    #[serde(default)]
    pub memory_limit_bytes: u64,
    /// Number of streams with a replica on this node.
    pub streams: u64,
    /// Number of consumers of the streams with a replica on this node.
    pub consumers: u64,
    /// Number of messages in the streams with a replica on this node.
    pub messages: u64,
    /// Whether a rescue has lowered the quorum of the meta group, which lasts for up to five minutes.
    #[serde(default)]
    pub quorum_lowered: bool,
    /// Whether the server has no route and has had no meta leader since it started. It then cannot be rescued.
    #[serde(default)]
    pub started_alone: bool,
    /// The health of all streams of the forest. Two nodes monitor the streams, and it is `null` on the others.
    pub stream_health: Option<StreamHealthReport>,
    /// The file system of the store if it is more than 90 % full with less than 20 GB free, and otherwise `null`.
    pub low_disk: Option<LowDiskReport>,
    /// The streams that take the most space on a disk that is low on it. The list is empty for untrusted callers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub largest_streams: Vec<String>,
}

/// A file system that is low on space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LowDiskReport {
    /// Bytes in all of its files.
    pub used_bytes: u64,
    /// The time at which the agent first found it low.
    #[schemars(with = "forest_basics::time::Rfc3339Schema")]
    pub since: Timestamp,
}

impl JetStreamUsageReport {
    /// Returns the name and the usage of the file store and of the memory store.
    #[must_use]
    pub fn stores(&self) -> [(&'static str, StoreUsage); 2] {
        [
            ("file", StoreUsage { used_bytes: self.storage_bytes, limit_bytes: self.storage_limit_bytes }),
            ("memory", StoreUsage { used_bytes: self.memory_bytes, limit_bytes: self.memory_limit_bytes }),
        ]
    }

    /// Formats file storage usage and limit, such as "1.2 MB of 10.0 GB".
    #[must_use]
    pub fn format_storage_usage(&self) -> String {
        format!(
            "{} of {}",
            size::format_bytes(self.storage_bytes),
            size::format_bytes(self.storage_limit_bytes)
        )
    }
}

impl StreamHealthReport {
    /// Returns the best informed stream health among the nodes' reports, with the node that reported it.
    pub fn select<'a>(reports: impl IntoIterator<Item = &'a HealthReport>) -> Option<(&'a str, &'a Self)> {
        let candidates = reports.into_iter().filter_map(|report| {
            Some((report.node_id.as_str(), report.jetstream.as_ref()?.stream_health.as_ref()?))
        });
        candidates.max_by_key(|(_, health)| health.rank())
    }
}
