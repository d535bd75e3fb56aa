//! The in-memory model of registry.json.
//!
//! The registry is held as JSON, so unknown keys, key order and the digits of numbers are preserved. Typed views are
//! derived on demand. The module is pure.

pub(super) mod shared_file;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU16;

use forest_basics::address::NodeAddress;
use forest_basics::id::{ForestId, MAX_ID_LEN, NodeId};
use forest_basics::time::rfc3339;
use forest_basics::version::NatsVersion;
use forest_shared_file::content::{CorruptFileError, json_type_name};
use jiff::Timestamp;
use serde_json::{Map, Value};

/// Default port for NATS routes.
pub(crate) const CLUSTER_PORT: u16 = 6222;
/// Default port for NATS monitoring.
pub const MONITOR_PORT: u16 = 8222;
/// Default port of the agent's HTTP server.
pub const HEALTH_PORT: u16 = 8223;

/// Key of the nats-server version in a registry entry's metadata.
pub(super) const ENGINE_VERSION_KEY: &str = "engine_version";
/// Registry metadata key for the engine version that the operator accepted for a downgrade.
pub(super) const ENGINE_ACCEPTED_KEY: &str = "engine_accepted";
/// Registry metadata key in which a clone of the node records its address.
pub(super) const CLONE_ADDRESS_KEY: &str = "clone_address";

/// A registry whose structure has been validated.
#[derive(Debug, Clone, PartialEq)]
pub struct Registry(Map<String, Value>);

/// One node's registry entry in its forest's list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RegistryNodeEntry {
    /// The node's id.
    pub id: String,
    /// The node's address as written in the registry. It is not validated and may be empty.
    pub ip: String,
    /// The forest id in the registry entry. Defaults to the forest whose list contains the entry.
    pub forest_id: String,
    /// The status in the node's registry entry: `active`, or a value written by another program.
    pub status: Option<String>,
    /// Creation time of the registry entry, RFC 3339.
    pub created_at: Option<String>,
    /// The registry entry's metadata: ports, the instance id and any keys written by other programs.
    pub metadata: BTreeMap<String, String>,
}

impl RegistryNodeEntry {
    /// Returns the node's address, or `None` if `ip` is invalid.
    #[must_use]
    pub fn address(&self) -> Option<NodeAddress> {
        self.ip.parse().ok()
    }

    /// Returns the port on which the node's server accepts routes.
    #[must_use]
    pub fn cluster_port(&self) -> u16 {
        self.port("cluster_port", CLUSTER_PORT)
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

    /// Returns the minimum nats-server version for the node's engine: the downgrade that the operator accepted, or else
    /// the newest version that wrote its store.
    #[must_use]
    pub fn min_engine_version(&self) -> Option<NatsVersion> {
        let version_at = |key| self.metadata.get(key).and_then(|version| version.parse().ok());
        version_at(ENGINE_ACCEPTED_KEY).or_else(|| version_at(ENGINE_VERSION_KEY))
    }

    /// Returns the id of the installation that wrote the registry entry, a hash of machine-id and state_dir. Legacy
    /// tools wrote none.
    #[must_use]
    pub fn instance(&self) -> Option<&str> {
        self.metadata.get("instance").map(String::as_str)
    }

    /// Returns the health endpoint of a clone of this node, which is another machine with the same identity. The
    /// clone's agent records it.
    #[must_use]
    pub fn clone_address(&self) -> Option<SocketAddr> {
        self.metadata.get(CLONE_ADDRESS_KEY)?.parse().ok()
    }

    fn port(&self, key: &str, default: u16) -> u16 {
        let port = self.metadata.get(key).and_then(|text| text.parse::<NonZeroU16>().ok());
        port.map_or(default, NonZeroU16::get)
    }

    pub(super) fn from_json(forest: &str, value: &Value) -> Self {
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
    /// Returns the registry's node entries of a forest in file order. Empty for an unknown forest.
    #[must_use]
    pub fn entries(&self, forest: &ForestId) -> Vec<RegistryNodeEntry> {
        self.entry_values(forest).map(|value| RegistryNodeEntry::from_json(forest.as_str(), value)).collect()
    }

    /// Returns the first entry of `node`.
    #[must_use]
    pub fn entry(&self, forest: &ForestId, node: &NodeId) -> Option<RegistryNodeEntry> {
        Some(RegistryNodeEntry::from_json(forest.as_str(), self.entry_json(forest, node)?))
    }

    /// Returns the first entry of `node` as it is stored.
    #[must_use]
    pub fn entry_json(&self, forest: &ForestId, node: &NodeId) -> Option<&Value> {
        self.entry_values(forest).find(|entry| entry["id"] == node.as_str())
    }

    pub(super) fn entry_values(&self, forest: &ForestId) -> std::slice::Iter<'_, Value> {
        let list = self.0.get("nodes").and_then(|nodes| nodes.get(forest.as_str())?.as_array());
        list.map(|list| list.iter()).unwrap_or_default()
    }

    /// Returns the ids of all nodes of all forests, including those with a tombstone.
    #[must_use]
    pub fn all_node_ids(&self) -> BTreeSet<String> {
        let object = |key| self.0.get(key).and_then(Value::as_object).into_iter().flatten();
        let lists = object("nodes").filter_map(|(_, list)| list.as_array()).flatten();
        let listed = lists.filter_map(|entry| Some(entry.get("id")?.as_str()?.to_owned()));
        let removed = object("forests").filter_map(|(_, forest)| forest.get("removed")?.as_object());
        listed.chain(removed.flat_map(|removed| removed.keys().cloned())).collect()
    }

    /// Returns the registry's forest record that the CLI created, or `None` if the forest is unknown.
    #[must_use]
    pub fn forest(&self, forest: &ForestId) -> Option<&Map<String, Value>> {
        self.0.get("forests")?.get(forest.as_str())?.as_object()
    }

    /// Returns the highest engine version of the forest's nodes, as recorded by their agents.
    #[must_use]
    pub fn engine_version(&self, forest: &ForestId) -> Option<NatsVersion> {
        self.entries(forest).iter().filter_map(RegistryNodeEntry::min_engine_version).max()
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

    /// Returns the forest's list of node entries in the registry, creating it if necessary.
    pub(super) fn nodes_mut(&mut self, forest: &ForestId) -> &mut Vec<Value> {
        let list = ensure_object(&mut self.0, "nodes").entry(forest.as_str()).or_insert(Value::Null);
        if !list.is_array() {
            *list = Value::Array(Vec::new());
        }
        list.as_array_mut().expect("the value was just replaced with a list")
    }

    /// Returns the forest's record in the registry, creating it if necessary.
    pub(super) fn forest_mut(&mut self, forest: &ForestId) -> &mut Map<String, Value> {
        let forests = ensure_object(&mut self.0, "forests");
        let exists = forests.contains_key(forest.as_str());
        let record = ensure_object(forests, forest.as_str());
        if !exists {
            record.insert("id".to_owned(), forest.as_str().into());
        }
        record
    }

    /// Returns the registry's root JSON object.
    pub(super) fn root(&self) -> &Map<String, Value> {
        &self.0
    }

    /// Returns the registry's root JSON object for modification.
    pub(super) fn root_mut(&mut self) -> &mut Map<String, Value> {
        &mut self.0
    }

    /// Sets the registry's `updated_at` timestamp.
    pub(super) fn touch(&mut self, now: Timestamp) {
        self.0.insert("updated_at".to_owned(), rfc3339(now).into());
    }
}

/// Returns the object at `key`, replacing a missing or non-object value with an empty object.
pub(super) fn ensure_object<'a>(map: &'a mut Map<String, Value>, key: &str) -> &'a mut Map<String, Value> {
    let slot = map.entry(key).or_insert(Value::Null);
    if !slot.is_object() {
        *slot = Value::Object(Map::new());
    }
    slot.as_object_mut().expect("the value was just replaced with an object")
}

