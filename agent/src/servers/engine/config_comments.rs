//! The comments in which a server's configuration file describes its own options, as JSON after a prefix.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Starts the comment that holds a configuration's start-only options.
pub(super) const START_OPTIONS_COMMENT: &str = "# start-only options: ";

/// Starts the comment that holds the spec's `jetstream` section.
pub(super) const JETSTREAM_COMMENT: &str = "# jetstream section: ";

pub(super) fn to_comment<T: Serialize + Default + PartialEq>(prefix: &str, value: &T) -> Option<String> {
    if *value == T::default() {
        return None;
    }
    Some(format!("{prefix}{}", serde_json::json!(value)))
}

pub(super) fn from_comment<T: DeserializeOwned + Default>(prefix: &str, config: &str) -> T {
    config.lines().find_map(|line| serde_json::from_str(line.strip_prefix(prefix)?).ok()).unwrap_or_default()
}
