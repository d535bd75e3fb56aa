//! The result type of a registration, and the pure functions that remove entries and add tombstones.

use forest_basics::id::{ForestId, NodeId};
use forest_basics::time::rfc3339;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::model::{Registry, ensure_object};

/// The effect of a registration on the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum RegistryEntryAction {
    /// The node's entry is added to the registry.
    Add,
    /// The node's existing registry entry is updated.
    Update,
    /// The node's registry entry replaces stale entries.
    Replace,
    /// The node's registry entry is already up to date.
    None,
}

impl RegistryEntryAction {
    /// Returns the registration action's name for messages.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        self.into()
    }
}

/// The computed result of registering a node in the registry.
#[derive(Debug, Clone, PartialEq)]
pub struct ComputedNodeRegistration {
    /// The updated registry, or `None` if nothing changes.
    pub registry: Option<Registry>,
    /// The kind of change to the node's registry entry.
    pub action: RegistryEntryAction,
    /// The node's registry entry after the change.
    pub entry: Value,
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

/// Returns the registry with an unsigned tombstone for the node, or `None` if it already has one. Agents ignore it, so
/// this only serves to test updates.
#[must_use]
pub fn add_tombstone(
    registry: &Registry,
    forest: &ForestId,
    node: &NodeId,
    now: Timestamp,
) -> Option<Registry> {
    if registry.tombstone(forest, node).is_some() {
        return None;
    }
    let mut next = registry.clone();
    ensure_object(next.forest_mut(forest), "removed").insert(node.as_str().to_owned(), rfc3339(now).into());
    next.touch(now);
    Some(next)
}
