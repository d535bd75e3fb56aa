//! The settings of a stream that are one of several words: its storage, and its retention and discard policies.

use serde::{Deserialize, Serialize};

/// The rule by which a stream removes messages that have been consumed. It is a string in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RetentionPolicy {
    /// Only the stream's limits remove messages.
    #[default]
    Limits,
    /// A message stays while a consumer needs it.
    Interest,
    /// The first acknowledgement removes a message.
    WorkQueue,
    /// A policy of a later server. It is written back unchanged, and is assumed to remove consumed messages.
    #[serde(untagged)]
    Unknown(String),
}

/// The store that holds a stream's messages. It is a string in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum StorageType {
    /// The file store, which is the server's default.
    #[default]
    File,
    /// The memory store.
    Memory,
    /// A store of a later server. It is written back unchanged.
    #[serde(untagged)]
    #[strum(to_string = "{0}")]
    Unknown(String),
}

impl StorageType {
    /// Returns the key of the account's limit that streams in this store count towards.
    #[must_use]
    pub fn account_limit_key(&self) -> &'static str {
        if *self == Self::Memory { "max_mem" } else { "max_file" }
    }
}

/// The messages that a stream gives up at a limit. It is a string in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiscardPolicy {
    /// The stream deletes its oldest messages.
    Old,
    /// The stream refuses new messages.
    New,
    /// A policy of a later server. It is written back unchanged.
    #[serde(untagged)]
    Unknown(String),
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::nats::monitor::StreamConfig;

    #[test]
    fn known_and_unknown_policies_keep_their_names() {
        for (name, policy) in [
            ("limits", RetentionPolicy::Limits),
            ("interest", RetentionPolicy::Interest),
            ("workqueue", RetentionPolicy::WorkQueue),
            ("compacted", RetentionPolicy::Unknown("compacted".to_owned())),
        ] {
            assert_eq!(json!(policy), name);
            assert_eq!(from_value::<RetentionPolicy>(json!(name)).unwrap(), policy);
        }
    }

    #[test]
    fn configuration_keeps_known_and_unknown_names_of_storage_and_discard_policy() {
        for (storage_name, storage, discard_name, discard) in [
            ("file", StorageType::File, "old", DiscardPolicy::Old),
            ("memory", StorageType::Memory, "new", DiscardPolicy::New),
            (
                "tiered",
                StorageType::Unknown("tiered".to_owned()),
                "any",
                DiscardPolicy::Unknown("any".to_owned()),
            ),
        ] {
            let config: StreamConfig =
                from_value(json!({"storage": storage_name, "discard": discard_name})).unwrap();

            assert_eq!((&config.storage, &config.discard), (&storage, &Some(discard)));
            assert_eq!(json!(config)["storage"], storage_name);
            assert_eq!(json!(config)["discard"], discard_name);
            assert_eq!(storage.to_string(), storage_name);
        }
    }
}
