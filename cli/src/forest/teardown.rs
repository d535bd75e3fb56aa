//! Tears a forest down. It writes tombstones, and then removes machines, entries, secrets and binaries. The record goes
//! last, because it holds the only list of the forest's resources. An interrupted teardown resumes when it is run
//! again.

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, remove_forest};
use jiff::Timestamp;

use super::artifacts::ShareArtifactRef;
use super::record::{self, ForestBinariesSpec, ForestRegistryRecord};
use crate::error::CliError;
use crate::registry_client::RegistryClient;

/// A node, its address, and the result of destroying, removing or upgrading it.
pub type NodeOutcome = (NodeId, String, Result<(), CliError>);

/// Tears down a forest, using the callbacks to destroy its machines and artifacts, and returns the result for each
/// node. If any node fails, the forest's record in the registry is kept.
///
/// # Errors
/// Returns a [`CliError`] if the forest does not exist or a step fails. The record is kept, so the command can be run
/// again.
pub async fn teardown<P: ForestBinariesSpec>(
    registry_client: &RegistryClient,
    forest: &ForestId,
    destroy_all: impl AsyncFnOnce(&Registry, &ForestRegistryRecord<P>) -> Result<Vec<NodeOutcome>, CliError>,
    delete_unused_artifacts: impl Fn(&Registry, &[ShareArtifactRef]),
) -> Result<Vec<NodeOutcome>, CliError> {
    let not_found = || {
        let message =
            format!("forest {forest} no longer exists; run `morpheus list` to see the existing forests");
        CliError::new(Reason::ForestUnknown, message)
    };
    let record = ForestRegistryRecord::<P>::find(&registry_client.read()?, forest).ok_or_else(not_found)?;
    let marked =
        registry_client.update(|registry| Ok(record::mark_removing::<P>(registry, forest, Timestamp::now())));
    // Machines cost money, so destroy them even if the share is too full to record the teardown.
    let is_full = marked.as_ref().is_err_and(|error| error.reason == Reason::RegistryFull);
    if !is_full {
        marked?;
    }
    let outcomes = destroy_all(&registry_client.read()?, &record).await?;
    if outcomes.iter().any(|(_, _, result)| result.is_err()) {
        return Ok(outcomes);
    }
    if is_full {
        registry_client.delete_secrets(forest)?;
    }
    registry_client.update(|registry| Ok(record::clear_entries(registry, forest, Timestamp::now())))?;
    registry_client.delete_secrets(forest)?;
    let files = record.artifacts();
    registry_client.update(|registry| {
        let next = remove_forest(registry, forest, Timestamp::now());
        delete_unused_artifacts(next.as_ref().unwrap_or(registry), &files);
        Ok(next)
    })?;
    Ok(outcomes)
}

/// Returns every node that is a member or has a registry entry, with its address or an empty string.
pub fn known_nodes<P: ForestBinariesSpec>(
    registry: &Registry,
    record: &ForestRegistryRecord<P>,
) -> Vec<(NodeId, String)> {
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
