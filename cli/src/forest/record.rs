//! The forest record: the desired state of a forest in the registry, which has the same form for all providers. The
//! changes to it are pure functions in `change`.
//!
//! ```text
//!   (none) ──plant──► provisioning ──mark_ready──► active ──grow──► active, some pending ──mark_ready──► active
//!                          └─────────────────────────┴──mark_removing──► removing ──clear_entries, remove──► (none)
//! ```
//!
//! Members are recorded before their machines are created, and stay pending until they have been seen healthy once. Only
//! the holder of the operation lock creates nodes, so it resumes any that an earlier command left pending.

mod change;
mod rebuild;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;
use std::path::Path;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::artifacts::{ShareArtifactRef, is_safe_file_name};
use super::launch_options::StoredEngineLaunchOptions;
use super::loopback::LoopbackNetwork;
use crate::args::nth_node_id;
use crate::config::EngineKind;
use crate::error::CliError;

pub use change::{
    ForestRecordChange, NewForestSettings, clear_entries, grow, mark_for_recreation, mark_ready,
    mark_removing, plant, remove_member, replace, set_binaries, set_binaries_for_new_nodes,
    set_launch_options, tombstone_and_remove_entries,
};

/// The provider-specific record of the binaries that a forest's nodes run.
pub trait ForestBinariesSpec: Clone + PartialEq + Serialize + DeserializeOwned {
    /// Whether the registry has a record of such a forest. If not, its members are the nodes that have registered.
    const HAS_STORED_RECORD: bool = true;

    /// Chooses between the recorded binaries and the requested ones when a plant is resumed.
    fn merge_on_resume(self, requested: &Self) -> Self {
        requested.clone()
    }

    /// Discards unsafe file names, because every node can write the forest record in the registry.
    fn sanitize(self) -> Self {
        self
    }

    /// Returns the binaries that are stored on the share.
    fn artifacts(&self) -> Vec<ShareArtifactRef> {
        Vec::new()
    }

    /// Returns the kind of engine, if it is known.
    fn engine_kind(&self) -> Option<EngineKind>;

    /// Returns the CPU architecture of the binaries, such as `x86_64`, if it is known.
    fn architecture(&self) -> Option<&str>;

    /// Returns whether the file at `path` has the contents of the engine's binary.
    ///
    /// # Errors
    /// Fails with `local_state` if the file cannot be read.
    fn is_same_engine(&self, path: &Path) -> Result<bool, CliError>;
}

/// The desired state of a forest: the part of its registry record that morpheus owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForestRegistryRecord<P> {
    #[serde(skip_serializing)]
    pub id: ForestId,
    #[serde(default)]
    pub provider: String,
    pub status: ForestLifecycleStatus,
    /// A unique ID of this forest instance, because another registry may have a forest with the same name.
    #[serde(default, rename = "provisioning", skip_serializing_if = "String::is_empty")]
    pub provisioning_id: String,
    /// The number in the name of the next node to be created. It never decreases.
    pub next_node: u64,
    /// The loopback network of a local forest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<LoopbackNetwork>,
    pub members: Vec<NodeId>,
    /// Nodes of the forest that have not been seen healthy yet.
    #[serde(default)]
    pub pending: Vec<NodeId>,
    pub binaries: P,
    /// The node that is currently being upgraded. It is `None` when no upgrade is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrading: Option<NodeId>,
    /// Binaries from before an upgrade that some nodes may still run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub previous: Vec<ShareArtifactRef>,
    /// The environment variables and files of the engines.
    #[serde(default, skip_serializing_if = "StoredEngineLaunchOptions::is_empty")]
    pub launch_options: StoredEngineLaunchOptions,
    /// The time at which nodes were last added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_at: Option<Timestamp>,
}

/// The lifecycle status of a forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ForestLifecycleStatus {
    /// The forest has not been seen healthy yet.
    Provisioning,
    /// The forest is fully planted, and has been seen healthy.
    Active,
    /// The forest is being torn down.
    Removing,
}

impl<P: ForestBinariesSpec> ForestRegistryRecord<P> {
    /// Returns the forest's record in the registry, if it exists and has this provider's format. Nodes with a tombstone
    /// are removed from the members, because a node can leave through its own agent without updating the record.
    pub fn find(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut record = if P::HAS_STORED_RECORD {
            Self::parse_stored(registry, forest)?
        } else {
            let registered = registry.entries(forest).into_iter().filter_map(|entry| entry.id.parse().ok());
            let identity = json!({"provisioning": "none", "binaries": null});
            Self::from_machines(forest, identity, registered.collect())?
        };
        // During a teardown every member has a tombstone, but the members are still needed for the report.
        if record.status != ForestLifecycleStatus::Removing {
            let is_member = |node: &NodeId| registry.tombstone(forest, node).is_none();
            record.members.retain(is_member);
            record.pending.retain(is_member);
        }
        Some(record)
    }

    /// Returns the record of a forest that is not being torn down.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the forest does not exist or is partly torn down.
    pub fn require_live(registry: &Registry, forest: &ForestId) -> Result<Self, CliError> {
        match Self::find(registry, forest) {
            Some(record) if record.status != ForestLifecycleStatus::Removing => Ok(record),
            Some(record) => Err(name_taken_error(forest, Some(&record))),
            None => Err(CliError::new(Reason::ForestUnknown, format!("forest {forest} no longer exists"))),
        }
    }

