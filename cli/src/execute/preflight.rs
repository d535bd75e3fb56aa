//! The checks of a plan that need the provider or a node. They run before anything is signed. They may copy new
//! binaries to a node, but do not change what it runs.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::GateState;
use forest_core::registry::Registry;
use forest_core::rpc;
use forest_core::signed_document::{ForestDocument, MemberState};
use forest_core::streams::StreamInventory;
use futures::future::try_join_all;

use crate::error::CliError;
use crate::execute::binaries::stage_upgrade;
use crate::execute::certificates::require_public_addresses;
use crate::execute::client_addresses::assess_clients;
use crate::execute::logins::{require_logins, require_logins_for_removal};
use crate::execute::nimsforest::check_early_resumption;
use crate::execute::remove_nodes::{check_removal, find_rescuer};
use crate::execute::roll::require_quorum_without;
use crate::execute::server_options::OPTIONS_WITH_SECRETS;
use crate::execute::task::check_task;
use crate::execute::unused_binaries::discard_refused;
use crate::execute::{Executor, load_balancer, ssh_keys};
use crate::machines::plant_preview::{PlannedMachineInstall, PlannedStoreUse, render_machine_installs};
use crate::machines::{MachineQuote, OrderRequest};
use crate::plan::logins::NeededLogins;
use crate::plan::summary::{ChangeAction, PlanSummary, PlannedServerOrder};
use crate::plan::tunnel::tunnel_obstacle_error;
use crate::plan::{NodeChange, NodeStart, Operation, Plan, RollingChange, SettingsChange, limits};
use crate::record::deployment::{self, SignedBinaries};
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// Checks every operation, and adds the machines, their price and the effects on data to `plan`. `streams`
/// is needed if the plan lowers a limit.
///
/// # Errors
/// Returns the first reason why an operation would fail, such as a file that this machine lacks.
pub(crate) async fn preflight(
    executor: &mut Executor<'_>,
    plan: &mut Plan,
    registry: &Registry,
    streams: Option<&StreamInventory>,
) -> Result<(), CliError> {
    let started = plan.started_nodes();
    let Plan { document, operations, summary, .. } = plan;

    let is_restarting_rollback = |operation: &Operation| match operation {
        Operation::Roll(roll) => roll.is_rollback && !roll.restarted.is_empty(),
        _ => false,
    };
    if operations.iter().any(is_restarting_rollback) {
        let note = "the effects of a rollback are not listed: streams with one replica pause, and a memory \
                    stream that cannot be moved is lost";
        summary.notes.push(note.to_owned());
    }

    if !started.is_empty() {
        let quote = order_machines(executor, document, &started, registry).await?;
        require_tunnel_support(quote, document)?;
        describe_machines(quote, summary);
    }
    require_public_addresses(&executor.document, document)?;

    // A node that the plan removes must not block its own removal.
    let mut staying = executor.forest.record.members.clone();
    staying.retain(|node| document.membership.state_of(node) != Some(MemberState::Leaving));
    for (position, operation) in operations.iter().enumerate() {
        require_logins(&executor.forest, &operation.needed_logins(&staying), summary).await?;
        match operation {
            Operation::StartNodes(start) => {
                require_planned_stores(start, order_machines(executor, document, &started, registry).await?)?;
            }
            Operation::Roll(roll) => {
                // An earlier operation may remove the dead node that endangers the quorum.
                if position == 0
                    && let Some(first) = roll.restarted.first()
                {
                    require_quorum_without(executor, first, roll).await?;
                }
                summary.warnings.extend(check_gates(executor, roll, position == 0).await?);
                check_roll(executor, roll, document, streams, summary).await?;
            }
            Operation::RemoveNodes(removal) => {
                require_logins_for_removal(&executor.forest, removal, registry, summary).await?;
                check_removal(executor, removal, registry).await?;
            }
            Operation::Rescue(lost) => {
                let rescuer = find_rescuer(executor, lost).await?;
                require_logins(&executor.forest, &NeededLogins::Each(vec![rescuer]), summary).await?;
            }
            Operation::Task(task) => check_task(executor, task, document, summary).await?,
            Operation::ApplySettings(settings) if settings.changes_accounts => {
                check_accounts(executor, document).await?;
            }
            Operation::ApplySettings(_)
            | Operation::DeliverDocument { .. }
            | Operation::MoveShare(_)
            | Operation::ResolveFork
            | Operation::CleanUp(_)
            | Operation::EncryptRoutes
            | Operation::AwaitRecovery => {}
        }

        if let Some(guard) = executor.guard_data(operation).await? {
            summary.add_stream_effects(guard.plan());
        }
    }

    let stays_suspended =
        document.suspends_nimsforest() || operations.iter().any(Operation::suspends_nimsforest);
    if executor.runs_nimsforest() && executor.document.suspends_nimsforest() && !stays_suspended {
        check_early_resumption(executor, summary).await?;
    }

    // A server type that does not exist must fail now, and not when a node is next needed.
    if document.spec.hetzner != executor.document.spec.hetzner {
        order_machines(executor, document, &[], registry).await?;
    }
    if let Some(firewall) = &executor.forest.provider.services.firewall
        && operations.iter().any(may_add_firewall_rules)
    {
        firewall.check_size(&executor.forest.record, document, &started).await?;
    }
    if !executor.is_new && operations.iter().any(updates_firewall) {
        describe_firewall(executor, document, summary).await;
    }

    load_balancer::describe(executor, plan).await?;
    ssh_keys::select(executor, plan).await?;
    if !plan.summary.changes.is_empty() {
        assess_clients(executor, plan).await?;
    }
    Ok(())
}

