//! Provisions nodes that have been recorded, and waits until they are healthy.
//!
//! Predictable failures are caught earlier, in [`MachineProvisioning::prepare`]. Nothing is rolled back once the nodes
//! are recorded: the operator can inspect what exists, and running the same command again resumes the work.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use jiff::Timestamp;

use super::launch_options::EngineEnvAndFiles;
use super::monitoring_access;
use super::probe::{NodeProbeAddress, has_ipv6};
use super::provider::{MachineProvisioning, ProviderExtras};
use super::readiness::NodeReadinessCriteria;
use super::record::{self, ForestRecordChange, ForestRegistryRecord};
use super::wait::{HealthWaiter, NodeAwaitingReadiness, NodeReadinessOutcome};
use crate::error::CliError;
use crate::registry_client::RegistryClient;
use crate::ui::pluralize;
use crate::ui::progress::ProgressReporter;

/// Applies a change to a forest record, and returns the new record and the nodes to provision.
///
/// # Errors
/// Returns the change's own error, or an error of [`RegistryClient::update`].
pub fn update_record<P>(
    registry_client: &RegistryClient,
    change: impl Fn(&Registry) -> Result<ForestRecordChange<P>, CliError>,
) -> Result<(ForestRegistryRecord<P>, Vec<NodeId>), CliError> {
    let mut applied = None;
    registry_client.update(|registry| {
        let (next, record, nodes) = change(registry)?;
        applied = Some((record, nodes));
        Ok(next)
    })?;
    applied.ok_or_else(|| {
        CliError::new(
            Reason::RegistryWrite,
            "internal error: the registry update finished without applying the change",
        )
    })
}

/// The result of provisioning, overall and for each node.
pub(crate) struct ProvisionOutcome {
    forest: ForestId,
    /// Whether the forest has never been healthy. Any other forest may hold data, so its teardown is not advised.
    is_new_forest: bool,
    /// The nodes that were to be provisioned.
    pub(crate) nodes: Vec<NodeId>,
    /// The addresses of the provisioned nodes, where known.
    pub(crate) addresses: BTreeMap<NodeId, IpAddr>,
    /// The result of waiting for each node to become healthy. The map is empty if provisioning failed before the wait.
    pub(crate) wait_outcomes: BTreeMap<NodeId, NodeReadinessOutcome>,
    /// The error that aborted provisioning.
    pub(crate) error: Option<CliError>,
}

/// The inputs for provisioning nodes.
pub(crate) struct NodeProvisioner<'a, P: MachineProvisioning> {
    pub(crate) provider: &'a P,
    /// The result of the provider's preflight checks.
    pub(crate) prepared: &'a P::Preflight,
    /// The environment variables and files for the engines of a new forest.
    pub(crate) launch_inputs: &'a EngineEnvAndFiles,
    /// Maximum wait for the nodes to become healthy.
    pub(crate) timeout: Duration,
}

impl<P: MachineProvisioning + ProviderExtras> NodeProvisioner<'_, P> {
    /// Provisions the nodes that were added to the forest record, and waits for them to become healthy.
    pub(crate) async fn run(
        &self,
        (mut record, nodes): (ForestRegistryRecord<P::Binaries>, Vec<NodeId>),
        progress: &mut ProgressReporter,
    ) -> ProvisionOutcome {
        let local_addresses =
            nodes.iter().filter_map(|node| Some((node.clone(), record.address(node)?.into())));
        let forest = record.id.clone();
        let addresses = local_addresses.collect();
        let is_new_forest = record.status == record::ForestLifecycleStatus::Provisioning;
        let mut outcome = ProvisionOutcome {
            forest,
            is_new_forest,
            nodes,
            addresses,
            wait_outcomes: BTreeMap::new(),
            error: None,
        };
        if !outcome.nodes.is_empty() {
            outcome.error = self.provision_and_wait(&mut record, &mut outcome, progress).await.err();
        }
        outcome
    }

    async fn provision_and_wait(
        &self,
        record: &mut ForestRegistryRecord<P::Binaries>,
        outcome: &mut ProvisionOutcome,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let Self { provider, prepared, launch_inputs, timeout } = *self;
        provider.http().trust_forest(provider.registry_client(), &record.id);
        let created = provider.provision(record, &outcome.nodes, prepared, launch_inputs, progress).await?;
        outcome.addresses =
            created.iter().map(|awaited| (awaited.target.node.clone(), awaited.target.ip)).collect();
        let peers = expected_member_count(record, &outcome.nodes).saturating_sub(1);
        let unreachable_peers = self.unreachable_peers(record, &outcome.nodes).await?;
        let is_whole_forest = outcome.nodes.len() == record.members.len();
        let criteria = NodeReadinessCriteria { peers, unreachable_peers, is_whole_forest };
        let waiter = HealthWaiter { http: provider.http(), timeout, unreachable_hint: P::unreachable_hint };
        let targets: Vec<NodeProbeAddress> = created.iter().map(|awaited| awaited.target.clone()).collect();
        outcome.wait_outcomes = waiter.wait_until_ready(created, &criteria, progress).await;
        let is_ready = |(node, wait_outcome): (&NodeId, &NodeReadinessOutcome)| {
            (*wait_outcome == NodeReadinessOutcome::Ready).then(|| node.clone())
        };
        let healthy: Vec<NodeId> = outcome.wait_outcomes.iter().filter_map(is_ready).collect();
        // This precedes the record's update, so that a `plant` that is interrupted here is resumed.
        if outcome.is_new_forest
            && provider.registry_client().read_signed(&record.id)?.spec.monitoring_from.is_none()
            && healthy.len() == targets.len()
        {
            monitoring_access::allow_this_machine(provider, record, &targets).await?;
            // A node warns while it changes its firewall rules, and `plant` must leave a healthy forest.
            let awaited = targets.into_iter().map(|target| NodeAwaitingReadiness { target, agent: None });
            let mut silent = ProgressReporter::silent();
            outcome.wait_outcomes = waiter.wait_until_ready(awaited.collect(), &criteria, &mut silent).await;
        }
        provider.registry_client().update(|registry| {
            Ok(record::mark_ready::<P::Binaries>(registry, &record.id, &healthy, Timestamp::now()))
        })
    }

    /// Returns the existing nodes that are unreachable. The new nodes are not expected to reach them either.
    async fn unreachable_peers(
        &self,
        record: &ForestRegistryRecord<P::Binaries>,
        new_nodes: &[NodeId],
    ) -> Result<Vec<NodeId>, CliError> {
        let forest = &record.id;
        let registry = self.provider.registry_client().read()?;
        let entries = registry.entries(forest);
        let is_existing = |other: &NodeProbeAddress| !new_nodes.contains(&other.node);
        let (mut others, without_route): (Vec<_>, Vec<_>) = entries
            .iter()
            .filter_map(NodeProbeAddress::from_entry)
            .filter(is_existing)
            .partition(|other| other.ip.is_ipv4() || has_ipv6());
        // Without local IPv6 connectivity, a failed probe of an IPv6 address does not mean that the node is down. The
        // provider knows how this machine does reach the node, for example through ssh or a private network.
        if !without_route.is_empty() {
            let located = self.provider.locate(&registry, record).await.targets.into_iter();
            others
                .extend(located.filter(|target| without_route.iter().any(|other| other.node == target.node)));
        }
        let unreachable = self.provider.http().filter_unreachable(others).await;
        Ok(unreachable.into_iter().map(|other| other.node).collect())
    }
}

