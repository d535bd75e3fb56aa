//! The registry's copy of a forest record. Agents, the Go tool and `morpheus list` read it, but no plan depends on it.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, add_tombstone, edit_forest, remove_entry};
use forest_core::signed_document::{ForestDocument, Member, MemberState};
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::{ForestLifecycleStatus, ForestRecord, node_number, removed_nodes, size_name};
use crate::error::CliError;
use crate::record::artifacts::is_safe_file_name;
use crate::registry_client::RegistryClient;

/// The key that lists the files which a forest's nodes use or may roll back to, so that no other forest deletes them.
const ARTIFACTS_KEY: &str = "artifacts";
/// The keys that only describe a forest.
const DESCRIPTIVE_KEYS: [&str; 4] = ["location", "size", "created_at", "engine_version"];
/// Maximum length of the value of a descriptive key that survives a rebuild, in bytes.
const MAX_DESCRIPTION_BYTES: usize = 64;
/// Maximum number of tombstones that survive a rebuild.
const MAX_REMOVED_NODES: usize = 1000;

impl ForestRecord {
    /// Returns the registry's copy, which has no binaries and no launch options, or `None` if there is no valid one.
    pub fn from_registry(registry: &Registry, forest: &ForestId) -> Option<Self> {
        let mut stored = registry.forest(forest)?.clone();
        stored.insert("id".to_owned(), forest.as_str().into());
        // Local members are stored with their address, which follows from the ID.
        for member in stored.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(id) = member.get("id").cloned() {
                *member = id;
            }
        }
        let mut record = Self::deserialize(Value::Object(stored)).ok()?;
        // During a teardown every member has a tombstone, but the members are still needed for the report.
        if record.status != ForestLifecycleStatus::Removing {
            let is_member = |node: &NodeId| registry.tombstone(forest, node).is_none();
            record.members.retain(is_member);
            record.pending.retain(is_member);
        }
        // The ID becomes part of paths and commands.
        is_safe_file_name(&record.provisioning_id).then_some(record)
    }

    /// Returns the registry's copies of all forests that morpheus has planted.
    pub fn all(registry: &Registry) -> impl Iterator<Item = Self> {
        let forests = registry.forest_names().into_iter().filter_map(|name| name.parse::<ForestId>().ok());
        forests.filter_map(|forest| Self::from_registry(registry, &forest))
    }

    /// Returns the registry in which the forest has exactly this record and these `entries`. The nodes in `removed` get
    /// a tombstone. A node that has an entry, or whose name is still to be given out, loses its tombstone.
    pub fn replace_in(
        &self,
        registry: &Registry,
        entries: &[Value],
        removed: &[NodeId],
        now: Timestamp,
    ) -> Registry {
        let highest_removed = removed.iter().filter_map(|node| node_number(node.as_str())).max();
        let next_node = self.next_node.max(highest_removed.map_or(0, |number| number.saturating_add(1)));
        let is_past_member = |node: &NodeId| {
            entries.iter().all(|entry| entry["id"] != node.as_str())
                && node_number(node.as_str()).is_none_or(|number| number < next_node)
        };
        let earlier = removed_nodes(registry, &self.id).into_iter().filter(is_past_member);
        let tombstones = earlier.take(MAX_REMOVED_NODES).chain(removed.iter().cloned()).map(|node| {
            let since = registry.tombstone(&self.id, &node).and_then(|since| since.parse().ok());
            (node.to_string(), Value::from(rfc3339(since.unwrap_or(now))))
        });
        let mut stored = Map::from_iter([("id".to_owned(), self.id.as_str().into())]);
        for key in DESCRIPTIVE_KEYS {
            let text = registry.forest(&self.id).and_then(|previous| previous.get(key)?.as_str());
            stored.extend(
                text.filter(|text| text.len() <= MAX_DESCRIPTION_BYTES)
                    .map(|text| (key.to_owned(), text.into())),
            );
        }
        Self { next_node, ..self.clone() }.write_into(&mut stored, Vec::new());
        stored.insert("removed".to_owned(), Value::Object(tombstones.collect()));
        registry.with_forest_replaced(&self.id, stored, entries.to_vec(), now)
    }

    /// Writes the copy into a forest's `stored` keys. The files in `kept_artifacts` stay listed beside the signed ones.
    fn write_into(&self, stored: &mut Map<String, Value>, kept_artifacts: Vec<String>) {
        let Ok(Value::Object(fields)) = serde_json::to_value(self) else { return };
        stored.extend(fields);
        if self.network.is_some() {
            let member = |id: &NodeId| json!({"id": id, "ip": self.address(id)});
            stored.insert("members".to_owned(), self.members.iter().map(member).collect());
        }
        let files: BTreeSet<String> =
            self.artifacts().map(|artifact| artifact.file.clone()).chain(kept_artifacts).collect();
        stored.insert(ARTIFACTS_KEY.to_owned(), json!(files));
    }
}

