//! Puts the forest's load balancer into service and takes it out again, in an order that refuses no request.
//!
//! ```text
//!   on:   create ──► it reaches the nodes ──► sign its addresses ──► move the DNS records ──► wait for their TTL
//!   off:  move the DNS records ──► wait for their TTL ──► delete ──► sign that it is gone
//! ```
//!
//! The agents order certificates only for a name that leads to a member or to a signed address, so the signed addresses
//! enclose the time in which DNS can have them.

use std::net::IpAddr;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::signed_document::{
    BalancerCheck, ForestDocument, ForestLifecycleStatus, MemberState, SignedLoadBalancer,
};
use futures::future::join_all;
use serde_json::Value;

use super::Executor;
use super::dns::publish_addresses;
use super::dns::wait_for_resolvers;
use crate::error::CliError;
use crate::machines::load_balancer::LoadBalancers;
use crate::plan::summary::ChangeAction;
use crate::plan::{Operation, Plan};
use crate::record::deployment;
use crate::ui::progress::ProgressReporter;

/// The name of the load balancer in a plan and in the progress.
const LABEL: &str = "load balancer";
/// Maximum wait until the load balancer's view of a node has changed. It needs two checks, and the API shows them later.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

fn provider<'a>(executor: &Executor<'a>) -> Option<&'a dyn LoadBalancers> {
    executor.forest.provider.services.load_balancers.as_deref()
}

fn ordered_in<'e>(executor: &'e Executor<'_>) -> Option<&'e str> {
    let quote = executor.inputs.order.as_ref()?.quote();
    quote.cloud.as_ref().map(|cloud| cloud.offer.location.as_str())
}

/// Returns whether the load balancer must be brought in line with the signed document as a part of `operation`.
pub(super) fn is_updated_by(operation: &Operation) -> bool {
    match operation {
        Operation::ApplySettings(settings) => settings.changes_ports,
        Operation::StartNodes(start) => !start.joining.is_empty(),
        Operation::AwaitRecovery => true,
        _ => false,
    }
}

/// Adds the load balancer's price and its changes to `plan`.
///
/// # Errors
/// Fails if the load balancer could not serve the forest.
pub(super) async fn describe(executor: &Executor<'_>, plan: &mut Plan) -> Result<(), CliError> {
    let Some(balancers) = provider(executor).filter(|_| plan.operations.iter().any(is_updated_by)) else {
        return Ok(());
    };
    if !plan.document.spec.hetzner.load_balancer {
        if !plan.document.load_balancer().addresses.is_empty() {
            plan.summary.add(ChangeAction::Change, LABEL, "is deleted");
        }
        return Ok(());
    }

    let record = executor.forest.record.with_document(&plan.document)?;
    let review = balancers.review(&record, &plan.document, ordered_in(executor)).await?;
    if let Some(order) = review.order {
        let action = if review.addresses.is_empty() { ChangeAction::Add } else { ChangeAction::Change };
        plan.summary.add(action, LABEL, order);
    }
    for change in review.changes {
        plan.summary.add(ChangeAction::Change, LABEL, change);
    }
    Ok(())
}

/// Returns the answers of those `nodes` that respond to the health check of `port`.
async fn ask_nodes(executor: &Executor<'_>, nodes: &[NodeId], port: u16) -> Vec<Value> {
    let forest = &executor.forest;
    let path = BalancerCheck::path(port);
    let ask = async |node: &NodeId| {
        let target = forest.target(node.as_str()).ok()?;
        forest.provider.http().get_json(&target, target.health_port, path.trim_start_matches('/')).await.ok()
    };
    join_all(nodes.iter().map(ask)).await.into_iter().flatten().collect()
}

/// Whether the nodes serve a port.
#[derive(Debug, PartialEq, Eq)]
enum PortService {
    Served,
    Absent,
    Unknown,
}

impl PortService {
    fn of(answers: &[Value]) -> Self {
        if answers.iter().any(|answer| answer["status"] == "pass") {
            Self::Served
        } else if answers.iter().any(|answer| answer["status"].is_string()) {
            Self::Absent
        } else {
            Self::Unknown
        }
    }
}

/// Makes the load balancer and the DNS records match the signed spec. It signs only if the addresses change.
pub(super) async fn update(
    executor: &mut Executor<'_>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let Some(balancers) = provider(executor) else { return Ok(()) };
    let signed = executor.document.load_balancer().addresses;
    if !executor.document.spec.hetzner.load_balancer {
        // A command may have been interrupted after it had created one, and before it had signed the addresses.
        if signed.is_empty() {
            return balancers.delete(&executor.forest.record).await;
        }
        move_records(executor, progress).await?;
        balancers.delete(&executor.forest.record).await?;
        sign_addresses(executor, Vec::new()).await?;
        progress.finish(LABEL, "deleted");
        return Ok(());
    }

    if signed.is_empty() {
        progress.set_status(LABEL, "creating");
    }
    let addresses =
        balancers.update(&executor.forest.record, &executor.document, ordered_in(executor)).await?;
    if addresses == signed {
        // A command may have been interrupted after it had signed them, and before it had moved the records.
        return publish_addresses(executor, &[]).await.map(drop);
    }

    await_service(executor, &[], progress).await?;
    let list = addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" and ");
    sign_addresses(executor, addresses).await?;
    move_records(executor, progress).await?;
    progress.finish(LABEL, &format!("in service at {list}"));
    Ok(())
}

