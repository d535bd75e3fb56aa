//! Registration: the pure function that brings a node's own registry entry up to date.
//!
//! An agent owns only its own entry. It replaces another entry only if that entry certainly does not belong to a live
//! node of another instance. If deciding this requires network access, the function returns
//! [`RegistrationError::NeedsProbe`], so that the caller can probe without holding the lease.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forest_basics::address::NodeAddress;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_basics::version::NatsVersion;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::change::{ComputedNodeRegistration, RegistryEntryAction};
use super::forests::touch_if_changed;
use super::model::{
    CLONE_ADDRESS_KEY, CLUSTER_PORT, ENGINE_ACCEPTED_KEY, ENGINE_VERSION_KEY, HEALTH_PORT, MONITOR_PORT,
    Registry, RegistryNodeEntry, ensure_object,
};
use super::source_addresses;
use super::statements::SIGNATURE_KEY;
use crate::keys::NodeKey;
use crate::signed_document::{ForestDocument, StatementSignature};

/// Maximum number of conflicting registry entries to probe for a live node at a time. Each probe opens a connection.
const MAX_PROBED_ENTRIES: usize = 64;

/// The desired content of a node's registry entry, plus probe results for conflicting entries. Serialized, it can be
/// queued for the lease holder to commit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeRegistration {
    /// The node's forest.
    pub forest: ForestId,
    /// The node id.
    pub node: NodeId,
    /// The node's address.
    pub address: NodeAddress,
    /// Additional source IP addresses that the node may use, most important first.
    pub source_addresses: Vec<NodeAddress>,
    /// The id of this installation: a hash of machine-id and state_dir.
    pub instance: String,
    /// The node's ports. Only non-default ports are written to the registry entry.
    pub ports: NodePorts,
    /// The newest nats-server version that wrote the node's store. If `None` (unknown), the registry entry keeps its
    /// value.
    pub engine_version: Option<NatsVersion>,
    /// An older nats-server version to which the operator has accepted a downgrade.
    pub accepted_downgrade: Option<NatsVersion>,
    /// The time of the registration.
    pub now: Timestamp,
    /// Results of liveness probes of conflicting registry entries.
    #[serde(skip)]
    pub probes: NodeLivenessResults,
}

/// The ports on which other machines reach a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePorts {
    /// The port for NATS routes.
    pub cluster: u16,
    /// The port for NATS monitoring.
    pub monitor: u16,
    /// The port of the agent's HTTP server.
    pub health: u16,
}

impl Default for NodePorts {
    fn default() -> Self {
        Self { cluster: CLUSTER_PORT, monitor: MONITOR_PORT, health: HEALTH_PORT }
    }
}

impl NodeRegistration {
    /// Serializes the registration as an intent: a queued change that a waiting node leaves for the registry's lease
    /// holder to apply. The entry will be unsigned.
    #[must_use]
    pub fn to_intent(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Like [`Self::to_intent`], with the signature of the entry that this registration makes of the node's entry in the
    /// verified registry `known`. Returns `None` if it changes nothing there, or is refused.
    #[must_use]
    pub fn to_signed_intent(
        &self,
        known: &Registry,
        document: &ForestDocument,
        key: &NodeKey,
    ) -> Option<String> {
        let signed = register(known, self)
            .ok()?
            .registry?
            .with_signed_entry(known, document, &self.node, key, self.now);
        let [replaces, signature] = [known, &signed].map(|registry| self.signature_in(registry));
        serde_json::to_string(&RegistrationIntent { registration: self.clone(), signature, replaces }).ok()
    }

    fn signature_in(&self, registry: &Registry) -> Option<StatementSignature> {
        registry.entry(&self.forest, &self.node)?.signature()
    }
}

/// A queued registration. The lease holder may belong to another forest, so only readers verify the signature.
#[derive(Serialize, Deserialize)]
pub(super) struct RegistrationIntent {
    #[serde(flatten)]
    registration: NodeRegistration,
    signature: Option<StatementSignature>,
    /// The signature of the entry that is to be updated. The new one would not match an update of any other entry.
    replaces: Option<StatementSignature>,
}

impl RegistrationIntent {
    /// Returns the registry with the node's entry, or `None` if nothing changes or only the node can decide.
    pub(super) fn apply(&self, registry: &Registry) -> Option<Registry> {
        let NodeRegistration { forest, node, .. } = &self.registration;
        let change = register(registry, &self.registration).ok()?;
        let Some(signature) = &self.signature else { return change.registry };

        let expected =
            if self.replaces.is_some() { RegistryEntryAction::Update } else { RegistryEntryAction::Add };
        let is_as_signed =
            change.action == expected && self.registration.signature_in(registry) == self.replaces;
        if !is_as_signed {
            return None;
        }
        Some(change.registry?.with_metadata(forest, node, SIGNATURE_KEY, signature.to_string()))
    }
}

/// Results of liveness probes of registry entries. A result applies only while the entry has the same id, address and
/// instance.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeLivenessResults(BTreeMap<(String, String, Option<String>), bool>);

impl NodeLivenessResults {
    /// Records whether the node of the registry `entry` responded to a liveness probe.
    pub fn record(&mut self, entry: &RegistryNodeEntry, responded: bool) {
        self.0.insert(Self::key(entry), responded);
    }

