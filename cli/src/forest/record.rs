//! What is wanted of a forest, as its record in the registry says: the same for all, whoever has their machines. The
//! changes to it are pure (`change`).
//!
//! ```text
//!   (none) ──plant──► planting ──settle──► active ──grow──► active, some pending ──settle──► active
//!                         └──────────────────┴── bury ──► removing ──clear, remove──► (none)
//! ```
//!
//! Members are added before their machines are made, and are pending until they were seen healthy once. A pending one
//! bears who is at work on it: of two laptops that grow a forest at the same moment each adds its own, and what one
//! has left behind is taken up by the next.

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

/// No command works on a node for longer; whoever says so is gone.
const LONGEST: SignedDuration = SignedDuration::from_hours(2);

/// The programs of a forest's nodes, in the words of whoever has their machines.
pub trait Programs: Clone + PartialEq + Serialize + DeserializeOwned {
    /// What is recorded of a planting that goes on, with `wished` ones at hand.
    fn or(self, wished: &Self) -> Self {
        wished.clone()
    }

    /// Every node can write the record: without names that lead elsewhere.
    fn sound(self) -> Self {
        self
    }

    /// Those on the share.
    fn files(&self) -> Vec<Shelved> {
        Vec::new()
    }

    /// What bears the NATS server, as far as that is known.
    fn engine(&self) -> Option<EngineKind>;
}

/// What is wanted of a forest: the part of its record that is ours.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan<P> {
    #[serde(skip_serializing)]
    pub id: ForestId,
    #[serde(default)]
    pub provider: String,
    pub status: Status,
    /// Which planting, where another registry may have a forest of the same name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub planting: String,
    /// The number of the next node; never lowered.
    pub next_node: u64,
    /// Its addresses, where it is on this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<Network>,
    pub members: Vec<NodeId>,
    /// Those that were not yet seen healthy.
    #[serde(default)]
    pub pending: Vec<Pending>,
    pub programs: P,
    /// The node that is being given these programs; `None`: all have them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrading: Option<NodeId>,
    /// Programs that some of its nodes may run still, while others are given newer ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older: Vec<Shelved>,
    /// Who may ask its engines how they are.
    #[serde(default, skip_serializing_if = "is_open")]
    pub monitoring: Monitoring,
    /// What its engines are given.
    #[serde(default, skip_serializing_if = "Gifts::is_none")]
    pub gifts: Gifts,
    /// When nodes were added last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_at: Option<Timestamp>,
}

/// Returns whether `monitoring` is the default, which the record omits.
fn is_open(monitoring: &Monitoring) -> bool {
    *monitoring == Monitoring::Open
}

/// How far a forest is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// Not yet seen healthy.
    Planting,
    /// Planted.
    Active,
    /// Being torn down.
    Removing,
}

/// A node that is being made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Pending {
    /// On this machine, where one command at a time works on a forest.
    Here(NodeId),
    /// From any laptop.
    By {
        id: NodeId,
        /// Since when, RFC 3339.
        since: String,
        /// Who is at work on it.
        by: Owner,
    },
}

impl Pending {
    pub fn id(&self) -> &NodeId {
        match self {
            Self::Here(id) | Self::By { id, .. } => id,
        }
    }

    /// Is nobody at work on it any more, as far as `worker` can tell?
    fn is_left(&self, worker: &Worker) -> bool {
        let Self::By { since, by, .. } = self else { return true };
        let since: Option<Timestamp> = since.parse().ok();
        let old = since.is_none_or(|since| worker.now.duration_since(since) > LONGEST);
        old || by.is_gone(&worker.owner)
    }
}

/// Who changes the record, and when.
#[derive(Debug, Clone)]
pub struct Worker {
    pub owner: Owner,
    pub now: Timestamp,
}

impl Worker {
    /// This process, now.
    pub fn current() -> Self {
        Self { owner: Owner::current("morpheus"), now: Timestamp::now() }
    }
}

impl<P: Programs> Plan<P> {
    /// The plan of the forest, if such programs are recorded for it. Who has left, perhaps by a command on the node
    /// itself, is no member, whatever the record says still.
    pub fn find(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut plan = Self::recorded(registry, forest)?;
        // Of a forest that is torn down nobody is in any more, and its members are those to be told of.
        if plan.status != Status::Removing {
            let is_in = |node: &NodeId| registry.tombstone(forest, node).is_none();
            plan.members.retain(is_in);
            plan.pending.retain(|pending| is_in(pending.id()));
        }
        Some(plan)
    }

