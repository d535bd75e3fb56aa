//! Creates or starts the machines of members, and waits until they are healthy.
//!
//! Predictable failures are caught when the machines are ordered. A later one undoes nothing, so that the operator can
//! inspect what exists. Only an order that the provider has refused, wholly or in part, is withdrawn.

use std::collections::BTreeMap;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus, MemberState, OperationOutcome};

use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::certificates::refresh_dns;
use crate::execute::monitoring_access::allow_this_machine;
use crate::execute::share::introduce_share;
use crate::machines::NodeAwaitingReadiness;
use crate::machines::discovery::LocatedForest;
use crate::observe::node_result::NodeResultStatus;
use crate::observe::readiness::{NimsforestGoal, NodeReadinessCriteria};
use crate::observe::wait::NodeReadinessOutcome;
use crate::plan::{NodeStart, Operation, journal};
use crate::transport::probe::NodeProbeAddress;
use crate::ui::pluralize;
use crate::ui::progress::ProgressReporter;

/// What has become of an order that the provider has refused.
pub(super) enum OrderWithdrawal {
    /// The forest has its original members again.
    Done,
    /// Nothing was changed, because withdrawing the order would drop other work.
    LeftToOperator,
}

pub(super) async fn start_nodes(
    executor: &mut Executor<'_>,
    start: &NodeStart,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let provider = executor.forest.provider;
    let record = executor.forest.record.clone();
    let order = executor.inputs.order.as_ref().ok_or_else(|| {
        let message = "internal error: no machines were ordered";
        CliError::new(Reason::LocalState, message).with_next("please report it as a bug")
    })?;

    // A dead node in DNS would fail the new nodes' orders of certificates, and so would a name without records.
    if executor.document.admitted_nodes().next().is_some() {
        refresh_dns(executor).await;
    }
    let created = order.create(&record, &start.nodes, progress).await?;
    refresh_dns(executor).await;

    if executor.document.share.is_some() {
        // The forest may have had no machines when it was last located.
        executor.locate().await?;
        introduce_share(executor, &start.nodes, progress).await?;
    }
    // The provider has admitted new keys.
    provider.http().trust_forest(executor.share(), &record.id);

    let targets: Vec<NodeProbeAddress> = created.iter().map(|awaited| awaited.target.clone()).collect();
    let criteria = readiness_criteria(executor, &start.nodes).await?;
    let timeout = executor.options.timeout.limit;
    let mut outcomes = executor.forest.wait_until_ready(created, criteria.clone(), timeout, progress).await?;

    if executor.options.opens_monitoring_port
        && record.status == ForestLifecycleStatus::Provisioning
        && executor.document.spec.monitoring_from.as_ref().is_none_or(Vec::is_empty)
        && unhealthy_nodes_error(&outcomes).is_none()
    {
        allow_this_machine(executor, &targets).await?;
        // A node warns while it changes its firewall rules, and `plant` must leave a healthy forest.
        let awaited = targets.into_iter().map(|target| NodeAwaitingReadiness { target, agent: None });
        outcomes = executor
            .forest
            .wait_until_ready(awaited.collect(), criteria, timeout, &mut ProgressReporter::silent())
            .await?;
    }

    executor.locate().await?;
    executor.excused.retain(|node| outcomes.get(node) != Some(&NodeReadinessOutcome::READY));
    for (node, outcome) in &outcomes {
        executor.report_node(node, outcome.status);
    }
    if executor.share().storage.is_built_in() {
        // The stores need this cluster record again if all machines are reinstalled.
        executor.share().copies(&record.id);
    }

    let Some(mut error) = unhealthy_nodes_error(&outcomes) else { return Ok(()) };
    let unreachable = outcomes.iter().find(|(_, outcome)| outcome.status == NodeResultStatus::Unreachable);
    if let Some((node, _)) = unreachable
        && let Some(hint) = provider.unreachable_hint(node)
    {
        error = error.or_next(hint);
    }

    let mut joined = start.joining.clone();
    joined.retain(|node| outcomes.get(node) == Some(&NodeReadinessOutcome::READY));
    if !joined.is_empty() {
        executor
            .sign(|document| {
                journal::complete_nodes(document, &Operation::StartNodes(start.clone()), &joined);
            })
            .await?;
    }
    Err(error)
}

