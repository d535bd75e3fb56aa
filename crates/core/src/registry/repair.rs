//! Repairs a registry that has lost data, from a copy that still has it. The module is pure.
//!
//! Data is lost in three ways: a program drops the keys that it does not know, an operator restores an old copy, or
//! registry.json and its last good copy are deleted. The [`revision`](super::revision) distinguishes each of these from
//! an intended change.
//!
//! A repair never removes a tombstone or a forest, and never lowers `next_node`. It does not touch a forest that was
//! planted again after the copy was made.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::model::{Registry, ensure_object};
use super::revision::{REVISION_KEY, RegistryRevision};

/// The way in which a registry lost data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RegistryDataLoss {
    /// The registry is empty, so everything in its backup copy is missing.
    Everything,
    /// Another program wrote the registry. Its values are the newest, but keys are missing.
    DroppedKeys,
    /// The registry was rolled back. Values that the newer copy also has are outdated.
    Rollback,
}

impl Registry {
    /// Returns the registry with its lost data restored from `copy`, or `None` if nothing was lost.
    #[must_use]
    pub fn repaired_from(&self, copy: &Self) -> Option<Self> {
        let loss = self.detect_loss(copy)?;
        let mut next = self.clone();

        let other_keys = copy.root().iter().filter(|(key, _)| !["forests", "nodes"].contains(&key.as_str()));
        for (key, value) in other_keys {
            let slot = next.root_mut().entry(key.clone()).or_insert(Value::Null);
            if slot.is_null() || (loss == RegistryDataLoss::Rollback && key == REVISION_KEY) {
                *slot = value.clone();
            }
        }

        let names: BTreeSet<&String> =
            copy.section("forests").chain(copy.section("nodes")).map(|(name, _)| name).collect();
        for forest in names {
            next.repair_forest(copy, forest, loss);
        }

        if next == *self { None } else { Some(next) }
    }

    fn detect_loss(&self, copy: &Self) -> Option<RegistryDataLoss> {
        let is_blank = |registry: &Self| {
            registry.section("forests").next().is_none()
                && registry.section("nodes").all(|(_, list)| list.as_array().is_none_or(Vec::is_empty))
        };
        match (RegistryRevision::from_json(self.root()), RegistryRevision::from_json(copy.root())) {
            (Some(current), Some(cached)) if current.is_before(&cached) => Some(RegistryDataLoss::Rollback),
            (Some(_), _) => None,
            (None, _) if is_blank(self) && is_blank(copy) => None,
            (None, _) if is_blank(self) => Some(RegistryDataLoss::Everything),
            (None, Some(_)) => Some(RegistryDataLoss::DroppedKeys),
            // The copy was written by the Go tool, which counts no revisions but always writes `forests`.
            (None, None) if self.root().contains_key("forests") => None,
            (None, None) => Some(RegistryDataLoss::DroppedKeys),
        }
    }

    fn section(&self, key: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.root().get(key).and_then(Value::as_object).into_iter().flatten()
    }

    fn repair_forest(&mut self, copy: &Self, forest: &str, loss: RegistryDataLoss) {
        let record = |registry: &Self| registry.root().get("forests")?.get(forest)?.as_object().cloned();
        let record = match (record(self), record(copy)) {
            (Some(current), Some(cached)) if is_different_forest(&current, &cached) => return,
            (Some(current), Some(cached)) if loss == RegistryDataLoss::Rollback => {
                Some(merge_records(&cached, &current))
            }
            (Some(current), Some(cached)) => Some(merge_records(&current, &cached)),
            (current, cached) => current.or(cached),
        };
        let removed_ids: BTreeSet<String> =
            record.iter().flat_map(tombstones).map(|(node, _)| node.clone()).collect();
        if let Some(record) = record {
            ensure_object(self.root_mut(), "forests").insert(forest.to_owned(), Value::Object(record));
        }

        let list = |registry: &Self| {
            registry
                .root()
                .get("nodes")
                .and_then(|nodes| nodes.get(forest)?.as_array().cloned())
                .unwrap_or_default()
        };
        let mut nodes = list(self);
        let cached = list(copy);
        let contains =
            |nodes: &[Value], entry: &Value| nodes.iter().any(|other| entry_id(other) == entry_id(entry));
        if loss == RegistryDataLoss::Rollback {
            nodes.retain(|entry| !removed_ids.contains(entry_id(entry)) || contains(&cached, entry));
        }
        // Keep another program's node list as it is, because it may have removed nodes deliberately.
        if loss != RegistryDataLoss::DroppedKeys || nodes.is_empty() {
            let missing = cached
                .into_iter()
                .filter(|entry| !contains(&nodes, entry) && !removed_ids.contains(entry_id(entry)));
            nodes.extend(missing.collect::<Vec<_>>());
        }

        if !nodes.is_empty() || !list(self).is_empty() {
            ensure_object(self.root_mut(), "nodes").insert(forest.to_owned(), Value::Array(nodes));
        }
    }
}

/// Returns whether two forest records of the registry belong to different forests with the same name.
fn is_different_forest(one: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    let created_at =
        |record: &Map<String, Value>| record.get("created_at").and_then(Value::as_str).map(str::to_owned);
    matches!((created_at(one), created_at(other)), (Some(one), Some(other)) if one != other)
}

/// Returns the newer of a forest's two registry records, plus the keys and tombstones that only the older one has, and
/// the higher `next_node`.
fn merge_records(newer: &Map<String, Value>, older: &Map<String, Value>) -> Map<String, Value> {
    let mut next = newer.clone();
    for (key, value) in older {
        next.entry(key.clone()).or_insert_with(|| value.clone());
    }
    let count = |record: &Map<String, Value>| record.get("next_node").and_then(Value::as_u64);
    if let Some(highest) = count(newer).max(count(older)) {
        next.insert("next_node".to_owned(), highest.into());
    }
    if tombstones(older).next().is_some() {
        let merged_tombstones = ensure_object(&mut next, "removed");
        for (node, since) in tombstones(older) {
            merged_tombstones.entry(node.clone()).or_insert_with(|| since.clone());
        }
    }
    next
}

/// Iterates over the tombstones of a forest's registry record, which mark removed nodes.
fn tombstones(record: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let entries = record.get("removed").and_then(Value::as_object).into_iter().flatten();
    entries.filter(|(_, since)| !since.is_null())
}

fn entry_id(entry: &Value) -> &str {
    entry.get("id").and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests;
