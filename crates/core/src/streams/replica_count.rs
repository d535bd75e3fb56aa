//! The replica count of a stream or a consumer, and the journal from which the count that its user chose is restored.
//!
//! The journal is two keys in the `metadata` of the stream or consumer itself. It therefore changes in the same request as
//! the replica count, survives the loss of any node that the data survives, and disappears with the stream or consumer.
//! Sealed streams and mirrors accept such an update too (measured with 2.12.8 and 2.15.1).
//!
//! A journal applies only while the configuration still has the count that was set. A user who sets another count, or
//! applies a configuration without these keys, has made a later decision, which is never overridden.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::nats::monitor::{ConsumerConfig, JetStreamMetadata, StreamConfig};

const DESIRED_REPLICAS_KEY: &str = "forest.desired_replicas";
const SCALED_TO_KEY: &str = "forest.scaled_to";

/// The replica count in the configuration of a stream or a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaSetting {
    /// `num_replicas`. It is 0 for a consumer that has the server's default.
    pub count: usize,
    /// The journal in the metadata, whether or not it still applies, or `null` if there is none.
    pub journal: Option<ReplicaJournal>,
}

/// A change of a replica count that an agent has made and has yet to undo.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaJournal {
    /// The count that the user configured.
    pub desired: usize,
    /// The count that the agent set instead.
    pub scaled_to: usize,
}

impl ReplicaSetting {
    /// Returns the setting with `count` replicas from which the user's `desired` count can be restored.
    #[must_use]
    pub fn new(count: usize, desired: usize) -> Self {
        let journal =
            if count == desired { None } else { Some(ReplicaJournal { desired, scaled_to: count }) };
        Self { count, journal }
    }

    /// Returns the count that the user chose for a stream.
    #[must_use]
    pub fn desired_for_stream(self) -> usize {
        let journal = self.journal.filter(|journal| journal.scaled_to == self.count);
        journal.map_or(self.count, |journal| journal.desired).max(1)
    }

    /// Returns the count that the user chose for a consumer whose stream has `stream_count` replicas. The server itself
    /// lowers the count of a consumer to that of its stream, which is not a decision of the user.
    #[must_use]
    pub fn desired_for_consumer(self, stream_count: usize) -> usize {
        let applies = |journal: &ReplicaJournal| {
            self.count == journal.scaled_to || self.count == journal.scaled_to.min(stream_count)
        };
        self.journal.filter(applies).map_or(self.count, |journal| journal.desired)
    }

    fn read(count: usize, metadata: &JetStreamMetadata) -> Self {
        let number = |key| metadata.get(key)?.parse().ok();
        let numbers = number(DESIRED_REPLICAS_KEY).zip(number(SCALED_TO_KEY));
        Self { count, journal: numbers.map(|(desired, scaled_to)| ReplicaJournal { desired, scaled_to }) }
    }

    fn write_journal(self, metadata: &mut JetStreamMetadata) {
        metadata.set(DESIRED_REPLICAS_KEY, self.journal.map(|journal| journal.desired.to_string()));
        metadata.set(SCALED_TO_KEY, self.journal.map(|journal| journal.scaled_to.to_string()));
    }
}

impl StreamConfig {
    /// Returns the replica count and its journal.
    #[must_use]
    pub fn replica_setting(&self) -> ReplicaSetting {
        ReplicaSetting::read(self.num_replicas.max(1), &self.metadata)
    }

    /// Replaces the replica count and its journal.
    pub fn set_replica_setting(&mut self, setting: ReplicaSetting) {
        self.num_replicas = setting.count;
        setting.write_journal(&mut self.metadata);
    }
}

impl ConsumerConfig {
    /// Returns the replica count and its journal.
    #[must_use]
    pub fn replica_setting(&self) -> ReplicaSetting {
        ReplicaSetting::read(self.num_replicas, &self.metadata)
    }

    /// Replaces the replica count and its journal.
    pub fn set_replica_setting(&mut self, setting: ReplicaSetting) {
        self.num_replicas = setting.count;
        setting.write_journal(&mut self.metadata);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn original_configuration_returns_after_any_series_of_steps_with_its_unknown_fields() {
        let original = json!({
            "num_replicas": 3, "metadata": {"team": "shop"}, "future_limit": u64::MAX,
            "sources": [{"name": "a", "future_filter": "x"}],
        });
        let mut config: StreamConfig = serde_json::from_str(&original.to_string()).unwrap();

        for count in [1, 2, 1, 4, 3] {
            let desired = config.replica_setting().desired_for_stream();
            assert_eq!(desired, 3);
            config.set_replica_setting(ReplicaSetting::new(count, desired));
        }

        for (key, value) in original.as_object().unwrap() {
            assert_eq!(json!(config)[key], *value);
        }
    }

    #[test]
    fn count_that_the_user_sets_wins_but_one_that_the_server_lowers_does_not() {
        let with_count = |count| ReplicaSetting { count, ..ReplicaSetting::new(3, 5) };
        assert_eq!([2, 3, 4].map(|count| with_count(count).desired_for_stream()), [2, 5, 4]);
        assert_eq!([0, 1, 2, 3].map(|count| with_count(count).desired_for_consumer(2)), [0, 1, 5, 5]);
    }
}
