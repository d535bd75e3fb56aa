//! The sequence numbers that consumers have passed and their stream has lost. forest-jetstream closes such a gap.

use serde::{Deserialize, Serialize};

use super::ConsumerProgress;

/// The distance between a stream and the consumers that are ahead of it, as their leaders report it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceGap {
    /// The stream's name.
    pub stream: String,
    /// The consumers that are ahead. It is empty if only an interrupted correction remains to be finished.
    pub consumers: Vec<String>,
    /// The stream's last sequence number.
    pub last_seq: u64,
    /// The highest sequence number that one of the consumers has delivered.
    pub delivered_seq: u64,
    /// The reason why the stream cannot be advanced, as a clause for people.
    pub obstacle: Option<String>,
}

/// Returns the subject that `stream` has only while it is being advanced.
#[must_use]
pub fn filler_subject(stream: &str) -> String {
    format!("_FOREST_AGENT.filler.{stream}")
}

impl ConsumerProgress {
    /// Returns whether the consumer has delivered a message beyond `last_seq`. One that has delivered nothing may have
    /// been told to start at a future message.
    #[must_use]
    pub fn is_beyond(&self, last_seq: u64) -> bool {
        self.delivered_seq > last_seq && self.deliveries > 0
    }
}
