//! Pure changes to a forest record. Each returns the new registry, or `None` if nothing changes.

use std::collections::BTreeSet;

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::{Registry, add_tombstone, edit_forest, remove_entry};
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde_json::json;

use super::{
    ForestBinariesSpec, ForestLifecycleStatus, ForestRegistryRecord, LoopbackNetwork,
    StoredEngineLaunchOptions, name_taken_error, size_name,
};
use crate::error::CliError;

/// The result of a change to a forest record: the new registry, the forest record, and the nodes to provision.
pub type ForestRecordChange<P> = (Option<Registry>, ForestRegistryRecord<P>, Vec<NodeId>);

/// The settings of a new forest.
#[derive(Debug, Clone)]
pub struct NewForestSettings<P> {
    pub provider: &'static str,
    pub location: String,
    /// The number of nodes, at least 1.
    pub count: u8,
    /// The unique ID of this forest instance. It is empty for a local forest.
    pub provisioning_id: String,
    /// The loopback network of a local forest.
    pub network: Option<LoopbackNetwork>,
    /// The binaries that the nodes will run.
    pub binaries: P,
    /// The environment variables and files of the engines.
    pub launch_options: StoredEngineLaunchOptions,
}

impl<P: ForestBinariesSpec> NewForestSettings<P> {
    /// Returns the settings of a forest with one node, a new instance ID and default options.
    pub fn new(provider: &'static str, location: &str, binaries: P) -> Self {
        Self {
            provider,
            location: location.to_owned(),
            count: 1,
            provisioning_id: format!("{:016x}", rand::random::<u64>()),
            network: None,
            binaries,
            launch_options: StoredEngineLaunchOptions::default(),
        }
    }

    /// Returns a new forest's initial record, which has no members.
    fn initial_record(&self, forest: &ForestId) -> ForestRegistryRecord<P> {
        ForestRegistryRecord {
            id: forest.clone(),
            provider: self.provider.to_owned(),
            status: ForestLifecycleStatus::Provisioning,
            provisioning_id: self.provisioning_id.clone(),
            next_node: 1,
            network: self.network,
            members: Vec::new(),
            pending: Vec::new(),
            binaries: self.binaries.clone(),
            upgrading: None,
            previous: Vec::new(),
            launch_options: self.launch_options.clone(),
            grown_at: None,
        }
    }
}

/// Records a new forest, or resumes an interrupted plant with the same provider and size.
///
/// # Errors
/// Returns a [`CliError`] if the name is taken.
pub fn plant<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    request: &NewForestSettings<P>,
    now: Timestamp,
) -> Result<ForestRecordChange<P>, CliError> {
    let record = match ForestRegistryRecord::<P>::find(registry, forest) {
        None if registry.forest(forest).is_none() => {
            let mut record = request.initial_record(forest);
            record.add_members(usize::from(request.count))?;
            record
        }
        Some(record)
            if record.status == ForestLifecycleStatus::Provisioning
                && record.provider == request.provider
                && record.members.len() == usize::from(request.count) =>
        {
            let launch_options = if request.launch_options.is_empty() {
                record.launch_options
            } else {
                request.launch_options.clone()
            };
            ForestRegistryRecord {
                binaries: record.binaries.merge_on_resume(&request.binaries),
                launch_options,
                ..record
            }
        }
        existing => return Err(name_taken_error(forest, existing.as_ref())),
    };
    let next = edit_forest(registry, forest, now, |stored| {
        let defaults = [
            ("provider", request.provider),
            ("location", &request.location),
            ("size", size_name(request.count)),
        ];
        for (key, text) in defaults {
            stored.entry(key).or_insert_with(|| text.into());
        }
        stored.entry("created_at").or_insert_with(|| rfc3339(now).into());
        // If enough founders start together, they can bootstrap without a witness.
        stored.entry("founders").or_insert_with(|| record.members.iter().map(NodeId::as_str).collect());
        record.write_into(stored);
    });
    let nodes = record.members.clone();
    Ok((next, record, nodes))
}

/// Adds `count` more nodes to the forest record. Nodes whose creation was abandoned are resumed, and count towards that
/// number.
///
/// # Errors
/// Returns a [`CliError`] if the forest does not exist, is partly torn down, or has run out of node names or addresses.
pub fn grow<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    count: u8,
    now: Timestamp,
) -> Result<ForestRecordChange<P>, CliError> {
    let mut record = ForestRegistryRecord::require_live(registry, forest)?;
    let mut nodes = record.pending.clone();
    let additional = usize::from(count).saturating_sub(nodes.len());
    nodes.extend(record.add_members(additional)?);
    if !nodes.is_empty() {
        record.grown_at = Some(now);
    }
    Ok((edit_forest(registry, forest, now, |stored| record.write_into(stored)), record, nodes))
}

/// Adds a node to the forest record as the successor of `old`, or resumes the creation of the recorded successor. There
/// is no node to provision if the successor has already been healthy.
///
/// # Errors
/// Fails like [`grow`].
pub fn replace<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    old: &NodeId,
    now: Timestamp,
) -> Result<ForestRecordChange<P>, CliError> {
    let mut record = ForestRegistryRecord::require_live(registry, forest)?;
    let mut replacements = registry.replacements(forest);
    let nodes = match replacements.get(old).filter(|new| record.members.contains(new)) {
        Some(new) => Vec::from_iter(record.is_pending(new).then(|| new.clone())),
        None => record.add_members(1)?,
    };
    replacements.extend(nodes.iter().map(|new| (old.clone(), new.clone())));
    let next = edit_forest(registry, forest, now, |stored| {
        record.write_into(stored);
        stored.insert("replaced".to_owned(), json!(replacements));
    });
    Ok((next, record, nodes))
}

