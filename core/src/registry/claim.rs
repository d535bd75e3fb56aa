//! Registration: the pure function that brings a node's own registry entry up to date.
//!
//! An agent owns only its own entry. It replaces another entry only if that entry certainly does not belong to a live
//! node of another instance. If deciding this requires network access, the function returns [`ClaimError::NeedsProbe`],
//! so that the caller can probe without holding the lease.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::change::{Action, Change, finish};
use super::model::{
    CLUSTER_PORT, COPY_AT, ENGINE_ACCEPTED, ENGINE_VERSION, Entry, HEALTH_PORT, HTTPS, MONITOR_PORT,
    Registry, object_in,
};
use super::senders;
use crate::address::Address;
use crate::id::{ForestId, NodeId};
use crate::reason::Reason;
use crate::time::rfc3339;
use crate::version::Version;

/// Maximum number of conflicting entries to probe at a time. Each probe opens a connection.
const MOST_ASKED: usize = 64;

/// The desired content of a node's entry, plus probe results for conflicting entries. Serialized, it is an intent that
/// another node may apply in a group commit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Claim {
    /// The node's forest.
    pub forest: ForestId,
    /// The node id.
    pub node: NodeId,
    /// The node's address.
    pub address: Address,
    /// Additional source addresses that the node may use, most important first.
    pub sends_from: Vec<Address>,
    /// The instance id: a digest of machine-id and state_dir.
    pub instance: String,
    /// The node's ports. Only non-default ports are written to the entry.
    pub ports: Ports,
    /// The newest nats-server version that wrote the node's store. If `None` (unknown), the entry keeps its value.
    pub engine_version: Option<Version>,
    /// An older version to which the operator has accepted a downgrade.
    pub engine_accepted: Option<Version>,
    /// The time of the change.
    pub now: Timestamp,
    /// Results of liveness probes of conflicting entries.
    #[serde(skip)]
    pub probes: Probes,
}

/// The ports on which other machines reach a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    /// NATS routes.
    pub cluster: u16,
    /// NATS monitoring.
    pub monitor: u16,
    /// The agent's HTTP server.
    pub health: u16,
    /// Whether the agent's port also serves TLS. If `None` (unknown), the entry keeps its value.
    pub https: Option<bool>,
}

impl Default for Ports {
    fn default() -> Self {
        Self { cluster: CLUSTER_PORT, monitor: MONITOR_PORT, health: HEALTH_PORT, https: None }
    }
}

impl Claim {
    /// Serializes the registration as an intent, which a waiting node submits for the lease holder to apply.
    #[must_use]
    pub fn intent(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Results of liveness probes of registry entries. A result applies only while the entry has the same id, address and
/// instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Probes(BTreeMap<(String, String, Option<String>), bool>);

impl Probes {
    /// Records whether `entry` responded.
    pub fn note(&mut self, entry: &Entry, answered: bool) {
        self.0.insert(Self::key(entry), answered);
    }

    /// Returns whether `entry` responded, or `None` if it was not probed.
    #[must_use]
    pub fn answered(&self, entry: &Entry) -> Option<bool> {
        self.0.get(&Self::key(entry)).copied()
    }

    fn key(entry: &Entry) -> (String, String, Option<String>) {
        (entry.id.clone(), entry.ip.clone(), entry.instance().map(str::to_owned))
    }
}

/// Error returned when a node cannot register.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The node has a tombstone, because it was removed deliberately.
    #[error("node {node} was deliberately removed from forest {forest} at {since}")]
    Removed {
        /// The forest id.
        forest: ForestId,
        /// The node id.
        node: NodeId,
        /// Time of the removal, RFC 3339.
        since: String,
    },
    /// A live node of another instance has the same id.
    #[error("node id {id} is in use by another running node: {other}", id = .0.id, other = Named(.0))]
    IdConflict(Box<Entry>),
    /// Another live machine has the same identity, because one of the two is a clone of the other.
    #[error(
        "a clone of this node is running with the same machine-id and state directory: {other}",
        other = Named(.0)
    )]
    Copy(Box<Entry>),
    /// A live node of another instance has the same address.
    #[error("address {ip} is in use by another running node: {other}", ip = .0.ip, other = Named(.0))]
    AddressConflict(Box<Entry>),
    /// These entries conflict, and there may be more. The caller must probe them and retry.
    #[error("{} conflicting registry entries have not been probed yet", .0.len())]
    NeedsProbe(Vec<Entry>),
}

