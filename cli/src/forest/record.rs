//! The forest record: the desired state of a forest in the registry, which has the same form for all providers. The
//! changes to it are pure functions in `change`.
//!
//! ```text
//!   (none) ──plant──► provisioning ──mark_ready──► active ──grow──► active, some pending ──mark_ready──► active
//!                          └─────────────────────────┴──mark_removing──► removing ──clear_entries, remove──► (none)
//! ```
//!
//! Members are recorded before their machines are created, and stay pending until they have been seen healthy once. A
//! pending member records which command is creating it. Two operators who grow a forest at the same time therefore each
//! add their own nodes, and the next command resumes any nodes that were abandoned.

mod change;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Owner, Registry};
use forest_core::time::rfc3339;
use jiff::{SignedDuration, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::gifts::Gifts;
use super::network::Network;
use super::shelf::{Shelved, is_name};
use crate::args::{Monitoring, node_name};
use crate::config::EngineKind;
use crate::failure::Failure;

pub use change::{
    Change, Request, adopt, bury, clear, drop_entries, endow, equip, grow, plant, renew, settle, shrink,
};

/// Age after which a pending node counts as abandoned. No command works on a node for longer.
const LONGEST: SignedDuration = SignedDuration::from_hours(2);

/// The provider-specific record of the binaries that a forest's nodes run.
pub trait Programs: Clone + PartialEq + Serialize + DeserializeOwned {
    /// Chooses between the recorded binaries and the requested ones when a plant is resumed.
    fn or(self, wished: &Self) -> Self {
        wished.clone()
    }

    /// Discards unsafe file names, because every node can write the record.
    fn sound(self) -> Self {
        self
    }

    /// Returns the binaries that are stored on the share.
    fn files(&self) -> Vec<Shelved> {
        Vec::new()
    }

    /// Returns the kind of engine, if it is known.
    fn engine(&self) -> Option<EngineKind>;
}

/// The desired state of a forest: the part of its record that morpheus owns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan<P> {
    #[serde(skip_serializing)]
    pub id: ForestId,
    #[serde(default)]
    pub provider: String,
    pub status: Status,
    /// A unique ID of this forest instance, because another registry may have a forest with the same name.
    #[serde(default, rename = "provisioning", skip_serializing_if = "String::is_empty")]
    pub planting: String,
    /// The number of the next node. It never decreases.
    pub next_node: u64,
    /// The loopback network of a local forest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    pub members: Vec<NodeId>,
    /// Members that have not been seen healthy yet.
    #[serde(default)]
    pub pending: Vec<Pending>,
    pub programs: P,
    /// The node that is currently being upgraded. It is `None` when no upgrade is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrading: Option<NodeId>,
    /// Previous binaries that some nodes may still run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older: Vec<Shelved>,
    /// The access policy for the engines' monitoring port.
    #[serde(default, skip_serializing_if = "is_default_monitoring")]
    pub monitoring: Monitoring,
    /// The launch options of the engines.
    #[serde(default, skip_serializing_if = "LaunchOptions::is_empty")]
    pub gifts: Gifts,
    /// The time at which nodes were last added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_at: Option<Timestamp>,
}

/// Returns whether `monitoring` is the default, which the record omits.
fn is_open(monitoring: &Monitoring) -> bool {
    *monitoring == Monitoring::Open
}

/// The lifecycle status of a forest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The forest has not been seen healthy yet.
    Planting,
    /// The forest is planted.
    Active,
    /// The forest is being torn down.
    Removing,
}

/// A node that is being created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Pending {
    /// A local node. It needs no owner, because only one command at a time works on a local forest.
    Here(NodeId),
    /// A remote node, which any operator's machine may be creating.
    By {
        id: NodeId,
        /// The time at which the work began, in RFC 3339.
        since: String,
        /// The process that is creating the node.
        by: Owner,
    },
}

impl Pending {
    pub fn id(&self) -> &NodeId {
        match self {
            Self::Here(id) | Self::By { id, .. } => id,
        }
    }

    /// Returns whether the node's creation has been abandoned, as far as `writer` can determine.
    fn is_left(&self, worker: &Worker) -> bool {
        let Self::By { since, by, .. } = self else { return true };
        let since: Option<Timestamp> = since.parse().ok();
        let old = since.is_none_or(|since| worker.now.duration_since(since) > LONGEST);
        old || by.is_gone(&worker.owner)
    }
}

/// The process that changes a record, and the time of the change.
#[derive(Debug, Clone)]
pub struct Worker {
    pub owner: Owner,
    pub now: Timestamp,
}

impl Worker {
    /// Returns this process with the current time.
    pub fn current() -> Self {
        Self { owner: Owner::current("morpheus"), now: Timestamp::now() }
    }
}

impl<P: Programs> Plan<P> {
    /// Returns the forest's record, if it exists and has this provider's format. Nodes with a tombstone are removed
    /// from the members, because a node can leave through its own agent without updating the record.
    pub fn find(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut plan = Self::recorded(registry, forest)?;
        // During a teardown every member has a tombstone, but the members are still needed for the report.
        if plan.status != Status::Removing {
            let is_in = |node: &NodeId| registry.tombstone(forest, node).is_none();
            plan.members.retain(is_in);
            plan.pending.retain(|pending| is_in(pending.id()));
        }
        Some(plan)
    }

