//! The registry's copy of a forest record. The Go tool and `morpheus list` read it, but no plan depends on it.

use std::collections::BTreeSet;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_core::registry::{Registry, edit_forest};
use forest_core::signed_document::{ForestDocument, Member};
use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::artifacts::{ARTIFACTS_KEY, listed_artifacts};
use super::{ForestLifecycleStatus, ForestRecord, size_name};
use crate::error::CliError;
use crate::record::artifacts::is_safe_file_name;
use crate::share::registry_client::RegistryClient;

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

        let record = Self::deserialize(Value::Object(stored)).ok()?;
        // The ID becomes part of paths and commands.
        if !is_safe_file_name(&record.provisioning_id) {
            return None;
        }
        Some(record)
    }

    /// Returns the registry's copies of all forests that morpheus has planted.
    pub fn all(registry: &Registry) -> impl Iterator<Item = Self> {
        let forests = registry.forest_names().into_iter().filter_map(|name| name.parse::<ForestId>().ok());
        forests.filter_map(|forest| Self::from_registry(registry, &forest))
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
    let record = record.with_document(document)?;
    let change = |registry: &Registry| {
        with_status(registry, &record, &document.membership.members, location, Timestamp::now())
    };
    // An update takes the write lease even if it changes nothing.
    if share.read_unverified().is_ok_and(|registry| change(&registry).is_none()) {
        return Ok(());
    }
    share.update(|registry| {
        let has_same_network =
            |other: ForestRecord| other.network.is_some() && other.network == record.network;
        if registry.forest(&record.id).is_none() && ForestRecord::all(registry).any(has_same_network) {
            let message = format!("another forest has just taken the loopback network of {}", record.id);
            return Err(CliError::new(Reason::PortTaken, message).with_next("plant it again"));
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
    edit_forest(registry, &record.id, now, |stored| {
        if let Some(location) = location {
            stored.entry("location").or_insert_with(|| location.into());
        }
        stored
            .entry("size")
            .or_insert_with(|| size_name(u8::try_from(members.len()).unwrap_or(u8::MAX)).into());
        stored.entry("created_at").or_insert_with(|| rfc3339(now).into());
        ForestRecord { grown_at, ..record.clone() }
            .write_into(stored, listed_artifacts(registry, &record.id));
    })
}

/// Returns the registry in which the forest lists only its signed files, or `None` if nothing changes.
pub fn release_old_artifacts(registry: &Registry, record: &ForestRecord, now: Timestamp) -> Option<Registry> {
    edit_forest(registry, &record.id, now, |stored| record.write_into(stored, Vec::new()))
}

/// Marks the registry's copy of the forest as being torn down.
pub fn mark_removing(registry: &Registry, forest: &ForestId, now: Timestamp) -> Option<Registry> {
    registry.forest(forest)?;
    edit_forest(registry, forest, now, |stored| {
        stored.insert("status".to_owned(), json!(ForestLifecycleStatus::Removing));
    })
}

/// A node that a teardown must remove.
pub struct KnownNode {
    pub id: NodeId,
    /// The node's address, if it is known. It is text, because a registry entry may hold anything.
    pub address: Option<String>,
}

/// Returns every node that is a member or has a registry entry.
pub fn known_nodes(registry: &Registry, record: &ForestRecord) -> Vec<KnownNode> {
    let entries = registry.entries(&record.id);
    let address = |node: &NodeId| match record.address(node) {
        Some(ip) => Some(ip.to_string()),
        None => registry.entry(&record.id, node).map(|entry| entry.ip),
    };
    let registered = entries.iter().filter_map(|entry| entry.id.parse().ok());
    let mut nodes = record.members.clone();
    nodes.extend(registered.filter(|node| !record.members.contains(node)));
    nodes.into_iter().map(|id| KnownNode { address: address(&id), id }).collect()
}
