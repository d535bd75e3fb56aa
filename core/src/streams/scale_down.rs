//! The record of a scale-down, from which the original replica count of a stream or a consumer is restored.
//!
//! The record is two keys in the `metadata` of the stream or consumer itself. It therefore changes in the same request as
//! the replica count, survives the loss of any node that the data survives, and disappears with the stream or consumer.
//! Sealed streams and mirrors accept such an update too (measured with 2.12.8 and 2.15.1).
//!
//! A record applies only while the configuration still has the count that was set. A user who sets another count, or
//! applies a configuration without these keys, has made a later decision, which is never overridden.

use serde::Deserialize as _;
use serde_json::Value;

use crate::nats_monitor::JetStreamMetadata;

/// Metadata key for the number of replicas that the user configured.
const DESIRED_REPLICAS_KEY: &str = "forest.desired_replicas";
/// Metadata key for the number of replicas that the agent set instead.
const SCALED_DOWN_TO_KEY: &str = "forest.scaled_down_to";

/// The kinds of JetStream objects that have a replica count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScalableObjectKind {
    /// A stream.
    Stream,
    /// A consumer. The server changes its count too, to follow that of its stream.
    Consumer,
}

/// A reduction of the replica count that the agent made because the forest had too few nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScaleDownRecord {
    /// The number of replicas that the user configured.
    desired: usize,
    /// The number of replicas that the agent set instead.
    scaled_down_to: usize,
}

impl ScaleDownRecord {
    /// Reads the record in `metadata`, whether or not it still applies. Returns `None` if there is no valid one.
    #[must_use]
    pub fn from_metadata(metadata: &JetStreamMetadata) -> Option<Self> {
        let count = |key| metadata.get(key)?.parse().ok();
        Some(Self { desired: count(DESIRED_REPLICAS_KEY)?, scaled_down_to: count(SCALED_DOWN_TO_KEY)? })
            .filter(|record| record.desired > record.scaled_down_to)
    }

    /// Reads the record in the JSON configuration of a stream or a consumer, whether or not it still applies.
    #[must_use]
    pub fn from_config(config: &Value) -> Option<Self> {
        Self::from_metadata(&JetStreamMetadata::deserialize(config.get("metadata")?).ok()?)
    }

    /// Returns the count to restore, or `None` if `num_replicas` shows that the record is obsolete.
    #[must_use]
    pub fn count_to_restore(self, kind: ScalableObjectKind, num_replicas: usize) -> Option<usize> {
        let applies = match kind {
            ScalableObjectKind::Stream => num_replicas == self.scaled_down_to,
            // A consumer has a count in between while its stream is scaled down a second time, and when the server has
            // raised it with a work queue that is partly restored.
            ScalableObjectKind::Consumer => (self.scaled_down_to..self.desired).contains(&num_replicas),
        };
        applies.then_some(self.desired)
    }
}

/// Returns `num_replicas` of the JSON configuration of a stream or a consumer. It is 0 for a consumer that inherits it.
#[must_use]
pub fn configured_replicas(config: &Value) -> usize {
    usize::deserialize(&config["num_replicas"]).unwrap_or_default()
}

/// Returns the JSON configuration of a stream or a consumer with `count` replicas. If the user wants more, the result
/// has a [`ScaleDownRecord`] that says so, and otherwise it has none.
#[must_use]
pub fn config_scaled_to(kind: ScalableObjectKind, config: &Value, count: usize) -> Value {
    let configured = configured_replicas(config);
    let record = ScaleDownRecord::from_config(config);
    let desired = record.and_then(|record| record.count_to_restore(kind, configured)).unwrap_or(configured);
    let mut config = config.clone();
    let Some(fields) = config.as_object_mut() else { return config };
    fields.insert("num_replicas".to_owned(), count.into());
    let mut metadata = fields.get("metadata").and_then(Value::as_object).cloned().unwrap_or_default();
    metadata.retain(|key, _| key != DESIRED_REPLICAS_KEY && key != SCALED_DOWN_TO_KEY);
    if desired > count {
        metadata.insert(DESIRED_REPLICAS_KEY.to_owned(), desired.to_string().into());
        metadata.insert(SCALED_DOWN_TO_KEY.to_owned(), count.to_string().into());
    }
    if metadata.is_empty() {
        fields.remove("metadata");
    } else {
        fields.insert("metadata".to_owned(), metadata.into());
    }
    config
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ScalableObjectKind::{Consumer, Stream};
    use super::*;

    #[test]
    fn original_configuration_returns_after_any_series_of_partial_steps() {
        for original in [json!({"num_replicas": 5}), json!({"num_replicas": 5, "metadata": {"team": "shop"}})]
        {
            let steps = [3, 1, 2, 1, 4, 5].into_iter();
            assert_eq!(
                steps.fold(original.clone(), |config, count| config_scaled_to(Stream, &config, count)),
                original
            );
        }
    }

    #[test]
    fn count_that_the_user_sets_becomes_the_one_to_restore_after_the_next_scale_down() {
        let mut config = config_scaled_to(Stream, &json!({"num_replicas": 5}), 2);
        config["num_replicas"] = 3.into();
        let record = ScaleDownRecord::from_config(&config_scaled_to(Stream, &config, 1)).unwrap();
        assert_eq!(record.count_to_restore(Stream, 1), Some(3));
    }

    #[test]
    fn consumer_record_survives_an_unfinished_scale_down_but_not_a_lower_count() {
        let record = ScaleDownRecord { desired: 5, scaled_down_to: 2 };
        let counts = [0, 1, 2, 3, 5].map(|count| record.count_to_restore(Consumer, count));
        assert_eq!(counts, [None, None, Some(5), Some(5), None]);
    }
}
