//! The in-memory model of registry.json.
//!
//! The registry is held as JSON, so unknown keys, key order and the digits of numbers are preserved. Typed views are
//! derived on demand. The module is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU16;

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::document::Corrupt;
use crate::address::Address;
use crate::id::{ForestId, MAX_LEN, NodeId};
use crate::node_info::kind;
use crate::time::rfc3339;
use crate::version::Version;

/// Default port for NATS routes.
pub(crate) const CLUSTER_PORT: u16 = 6222;
/// Default port for NATS monitoring.
pub const MONITOR_PORT: u16 = 8222;
/// Default port of the agent's HTTP server.
pub const HEALTH_PORT: u16 = 8223;

/// Key of the nats-server version, in an entry's metadata and in a forest record.
pub(super) const ENGINE_VERSION: &str = "engine_version";
/// Metadata key that indicates that the agent's port also serves TLS.
pub(super) const HTTPS: &str = "https";
/// Metadata key for the engine version that the operator accepted for a downgrade.
pub(super) const ENGINE_ACCEPTED: &str = "engine_accepted";
/// Metadata key in which a clone of the node records its address.
pub(super) const COPY_AT: &str = "clone_address";

/// A registry whose structure has been validated.
#[derive(Debug, Clone, PartialEq)]
pub struct Registry(Map<String, Value>);

/// One node's entry in its forest's list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    /// The node's id.
    pub id: String,
    /// The node's address as written. It is not validated and may be empty.
    pub ip: String,
    /// The forest id in the entry. Defaults to the forest whose list contains the entry.
    pub forest_id: String,
    /// `active`, or a value written by another program.
    pub status: Option<String>,
    /// Creation time, RFC 3339.
    pub created_at: Option<String>,
    /// Ports, the instance id and any keys written by other programs.
    pub metadata: BTreeMap<String, String>,
}

impl Entry {
    /// Returns the node's address, or `None` if `ip` is invalid.
    #[must_use]
    pub fn address(&self) -> Option<Address> {
        self.ip.parse().ok()
    }

    /// Returns the node's NATS monitoring port.
    #[must_use]
    pub fn monitor_port(&self) -> u16 {
        self.port("monitor_port", MONITOR_PORT)
    }

    /// Returns the port of the agent's HTTP server.
    #[must_use]
    pub fn health_port(&self) -> u16 {
        self.port("health_port", HEALTH_PORT)
    }

    /// Returns whether the agent's port also serves TLS, with the node's certificate.
    #[must_use]
    pub fn serves_https(&self) -> bool {
        self.metadata.get(HTTPS).is_some_and(|told| told == "true")
    }

    /// Returns the minimum nats-server version for the node's engine: the downgrade that the operator accepted, or else
    /// the newest version that wrote its store.
    #[must_use]
    pub fn engine(&self) -> Option<Version> {
        let told = |key| self.metadata.get(key).and_then(|version| version.parse().ok());
        told(ENGINE_ACCEPTED).or_else(|| told(ENGINE_VERSION))
    }

    /// Returns the id of the installation that wrote the entry, a digest of machine-id and state_dir. Legacy tools
    /// wrote none.
    #[must_use]
    pub fn instance(&self) -> Option<&str> {
        self.metadata.get("instance").map(String::as_str)
    }

    /// Returns the health endpoint of a clone of this node, which is another machine with the same identity. The
    /// clone's agent records it.
    #[must_use]
    pub fn copy_at(&self) -> Option<SocketAddr> {
        self.metadata.get(COPY_AT)?.parse().ok()
    }

    fn port(&self, key: &str, default: u16) -> u16 {
        let port = self.metadata.get(key).and_then(|text| text.parse::<NonZeroU16>().ok());
        port.map_or(default, NonZeroU16::get)
    }

    fn of(forest: &str, value: &Value) -> Self {
        let text = |key: &str| value.get(key).and_then(Value::as_str).map(str::to_owned);
        let metadata = value.get("metadata").and_then(Value::as_object);
        Self {
            id: text("id").unwrap_or_default(),
            ip: text("ip").unwrap_or_default(),
            forest_id: text("forest_id").unwrap_or_else(|| forest.to_owned()),
            status: text("status"),
            created_at: text("created_at"),
            metadata: metadata
                .into_iter()
                .flatten()
                .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
                .collect(),
        }
    }
}

impl Registry {
    /// Wraps a root object that has already been validated.
    pub(super) fn of(root: Map<String, Value>) -> Self {
        Self(root)
    }

    /// Returns the entries of a forest in file order. Empty for an unknown forest.
    #[must_use]
    pub fn entries(&self, forest: &ForestId) -> Vec<Entry> {
        let list = self.0.get("nodes").and_then(|nodes| nodes.get(forest.as_str()));
        let list = list.and_then(Value::as_array);
        list.into_iter().flatten().map(|value| Entry::of(forest.as_str(), value)).collect()
    }

    /// Returns the ids of all nodes of all forests, including those with a tombstone.
    #[must_use]
    pub fn every_node(&self) -> BTreeSet<String> {
        let object = |key| self.0.get(key).and_then(Value::as_object).into_iter().flatten();
        let lists = object("nodes").filter_map(|(_, list)| list.as_array()).flatten();
        let there = lists.filter_map(|entry| Some(entry.get("id")?.as_str()?.to_owned()));
        let removed = object("forests").filter_map(|(_, forest)| forest.get("removed")?.as_object());
        there.chain(removed.flat_map(|removed| removed.keys().cloned())).collect()
    }

