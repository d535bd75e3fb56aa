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

use super::model::{Registry, object_in};
use super::revision::{KEY, Revision};

/// The way in which a registry lost data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// The registry is empty, so everything in the copy is missing.
    All,
    /// Another program wrote the registry. Its values are the newest, but keys are missing.
    Keys,
    /// The registry was rolled back. Values that the newer copy also has are outdated.
    Time,
}

impl Registry {
    /// Returns the registry with its lost data restored from `copy`, or `None` if nothing was lost.
    #[must_use]
    pub fn recalled(&self, copy: &Self) -> Option<Self> {
        let loss = self.loss(copy)?;
        let mut next = self.clone();
        let others = copy.root().iter().filter(|(key, _)| !["forests", "nodes"].contains(&key.as_str()));
        for (key, value) in others {
            let slot = next.root_mut().entry(key.clone()).or_insert(Value::Null);
            if slot.is_null() || (loss == Loss::Time && key == KEY) {
                *slot = value.clone();
            }
        }
        let names: BTreeSet<&String> =
            copy.part("forests").chain(copy.part("nodes")).map(|(name, _)| name).collect();
        for forest in names {
            next.recall_forest(copy, forest, loss);
        }
        (next != *self).then_some(next)
    }

    /// Returns whether the revision is missing, which suggests that another program dropped unknown keys.
    pub(super) fn is_uncounted(&self) -> bool {
        Revision::of(self.root()).is_none()
    }

    fn loss(&self, copy: &Self) -> Option<Loss> {
        let is_blank = |registry: &Self| {
            registry.part("forests").next().is_none()
                && registry.part("nodes").all(|(_, list)| list.as_array().is_none_or(Vec::is_empty))
        };
        match (Revision::of(self.root()), Revision::of(copy.root())) {
            (Some(own), Some(known)) => own.is_before(&known).then_some(Loss::Time),
            (Some(_), None) => None,
            (None, _) if is_blank(self) => (!is_blank(copy)).then_some(Loss::All),
            (None, Some(_)) => Some(Loss::Keys),
            // The copy was written by the Go tool, which counts no revisions but always writes `forests`.
            (None, None) => (!self.root().contains_key("forests")).then_some(Loss::Keys),
        }
    }

    fn part(&self, key: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.root().get(key).and_then(Value::as_object).into_iter().flatten()
    }

    fn recall_forest(&mut self, copy: &Self, forest: &str, loss: Loss) {
        let record = |registry: &Self| registry.root().get("forests")?.get(forest)?.as_object().cloned();
        let record = match (record(self), record(copy)) {
            (Some(found), Some(known)) if is_another(&found, &known) => return,
            (Some(found), Some(known)) if loss == Loss::Time => Some(merged(&known, &found)),
            (Some(found), Some(known)) => Some(merged(&found, &known)),
            (found, known) => found.or(known),
        };
        let removed: BTreeSet<String> =
            record.iter().flat_map(removed).map(|(node, _)| node.clone()).collect();
        if let Some(record) = record {
            object_in(self.root_mut(), "forests").insert(forest.to_owned(), Value::Object(record));
        }
        let list = |registry: &Self| {
            registry
                .root()
                .get("nodes")
                .and_then(|nodes| nodes.get(forest)?.as_array().cloned())
                .unwrap_or_default()
        };
        let (mut nodes, known) = (list(self), list(copy));
        let has = |nodes: &[Value], entry: &Value| nodes.iter().any(|other| id(other) == id(entry));
        if loss == Loss::Time {
            nodes.retain(|entry| !removed.contains(id(entry)) || has(&known, entry));
        }
        // Keep another program's node list as it is, because it may have removed nodes deliberately.
        if loss != Loss::Keys || nodes.is_empty() {
            let missing =
                known.into_iter().filter(|entry| !has(&nodes, entry) && !removed.contains(id(entry)));
            nodes.extend(missing.collect::<Vec<_>>());
        }
        if !nodes.is_empty() || !list(self).is_empty() {
            object_in(self.root_mut(), "nodes").insert(forest.to_owned(), Value::Array(nodes));
        }
    }
}

/// Returns whether the records belong to different forests with the same name.
fn is_another(one: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    let planted =
        |record: &Map<String, Value>| record.get("created_at").and_then(Value::as_str).map(str::to_owned);
    matches!((planted(one), planted(other)), (Some(one), Some(other)) if one != other)
}

/// Returns the newer record plus the keys and tombstones that only the older one has, and the higher `next_node`.
fn merged(newer: &Map<String, Value>, older: &Map<String, Value>) -> Map<String, Value> {
    let mut next = newer.clone();
    for (key, value) in older {
        next.entry(key.clone()).or_insert_with(|| value.clone());
    }
    let count = |record: &Map<String, Value>| record.get("next_node").and_then(Value::as_u64);
    if let Some(highest) = count(newer).max(count(older)) {
        next.insert("next_node".to_owned(), highest.into());
    }
    if removed(older).next().is_some() {
        let tombstones = object_in(&mut next, "removed");
        for (node, since) in removed(older) {
            tombstones.entry(node.clone()).or_insert_with(|| since.clone());
        }
    }
    next
}

/// Iterates over the tombstones of a record.
fn removed(record: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let tombstones = record.get("removed").and_then(Value::as_object).into_iter().flatten();
    tombstones.filter(|(_, since)| !since.is_null())
}

fn id(entry: &Value) -> &str {
    entry.get("id").and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests;
