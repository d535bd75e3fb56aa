//! The facts that a backup's manifest keeps about each stream. A restore is planned from them alone.

use std::collections::BTreeMap;

use forest_core::streams::StreamContents;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::format::SnapshotFormat;
use super::format::consumer_state::StoredConsumerState;
use super::restore::adjustments::SourceProgress;

/// The description of one stream's snapshot. It holds configurations and counts, and no message data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamBackupRecord {
    pub name: String,
    /// The result of [`super::stream_fingerprint`] when the copy began.
    pub fingerprint: String,
    /// The version of the server that led the stream.
    pub server_version: String,
    pub format: SnapshotFormat,
    /// The stream configuration, as the JetStream API reports it.
    pub config: Value,
    /// The messages in the snapshot, including any that were removed from the stream during the copy.
    pub contents: StreamContents,
    /// Number of messages that a restored stream must have, unless they reach `max_age`. It is below the number in
    /// `contents` if the server may drop overwritten, consumed or expiring messages.
    pub required_messages: u64,
    /// Size of the largest message with its headers, in bytes.
    pub largest_message_bytes: u64,
    pub first_message_at: Option<Timestamp>,
    /// The time of the last message, even if that message has been deleted.
    pub last_message_at: Option<Timestamp>,
    /// The progress of each source in the same account, by its index in the configuration's `sources`.
    pub sources: BTreeMap<usize, SourceProgress>,
    pub consumers: Vec<ConsumerBackupRecord>,
    /// The consumers that are missing from the snapshot because they did not respond.
    pub unavailable_consumers: Vec<String>,
}

/// One consumer in a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerBackupRecord {
    pub name: String,
    /// The consumer configuration, as the JetStream API reports it.
    pub config: Value,
    pub state: StoredConsumerState,
    /// The stream sequence of the last delivery, from which `state` may have been rewound.
    #[serde(default)]
    pub last_delivered_seq: u64,
    /// Number of messages that awaited an acknowledgement.
    pub unacknowledged: u64,
    /// Maximum number of other messages that `state` makes the consumer deliver although it had passed them.
    pub repeated: u64,
}

impl ConsumerBackupRecord {
    /// Returns whether the consumer keeps its state in memory even if its stream uses files.
    pub fn has_memory_storage(&self) -> bool {
        self.config["mem_storage"] == true
    }
}

impl StreamBackupRecord {
    /// Returns the content of `backup.json`, which is the body of a restore request.
    pub fn metadata_file(&self) -> Vec<u8> {
        format!("{:#}\n", json!({"config": self.config, "state": self.api_state()})).into_bytes()
    }

    /// Returns the stream's state in the shape of the JetStream API.
    pub fn api_state(&self) -> Value {
        let mut state = json!(self.contents);
        state["first_ts"] = json!(self.first_message_at);
        state["last_ts"] = json!(self.last_message_at);
        state["consumer_count"] = json!(self.consumers.len());
        state
    }

    pub fn is_in_memory(&self) -> bool {
        self.config["storage"] == "memory"
    }

    /// Returns whether the oldest message has reached the stream's `max_age` at `now`.
    pub fn has_aged_messages(&self, now: Timestamp) -> bool {
        let max_age =
            self.config["max_age"].as_i64().filter(|nanos| *nanos > 0).map(SignedDuration::from_nanos);
        max_age
            .zip(self.first_message_at)
            .is_some_and(|(max_age, first)| now.duration_since(first) >= max_age)
    }
}