    /// Returns the forest record that the CLI created, or `None` if the forest is unknown.
    #[must_use]
    pub fn forest(&self, forest: &ForestId) -> Option<&Map<String, Value>> {
        self.0.get("forests")?.get(forest.as_str())?.as_object()
    }

    /// Returns the highest engine version of the forest's nodes, as recorded by their agents.
    #[must_use]
    pub fn engine(&self, forest: &ForestId) -> Option<Version> {
        self.forest(forest)?.get(ENGINE_VERSION)?.as_str()?.parse().ok()
    }

    /// Returns the time at which the node was deliberately removed, as written (RFC 3339), or `None` if it has no
    /// tombstone.
    #[must_use]
    pub fn tombstone(&self, forest: &ForestId, node: &NodeId) -> Option<String> {
        match self.forest(forest)?.get("removed")?.get(node.as_str())? {
            Value::Null => None,
            Value::String(since) => Some(since.clone()),
            other => Some(other.to_string()),
        }
    }

    /// Returns the forest's list of entries, creating it if necessary.
    pub(super) fn nodes_mut(&mut self, forest: &ForestId) -> &mut Vec<Value> {
        let list = object_in(&mut self.0, "nodes").entry(forest.as_str()).or_insert(Value::Null);
        if !list.is_array() {
            *list = Value::Array(Vec::new());
        }
        list.as_array_mut().expect("the value was just replaced with a list")
    }

    /// Returns the forest's record, creating it if necessary.
    pub(super) fn forest_mut(&mut self, forest: &ForestId) -> &mut Map<String, Value> {
        let forests = object_in(&mut self.0, "forests");
        let known = forests.contains_key(forest.as_str());
        let record = object_in(forests, forest.as_str());
        if !known {
            record.insert("id".to_owned(), forest.as_str().into());
        }
        record
    }

    /// Returns the root object.
    pub(super) fn root(&self) -> &Map<String, Value> {
        &self.0
    }

    /// Returns the root object for modification.
    pub(super) fn root_mut(&mut self) -> &mut Map<String, Value> {
        &mut self.0
    }

    /// Sets `updated_at`.
    pub(super) fn touch(&mut self, now: Timestamp) {
        self.0.insert("updated_at".to_owned(), rfc3339(now).into());
    }
}

/// Returns the object at `key`, replacing a missing or non-object value with an empty object.
pub(super) fn object_in<'a>(map: &'a mut Map<String, Value>, key: &str) -> &'a mut Map<String, Value> {
    let slot = map.entry(key).or_insert(Value::Null);
    if !slot.is_object() {
        *slot = Value::Object(Map::new());
    }
    slot.as_object_mut().expect("the value was just replaced with an object")
}

/// Formats an untrusted key for a message: truncated to the maximum id length, and escaped to stay on one line.
pub(super) fn shown(key: &str) -> String {
    key.chars().take(MAX_LEN).flat_map(char::escape_debug).collect()
}

pub(super) fn wrong(place: &str, due: &str, found: &Value) -> Corrupt {
    Corrupt(format!("{place} must be {due}, but is {}", kind(found)))
}

/// Validates the structure of the registry.
pub(super) fn check(root: &Map<String, Value>) -> Result<(), Corrupt> {
    for (id, record) in objects(root, "forests", "forests")? {
        let place = format!("forests.{}", shown(id));
        let record = record.as_object().ok_or_else(|| wrong(&place, "an object", record))?;
        drop(objects(record, "removed", &format!("{place}.removed"))?);
    }
    for (forest, list) in objects(root, "nodes", "nodes")? {
        let place = format!("nodes.{}", shown(forest));
        match list {
            Value::Null => {}
            Value::Array(entries) => {
                for (index, entry) in entries.iter().enumerate() {
                    check_entry(&format!("{place}[{index}]"), entry)?;
                }
            }
            other => return Err(wrong(&place, "a list", other)),
        }
    }
    Ok(())
}

fn check_entry(place: &str, entry: &Value) -> Result<(), Corrupt> {
    let entry = entry.as_object().ok_or_else(|| wrong(place, "an object", entry))?;
    match entry.get("id") {
        Some(Value::String(_)) => {}
        Some(other) => return Err(wrong(&format!("{place}.id"), "a string", other)),
        None => return Err(Corrupt(format!("{place} has no id"))),
    }
    for key in ["ip", "forest_id", "ipv6", "ipv4", "status", "created_at"] {
        check_text(&format!("{place}.{key}"), entry.get(key))?;
    }
    let metadata = format!("{place}.metadata");
    for (key, value) in objects(entry, "metadata", &metadata)? {
        check_text(&format!("{metadata}.{}", shown(key)), Some(value))?;
    }
    Ok(())
}

fn check_text(place: &str, value: Option<&Value>) -> Result<(), Corrupt> {
    match value {
        None | Some(Value::Null | Value::String(_)) => Ok(()),
        Some(other) => Err(wrong(place, "a string", other)),
    }
}

/// Iterates over the object at `key`. A missing or null value is an empty object.
fn objects<'a>(
    map: &'a Map<String, Value>,
    key: &str,
    place: &str,
) -> Result<impl Iterator<Item = (&'a String, &'a Value)>, Corrupt> {
    let pairs = match map.get(key) {
        None | Some(Value::Null) => None,
        Some(Value::Object(pairs)) => Some(pairs),
        Some(other) => return Err(wrong(place, "an object", other)),
    };
    Ok(pairs.into_iter().flatten())
}

#[cfg(test)]
mod tests;