/// Adds the changes to the cloud firewall to the plan, and warns of the rules that expose a port.
async fn describe_firewall(executor: &Executor<'_>, target: &ForestDocument, summary: &mut PlanSummary) {
    let Some(firewall) = &executor.forest.provider.services.firewall else { return };
    match firewall.review(&executor.forest, target).await {
        Ok(review) => {
            for change in review.changes {
                summary.add(ChangeAction::Change, "cloud firewall", change);
            }
            let remedy = Reason::PortExposed.remedy();
            summary.warnings.extend(review.exposures.iter().map(|exposure| format!("{exposure}; {remedy}")));
        }
        // The nodes can lock a network out even while the provider's API is down.
        Err(error) => {
            summary.notes.push(format!("the changes to the cloud firewall are unknown: {error}"));
        }
    }
}

/// Has the provider check the machines of `nodes`, unless it has done so, and adds its decisions to `target`.
pub(crate) async fn order_machines<'e>(
    executor: &'e mut Executor<'_>,
    target: &mut ForestDocument,
    nodes: &[NodeId],
    registry: &Registry,
) -> Result<&'e MachineQuote, CliError> {
    let order = match executor.inputs.order.take() {
        Some(order) => order,
        None => {
            let record = executor.forest.record.with_document(target)?;
            let args = &executor.options.binaries;
            let request =
                OrderRequest { registry, record: &record, nodes, args, downloader: executor.downloader() };
            executor.forest.machines()?.order(request).await?
        }
    };
    order.write_target(target)?;
    Ok(executor.inputs.order.insert(order).quote())
}

/// Has the nats-server of one node check the accounts of `target`. It knows further rules, as against cycles of imports.
async fn check_accounts(executor: &Executor<'_>, target: &ForestDocument) -> Result<(), CliError> {
    let node = executor.forest.select_working_node("check the accounts").await?;
    if executor.forest.host(&node).is_ok() {
        let config = executor.document.server_config_of(&node).with_accounts_of(&target.spec);
        executor.forest.call(&node, rpc::CheckOptions(config), &mut ProgressReporter::silent()).await?;
    }
    Ok(())
}

