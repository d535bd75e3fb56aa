//! Compares two forest specs key by key.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::ForestSpec;

/// A key whose value differs between two specs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecDifference {
    /// The dotted key, such as `server.max_payload`. A user is compared as a whole, as `users.NAME`.
    pub key: String,
    /// The earlier value, or `None` if the key was not set.
    pub before: Option<Value>,
    /// The later value, or `None` if the key is no longer set.
    pub after: Option<Value>,
}

impl ForestSpec {
    /// Returns the keys that differ between this spec and `next`, in alphabetical order.
    #[must_use]
    pub fn differences(&self, next: &Self) -> Vec<SpecDifference> {
        compare(&[], Some(&json!(self)), Some(&json!(next)))
    }
}

fn compare(path: &[&str], before: Option<&Value>, after: Option<&Value>) -> Vec<SpecDifference> {
    if before == after {
        return Vec::new();
    }
    let values = || before.into_iter().chain(after);
    let keys: BTreeSet<&String> = values().filter_map(Value::as_object).flat_map(|map| map.keys()).collect();
    if keys.is_empty() || !values().all(Value::is_object) || matches!(path, ["users", _]) {
        return vec![SpecDifference { key: path.join("."), before: before.cloned(), after: after.cloned() }];
    }
    let compare_key = |key: &String| {
        let path = [path, &[key.as_str()]].concat();
        compare(&path, before.and_then(|map| map.get(key)), after.and_then(|map| map.get(key)))
    };
    keys.into_iter().flat_map(compare_key).collect()
}