/// Formats an untrusted key for a message: truncated to the maximum id length, and escaped to stay on one line.
pub(super) fn display_key(key: &str) -> String {
    key.chars().take(MAX_ID_LEN).flat_map(char::escape_debug).collect()
}

pub(super) fn type_mismatch(key_path: &str, expected: &str, actual: &Value) -> CorruptFileError {
    CorruptFileError(format!("{key_path} must be {expected}, but is {}", json_type_name(actual)))
}

/// Validates the structure of the registry.
pub(super) fn validate(root: &Map<String, Value>) -> Result<(), CorruptFileError> {
    for (id, record) in object_entries(root, "forests", "forests")? {
        let key_path = format!("forests.{}", display_key(id));
        let record = record.as_object().ok_or_else(|| type_mismatch(&key_path, "an object", record))?;
        drop(object_entries(record, "removed", &format!("{key_path}.removed"))?);
    }
    for (forest, list) in object_entries(root, "nodes", "nodes")? {
        let key_path = format!("nodes.{}", display_key(forest));
        match list {
            Value::Null => {}
            Value::Array(entries) => {
                for (index, entry) in entries.iter().enumerate() {
                    validate_entry(&format!("{key_path}[{index}]"), entry)?;
                }
            }
            other => return Err(type_mismatch(&key_path, "a list", other)),
        }
    }
    Ok(())
}

fn validate_entry(key_path: &str, entry: &Value) -> Result<(), CorruptFileError> {
    let entry = entry.as_object().ok_or_else(|| type_mismatch(key_path, "an object", entry))?;
    match entry.get("id") {
        Some(Value::String(_)) => {}
        Some(other) => return Err(type_mismatch(&format!("{key_path}.id"), "a string", other)),
        None => return Err(CorruptFileError(format!("{key_path} has no id"))),
    }
    for key in ["ip", "forest_id", "ipv6", "ipv4", "status", "created_at"] {
        validate_string(&format!("{key_path}.{key}"), entry.get(key))?;
    }
    let metadata = format!("{key_path}.metadata");
    for (key, value) in object_entries(entry, "metadata", &metadata)? {
        validate_string(&format!("{metadata}.{}", display_key(key)), Some(value))?;
    }
    Ok(())
}

fn validate_string(key_path: &str, value: Option<&Value>) -> Result<(), CorruptFileError> {
    match value {
        None | Some(Value::Null | Value::String(_)) => Ok(()),
        Some(other) => Err(type_mismatch(key_path, "a string", other)),
    }
}

/// Iterates over the object at `key`. A missing or null value is an empty object.
fn object_entries<'a>(
    map: &'a Map<String, Value>,
    key: &str,
    key_path: &str,
) -> Result<impl Iterator<Item = (&'a String, &'a Value)>, CorruptFileError> {
    let pairs = match map.get(key) {
        None | Some(Value::Null) => None,
        Some(Value::Object(pairs)) => Some(pairs),
        Some(other) => return Err(type_mismatch(key_path, "an object", other)),
    };
    Ok(pairs.into_iter().flatten())
}

#[cfg(test)]
mod tests;