/// Makes the registry's copy match `document`, and writes nothing if it does already. `record` identifies the forest,
/// and `location` is stored if the forest has none yet.
///
/// # Errors
/// Fails like [`ForestRecord::with_document`] and [`RegistryClient::update`], and with `port_taken` if another
/// forest has the network of a new one.
pub fn publish_status(
    share: &RegistryClient,
    record: &ForestRecord,
    document: &ForestDocument,
    location: Option<&str>,
) -> Result<(), CliError> {
    let Some(membership) = &document.membership else { return Ok(()) };
    let record = record.with_document(document)?;
    let change =
        |registry: &Registry| with_status(registry, &record, &membership.members, location, Timestamp::now());
    // An update takes the write lease even if it changes nothing.
    if share.read().is_ok_and(|registry| change(&registry).is_none()) {
        return Ok(());
    }
    share.update(|registry| {
        let has_same_network =
            |other: ForestRecord| other.network.is_some() && other.network == record.network;
        if registry.forest(&record.id).is_none() && ForestRecord::all(registry).any(has_same_network) {
            let message = format!(
                "another forest has just taken the loopback network of {}; plant it again",
                record.id
            );
            return Err(CliError::new(Reason::PortTaken, message));
        }
        Ok(change(registry))
    })
}

/// Returns the registry with the copy of `record`, whose signed members are `members`, or `None` if nothing changes.
fn with_status(
    registry: &Registry,
    record: &ForestRecord,
    members: &[Member],
    location: Option<&str>,
    now: Timestamp,
) -> Option<Registry> {
    let is_addition = |member: &&Member| member.replaces.is_none() && record.is_pending(&member.id);
    let grown_at = ForestRecord::from_registry(registry, &record.id).and_then(|copy| {
        let has_grown = members.iter().filter(is_addition).any(|member| !copy.members.contains(&member.id));
        if has_grown { Some(now) } else { copy.grown_at }
    });
    let staying = members.iter().filter(|member| member.state != MemberState::Leaving);
    let replaced: BTreeMap<&NodeId, &NodeId> =
        staying.filter_map(|member| Some((member.replaces.as_ref()?, &member.id))).collect();
    edit_forest(registry, &record.id, now, |stored| {
        if let Some(location) = location {
            stored.entry("location").or_insert_with(|| location.into());
        }
        stored
            .entry("size")
            .or_insert_with(|| size_name(u8::try_from(members.len()).unwrap_or(u8::MAX)).into());
        stored.entry("created_at").or_insert_with(|| rfc3339(now).into());
        if record.status == ForestLifecycleStatus::Provisioning {
            // If enough founders start together, they can bootstrap without a witness.
            stored.entry("founders").or_insert_with(|| json!(record.members));
        }
        if !replaced.is_empty() || stored.contains_key("replaced") {
            stored.insert("replaced".to_owned(), json!(replaced));
        }
        ForestRecord { grown_at, ..record.clone() }
            .write_into(stored, listed_artifacts(registry, &record.id));
    })
}