    /// Returns the record of a forest that is not being torn down.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the forest does not exist or is partly torn down.
    pub fn live(registry: &Registry, forest: &ForestId) -> Result<Self, Failure> {
        match Self::find(registry, forest) {
            Some(plan) if plan.status != Status::Removing => Ok(plan),
            Some(plan) => Err(taken(forest, Some(&plan))),
            None => Err(Failure::new(Reason::ForestUnknown, format!("forest {forest} no longer exists"))),
        }
    }

    /// Returns the records of all forests that have this provider's format.
    pub fn all(registry: &Registry) -> impl Iterator<Item = Self> {
        let forests = registry.forest_names().into_iter().filter_map(|name| name.parse::<ForestId>().ok());
        forests.filter_map(|forest| Self::find(registry, &forest))
    }

    /// Like [`Self::find`], but keeps the members that have left.
    fn recorded(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut record = registry.forest(forest)?.clone();
        record.insert("id".to_owned(), forest.as_str().into());
        // Local members are stored as objects with an address. Only the ID is needed, because the address follows from
        // it.
        for member in record.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(id) = member.get("id").cloned() {
                *member = id;
            }
        }
        let mut plan = Self::deserialize(Value::Object(record)).ok()?;
        // Every node can write the record, so reject names that are unsafe in a path or a command.
        if plan.network.is_none() && !is_name(&plan.planting) {
            return None;
        }
        plan.older.retain(Shelved::is_sound);
        plan.gifts.files.retain(|gift| gift.shelved.is_sound());
        plan.programs = plan.programs.sound();
        Some(plan)
    }

    /// Returns the forest's artifacts on the share, without duplicates.
    pub fn files(&self) -> Vec<Shelved> {
        if self.network.is_some() {
            return Vec::new();
        }
        let mut files: Vec<Shelved> = self.older.clone();
        files.extend(self.programs.files());
        files.extend(self.gifts.files.iter().map(|gift| gift.shelved.clone()));
        files.sort_by(|one, other| one.file.cmp(&other.file));
        files.dedup();
        files
    }

    /// Returns the loopback address of a node in a local forest.
    pub fn address(&self, node: &NodeId) -> Option<Ipv4Addr> {
        self.network?.address(number(node.as_str())?)
    }

    /// Returns whether a command is still creating this node.
    pub fn in_work(&self, node: &NodeId, worker: &Worker) -> bool {
        self.pending.iter().any(|pending| pending.id() == node && !pending.is_left(worker))
    }

    /// Returns the pending entry that assigns this node to `writer`.
    fn takes(&self, id: NodeId, worker: &Worker) -> Pending {
        match self.network {
            Some(_) => Pending::Here(id),
            None => Pending::By { id, since: rfc3339(worker.now), by: worker.owner.clone() },
        }
    }

    /// Adds `count` pending members that are assigned to `writer`, and returns their IDs.
    fn add(&mut self, count: usize, worker: &Worker) -> Result<Vec<NodeId>, Failure> {
        let mut added = Vec::new();
        for _ in 0..count {
            let id = node_name(&self.id, self.next_node);
            let id =
                id.filter(|id| self.network.is_none() || self.address(id).is_some()).ok_or_else(|| {
                    let room = self.network.map_or_else(
                        || "node names (they would be too long)".to_owned(),
                        |network| format!("addresses in its network {network}"),
                    );
                    let message =
                        format!("forest {} has run out of {room}; plant a new forest", self.id);
                    Failure::new(Reason::NotSupported, message)
                })?;
            self.next_node += 1;
            self.members.push(id.clone());
            self.pending.push(self.takes(id.clone(), worker));
            added.push(id);
        }
        Ok(added)
    }

    fn write(&self, record: &mut Map<String, Value>) {
        let Ok(Value::Object(mut own)) = serde_json::to_value(self) else { return };
        if self.network.is_some() {
            let member = |id: &NodeId| json!({"id": id, "ip": self.address(id)});
            own.insert("members".to_owned(), self.members.iter().map(member).collect());
        }
        // These keys are omitted when empty, so their old values must be removed.
        for key in ["upgrading", "previous"].into_iter().filter(|key| !own.contains_key(*key)) {
            record.shift_remove(key);
        }
        record.extend(own);
    }
}

/// Returns the nodes that have left a forest. Their machines may still exist.
pub fn left(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
    let removed = registry.forest(forest).and_then(|record| record.get("removed")?.as_object());
    let ids = removed.into_iter().flatten().filter_map(|(id, _)| id.parse().ok());
    ids.filter(|id| registry.tombstone(forest, id).is_some()).collect()
}

/// Returns the number at the end of a node's name. Numbers are never reused.
pub fn number(node: &str) -> Option<u64> {
    node.rsplit('-').next()?.parse().ok()
}

/// Returns the size name for a number of nodes.
pub fn size(count: u8) -> &'static str {
    match count {
        1 => "small",
        3 => "medium",
        5 => "large",
        _ => "custom",
    }
}

fn taken<P>(forest: &ForestId, found: Option<&Plan<P>>) -> Failure {
    let how = match found {
        Some(plan) if plan.status == Status::Planting => format!(
            "has an unfinished plant with {} nodes; run the same plant command again to finish it, or tear \
             the forest down",
            plan.members.len()
        ),
        Some(plan) if plan.status == Status::Removing => {
            format!("is partly torn down; run `morpheus teardown {forest}` to finish")
        }
        _ => format!("already exists; see `morpheus status {forest}`, or choose another --name"),
    };
    Failure::new(Reason::NameTaken, format!("forest {forest} {how}"))
}