/// Restores the members of the `original` document after a refused order, and ends the command's record.
///
/// This needs no login to any node, unless one of the new nodes has already registered.
pub(super) async fn withdraw_order(
    executor: &mut Executor<'_>,
    original: &ForestDocument,
) -> Result<OrderWithdrawal, CliError> {
    let old = original.membership.ids();
    let (kept, added): (Vec<NodeId>, Vec<NodeId>) =
        executor.document.membership.ids().into_iter().partition(|node| old.contains(node));
    let remaining = match executor.document.operations.last() {
        Some(record) => journal::remaining(record)?,
        None => Vec::new(),
    };
    let is_part_of_order = |operation: &Operation| match operation {
        Operation::StartNodes(start) => start.nodes.iter().all(|node| added.contains(node)),
        Operation::RemoveNodes(removal) => removal.successor.is_some(),
        _ => false,
    };

    // A server that an earlier command has ordered may still appear.
    let was_settled = original.membership.status == ForestLifecycleStatus::Active
        && original.membership.in_state(MemberState::Active) == old;
    if !was_settled || kept != old || added.is_empty() || !remaining.iter().all(is_part_of_order) {
        return Ok(OrderWithdrawal::LeftToOperator);
    }

    executor.locate().await?;
    executor.forest.nodes.require_hosts()?;
    if added.iter().any(|node| executor.forest.nodes.machines.contains_key(node)) {
        let [growth] = remaining.as_slice() else { return Ok(OrderWithdrawal::LeftToOperator) };
        // A machine may have joined by now, so it must leave as it does in a cancellation.
        executor.undo(growth, OperationOutcome::Failed).await?;
        executor.sign(|document| document.spec.hetzner.clone_from(&original.spec.hetzner)).await?;
        return Ok(OrderWithdrawal::Done);
    }

    for node in &added {
        // The node may already have an account on the share.
        executor.forest.machines()?.destroy(&executor.forest.record, node).await?;
    }
    executor
        .sign(|document| {
            for node in &added {
                document.withdraw_member(node);
            }
            for node in &old {
                document.membership.set_state(node, MemberState::Active);
            }
            document.spec.hetzner.clone_from(&original.spec.hetzner);
            for _ in &remaining {
                journal::end_operation(document, OperationOutcome::Failed);
            }
        })
        .await?;
    Ok(OrderWithdrawal::Done)
}

/// Returns what `nodes` must see. They need not reach peers that are down, nor know those that are not registered.
async fn readiness_criteria(
    executor: &Executor<'_>,
    nodes: &[NodeId],
) -> Result<NodeReadinessCriteria, CliError> {
    let LocatedForest { provider, record, nodes: located } = &executor.forest;
    let entries = executor.share().read(&record.id)?.entries(&record.id);
    let others =
        entries.iter().filter_map(NodeProbeAddress::from_entry).filter(|other| !nodes.contains(&other.node));
    // The provider knows how this machine reaches a member, for example through ssh or without IPv6.
    let others: Vec<NodeProbeAddress> = others
        .map(|other| {
            located.targets.iter().find(|target| target.node == other.node).cloned().unwrap_or(other)
        })
        .collect();

    let leaving = executor.document.membership.in_state(MemberState::Leaving);
    let known = others.iter().map(|other| &other.node).chain(nodes);
    let staying = known.filter(|node| record.members.contains(node) && !leaving.contains(node)).count();
    let unreachable = provider.http().filter_unreachable(others).await;
    // A revoked node stays in the meta group until its lockout is resumed, which needs the others to run.
    let revoked = journal::unfinished_lockouts(&executor.document);

    let goal = if executor.document.suspends_nimsforest() {
        NimsforestGoal::Suspended
    } else {
        NimsforestGoal::Working
    };
    Ok(NodeReadinessCriteria {
        peers: staying.saturating_sub(1),
        leaving,
        unreachable_peers: unreachable.into_iter().map(|other| other.node).chain(revoked).collect(),
        nimsforest: if nodes.len() == record.members.len() { Some(goal) } else { None },
    })
}

/// Returns whether the provider has refused an order, or the operator its price. After any other failure, such as a
/// timeout, a server may still appear.
pub(super) fn is_refused_order(reason: Reason) -> bool {
    use Reason::{ConfirmationNeeded, HetznerForbidden, HetznerLimit, HetznerRefused, HetznerUnavailable};
    [ConfirmationNeeded, HetznerForbidden, HetznerLimit, HetznerRefused, HetznerUnavailable].contains(&reason)
}

fn unhealthy_nodes_error(outcomes: &BTreeMap<NodeId, NodeReadinessOutcome>) -> Option<CliError> {
    let failures = outcomes
        .iter()
        .filter_map(|(node, outcome)| Some(format!("\n  {node}: {}", outcome.failure.as_ref()?)));
    let failures: Vec<String> = failures.collect();
    if failures.is_empty() {
        return None;
    }

    let total = pluralize(outcomes.len(), "node");
    let message =
        format!("{} of {total} did not become healthy in time:{}", failures.len(), failures.concat());
    let error = CliError::new(Reason::NotHealthy, message);

    // Logs cannot be fetched from a node that never responded.
    let with_logs = outcomes
        .iter()
        .find(|(_, outcome)| outcome.failure.is_some() && outcome.status != NodeResultStatus::Unreachable);
    match with_logs {
        Some((node, _)) => Some(error.or_next(format!("check `morpheus logs FOREST {node}`"))),
        None => Some(error),
    }
}