async fn sign_addresses(executor: &mut Executor<'_>, addresses: Vec<IpAddr>) -> Result<(), CliError> {
    let balancer = SignedLoadBalancer { addresses, drained: Vec::new() };
    executor.sign(|document| deployment::set(document, &balancer)).await
}

/// Publishes the records that the signed document requires, and waits until no resolver has the earlier ones.
async fn move_records(executor: &Executor<'_>, progress: &mut ProgressReporter) -> Result<(), CliError> {
    let ttl = publish_addresses(executor, &[]).await?;
    if executor.document.membership.status != ForestLifecycleStatus::Provisioning {
        wait_for_resolvers(LABEL, "the DNS records have moved", ttl, progress).await;
    }
    Ok(())
}

/// Waits until the load balancer passes on every port that a node besides the `excluded` ones serves.
pub(super) async fn await_service(
    executor: &Executor<'_>,
    excluded: &[NodeId],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let Executor { forest, document, .. } = executor;
    let Some(balancers) = provider(executor).filter(|_| document.spec.hetzner.load_balancer) else {
        return Ok(());
    };
    let mut nodes = forest.probed_members();
    nodes.retain(|node| {
        !excluded.contains(node) && document.membership.state_of(node) != Some(MemberState::Joining)
    });

    if nodes.is_empty() {
        return Ok(());
    }

    let poller = Poller::new(HEALTH_TIMEOUT, POLL_INTERVAL);
    for port in used_ports(document) {
        loop {
            let healthy = balancers.healthy_nodes(&forest.record).await?;
            let is_passed_on = healthy.iter().any(|(other, node)| *other == port && nodes.contains(node));
            if is_passed_on {
                break;
            }
            let message = match PortService::of(&ask_nodes(executor, &nodes, port).await) {
                PortService::Absent => break,
                PortService::Served => {
                    format!("the nodes serve port {port}, but the load balancer finds none of them healthy")
                }
                PortService::Unknown => format!(
                    "the load balancer finds no node healthy for port {port}, and no agent answers whether it serves \
                     that port"
                ),
            };

            progress.set_status(LABEL, "waiting for its health checks");
            if !poller.pause().await {
                return Err(CliError::with_remedy(Reason::LoadBalancer, message));
            }
        }
    }
    progress.finish_if_shown(LABEL, "reaches the nodes");
    Ok(())
}

/// Returns the forwarded ports without those of clients, unless the forest has a user.
fn used_ports(document: &ForestDocument) -> Vec<u16> {
    let spec = &document.spec;
    let mut ports = Vec::from_iter(spec.balanced_ports());
    ports.retain(|port| !spec.users().is_empty() || !spec.client_ports().contains(port));
    ports
}

/// Makes the leaving `nodes` fail the health check once others get connections, and waits until they get none themselves.
pub(super) async fn drain(
    executor: &mut Executor<'_>,
    nodes: &[NodeId],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let Some(balancers) = provider(executor) else { return Ok(()) };
    await_service(executor, nodes, progress).await?;
    let balancer = SignedLoadBalancer { drained: nodes.to_vec(), ..executor.document.load_balancer() };
    executor.sign(|document| deployment::set(document, &balancer)).await?;

    let poller = Poller::new(HEALTH_TIMEOUT, POLL_INTERVAL);
    loop {
        let healthy = balancers.healthy_nodes(&executor.forest.record).await?;
        let Some((_, node)) = healthy.iter().find(|(_, node)| nodes.contains(node)) else { return Ok(()) };
        progress.set_status(node.as_str(), "waiting until the load balancer avoids the node");
        // A node that does not follow the document must not be able to prevent its removal.
        if !poller.pause().await {
            executor
                .cx
                .ui
                .print_warning(&format!("the load balancer still uses {node}, so some requests may fail"));
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::PortService;

    #[test]
    fn port_is_unused_only_if_an_agent_says_so() {
        let [pass, fail] = ["pass", "fail"].map(|status| json!({"status": status}));
        for (answers, expected) in [
            (vec![fail.clone(), pass], PortService::Served),
            (vec![fail], PortService::Absent),
            (vec![json!({"error": "busy"})], PortService::Unknown),
            (vec![], PortService::Unknown),
        ] {
            assert_eq!(PortService::of(&answers), expected, "{answers:?}");
        }
    }
}