    /// Returns whether the node of the registry `entry` responded to a liveness probe, or `None` if it was not probed.
    #[must_use]
    pub fn responded(&self, entry: &RegistryNodeEntry) -> Option<bool> {
        self.0.get(&Self::key(entry)).copied()
    }

    fn key(entry: &RegistryNodeEntry) -> (String, String, Option<String>) {
        (entry.id.clone(), entry.ip.clone(), entry.instance().map(str::to_owned))
    }
}

/// Error returned when a node cannot register.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationError {
    /// The node has a tombstone, because it was removed deliberately.
    #[error("node {node} was deliberately removed from forest {forest} at {since}")]
    Removed {
        /// The forest id.
        forest: ForestId,
        /// The node id.
        node: NodeId,
        /// Time of the node's removal from the forest, RFC 3339.
        since: String,
    },
    /// A live node of another installation is registered with this node's id.
    #[error("node id {id} is in use by another running node: {other}", id = .0.id, other = describe_entry(.0))]
    IdConflict(Box<RegistryNodeEntry>),
    /// Another live machine has the same identity, because one of the two is a clone of the other.
    #[error(
        "a clone of this node is running with the same machine-id and state directory: {other}",
        other = describe_entry(.0)
    )]
    CloneRunning(Box<RegistryNodeEntry>),
    /// A live node of another installation is registered with this node's address.
    #[error("address {ip} is in use by another running node: {other}", ip = .0.ip, other = describe_entry(.0))]
    AddressConflict(Box<RegistryNodeEntry>),
    /// These registry entries conflict with the registering node, and there may be more. The caller must probe them and
    /// retry.
    #[error("{} conflicting registry entries have not been probed yet", .0.len())]
    NeedsProbe(Vec<RegistryNodeEntry>),
}

impl RegistrationError {
    /// Returns the stable reason code.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Removed { .. } => Reason::Removed,
            Self::IdConflict(_) | Self::CloneRunning(_) => Reason::IdConflict,
            Self::AddressConflict(_) => Reason::AddressConflict,
            Self::NeedsProbe(_) => Reason::EntryDrifted,
        }
    }
}

fn describe_entry(entry: &RegistryNodeEntry) -> String {
    format!("{} at {}, instance {}", entry.id, entry.ip, entry.instance().unwrap_or("unknown"))
}

/// Adds or updates the node's registry entry.
///
/// # Errors
/// Returns [`RegistrationError`] if the node has a tombstone, if a live node conflicts with it, or if conflicting
/// entries must be probed first.
pub fn register(
    registry: &Registry,
    registration: &NodeRegistration,
) -> Result<ComputedNodeRegistration, RegistrationError> {
    if let Some(since) = registry.tombstone(&registration.forest, &registration.node) {
        let forest = registration.forest.clone();
        let node = registration.node.clone();
        return Err(RegistrationError::Removed { forest, node, since });
    }
    let entries = registry.entries(&registration.forest);
    check_conflicts(&entries, registration)?;

    let mut next = registry.clone();
    let list = next.nodes_mut(&registration.forest);
    let own_index = entries.iter().position(|entry| entry.id == registration.node.as_str());
    let entry = build_entry(own_index.and_then(|position| list[position].as_object()), registration);
    match own_index {
        Some(position) => list[position] = entry.clone(),
        None => list.push(entry.clone()),
    }

    // The indices of `entries` are those of `list`, which has at most one more at its end.
    let mut replaces_others = false;
    for (index, value) in std::mem::take(list).into_iter().enumerate() {
        let conflicts = entries.get(index).is_some_and(|other| conflicts_with(other, registration));
        if conflicts && Some(index) != own_index {
            replaces_others = true;
        } else {
            list.push(value);
        }
    }

    let changed = touch_if_changed(registry, next, registration.now);
    let action = match changed {
        Some(_) if replaces_others => RegistryEntryAction::Replace,
        Some(_) if own_index.is_some() => RegistryEntryAction::Update,
        Some(_) => RegistryEntryAction::Add,
        None => RegistryEntryAction::None,
    };
    Ok(ComputedNodeRegistration { registry: changed, action, entry })
}

/// Returns whether `entry` has the same id or address as the registering node.
fn conflicts_with(entry: &RegistryNodeEntry, registration: &NodeRegistration) -> bool {
    entry.id == registration.node.as_str() || entry.address() == Some(registration.address)
}