    /// Returns the registry records of all forests that have this provider's format.
    pub fn all(registry: &Registry) -> impl Iterator<Item = Self> {
        let forests = registry.forest_names().into_iter().filter_map(|name| name.parse::<ForestId>().ok());
        forests.filter_map(|forest| Self::find(registry, &forest))
    }

    /// Like [`Self::find`], but keeps the nodes that have left the forest in the parsed forest record.
    fn parse_stored(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut stored = registry.forest(forest)?.clone();
        stored.insert("id".to_owned(), forest.as_str().into());
        // Local members are stored as objects with an address. Only the ID is needed, because the address follows from
        // it.
        for member in stored.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(id) = member.get("id").cloned() {
                *member = id;
            }
        }
        let mut record = Self::deserialize(Value::Object(stored)).ok()?;
        // Every node can write the record, so reject names that are unsafe in a path or a command.
        if record.network.is_none() && !is_safe_file_name(&record.provisioning_id) {
            return None;
        }
        record.previous.retain(ShareArtifactRef::is_valid);
        record.launch_options.files.retain(|engine_file| engine_file.artifact.is_valid());
        record.binaries = record.binaries.sanitize();
        Some(record)
    }

    /// Returns the forest's binaries and engine files on the share, without duplicates.
    pub fn artifacts(&self) -> Vec<ShareArtifactRef> {
        if self.network.is_some() {
            return Vec::new();
        }
        let mut files: Vec<ShareArtifactRef> = self.previous.clone();
        files.extend(self.binaries.artifacts());
        files.extend(self.launch_options.files.iter().map(|engine_file| engine_file.artifact.clone()));
        files.sort_by(|one, other| one.file.cmp(&other.file));
        files.dedup();
        files
    }

    /// Returns the loopback address of a node in a local forest.
    pub fn address(&self, node: &NodeId) -> Option<Ipv4Addr> {
        self.network?.address(node_number(node.as_str())?)
    }

    /// Returns whether this node has not been seen healthy yet.
    pub fn is_pending(&self, node: &NodeId) -> bool {
        self.pending.contains(node)
    }

    /// Adds `count` pending nodes to the forest record, and returns their IDs.
    fn add_members(&mut self, count: usize) -> Result<Vec<NodeId>, CliError> {
        let mut added = Vec::new();
        for _ in 0..count {
            let id = nth_node_id(&self.id, self.next_node);
            let id =
                id.filter(|id| self.network.is_none() || self.address(id).is_some()).ok_or_else(|| {
                    let resource = self.network.map_or_else(
                        || "node names (they would be too long)".to_owned(),
                        |network| format!("addresses in its network {network}"),
                    );
                    let message = format!("forest {} has run out of {resource}; plant a new forest", self.id);
                    CliError::new(Reason::NotSupported, message)
                })?;
            self.next_node += 1;
            self.members.push(id.clone());
            self.pending.push(id.clone());
            added.push(id);
        }
        Ok(added)
    }

    fn write_into(&self, stored: &mut Map<String, Value>) {
        let Ok(Value::Object(mut fields)) = serde_json::to_value(self) else { return };
        if self.network.is_some() {
            let member = |id: &NodeId| json!({"id": id, "ip": self.address(id)});
            fields.insert("members".to_owned(), self.members.iter().map(member).collect());
        }
        // These keys are omitted when empty, so their old values must be removed.
        for key in ["upgrading", "previous"].into_iter().filter(|key| !fields.contains_key(*key)) {
            stored.shift_remove(key);
        }
        stored.extend(fields);
    }
}

/// Returns the nodes that have left a forest. Their machines may still exist.
pub fn removed_nodes(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
    let removed = registry.forest(forest).and_then(|stored| stored.get("removed")?.as_object());
    let ids = removed.into_iter().flatten().filter_map(|(id, _)| id.parse().ok());
    ids.filter(|id| registry.tombstone(forest, id).is_some()).collect()
}

/// Returns the number at the end of a node's name. Numbers are never reused.
pub fn node_number(node: &str) -> Option<u64> {
    node.rsplit('-').next()?.parse().ok()
}

/// Returns the forest size name, such as `small`, for a number of nodes.
pub fn size_name(count: u8) -> &'static str {
    match count {
        1 => "small",
        3 => "medium",
        5 => "large",
        _ => "custom",
    }
}

fn name_taken_error<P>(forest: &ForestId, existing: Option<&ForestRegistryRecord<P>>) -> CliError {
    let detail = match existing {
        Some(record) if record.status == ForestLifecycleStatus::Provisioning => format!(
            "has an unfinished plant with {} nodes; run the same plant command again to finish it, or tear \
             the forest down",
            record.members.len()
        ),
        Some(record) if record.status == ForestLifecycleStatus::Removing => {
            format!("is partly torn down; run `morpheus teardown {forest}` to finish")
        }
        _ => format!("already exists; see `morpheus status {forest}`, or choose another --name"),
    };
    CliError::new(Reason::NameTaken, format!("forest {forest} {detail}"))
}