impl ClaimError {
    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Removed { .. } => Reason::Removed,
            Self::IdConflict(_) | Self::Copy(_) => Reason::IdConflict,
            Self::AddressConflict(_) => Reason::AddressConflict,
            Self::NeedsProbe(_) => Reason::EntryDiffers,
        }
    }
}

struct Named<'a>(&'a Entry);

impl std::fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Entry { id, ip, .. } = self.0;
        write!(f, "{id} at {ip}, instance {}", self.0.instance().unwrap_or("unknown"))
    }
}

/// Adds or updates the node's entry.
///
/// # Errors
/// Returns [`ClaimError`] if the node has a tombstone, if a live node conflicts with it, or if conflicting entries must
/// be probed first.
pub fn claim(registry: &Registry, claim: &Claim) -> Result<Change, ClaimError> {
    if let Some(since) = registry.tombstone(&claim.forest, &claim.node) {
        let (forest, node) = (claim.forest.clone(), claim.node.clone());
        return Err(ClaimError::Removed { forest, node, since });
    }
    let entries = registry.entries(&claim.forest);
    check_conflicts(&entries, claim)?;

    let mut next = registry.clone();
    let list = next.nodes_mut(&claim.forest);
    let mine = entries.iter().position(|entry| entry.id == claim.node.as_str());
    let entry = updated(mine.and_then(|at| list[at].as_object()), claim);
    match mine {
        Some(at) => list[at] = entry.clone(),
        None => list.push(entry.clone()),
    }
    // The indices of `entries` are those of `list`, which has at most one more at its end.
    let at = mine.unwrap_or(entries.len());
    let leaves =
        |index: usize| index != at && entries.get(index).is_some_and(|entry| stands_in_way(entry, claim));
    let gone =
        (0..entries.len()).filter(|index| leaves(*index)).map(|index| entries[index].id.clone()).collect();
    let mut index = 0..;
    list.retain(|_| !index.next().is_some_and(leaves));
    note_engine(&mut next, &claim.forest);
    Ok(finish(registry, next, claim.now, action(mine.is_some(), gone), entry))
}

/// Stores the highest engine version of the forest's nodes in the forest record, if there is one. A command that adds a
/// node can then read the version without querying the nodes.
fn note_engine(registry: &mut Registry, forest: &ForestId) {
    let newest = registry.entries(forest).iter().filter_map(Entry::engine).max();
    if let Some(newest) = newest.filter(|_| registry.forest(forest).is_some()) {
        registry.forest_mut(forest).insert(ENGINE_VERSION.to_owned(), newest.to_string().into());
    }
}

fn action(known: bool, gone: Vec<String>) -> Action {
    match (known, gone.is_empty()) {
        (_, false) => Action::Replace(gone),
        (true, true) => Action::Update,
        (false, true) => Action::Add,
    }
}

/// Returns whether `entry` has the same id or address as the registering node.
fn stands_in_way(entry: &Entry, claim: &Claim) -> bool {
    entry.id == claim.node.as_str() || entry.address() == Some(claim.address)
}

/// Checks that all conflicting entries may be replaced.
///
/// Entries without an instance come from legacy tools, and entries with this node's instance are its own. Both are
/// replaced or adopted. Any other entry must have been probed, and so must the node's own entry if it names another
/// address.
fn check_conflicts(entries: &[Entry], claim: &Claim) -> Result<(), ClaimError> {
    let is_foreign = |entry: &Entry| entry.instance().is_some_and(|instance| instance != claim.instance);
    let in_way = entries.iter().filter(|entry| stands_in_way(entry, claim));
    let asked =
        in_way.filter_map(|entry| if is_foreign(entry) { Some(entry.clone()) } else { copy(entry, claim) });
    let mut unasked = Vec::new();
    for entry in asked {
        match claim.probes.answered(&entry) {
            Some(true) if !is_foreign(&entry) => return Err(ClaimError::Copy(Box::new(entry))),
            Some(true) if entry.id == claim.node.as_str() => {
                return Err(ClaimError::IdConflict(Box::new(entry)));
            }
            Some(true) => return Err(ClaimError::AddressConflict(Box::new(entry))),
            Some(false) => {}
            None => unasked.push(entry),
        }
    }
    unasked.truncate(MOST_ASKED);
    if unasked.is_empty() { Ok(()) } else { Err(ClaimError::NeedsProbe(unasked)) }
}