/// Checks that all conflicting registry entries may be replaced.
///
/// Entries without an instance come from legacy tools, and entries with this node's instance are its own. Both are
/// replaced or adopted. Any other entry must have been probed, and so must the node's own entry if it names another
/// address.
fn check_conflicts(
    entries: &[RegistryNodeEntry],
    registration: &NodeRegistration,
) -> Result<(), RegistrationError> {
    let is_foreign = |entry: &RegistryNodeEntry| {
        entry.instance().is_some_and(|instance| instance != registration.instance)
    };
    let conflicting = entries.iter().filter(|entry| conflicts_with(entry, registration));
    let candidates = conflicting.filter_map(|entry| {
        if is_foreign(entry) { Some(entry.clone()) } else { possible_clone(entry, registration) }
    });

    let mut unprobed = Vec::new();
    for entry in candidates {
        match registration.probes.responded(&entry) {
            Some(true) if !is_foreign(&entry) => {
                return Err(RegistrationError::CloneRunning(Box::new(entry)));
            }
            Some(true) if entry.id == registration.node.as_str() => {
                return Err(RegistrationError::IdConflict(Box::new(entry)));
            }
            Some(true) => return Err(RegistrationError::AddressConflict(Box::new(entry))),
            Some(false) => {}
            None => unprobed.push(entry),
        }
    }

    unprobed.truncate(MAX_PROBED_ENTRIES);
    if unprobed.is_empty() { Ok(()) } else { Err(RegistrationError::NeedsProbe(unprobed)) }
}

/// Returns the registry entry to probe for a clone of this node: the own entry if it has a different address, or else
/// the address that a clone recorded in it.
///
/// The node's address may simply have changed. In that case the old address is unused or still reaches this node.
fn possible_clone(entry: &RegistryNodeEntry, registration: &NodeRegistration) -> Option<RegistryNodeEntry> {
    if entry.id != registration.node.as_str() || entry.instance().is_none() {
        return None;
    }
    let has_other_address = entry.address().is_some_and(|address| address != registration.address);
    if has_other_address {
        return Some(entry.clone());
    }

    let clone_address = entry.clone_address()?;
    let mut clone_entry = RegistryNodeEntry { ip: clone_address.ip().to_string(), ..entry.clone() };
    clone_entry.metadata.insert("health_port".to_owned(), clone_address.port().to_string());
    Some(clone_entry)
}

/// Records this machine's address in the node's registry entry while a clone with the same identity uses that entry, so
/// that the clone also detects the conflict.
///
/// Returns `None` if there is no such entry, or if it already records a clone.
#[must_use]
pub fn record_clone_address(registry: &Registry, registration: &NodeRegistration) -> Option<Registry> {
    let entries = registry.entries(&registration.forest);
    let position = entries.iter().position(|entry| {
        let is_own =
            entry.id == registration.node.as_str() && entry.instance() == Some(&registration.instance);
        is_own && entry.clone_address().is_none() && possible_clone(entry, registration).is_some()
    })?;

    let mut next = registry.clone();
    let own_address = SocketAddr::new(registration.address.ip(), registration.ports.health);
    let entry = next.nodes_mut(&registration.forest)[position].as_object_mut()?;
    ensure_object(entry, "metadata").insert(CLONE_ADDRESS_KEY.to_owned(), own_address.to_string().into());
    next.touch(registration.now);
    Some(next)
}

/// Builds the node's registry entry. Sets the keys that the node owns and preserves all others.
fn build_entry(existing: Option<&Map<String, Value>>, registration: &NodeRegistration) -> Value {
    let mut entry = existing.cloned().unwrap_or_default();
    let ip = registration.address.to_string();
    let (family, other_family) =
        if registration.address.ip().is_ipv6() { ("ipv6", "ipv4") } else { ("ipv4", "ipv6") };

    // Keep an address of the other family if another program wrote it. Drop it if it is the node's previous `ip`.
    if entry.get(other_family).is_some_and(|value| Some(value) == entry.get("ip")) {
        entry.shift_remove(other_family);
    }
    for (key, value) in [
        ("id", registration.node.as_str()),
        ("ip", &ip),
        ("forest_id", registration.forest.as_str()),
        (family, &ip),
        ("status", "active"),
    ] {
        entry.insert(key.to_owned(), value.into());
    }
    if entry.get("created_at").is_none_or(Value::is_null) {
        entry.insert("created_at".to_owned(), rfc3339(registration.now).into());
    }

    let metadata = ensure_object(&mut entry, "metadata");
    metadata.insert("instance".to_owned(), registration.instance.as_str().into());
    metadata.shift_remove(CLONE_ADDRESS_KEY);
    if let Some(version) = &registration.engine_version {
        metadata.insert(ENGINE_VERSION_KEY.to_owned(), version.to_string().into());
        match registration.accepted_downgrade {
            Some(accepted) => metadata.insert(ENGINE_ACCEPTED_KEY.to_owned(), accepted.to_string().into()),
            None => metadata.shift_remove(ENGINE_ACCEPTED_KEY),
        };
    }
    match source_addresses::format_addresses(registration.address, &registration.source_addresses) {
        Some(addresses) => metadata.insert(source_addresses::ADDRESSES_KEY.to_owned(), addresses.into()),
        None => metadata.shift_remove(source_addresses::ADDRESSES_KEY),
    };

    let NodePorts { cluster, monitor, health } = registration.ports;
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
