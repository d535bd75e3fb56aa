//! What a registry has lost, put back from a copy that knows it still. Pure.
//!
//! Three things lose something: a program that drops the keys that it does not know; a person who puts an old copy back;
//! and whoever deletes registry.json and its last good copy. The [`revision`](super::revision) tells each of them from a
//! change that was meant. Whatever is put back, tombstones and `next_node` only grow; a forest that was planted anew
//! since is left as it is, and none is taken away.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::model::{Registry, object_in};
use super::revision::{KEY, Revision};

/// How a registry came to lose something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// There is nothing in it: all of the copy is missing.
    All,
    /// Another program wrote it: what it has is the newest, and keys are missing.
    Keys,
    /// It is an old copy: what it has that the newer one has too is old.
    Time,
}

impl Registry {
    /// The registry with all that `copy` knows and it has lost; `None`: it has lost nothing.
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

    /// Has another program dropped what it does not know, as far as this text tells alone?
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
        // Another program's list of nodes is taken as it is: what it lacks may have been taken out.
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

/// Was a forest of this name planted anew?
fn is_another(one: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    let planted =
        |record: &Map<String, Value>| record.get("created_at").and_then(Value::as_str).map(str::to_owned);
    matches!((planted(one), planted(other)), (Some(one), Some(other)) if one != other)
}

/// The newer record with what the older one alone has.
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

/// The tombstones of a record.
fn removed(record: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let tombstones = record.get("removed").and_then(Value::as_object).into_iter().flatten();
    tombstones.filter(|(_, since)| !since.is_null())
}

fn id(entry: &Value) -> &str {
    entry.get("id").and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests;