/// Returns the names of the files that the registry lists as used by `forest`. They are safe as part of a path.
pub fn listed_artifacts(registry: &Registry, forest: &ForestId) -> Vec<String> {
    let listed = registry.forest(forest).and_then(|stored| stored.get(ARTIFACTS_KEY)?.as_array());
    let names = listed.into_iter().flatten().filter_map(Value::as_str);
    names.filter(|name| is_safe_file_name(name)).map(str::to_owned).collect()
}

/// Returns the registry in which the forest lists only its signed files, or `None` if nothing changes.
pub fn release_old_artifacts(registry: &Registry, record: &ForestRecord, now: Timestamp) -> Option<Registry> {
    edit_forest(registry, &record.id, now, |stored| record.write_into(stored, Vec::new()))
}

/// Marks the forest as being torn down, and adds a tombstone for every node so that none can register again.
pub fn mark_removing(registry: &Registry, record: &ForestRecord, now: Timestamp) -> Option<Registry> {
    let forest = &record.id;
    registry.forest(forest)?;
    let removing = edit_forest(registry, forest, now, |stored| {
        stored.insert("status".to_owned(), json!(ForestLifecycleStatus::Removing));
    });
    let nodes = known_nodes(registry, record).into_iter().map(|(node, _)| node);
    apply_to_each_node(registry, removing, nodes, |registry, node| add_tombstone(registry, forest, node, now))
}

/// Returns every node that is a member or has a registry entry, with its address or an empty string.
pub fn known_nodes(registry: &Registry, record: &ForestRecord) -> Vec<(NodeId, String)> {
    let entries = registry.entries(&record.id);
    let address = |node: &NodeId| match record.address(node) {
        Some(ip) => ip.to_string(),
        None => entries
            .iter()
            .find(|entry| entry.id == node.as_str())
            .map(|entry| entry.ip.clone())
            .unwrap_or_default(),
    };
    let registered = entries.iter().filter_map(|entry| entry.id.parse().ok());
    let mut nodes = record.members.clone();
    nodes.extend(registered.filter(|node| !record.members.contains(node)));
    nodes.into_iter().map(|node| (node.clone(), address(&node))).collect()
}

/// Removes the registry entries of `nodes` and adds tombstones, so that they cannot register again.
pub fn tombstone_and_remove_entries(
    registry: &Registry,
    forest: &ForestId,
    nodes: &[NodeId],
    now: Timestamp,
) -> Option<Registry> {
    let tombstoned = apply_to_each_node(registry, None, nodes.iter().cloned(), |registry, node| {
        add_tombstone(registry, forest, node, now)
    });
    apply_to_each_node(registry, tombstoned, nodes.iter().cloned(), |registry, node| {
        remove_entry(registry, forest, node, now)
    })
}

/// Removes all node entries of the forest from the registry, but keeps the forest record.
pub fn clear_entries(registry: &Registry, forest: &ForestId, now: Timestamp) -> Option<Registry> {
    apply_to_each_node(registry, None, registered_nodes(registry, forest), |registry, node| {
        remove_entry(registry, forest, node, now)
    })
}

/// Returns the nodes that have a registry entry.
pub(super) fn registered_nodes(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
    registry.entries(forest).into_iter().filter_map(|entry| entry.id.parse().ok()).collect()
}

/// Applies `change` to each node in turn. Returns the last changed registry, or `initial` if nothing changed.
fn apply_to_each_node(
    registry: &Registry,
    initial: Option<Registry>,
    nodes: impl IntoIterator<Item = NodeId>,
    change: impl Fn(&Registry, &NodeId) -> Option<Registry>,
) -> Option<Registry> {
    nodes.into_iter().fold(initial, |changed, node| {
        let next = change(changed.as_ref().unwrap_or(registry), &node);
        next.or(changed)
    })
}
