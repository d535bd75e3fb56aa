//! Removes nodes one at a time. Each leaves through its own agent, has its key retired, loses its machine, and only then
//! stops being a member.
//!
//! An existing machine is never destroyed on the evidence of the registry alone, in which any member can sign a tombstone
//! for another. Its own agent must confirm that it has been evacuated, or the removal must be forced.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::NodeLiveness;
use forest_core::registry::Registry;
use forest_core::rpc;
use forest_core::signed_document::MemberState;
use forest_core::streams::InventoryCompleteness;

use crate::error::CliError;
use crate::execute::client_addresses::withdraw_addresses;
use crate::execute::dns::publish_addresses;
use crate::execute::replacement::RemovalMode;
use crate::execute::{Executor, replacement};
use crate::observe::node_result::NodeResultStatus;
use crate::plan::rescue::answering_node_error;
use crate::plan::{NodeRemoval, Operation, journal};
use crate::share::registry_client::is_retired;
use crate::transport::probe::liveness;
use crate::ui::progress::ProgressReporter;

/// Default wait for the replicas of a replaced node to be rebuilt.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(15);

/// Checks that each node can be asked to leave, or may be removed without its help.
pub(super) async fn check_removal(
    executor: &Executor<'_>,
    removal: &NodeRemoval,
    registry: &Registry,
) -> Result<(), CliError> {
    let id = &executor.forest.record.id;
    executor.forest.nodes.require_hosts()?;
    for node in &removal.nodes {
        if removal.successor.is_some() {
            replacement::check_replaceable(&executor.forest, node).await?;
        } else if removal.force || registry.tombstone(id, node).is_some() {
            // Neither needs a running agent.
        } else if registry.entries(id).iter().all(|entry| entry.id != node.as_str()) {
            let message = format!("{node} cannot leave the forest because it has never registered");
            let next =
                format!("remove it with --force, or first let it join with `morpheus node repair {id}`");
            return Err(CliError::new(Reason::AgentUnreachable, message).with_next(next));
        } else if let Err(error) = executor.forest.host(node) {
            return Err(unreachable_node_error(executor, node, error).await);
        }
    }
    Ok(())
}

pub(super) async fn remove_nodes(
    executor: &mut Executor<'_>,
    removal: &NodeRemoval,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    withdraw_addresses(executor, &removal.nodes, progress).await?;

    for node in &removal.nodes {
        let force = match removal.successor {
            Some(_) => replacement::await_removal_mode(&executor.forest, node).await? == RemovalMode::Forced,
            None => removal.force,
        };
        if let Err(error) = remove_node(executor, node, force, progress).await {
            progress.finish(node.as_str(), "not removed");
            executor.report_node(node, NodeResultStatus::Failed);
            return Err(error);
        }
        progress.finish(node.as_str(), "removed");
        executor.report_node(node, NodeResultStatus::Removed);

        executor.forest.nodes.targets.retain(|target| target.node != *node);
        if removal.nodes.last() != Some(node) {
            let operation = Operation::RemoveNodes(removal.clone());
            executor
                .sign(|document| {
                    journal::complete_nodes(document, &operation, std::slice::from_ref(node));
                })
                .await?;
        }
    }

    if removal.successor.is_some() {
        // No further node may leave before the replicas are whole again. Others may be dead too.
        let probes = executor.forest.probe_all().await;
        let running: Vec<NodeId> =
            probes.into_iter().filter(replacement::is_serving).map(|probe| probe.target.node).collect();
        executor
            .forest
            .wait_for_replicas(&running, executor.options.timeout.unwrap_or(CATCH_UP_TIMEOUT), progress)
            .await?;
    }
    Ok(())
}

/// Returns the survivor that is to run the rescue. Fails if anything of a `lost` node responds to this machine.
pub(super) async fn find_rescuer(executor: &Executor<'_>, lost: &[NodeId]) -> Result<NodeId, CliError> {
    executor.forest.nodes.require_hosts()?;
    let probes = executor.forest.probe_all().await;
    // The peers' reports may be out of date, and the survivor's agent looks for itself.
    let answers = |node: &&NodeId| {
        matches!(liveness(node, &probes), NodeLiveness::Responding | NodeLiveness::ServerOnly)
    };
    if let Some(node) = lost.iter().find(answers) {
        return Err(answering_node_error(node));
    }

    let survivor = probes
        .into_iter()
        .filter(|probe| probe.report().is_some_and(|report| report.jetstream.is_some()))
        .min_by_key(|probe| {
            executor.document.membership.state_of(&probe.target.node) != Some(MemberState::Active)
        });
    let message = "no surviving server is running";
    survivor
        .map(|probe| probe.target.node)
        .ok_or_else(|| CliError::new(Reason::QuorumLost, message).or_next("run `morpheus doctor FOREST`"))
}

/// Returns the `lost` nodes, and the revoked ones that may still be peers.
pub(super) fn removed_by_rescue(executor: &Executor<'_>, lost: &[NodeId]) -> Vec<NodeId> {
    let revoked = journal::unfinished_lockouts(&executor.document).filter(|node| !lost.contains(node));
    lost.iter().cloned().chain(revoked).collect()
}

