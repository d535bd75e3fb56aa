//! Tears a forest down. It writes tombstones, and then removes machines, entries, secrets and binaries. The record goes
//! last, because it holds the only list of the forest's resources. An interrupted teardown resumes when it is run
//! again.

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, remove_forest};
use jiff::Timestamp;

use super::provider::Ledger;
use super::record::{self, Plan, Programs};
use crate::failure::Failure;

/// A node, its address, and the result of the operation on it.
pub type Fate = (NodeId, String, Result<(), Failure>);

/// Tears down a forest, using the callback to destroy its machines, and returns the result for each node. If any node
/// fails, the record is kept.
///
/// # Errors
/// Returns a [`Failure`] if the forest does not exist or a step fails. The record is kept, so the command can be run
/// again.
pub async fn teardown<P: Programs>(
    ledger: &impl Ledger,
    forest: &ForestId,
    fell: impl AsyncFnOnce(&Registry, &Plan<P>) -> Result<Vec<Fate>, Failure>,
) -> Result<Vec<Fate>, Failure> {
    let gone = || {
        let message =
            format!("forest {forest} no longer exists; run `morpheus list` to see the existing forests");
        Failure::new(Reason::ForestUnknown, message)
    };
    let plan = Plan::<P>::find(&ledger.read()?, forest).ok_or_else(gone)?;
    let buried = ledger.update(&mut |registry| Ok(record::bury::<P>(registry, forest, Timestamp::now())));
    // Machines cost money, so destroy them even if the share is too full to record the teardown.
    let is_full = buried.as_ref().is_err_and(|failure| failure.reason == Reason::RegistryFull);
    if !is_full {
        buried?;
    }
    let fates = fell(&ledger.read()?, &plan).await?;
    if fates.iter().any(|(_, _, end)| end.is_err()) {
        return Ok(fates);
    }
    if is_full {
        ledger.forget_secrets(forest)?;
    }
    ledger.update(&mut |registry| Ok(record::clear(registry, forest, Timestamp::now())))?;
    ledger.forget_secrets(forest)?;
    let files = plan.files();
    ledger.update(&mut |registry| {
        let next = remove_forest(registry, forest, Timestamp::now());
        ledger.sweep(next.as_ref().unwrap_or(registry), forest, &files);
        Ok(next)
    })?;
    Ok(fates)
}

/// Returns every node that is a member or has a registry entry, with its address or an empty string.
pub fn traces<P: Programs>(registry: &Registry, plan: &Plan<P>) -> Vec<(NodeId, String)> {
    let entries = registry.entries(&plan.id);
    let address = |node: &NodeId| match plan.address(node) {
        Some(ip) => ip.to_string(),
        None => entries
            .iter()
            .find(|entry| entry.id == node.as_str())
            .map(|entry| entry.ip.clone())
            .unwrap_or_default(),
    };
    let strangers = entries.iter().filter_map(|entry| entry.id.parse().ok());
    let mut nodes = plan.members.clone();
    nodes.extend(strangers.filter(|node| !plan.members.contains(node)));
    nodes.into_iter().map(|node| (node.clone(), address(&node))).collect()
}
