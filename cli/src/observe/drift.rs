//! Compares the machines of a forest with its members.

use forest_basics::id::NodeId;
use forest_core::rpc::ShowKey;
use futures::future::join_all;

use crate::args::NodeBinaryAndMachineArgs;
use crate::error::CliError;
use crate::machines::MachineDrift;
use crate::machines::discovery::LocatedForest;
use crate::observe::majority::DocumentReading;
use crate::observe::state::{ObservedForest, is_working_member};

/// Returns what a repair of `forest` would start, recreate and delete, and the keys of the machines that do not work.
pub(crate) async fn find_drift(
    forest: &LocatedForest<'_>,
    observed: &ObservedForest,
    binaries: &NodeBinaryAndMachineArgs,
) -> Result<MachineDrift, CliError> {
    let Ok(machines) = forest.machines() else { return Ok(MachineDrift::default()) };
    let mut drift = machines.inspect(forest, binaries).await?;
    if let Some(node) = forest.unknown_machines().next()
        && !observed.reading.as_ref().is_some_and(DocumentReading::has_majority)
    {
        drift.leftovers.clear();
        drift.without_store.clear();
        drift.notes = vec![format!(
            "no machine is deleted or created until a majority confirms the signed document, which does not know {node}"
        )];
    }

    let ask_for_key = async |node: &NodeId| {
        if !is_alive_but_not_working(forest, observed, &drift, node).await {
            return None;
        }
        Some((node.clone(), forest.query_machine(node, ShowKey).await.ok()?))
    };

    let with_machine =
        forest.record.present_members().filter(|node| forest.nodes.machines.contains_key(node));
    let keys = join_all(with_machine.map(&ask_for_key)).await;
    drift.keys = keys.into_iter().flatten().collect();
    Ok(drift)
}

/// Returns whether the machine of `node` shows a sign of life without working as a member. Only such a machine is asked
/// for its key, because a login to a dead one would time out.
async fn is_alive_but_not_working(
    forest: &LocatedForest<'_>,
    observed: &ObservedForest,
    drift: &MachineDrift,
    node: &NodeId,
) -> bool {
    if drift.stopped.contains(node) {
        return !drift.powered_off.contains(node);
    }
    if let Some(report) = &observed.node(node).report {
        return !is_working_member(report);
    }
    if drift.without_store.contains(node) {
        return false;
    }
    if forest.provider.is_local() {
        return true;
    }

    let Ok(target) = forest.target_or_machine(node) else { return false };
    let health = forest.provider.http().health(&target).await;
    health.is_err_and(|error| error.is_unauthenticated_response())
}