/// Returns the entry to probe for a clone of this node: the own entry if it has a different address, or else the
/// address that a clone recorded in it.
///
/// The node's address may simply have changed. In that case the old address is unused or still reaches this node.
fn copy(entry: &Entry, claim: &Claim) -> Option<Entry> {
    if entry.id != claim.node.as_str() || entry.instance().is_none() {
        return None;
    }
    let elsewhere = entry.address().is_some_and(|address| address != claim.address);
    if elsewhere {
        return Some(entry.clone());
    }
    let at = entry.copy_at()?;
    let mut copy = Entry { ip: at.ip().to_string(), ..entry.clone() };
    copy.metadata.insert("health_port".to_owned(), at.port().to_string());
    Some(copy)
}

/// Records this machine's address in the node's entry while a clone with the same identity uses that entry, so that the
/// clone also detects the conflict.
///
/// Returns `None` if there is no such entry, or if it already records a clone.
#[must_use]
pub fn tell_of_copy(registry: &Registry, claim: &Claim) -> Option<Registry> {
    let entries = registry.entries(&claim.forest);
    let at = entries.iter().position(|entry| {
        let same = entry.id == claim.node.as_str() && entry.instance() == Some(&claim.instance);
        same && entry.copy_at().is_none() && copy(entry, claim).is_some()
    })?;
    let mut next = registry.clone();
    let here = SocketAddr::new(claim.address.ip(), claim.ports.health);
    let entry = next.nodes_mut(&claim.forest)[at].as_object_mut()?;
    object_in(entry, "metadata").insert(COPY_AT.to_owned(), here.to_string().into());
    next.touch(claim.now);
    Some(next)
}

/// Builds the node's entry. Sets the keys that the node owns and preserves all others.
fn updated(found: Option<&Map<String, Value>>, claim: &Claim) -> Value {
    let mut entry = found.cloned().unwrap_or_default();
    let ip = claim.address.to_string();
    let (family, other) = if claim.address.ip().is_ipv6() { ("ipv6", "ipv4") } else { ("ipv4", "ipv6") };
    // Keep an address of the other family if another program wrote it. Drop it if it is the node's previous `ip`.
    if entry.get(other).is_some_and(|value| Some(value) == entry.get("ip")) {
        entry.shift_remove(other);
    }
    for (key, value) in [
        ("id", claim.node.as_str()),
        ("ip", &ip),
        ("forest_id", claim.forest.as_str()),
        (family, &ip),
        ("status", "active"),
    ] {
        entry.insert(key.to_owned(), value.into());
    }
    if entry.get("created_at").is_none_or(Value::is_null) {
        entry.insert("created_at".to_owned(), rfc3339(claim.now).into());
    }
    let metadata = object_in(&mut entry, "metadata");
    metadata.insert("instance".to_owned(), claim.instance.as_str().into());
    metadata.shift_remove(COPY_AT);
    if let Some(version) = &claim.engine_version {
        metadata.insert(ENGINE_VERSION.to_owned(), version.to_string().into());
        match claim.engine_accepted {
            Some(accepted) => metadata.insert(ENGINE_ACCEPTED.to_owned(), accepted.to_string().into()),
            None => metadata.shift_remove(ENGINE_ACCEPTED),
        };
    }
    match senders::told(claim.address, &claim.sends_from) {
        Some(addresses) => drop(metadata.insert(senders::KEY.to_owned(), addresses.into())),
        None => drop(metadata.shift_remove(senders::KEY)),
    }
    let Ports { cluster, monitor, health, https } = claim.ports;
    match https {
        Some(true) => drop(metadata.insert(HTTPS.to_owned(), "true".into())),
        Some(false) => drop(metadata.shift_remove(HTTPS)),
        None => {}
    }
    for (key, port, default) in [
        ("cluster_port", cluster, CLUSTER_PORT),
        ("monitor_port", monitor, MONITOR_PORT),
        ("health_port", health, HEALTH_PORT),
    ] {
        if port == default {
            metadata.shift_remove(key);
        } else {
            metadata.insert(key.to_owned(), port.to_string().into());
        }
    }
    Value::Object(entry)
}
