//! The keys that NimsForest reads in `forest.yaml`. It ignores any other without a word.

use forest_basics::suggest::closest_match;
use serde_json::Value;

const VIEWER_KEYS: &[&str] = &["enabled", "subject", "event_subject", "update_interval", "only_on_change"];
const SOURCE_KEYS: &[&str] = &[
    "type",
    "publishes",
    "path",
    "secret",
    "headers",
    "url",
    "method",
    "interval",
    "request_headers",
    "body",
    "cursor",
    "timeout",
    "payload",
    "script",
    "hz",
    "bot_token",
    "secret_path",
];
/// The sections with named entries, each with the keys of an entry.
const SECTIONS: [(&str, &[&str]); 5] = [
    ("sources", SOURCE_KEYS),
    ("trees", &["watches", "publishes", "script"]),
    ("treehouses", &["subscribes", "publishes", "script"]),
    ("nims", &["subscribes", "publishes", "prompt"]),
    ("songbirds", &["type", "listens", "bot_token"]),
];

/// A key that NimsForest would ignore.
pub(super) struct UnknownKey {
    /// The dotted path of the key.
    pub(super) path: String,
    /// The known key that is most like it.
    pub(super) nearest: Option<&'static str>,
    /// Whether it takes the place of that key. Any other may belong to a later NimsForest.
    pub(super) is_typing_error: bool,
}

/// Returns the unknown keys below `root`.
pub(super) fn find_unknown_keys(root: &Value) -> Vec<UnknownKey> {
    let mut top_level = Vec::from(SECTIONS.map(|(section, _)| section));
    top_level.push("viewer");

    let mut unknown = unknown_keys_of("", root, &top_level);
    unknown.extend(unknown_keys_of("viewer.", &root["viewer"], VIEWER_KEYS));
    for (section, keys) in SECTIONS {
        for (name, entry) in root[section].as_object().into_iter().flatten() {
            unknown.extend(unknown_keys_of(&format!("{section}.{name}."), entry, keys));
        }
    }
    unknown
}

fn unknown_keys_of(prefix: &str, mapping: &Value, known: &[&'static str]) -> Vec<UnknownKey> {
    let mut unknown = Vec::new();
    for key in mapping.as_object().into_iter().flat_map(serde_json::Map::keys) {
        // By convention, such a key only holds anchors.
        if known.contains(&key.as_str()) || key.starts_with("x-") {
            continue;
        }

        // A source whose secret has another name accepts unsigned requests.
        let lowercase = key.to_lowercase();
        let secret = known.iter().copied().find(|name| *name == "secret" && lowercase.contains(name));
        let nearest = closest_match(&lowercase, known.iter().copied()).or(secret);
        let is_typing_error = nearest.is_some_and(|nearest| mapping.get(nearest).is_none());
        unknown.push(UnknownKey { path: format!("{prefix}{key}"), nearest, is_typing_error });
    }
    unknown
}
