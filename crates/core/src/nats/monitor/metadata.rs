//! The metadata of a stream or a consumer.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The metadata of a stream or a consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JetStreamMetadata(pub(super) BTreeMap<String, String>);

impl JetStreamMetadata {
    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Sets `key` to `value`, or removes it if `value` is `None`.
    pub fn set(&mut self, key: &str, value: Option<String>) {
        match value {
            Some(value) => self.0.insert(key.to_owned(), value),
            None => self.0.remove(key),
        };
    }

    /// Returns whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the JetStream API level that a server needs to load the stream or consumer.
    #[must_use]
    pub fn required_api_level(&self) -> u32 {
        self.0.get("_nats.req.level").and_then(|level| level.parse().ok()).unwrap_or_default()
    }
}