/// Fails if a failed gate would stop `roll`. Returns a warning instead if that node's own turn may heal it, or an
/// earlier operation, unless `roll` is the first. A silent node gets a warning too, because a dead one must not block a
/// repair or an upgrade.
async fn check_gates(
    executor: &Executor<'_>,
    roll: &RollingChange,
    is_first: bool,
) -> Result<Option<String>, CliError> {
    if roll.is_rollback || roll.restarted.is_empty() {
        return Ok(None);
    }

    let mut failed = Vec::new();
    let mut silent = Vec::new();
    for (target, report) in executor.forest.nodes.targets.iter().zip(executor.forest.health_reports().await) {
        match report {
            Ok(report) if report.gate == Some(GateState::Failed) => failed.push(report.node_id),
            // An earlier operation may start or remove the node.
            Err(_) if is_first => silent.push(target.node.clone()),
            Ok(_) | Err(_) => {}
        }
    }
    let Some(node) = failed.first() else { return Ok(unknown_gates_warning(&silent, &roll.restarted)) };

    let forest = &executor.document.forest;
    let message = format!("{node} has damaged replicas, so only it may restart");
    let error = CliError::new(Reason::GateFailed, message).or_next(format!("run `morpheus doctor {forest}`"));
    let may_heal = !is_first || failed.iter().any(|node| roll.nodes.contains(node));
    if may_heal { Ok(Some(error.to_string())) } else { Err(error) }
}

/// Returns a warning about the `silent` nodes whose gates could stop the restart of another node.
fn unknown_gates_warning(silent: &[NodeId], restarted: &[NodeId]) -> Option<String> {
    let affects_others = |node: &&NodeId| restarted.iter().any(|other| other != *node);
    let names: Vec<_> = silent.iter().filter(affects_others).map(NodeId::as_str).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "it is unknown whether an earlier change has damaged replicas on {}, where no agent responds",
        names.join(", ")
    ))
}

/// Checks that each node can be commanded, and that its own nats-server and agent.yaml accept new options.
async fn check_roll(
    executor: &Executor<'_>,
    roll: &RollingChange,
    target: &ForestDocument,
    streams: Option<&StreamInventory>,
    summary: &mut PlanSummary,
) -> Result<(), CliError> {
    if matches!(roll.change, NodeChange::ServerConfig { .. })
        && executor.is_spec_unconfirmed
        && roll.nodes.iter().any(|node| !target.next_server_config_of(node).secrets.is_empty())
    {
        summary.defer_check(OPTIONS_WITH_SECRETS);
        return Ok(());
    }

    let check = async |node: &NodeId| -> Result<Vec<String>, CliError> {
        let progress = &mut ProgressReporter::silent();
        match roll.change {
            NodeChange::ServerConfig { .. } if roll.is_rollback => {}
            NodeChange::ServerConfig { .. } if executor.forest.host(node).is_err() => {
                return Ok(vec![format!(
                    "morpheus cannot run commands on {node}, so it checks the options at its turn"
                )]);
            }
            NodeChange::ServerConfig { .. } => {
                let desired = target.next_server_config_of(node);
                // A leaf node remote may name an account.
                let request = rpc::CheckOptions(desired.clone().with_accounts_of(&target.spec));
                let output = executor.forest.call(node, request, progress).await?;
                if let Some(streams) = streams {
                    limits::check_node(
                        &target.server_config_of(node),
                        &desired,
                        streams,
                        node.as_str(),
                        &output,
                    )?;
                }
                let note = |key: &String| format!("agent.yaml on {node} overrides {}", sanitize::line(key));
                return Ok(output.overridden.iter().map(note).collect());
            }
            _ => _ = executor.forest.host(node)?,
        }
        Ok(Vec::new())
    };

    summary.notes.extend(try_join_all(roll.nodes.iter().map(&check)).await?.concat());
    Ok(())
}

/// Copies the plan's binaries to the nodes, and asks each agent whether it would run them on its store. This takes too
/// long to precede the confirmation, but must precede the signature, because new machines boot what is signed.
pub(super) async fn stage_binaries(executor: &Executor<'_>, plan: &Plan) -> Result<(), CliError> {
    let Some(binaries) = deployment::section::<SignedBinaries>(&plan.document)? else { return Ok(()) };
    let progress = &mut executor.cx.ui.progress();
    for operation in &plan.operations {
        let Operation::Roll(roll) = operation else { continue };
        let NodeChange::Binaries(upgrade) = &roll.change else { continue };
        for node in &roll.nodes {
            let request = stage_upgrade(executor, node, roll, upgrade.roles, &binaries, progress).await?;
            let check = rpc::Upgrade { dry_run: true, ..request };
            if let Err(refusal) = executor.forest.call(node, check, progress).await {
                discard_refused(&executor.forest, &binaries);
                let message = format!("{}; nothing was changed", refusal.message);
                return Err(CliError { message, ..refusal });
            }
        }
    }
    Ok(())
}

