//! The retention policy of a stream.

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

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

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
}
