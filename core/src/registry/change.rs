//! The result type of a registration, and the pure functions that remove entries and add or remove tombstones.

use jiff::Timestamp;
use serde_json::Value;

use super::model::{Registry, object_in};
use crate::id::{ForestId, NodeId};
use crate::time::rfc3339;

/// The effect of a registration on the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The node's entry is added.
    Add,
    /// The node's existing entry is updated.
    Update,
    /// The node's entry replaces the entries with these ids.
    Replace(Vec<String>),
    /// The entry is already up to date.
    None,
}

impl Action {
    /// Returns the name used by `register --json`.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Update => "update",
            Self::Replace(_) => "replace",
            Self::None => "none",
        }
    }
}

/// The computed result of a registration.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The updated registry, or `None` if nothing changes.
    pub registry: Option<Registry>,
    /// The kind of change.
    pub action: Action,
    /// The node's entry after the change.
    pub entry: Value,
}

/// Builds the result of a registration. `updated_at` changes only if something else has changed.
pub(super) fn finish(
    before: &Registry,
    mut after: Registry,
    now: Timestamp,
    action: Action,
    entry: Value,
) -> Change {
    if after == *before {
        return Change { registry: None, action: Action::None, entry };
    }
    after.touch(now);
    Change { registry: Some(after), action, entry }
}

/// Returns the registry without the node's entry, or `None` if the node has no entry.
#[must_use]
pub fn remove_entry(
    registry: &Registry,
    forest: &ForestId,
    node: &NodeId,
    now: Timestamp,
) -> Option<Registry> {
    if !registry.entries(forest).iter().any(|entry| entry.id == node.as_str()) {
        return None;
    }
    let mut next = registry.clone();
    next.nodes_mut(forest).retain(|entry| entry.get("id").and_then(Value::as_str) != Some(node.as_str()));
    next.touch(now);
    Some(next)
}

/// Returns the registry with a tombstone for the node, or `None` if it already has one. An existing tombstone keeps its
/// time.
#[must_use]
pub fn bury(registry: &Registry, forest: &ForestId, node: &NodeId, now: Timestamp) -> Option<Registry> {
    if registry.tombstone(forest, node).is_some() {
        return None;
    }
    let mut next = registry.clone();
    object_in(next.forest_mut(forest), "removed").insert(node.as_str().to_owned(), rfc3339(now).into());
    next.touch(now);
    Some(next)
}

/// Returns the registry with a tombstone for the node and without its entry, or `None` if nothing changes.
#[must_use]
pub fn take_out(registry: &Registry, forest: &ForestId, node: &NodeId, now: Timestamp) -> Option<Registry> {
    let buried = bury(registry, forest, node, now);
    let gone = remove_entry(buried.as_ref().unwrap_or(registry), forest, node, now);
    gone.or(buried)
}

/// Returns the registry without the node's tombstone, so that the node can register again. Returns `None` if there is
/// no tombstone.
#[must_use]
pub fn readmit(registry: &Registry, forest: &ForestId, node: &NodeId, now: Timestamp) -> Option<Registry> {
    registry.tombstone(forest, node)?;
    let mut next = registry.clone();
    let record = next.forest_mut(forest);
    let buried = object_in(record, "removed");
    buried.shift_remove(node.as_str());
    if buried.is_empty() {
        record.shift_remove("removed");
    }
    next.touch(now);
    Some(next)
}
