//! The facts that a backup's manifest keeps about each stream. A restore is planned from them alone.

use std::collections::BTreeMap;

use forest_basics::version::NatsVersion;
use forest_core::nats::account::qualify_beside;
use forest_core::nats::monitor::{ConsumerConfig, StorageType, StreamConfig};
use forest_core::nats::quirks;
use forest_core::streams::StreamContents;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::consumer_state::StoredConsumerState;
use super::expiry::TtlHeaders;

/// The description of one stream's snapshot. It holds configurations and counts, and no message data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamBackupRecord {
    /// The [qualified name](forest_core::nats::account) of the stream.
    pub name: String,
    /// The result of [`super::stream_fingerprint`] when the copy began.
    pub fingerprint: String,
    /// The version of the server that led the stream.
    pub server_version: String,
    pub(crate) format: SnapshotFormat,
    /// The stream configuration, as the JetStream API reports it.
    pub config: StreamConfig,
    /// The messages in the snapshot, including any that were removed from the stream during the copy.
    pub contents: StreamContents,
    /// Number of messages that a restored stream must have, unless they expire. It is below the number in
    /// `contents` if the server may drop overwritten or consumed messages.
    pub(crate) required_messages: u64,
    /// Size of the largest message with its headers, in bytes.
    pub(crate) largest_message_bytes: u64,
    /// The `max_payload` of the forest that was backed up, in bytes.
    pub(crate) max_payload_bytes: Option<u64>,
    #[serde(default)]
    pub(crate) ttl_headers: TtlHeaders,
    pub(crate) first_message_at: Option<Timestamp>,
    /// The time of the last message, even if that message has been deleted.
    pub(crate) last_message_at: Option<Timestamp>,
    /// The progress of each source in the same account, by its index in the configuration's `sources`.
    pub sources: BTreeMap<usize, SourceProgress>,
    /// The consumers that are meant to outlive their clients, sorted by name.
    pub consumers: Vec<ConsumerBackupRecord>,
    /// The consumers that are missing from the snapshot because they did not respond.
    pub unavailable_consumers: Vec<String>,
}

/// One consumer in a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerBackupRecord {
    /// The consumer name.
    pub name: String,
    /// The consumer configuration, as the JetStream API reports it.
    pub config: ConsumerConfig,
    pub(crate) state: StoredConsumerState,
    /// The stream sequence of the last delivery, from which `state` may have been rewound.
    #[serde(default)]
    pub(crate) last_delivered_seq: u64,
    /// Number of messages that awaited an acknowledgement.
    pub(crate) unacknowledged: u64,
    /// Maximum number of other messages that `state` makes the consumer deliver although it had passed them.
    pub(crate) repeated: u64,
}

impl StreamBackupRecord {
    /// Returns the content of `backup.json`, which is the body of a restore request.
    pub fn metadata_file(&self) -> Vec<u8> {
        format!("{:#}\n", json!({"config": self.config, "state": self.api_state()})).into_bytes()
    }

    /// Returns the stream's state in the shape of the JetStream API.
    pub(crate) fn api_state(&self) -> Value {
        let StreamContents { messages, bytes, first_seq, last_seq } = self.contents;
        json!({
            "messages": messages, "bytes": bytes, "first_seq": first_seq, "last_seq": last_seq,
            "first_ts": self.first_message_at, "last_ts": self.last_message_at, "consumer_count": self.consumers.len(),
        })
    }

    /// Returns the qualified names of the streams of the same account that this one mirrors or sources from.
    pub fn local_origins(&self) -> impl Iterator<Item = String> {
        self.config.local_origins().map(|origin| qualify_beside(&self.name, origin))
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.config.storage == StorageType::Memory
    }

    /// Returns whether a server that loads the stream from files may remove messages with `Nats-TTL: never`.
    pub(crate) fn risks_permanent_messages(&self) -> bool {
        self.ttl_headers.has_never && self.config.applies_max_age_at_start()
    }

    /// Returns whether messages have a TTL that the stream does not honour, as in a mirror without `allow_msg_ttl`.
    pub(crate) fn ignores_ttls(&self) -> bool {
        self.ttl_headers.has_duration && !self.config.allow_msg_ttl
    }

    /// Returns whether the oldest message has reached the stream's `max_age` at `now`.
    pub(crate) fn has_aged_messages(&self, now: Timestamp) -> bool {
        let max_age = SignedDuration::from_nanos(self.config.max_age);
        max_age.is_positive()
            && self.first_message_at.is_some_and(|first| now.duration_since(first) >= max_age)
    }
}

/// The format of a snapshot's uncompressed content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SnapshotFormat {
    /// A list of consumers and messages, which nats-server writes and reads since 2.15.
    #[default]
    Archive,
    /// A tar file of the stream's store. Servers before 2.15 write it, and all supported versions read it.
    StoreFiles,
}

impl SnapshotFormat {
    /// Returns the format that a server of this version writes.
    pub(crate) fn written_by(version: NatsVersion) -> Self {
        if quirks::writes_snapshot_archives(version) { Self::Archive } else { Self::StoreFiles }
    }
}

/// The evidence of how far a stream has read one of its sources. All sequence numbers are those of the origin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceProgress {
    /// The last sourced sequence according to a running server.
    pub recorded_seq: Option<u64>,
    /// The newest message from this source that the stream still holds.
    pub(crate) newest_message: Option<SourcedMessage>,
    /// The last sequence that the origin has after the restore.
    pub origin_last_seq: u64,
}

/// A stored message that came from a source, according to its `Nats-Stream-Source` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourcedMessage {
    pub origin_seq: u64,
    /// Whether the header identifies the origin's incarnation, as it does since 2.15. If it does not, the server
    /// resumes after this message and ignores `opt_start_seq`.
    pub identifies_origin: bool,
    /// Whether consumers have removed later messages from the stream.
    pub precedes_consumed_messages: bool,
}