fn updates_firewall(operation: &Operation) -> bool {
    may_add_firewall_rules(operation)
        || matches!(operation, Operation::RemoveNodes(_) | Operation::CleanUp(_))
}

fn may_add_firewall_rules(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::StartNodes(_)
            | Operation::EncryptRoutes
            | Operation::ApplySettings(SettingsChange { changes_ports: true, .. })
    )
}

/// Fails if a new node needs the tunnel, and its machine cannot run it.
fn require_tunnel_support(quote: &MachineQuote, target: &ForestDocument) -> Result<(), CliError> {
    if !target.requires_tunnel || target.membership.members.len() < 2 {
        return Ok(());
    }
    for install in &quote.installs {
        if let Some(obstacle) = &install.tunnel_obstacle
            && target.membership.state_of(&install.node_id) == Some(MemberState::Joining)
        {
            return Err(tunnel_obstacle_error(&install.destination, obstacle));
        }
    }
    Ok(())
}

/// Fails if a machine lacks a store that the plan counts on. It may have been unreachable when it was inspected.
fn require_planned_stores(start: &NodeStart, quote: &MachineQuote) -> Result<(), CliError> {
    let is_unplanned = |install: &&PlannedMachineInstall| {
        install.store != PlannedStoreUse::Reuse
            && start.nodes.contains(&install.node_id)
            && !start.joining.contains(&install.node_id)
            && !start.emptied.contains(&install.node_id)
    };
    let Some(PlannedMachineInstall { node_id, destination, .. }) = quote.installs.iter().find(is_unplanned)
    else {
        return Ok(());
    };
    let message = format!(
        "{destination} does not hold the store of {node_id}, which was not known when the plan was made; no node was \
         started"
    );
    let next = "run `morpheus node repair FOREST`";
    Err(CliError::new(Reason::StoreMissing, message).or_next(next))
}

/// Adds each new node's machine and the price to the plan.
fn describe_machines(quote: &MachineQuote, summary: &mut PlanSummary) {
    summary.notes.extend_from_slice(&quote.notes);
    summary.routine_notes.extend_from_slice(&quote.routine_notes);
    summary.machines.clone_from(&quote.installs);
    summary.machine_details =
        if quote.installs.is_empty() { None } else { Some(render_machine_installs(&quote.installs)) };

    let mut places: Vec<_> = quote
        .installs
        .iter()
        .map(|install| (&install.node_id, format!("on {}", install.destination)))
        .collect();
    if let Some(cloud) = &quote.cloud {
        let place = format!("{} in {}", cloud.offer.server_type, cloud.offer.location);
        places.extend(cloud.nodes.iter().map(|node| (node, place.clone())));
        summary.new_servers = Some(PlannedServerOrder {
            count: cloud.nodes.len(),
            currency: cloud.currency.clone(),
            each: cloud.offer.clone(),
            max_monthly: cloud.max_monthly.clone(),
        });
        summary.user_data = Some(cloud.user_data.clone());
        summary.machine_details = Some(cloud.details.as_str().into());
    }

    for change in summary.changes.iter_mut().filter(|change| change.action == ChangeAction::Add) {
        if let Some((_, place)) = places.iter().find(|(node, _)| node.as_str() == change.subject) {
            change.detail.clone_from(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_of_a_silent_node_is_reported_as_unknown_if_another_node_restarts() {
        let nodes: [NodeId; 2] = ["grove-node-1", "grove-node-2"].map(|name| name.parse().unwrap());
        let (first, second) = nodes.split_at(1);

        assert!(unknown_gates_warning(first, second).unwrap().contains("grove-node-1"));
        assert_eq!(unknown_gates_warning(first, first), None);
        assert_eq!(unknown_gates_warning(&[], second), None);
    }
}
