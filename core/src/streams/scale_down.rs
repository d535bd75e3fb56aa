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

/// A reduction of the replica count that the agent made because the forest had too few nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScaleDownRecord {
    /// The number of replicas that the user configured.
    pub desired: usize,
    /// The number of replicas that the agent set instead.
    pub scaled_down_to: usize,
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

    /// Returns the count to restore if `num_replicas` is still the count that the agent set.
    #[must_use]
    pub fn count_to_restore(self, num_replicas: usize) -> Option<usize> {
        (num_replicas == self.scaled_down_to).then_some(self.desired)
    }
}

/// Returns `num_replicas` of the JSON configuration of a stream or a consumer. It is 0 for a consumer that inherits it.
#[must_use]
pub fn configured_replicas(config: &Value) -> usize {
    usize::deserialize(&config["num_replicas"]).unwrap_or_default()
}

/// Returns the replica count that the user wants for the stream or consumer with the JSON configuration `config`.
#[must_use]
pub fn intended_replicas(config: &Value) -> usize {
    let configured = configured_replicas(config);
    ScaleDownRecord::from_config(config)
        .and_then(|record| record.count_to_restore(configured))
        .unwrap_or(configured)
}

/// Returns the JSON configuration of a stream or a consumer with `count` replicas. If the user wants more, the result
/// has a [`ScaleDownRecord`] that says so, and otherwise it has none.
#[must_use]
pub fn config_scaled_to(config: &Value, count: usize) -> Value {
    let desired = intended_replicas(config);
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