/// Returns how many nodes each of `nodes` must know, including itself. Nodes that an earlier command left pending do
/// not count.
fn expected_member_count<P>(record: &ForestRegistryRecord<P>, nodes: &[NodeId]) -> usize {
    let is_unfinished = |node: &&NodeId| !nodes.contains(node) && record.pending.contains(node);
    record.members.len() - record.members.iter().filter(is_unfinished).count()
}

impl ProvisionOutcome {
    /// Returns the nodes that became healthy.
    pub(crate) fn ready_nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.wait_outcomes
            .iter()
            .filter(|(_, wait_outcome)| **wait_outcome == NodeReadinessOutcome::Ready)
            .map(|(node, _)| node)
    }

    /// Returns the provisioning error, if any, with the next steps. `resume` is the command that continues the work.
    pub(crate) fn to_error(&self, resume: &str) -> Option<CliError> {
        let forest = &self.forest;
        let advice = match self.is_new_forest {
            true => {
                format!("resume with `{resume}`, or destroy the forest with `morpheus teardown {forest}`")
            }
            false => format!("resume with `{resume}`"),
        };
        if let Some(error) = &self.error {
            if error.reason == Reason::TornDown {
                return Some(error.clone());
            }
            return Some(CliError::new(error.reason, format!("{}\nnext: {advice}", error.message)));
        }
        let describe = |(id, wait_outcome): (&NodeId, &NodeReadinessOutcome)| {
            Some(format!("\n  {id}: {}", wait_outcome.failure_message()?))
        };
        let unhealthy: Vec<String> = self.wait_outcomes.iter().filter_map(describe).collect();
        if unhealthy.is_empty() {
            return None;
        }
        // Logs cannot be fetched from a node that never responded.
        let has_logs = |wait_outcome: &NodeReadinessOutcome| {
            !matches!(wait_outcome, NodeReadinessOutcome::Ready | NodeReadinessOutcome::TimedOut(None, _))
        };
        let logs_hint = self.wait_outcomes.iter().find(|(_, wait_outcome)| has_logs(wait_outcome));
        let logs_hint = logs_hint.map(|(node, _)| format!("check `morpheus logs {forest} {node}`; "));
        let count = pluralize(self.wait_outcomes.len(), "node");
        let logs_hint = logs_hint.unwrap_or_default();
        let message = format!(
            "{} of {count} did not become healthy in time:{}\nnext: {logs_hint}{advice}",
            unhealthy.len(),
            unhealthy.concat()
        );
        Some(CliError::new(Reason::NotHealthy, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_provisioning_advises_a_teardown_only_for_a_forest_that_was_being_planted() {
        let advises_teardown = |is_new_forest| {
            let outcome = ProvisionOutcome {
                forest: "grove".parse().unwrap(),
                is_new_forest,
                nodes: Vec::new(),
                addresses: BTreeMap::new(),
                wait_outcomes: BTreeMap::new(),
                error: Some(CliError::new(Reason::HetznerLimit, "no more servers")),
            };
            outcome.to_error("morpheus …").unwrap().message.contains("teardown")
        };
        assert_eq!([true, false].map(advises_teardown), [true, false]);
    }
}
