//! Assesses a plan's effect on clients, and keeps the forest's DNS names in step with its members,
//! where the provider hosts their zones.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_core::rpc::ListClients;

use super::dns::{publish_addresses, wait_for_resolvers};
use super::{Executor, load_balancer};
use crate::error::CliError;
use crate::machines::services::ManagedHostnames;
use crate::plan::locked_out_clients::ClientAccessChange;
use crate::plan::{Operation, Plan};
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the list of clients, which must not hold up the revocation of a user.
const CLIENT_LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Adds a warning to `plan` that names the connected clients that it locks out.
async fn warn_of_lockouts(executor: &Executor<'_>, plan: &mut Plan) {
    let forest = &executor.forest;
    let mut change = ClientAccessChange {
        before: executor.document.clients(),
        after: plan.document.clients(),
        node_addresses: forest
            .record
            .members
            .iter()
            .flat_map(|node| forest.nodes.client_addresses(node))
            .collect(),
    };

    // A local forest has no firewall that would enforce the list.
    if forest.provider.is_local() {
        change.after.from.clone_from(&change.before.from);
    }
    if !change.may_lock_out() {
        return;
    }

    let list = async {
        forest.query_machine(&forest.select_working_node("list the clients").await?, ListClients).await
    };
    let Ok(Ok(list)) = tokio::time::timeout(CLIENT_LIST_TIMEOUT, list).await else {
        let warning = "this change may lock out connected clients, which could not be listed";
        plan.summary.warnings.push(warning.to_owned());
        return;
    };

    plan.summary.warnings.extend(change.warnings(&list.clients));
    if list.total > list.clients.len() {
        plan.summary.notes.push(format!(
            "only {} of {} connections were checked against the new settings",
            list.clients.len(),
            list.total
        ));
    }
}

/// Adds the effect on clients to `plan`.
pub(super) async fn assess_clients(executor: &Executor<'_>, plan: &mut Plan) -> Result<(), CliError> {
    warn_of_lockouts(executor, plan).await;
    let hostnames = &plan.document.spec.clients.hostnames;
    // Other plans, such as the removal of a user, must work without the provider's API.
    let concerns_dns = plan.document.spec.clients != executor.document.spec.clients
        || plan.document.spec.hetzner.load_balancer != executor.document.spec.hetzner.load_balancer
        || plan.requests_certificates(&executor.document)
        || plan.operations.iter().any(|operation| {
            matches!(operation, Operation::StartNodes(_) | Operation::RemoveNodes(_) | Operation::Rescue(_))
        });
    let managed = match concerns_dns && !hostnames.is_empty() {
        true => {
            executor.forest.provider.services.managed_hostnames(&executor.forest.record, hostnames).await?
        }
        false => ManagedHostnames::default(),
    };
    plan.summary.notes.extend(managed.notes);
    plan.describe_unmanaged_names(&executor.document, &managed.names);

    let nodes = &executor.forest.nodes;
    plan.assess_clients(&executor.document, &managed.names, |node| {
        [nodes.client_addresses(node), nodes.private_client_addresses(node)].concat()
    })
}

/// Withdraws `nodes`, and lets those that are running serve clients until no resolver has their addresses. A resumed
/// command waits again, because it cannot know when the records were removed.
pub(super) async fn withdraw_addresses(
    executor: &mut Executor<'_>,
    nodes: &[NodeId],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    if !executor.document.balanced_addresses().is_empty() {
        return load_balancer::drain(executor, nodes, progress).await;
    }

    let ttl = publish_addresses(executor, nodes).await?;
    if ttl.is_zero() {
        return Ok(());
    }

    for node in nodes {
        if executor.forest.member_health(node).await.is_ok() {
            wait_for_resolvers(node.as_str(), "withdrawn from DNS", ttl, progress).await;
            break;
        }
    }
    Ok(())
}
