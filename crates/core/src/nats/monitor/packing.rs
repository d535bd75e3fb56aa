//! Keeps the configurations in a large `/jsz` small, by storing their uninterpreted fields as JSON text.

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::{ConsumerInfo, JetStreamMetadata, StreamConfig};

/// The uninterpreted fields that every inventory reads, and that therefore stay at hand in a packed configuration.
pub(super) const UNPACKED_STREAM_FIELDS: [&str; 3] =
    ["first_seq", "allow_msg_schedules", "subject_delete_marker_ttl"];

/// Returns the uninterpreted fields of a configuration, which are either `packed` or all in `other`.
pub(super) fn unpack(packed: &str, other: &Map<String, Value>) -> Map<String, Value> {
    if packed.is_empty() {
        return other.clone();
    }
    serde_json::from_str(packed).unwrap_or_default()
}

/// Packs the uninterpreted fields as soon as a stream has been decoded. As maps, they would be most of a large `/jsz` in memory.
pub(super) fn lean_stream_config<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<StreamConfig, D::Error> {
    let mut config = StreamConfig::deserialize(deserializer)?;
    config.packed = serde_json::to_string(&config.other).unwrap_or_default().into();
    config.other =
        UNPACKED_STREAM_FIELDS.into_iter().filter_map(|key| config.other.remove_entry(key)).collect();
    Ok(config)
}

/// Like [`lean_stream_config`], for the consumers of one stream.
pub(super) fn lean_consumers<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<ConsumerInfo>, D::Error> {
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
