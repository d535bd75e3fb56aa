//! Compares two forest specs key by key.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{ForestSpec, StreamKind};

/// A key whose value differs between two specs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecDifference {
    /// The dotted key, such as `server.max_payload`.
    pub key: String,
    /// What the key describes.
    pub kind: SpecDifferenceKind,
    /// The earlier value, or `None` if the key was not set.
    pub before: Option<Value>,
    /// The later value, or `None` if the key is no longer set.
    pub after: Option<Value>,
}

/// The subject of a [`SpecDifference`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecDifferenceKind {
    /// A single value.
    Setting,
    /// A user, which is compared as a whole.
    User,
    /// An application's port that only one of the specs has.
    Port,
    /// An account that only one of the specs has. The differences of its keys follow.
    Account,
}

impl ForestSpec {
    /// Returns the keys that differ between this spec and `next`, in alphabetical order. Declared streams are left out,
    /// because they are compared with the servers instead.
    #[must_use]
    pub fn differences(&self, next: &Self) -> Vec<SpecDifference> {
        let [before, after] = [self, next].map(|spec| {
            let mut spec = spec.clone();
            for account in spec.accounts_mut() {
                for kind in StreamKind::ALL {
                    account.declarations_mut(kind).clear();
                }
            }
            json!(spec)
        });
        compare(&[], Some(&before), Some(&after))
    }
}

fn compare(path: &[&str], before: Option<&Value>, after: Option<&Value>) -> Vec<SpecDifference> {
    if before == after {
        return Vec::new();
    }

    let difference =
        |kind| SpecDifference { key: path.join("."), kind, before: before.cloned(), after: after.cloned() };
    let values = || before.into_iter().chain(after);
    let keys: BTreeSet<&String> = values().filter_map(Value::as_object).flat_map(|map| map.keys()).collect();
    let is_added_or_removed = before.is_none() || after.is_none();
    let is_account = matches!(path, ["accounts", _]);

    // These are reported as a whole.
    if matches!(path, ["users", _] | ["accounts", _, "users", _]) {
        return vec![difference(SpecDifferenceKind::User)];
    }
    if matches!(path, ["ports", _]) && is_added_or_removed {
        return vec![difference(SpecDifferenceKind::Port)];
    }
    if !is_account && (keys.is_empty() || !values().all(Value::is_object)) {
        return vec![difference(SpecDifferenceKind::Setting)];
    }

    let mut differences = Vec::new();
    if is_account && is_added_or_removed {
        differences.push(difference(SpecDifferenceKind::Account));
    }
    for key in keys {
        let path = [path, &[key.as_str()]].concat();
        differences.extend(compare(
            &path,
            before.and_then(|map| map.get(key)),
            after.and_then(|map| map.get(key)),
        ));
    }
    differences
}