    /// The same of a forest that is not being torn down.
    ///
    /// # Errors
    /// [`Failure`] where the forest is gone or half torn down.
    pub fn live(registry: &Registry, forest: &ForestId) -> Result<Self, Failure> {
        match Self::find(registry, forest) {
            Some(plan) if plan.status != Status::Removing => Ok(plan),
            Some(plan) => Err(taken(forest, Some(&plan))),
            None => Err(Failure::new(Reason::ForestUnknown, format!("forest {forest} is gone"))),
        }
    }

    /// The plans of all forests that run such programs.
    pub fn all(registry: &Registry) -> impl Iterator<Item = Self> {
        let forests = registry.forest_names().into_iter().filter_map(|name| name.parse::<ForestId>().ok());
        forests.filter_map(|forest| Self::find(registry, &forest))
    }

    /// The same as [`Self::find`], with members who have left.
    fn recorded(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut record = registry.forest(forest)?.clone();
        record.insert("id".to_owned(), forest.as_str().into());
        // On this machine members stand there with their addresses, which follow from their numbers.
        for member in record.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(id) = member.get("id").cloned() {
                *member = id;
            }
        }
        let mut plan = Self::deserialize(Value::Object(record)).ok()?;
        // Every node can write this: names that lead elsewhere are none.
        if plan.network.is_none() && !is_name(&plan.planting) {
            return None;
        }
        plan.older.retain(Shelved::is_sound);
        plan.gifts.files.retain(|gift| gift.shelved.is_sound());
        plan.programs = plan.programs.sound();
        Some(plan)
    }

    /// Its programs on the share, each once.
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

    /// The address of a node, where the forest is on this machine.
    pub fn address(&self, node: &NodeId) -> Option<Ipv4Addr> {
        self.network?.address(number(node.as_str())?)
    }

    /// Is somebody at work on this node?
    pub fn in_work(&self, node: &NodeId, worker: &Worker) -> bool {
        self.pending.iter().any(|pending| pending.id() == node && !pending.is_left(worker))
    }

    /// `worker` is at work on this node from now on.
    fn takes(&self, id: NodeId, worker: &Worker) -> Pending {
        match self.network {
            Some(_) => Pending::Here(id),
            None => Pending::By { id, since: rfc3339(worker.now), by: worker.owner.clone() },
        }
    }

    /// Adds `count` members that `worker` makes; their ids.
    fn add(&mut self, count: usize, worker: &Worker) -> Result<Vec<NodeId>, Failure> {
        let mut added = Vec::new();
        for _ in 0..count {
            let id = node_name(&self.id, self.next_node);
            let id =
                id.filter(|id| self.network.is_none() || self.address(id).is_some()).ok_or_else(|| {
                    let room = self.network.map_or_else(
                        || "its name leaves room for".to_owned(),
                        |network| format!("its network {network} has addresses"),
                    );
                    let message =
                        format!("forest {} has had as many nodes as {room}: plant another", self.id);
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
        // Written only where there are some.
        for key in ["upgrading", "older"].into_iter().filter(|key| !own.contains_key(*key)) {
            record.shift_remove(key);
        }
        record.extend(own);
    }
}

/// Those who have left a forest, and may have a machine still.
pub fn left(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
    let removed = registry.forest(forest).and_then(|record| record.get("removed")?.as_object());
    let ids = removed.into_iter().flatten().filter_map(|(id, _)| id.parse().ok());
    ids.filter(|id| registry.tombstone(forest, id).is_some()).collect()
}

/// The number at the end of a node's name, which is given once.
pub fn number(node: &str) -> Option<u64> {
    node.rsplit('-').next()?.parse().ok()
}

/// The word for a number of nodes.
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
            "is being planted with {} nodes: run that again to finish it, or tear it down",
            plan.members.len()
        ),
        Some(plan) if plan.status == Status::Removing => {
            format!("is half torn down: finish that with `morpheus teardown {forest}`")
        }
        _ => format!("is there already: see `morpheus status {forest}`; for another one say another --name"),
    };
    Failure::new(Reason::NameTaken, format!("forest {forest} {how}"))
}
