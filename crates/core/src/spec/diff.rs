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
    let account = match path {
        ["users", _] | ["accounts", _, "users", _] => return vec![difference(SpecDifferenceKind::User)],
        ["ports", _] if values().count() == 1 => return vec![difference(SpecDifferenceKind::Port)],
        ["accounts", _] if values().count() == 1 => Some(difference(SpecDifferenceKind::Account)),
        ["accounts", _] => None,
        _ if keys.is_empty() || !values().all(Value::is_object) => {
            return vec![difference(SpecDifferenceKind::Setting)];
        }
        _ => None,
    };

    let compare_key = |key: &String| {
        let path = [path, &[key.as_str()]].concat();
        compare(&path, before.and_then(|map| map.get(key)), after.and_then(|map| map.get(key)))
    };
    account.into_iter().chain(keys.into_iter().flat_map(compare_key)).collect()
}