/// Has a survivor restore the quorum and peer-remove the `lost` nodes. Their machines stay until that has worked.
pub(super) async fn rescue(
    executor: &mut Executor<'_>,
    lost: &[NodeId],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let survivor = find_rescuer(executor, lost).await?;
    let id = &executor.forest.record.id;
    let registry = executor.share().read(id)?;
    let mut nodes = Vec::new();
    for node in &removed_by_rescue(executor, lost) {
        if registry.tombstone(id, node).is_some() || has_entry(executor, node)? {
            nodes.push(node.clone());
        }
    }
    let request = rpc::Forget {
        nodes,
        accept_data_loss: executor.options.safety.accept_data_loss,
        rescue: true,
        compromised: false,
    };

    let before = executor.forest.query(&survivor, rpc::ListStreams).await;
    progress.set_status(survivor.as_str(), "restoring the quorum");
    executor.forest.call(&survivor, request, progress).await?;
    progress.finish(survivor.as_str(), "has a quorum");

    match (before, executor.forest.query(&survivor, rpc::ListStreams).await) {
        (Ok(before), Ok(after)) if after.completeness != InventoryCompleteness::Unknown => {
            let had_no_survivor =
                |name: &String| before.stream(name).is_none_or(|stream| stream.contents.is_none());
            executor.results.emptied_streams =
                Some(after.streams.into_iter().map(|stream| stream.name).filter(had_no_survivor).collect());
        }
        _ => executor.cx.ui.print_warning(&format!(
            "could not list the streams that were emptied; check `morpheus stream list {id}`"
        )),
    }

    publish_addresses(executor, lost).await?;
    for node in lost {
        remove_node(executor, node, true, progress).await?;
        progress.finish(node.as_str(), "removed");
        executor.report_node(node, NodeResultStatus::Removed);
    }
    Ok(())
}

/// Returns whether `node` has registered, and may therefore be a peer. The entry of a node that was admitted again is
/// not verified until it has started with its new key, which a dead one never does.
fn has_entry(executor: &Executor<'_>, node: &NodeId) -> Result<bool, CliError> {
    let id = &executor.forest.record.id;
    let has_new_key = executor.document.former_members().iter().any(|former| former.id == *node);
    let registry =
        if has_new_key { executor.share().read_unverified()? } else { executor.share().read(id)? };
    Ok(registry.entries(id).iter().any(|entry| entry.id == node.as_str()))
}

async fn remove_node(
    executor: &mut Executor<'_>,
    node: &NodeId,
    force: bool,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let record = &executor.forest.record.clone();
    let hosts = executor.forest.nodes.require_hosts()?;
    let registry = executor.share().read(&record.id)?;
    let is_registered = has_entry(executor, node)?
        || !executor.forest.registered_among(std::slice::from_ref(node), &registry).await.is_empty();
    if !is_retired(&executor.document, node) && (is_registered || (!force && hosts.contains_key(node))) {
        leave(executor, node, force, progress).await?;
    }

    // The key goes before the machine, so that a node that is still booting cannot register.
    executor.sign(|document| document.retire(node)).await?;
    executor.share().clean_registry(&record.id)?;
    progress.set_status(node.as_str(), "removing the node");
    executor.forest.machines()?.destroy(record, node).await
}

/// Tells the node to leave, or has another node forget it if it is dead.
async fn leave(
    executor: &Executor<'_>,
    node: &NodeId,
    force: bool,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    let accept_data_loss = executor.options.safety.accept_data_loss;
    let mut last_error = match forest.call(node, rpc::Leave { force, accept_data_loss }, progress).await {
        Ok(output) if force || output.evacuated => return Ok(()),
        Ok(_) => {
            let message = format!(
                "{node} is marked as removed in the registry, but its agent does not confirm that its streams \
                 were evacuated; the machine was kept"
            );
            let next = "pass --force to remove it anyway";
            return Err(CliError::new(Reason::LeaveStreams, message).with_next(next));
        }
        Err(error) if !is_agent_unavailable(error.reason) => return Err(error),
        Err(error) if !force => return Err(unreachable_node_error(executor, node, error).await),
        Err(error) => error,
    };

    progress.set_status(node.as_str(), "the node is unreachable; asking another node to peer-remove it");
    // The other node refuses if this one turns out to be alive.
    for other in forest.record.members.iter().filter(|other| *other != node && forest.host(other).is_ok()) {
        let request = rpc::Forget { nodes: vec![node.clone()], accept_data_loss, ..rpc::Forget::default() };
        match forest.call(other, request, progress).await {
            Err(error) if is_agent_unavailable(error.reason) => last_error = error,
            result => return result.map(drop),
        }
    }

    let id = &forest.record.id;
    Err(last_error.context(format!("no other node of forest {id} is reachable to run the peer-remove")))
}

/// Chooses the next step for a node that cannot be asked to leave.
async fn unreachable_node_error(executor: &Executor<'_>, node: &NodeId, cause: CliError) -> CliError {
    let probes = executor.forest.probe_all().await;
    match liveness(node, &probes) {
        NodeLiveness::Down => {
            cause.with_next("retry when the node is reachable, or pass --force to remove a dead node")
        }
        _ => cause
            .with_note("the node may still be running")
            .or_next("run `morpheus doctor FOREST` to find the cause"),
    }
}

/// Returns whether a command failed with `reason` because it did not reach the node's own daemon.
fn is_agent_unavailable(reason: Reason) -> bool {
    matches!(reason, Reason::SshFailed | Reason::AgentUnreachable | Reason::NoAgent | Reason::OtherAgent)
}