/// Marks `nodes` to be provisioned again, because their machines are gone.
///
/// # Errors
/// Returns a [`CliError`] if the forest does not exist or is partly torn down.
pub fn mark_for_recreation<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    nodes: &[NodeId],
    now: Timestamp,
) -> Result<ForestRecordChange<P>, CliError> {
    let mut record = ForestRegistryRecord::require_live(registry, forest)?;
    let missing: Vec<NodeId> = record.members.iter().filter(|node| nodes.contains(node)).cloned().collect();
    // Local nodes only need to be started, so they do not become pending.
    if record.network.is_none() {
        record.pending.retain(|pending| !missing.contains(pending));
        record.pending.extend(missing.iter().cloned());
    }
    Ok((edit_forest(registry, forest, now, |stored| record.write_into(stored)), record, missing))
}

/// Marks the `healthy` nodes as ready in the forest record. The forest becomes active when no node is still being
/// created.
pub fn mark_ready<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    healthy: &[NodeId],
    now: Timestamp,
) -> Option<Registry> {
    let mut record = ForestRegistryRecord::<P>::require_live(registry, forest).ok()?;
    record.pending.retain(|pending| !healthy.contains(pending));
    if record.pending.is_empty() {
        record.status = ForestLifecycleStatus::Active;
    }
    edit_forest(registry, forest, now, |stored| record.write_into(stored))
}

/// Removes `node` from the members in the forest record.
pub fn remove_member<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    node: &NodeId,
    now: Timestamp,
) -> Option<Registry> {
    let mut record = ForestRegistryRecord::<P>::require_live(registry, forest).ok()?;
    record.members.retain(|member| member != node);
    record.pending.retain(|pending| pending != node);
    record.upgrading.take_if(|upgrading| upgrading == node);
    if record.pending.is_empty() {
        record.status = ForestLifecycleStatus::Active;
    }
    edit_forest(registry, forest, now, |stored| record.write_into(stored))
}

/// Records the forest's binaries, and that `node` is being upgraded to them. `None` marks the upgrade as complete.
pub fn set_binaries<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    binaries: &P,
    node: Option<&NodeId>,
    now: Timestamp,
) -> Option<Registry> {
    let current = ForestRegistryRecord::require_live(registry, forest).ok()?;
    let previous = if node.is_some() { current.artifacts() } else { Vec::new() };
    write_binaries(
        registry,
        binaries,
        ForestRegistryRecord { upgrading: node.cloned(), previous, ..current },
        now,
    )
}

/// Records the binaries for new nodes. Existing nodes keep running their current ones.
pub fn set_binaries_for_new_nodes<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    binaries: &P,
    now: Timestamp,
) -> Option<Registry> {
    let current = ForestRegistryRecord::require_live(registry, forest).ok()?;
    let previous = current.artifacts();
    write_binaries(registry, binaries, ForestRegistryRecord { previous, ..current }, now)
}

fn write_binaries<P: ForestBinariesSpec>(
    registry: &Registry,
    binaries: &P,
    mut record: ForestRegistryRecord<P>,
    now: Timestamp,
) -> Option<Registry> {
    let new_artifacts = binaries.artifacts();
    record.previous.retain(|file| new_artifacts.iter().all(|artifact| artifact.file != file.file));
    record.binaries = binaries.clone();
    edit_forest(registry, &record.id, now, |stored| record.write_into(stored))
}

/// Records the environment variables and files of the forest's engines.
pub fn set_launch_options<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    launch_options: &StoredEngineLaunchOptions,
    now: Timestamp,
) -> Option<Registry> {
    let record = ForestRegistryRecord::<P> {
        launch_options: launch_options.clone(),
        ..ForestRegistryRecord::require_live(registry, forest).ok()?
    };
    edit_forest(registry, forest, now, |stored| record.write_into(stored))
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

/// Marks the forest as being torn down, and adds a tombstone for every node so that none can register again.
pub fn mark_removing<P: ForestBinariesSpec>(
    registry: &Registry,
    forest: &ForestId,
    now: Timestamp,
) -> Option<Registry> {
    let mut record = ForestRegistryRecord::<P>::find(registry, forest)?;
    record.status = ForestLifecycleStatus::Removing;
    let tombstoned: BTreeSet<NodeId> =
        record.members.iter().cloned().chain(registered_nodes(registry, forest)).collect();
    let removing = edit_forest(registry, forest, now, |stored| record.write_into(stored));
    apply_to_each_node(registry, removing, tombstoned, |registry, node| {
        add_tombstone(registry, forest, node, now)
    })
}

/// Removes all node entries of the forest from the registry, but keeps the forest record.
pub fn clear_entries(registry: &Registry, forest: &ForestId, now: Timestamp) -> Option<Registry> {
    apply_to_each_node(registry, None, registered_nodes(registry, forest), |registry, node| {
        remove_entry(registry, forest, node, now)
    })
}

/// Returns the nodes that have a registry entry.
fn registered_nodes(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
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
