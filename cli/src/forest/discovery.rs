//! A forest together with the addresses that its provider reports for its nodes. Commands probe nodes and run agent
//! commands through it.

use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secret::Secret;
use serde::de::DeserializeOwned;
use tokio::process::Command;

use super::agent_exec;
use super::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use super::probe::NodeProbeAddress;
use super::provider::{ForestAccess, NodeAccess};
use super::record::{ForestRegistryRecord, node_number};
use super::report::{NodeWithoutAddress, OrphanedResource};
use super::wait::HealthWaiter;
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;
use crate::ui::suggestions;

/// The nodes of a forest that the provider found, and any missing or leftover resources.
#[derive(Debug)]
pub(crate) struct NodeDiscoveryResult {
    /// The nodes that can be probed.
    pub(crate) targets: Vec<NodeProbeAddress>,
    /// Nodes without a known address.
    pub(crate) absent: Vec<NodeWithoutAddress>,
    /// Leftover servers, directories or registry entries that belong to no node.
    pub(crate) orphans: Vec<OrphanedResource>,
    /// The nodes' machines, or the reason that the provider could not list them.
    pub(crate) hosts: Result<ProviderReportedAddresses, CliError>,
}

/// Returns the forest's registry entries that belong to no member.
pub(crate) fn orphaned_entries<P>(
    registry: &Registry,
    record: &ForestRegistryRecord<P>,
) -> Vec<OrphanedResource> {
    let ids = registry.entries(&record.id).into_iter().map(|entry| entry.id);
    let orphans = ids.filter(|id| record.members.iter().all(|member| member.as_str() != id));
    orphans.map(|id| OrphanedResource { kind: "entry", id }).collect()
}

/// A forest together with its provider and the addresses of its nodes.
pub(crate) struct ForestWithNodeAddresses<'a, P: ForestAccess> {
    pub(crate) provider: &'a P,
    pub(crate) record: ForestRegistryRecord<P::Binaries>,
    pub(crate) nodes: NodeDiscoveryResult,
}

impl<'a, P: ForestAccess> ForestWithNodeAddresses<'a, P> {
    /// Finds the addresses of a forest's nodes through its provider.
    pub(crate) async fn locate(
        provider: &'a P,
        registry: &Registry,
        record: ForestRegistryRecord<P::Binaries>,
    ) -> Self {
        provider.http().trust_forest(provider.registry_client(), &record.id);
        let nodes = provider.locate(registry, &record).await;
        Self { provider, record, nodes }
    }

    /// Reads the forest's current record and locates its nodes. Fails if the forest is being torn down.
    pub(crate) async fn locate_live(provider: &'a P, forest: &ForestId) -> Result<Self, CliError> {
        let registry = provider.registry_client().read()?;
        let record = ForestRegistryRecord::require_live(&registry, forest)?;
        Ok(Self::locate(provider, &registry, record).await)
    }

    /// Returns a poller that waits up to `timeout` for this forest's nodes to become healthy.
    pub(crate) fn health_waiter(&self, timeout: Duration) -> HealthWaiter<'a> {
        HealthWaiter { http: self.provider.http(), timeout, unreachable_hint: P::unreachable_hint }
    }

    /// Returns the address and ports at which one node is probed.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the node does not exist or has no known address.
    pub(crate) fn target(&self, name: &str) -> Result<NodeProbeAddress, CliError> {
        let NodeDiscoveryResult { targets, absent, .. } = &self.nodes;
        if let Some(target) = targets.iter().find(|target| target.node.as_str() == name) {
            return Ok(target.clone());
        }
        if let Some(absent) = absent.iter().find(|absent| absent.node_id == name) {
            return Err(CliError::new(Reason::AgentUnreachable, format!("{name}: {}", absent.error)));
        }
        let mut known: Vec<String> = targets.iter().map(|target| target.node.to_string()).collect();
        known.extend(absent.iter().map(|absent| absent.node_id.clone()));
        known.sort_by_key(|node| node_number(node).unwrap_or(u64::MAX));
        Err(CliError::not_found(Reason::NodeUnknown, name, &known))
    }

    /// Returns the addresses and ports at which all nodes are probed.
    ///
    /// # Errors
    /// Returns a [`CliError`] that names the first node without a known address.
    pub(crate) fn all_targets(&self) -> Result<&[NodeProbeAddress], CliError> {
        match self.nodes.absent.first() {
            None => Ok(&self.nodes.targets),
            Some(absent) => {
                let message = format!("{}: {}; nothing was changed", absent.node_id, absent.error);
                Err(CliError::new(Reason::AgentUnreachable, message))
            }
        }
    }

    /// Returns the machine of a node.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the node has no machine, or the provider could not list the machines.
    pub(crate) fn host(&self, node: &NodeId) -> Result<ProviderReportedAddress, CliError> {
        let hosts = self.nodes.hosts.as_ref().map_err(Clone::clone)?;
        hosts.get(node).ok_or_else(|| {
            let message = format!(
                "{node} is missing or not running; run `morpheus repair {}` to restore it",
                self.record.id
            );
            CliError::new(Reason::AgentUnreachable, message)
        })
    }
}

impl<P: NodeAccess> ForestWithNodeAddresses<'_, P> {
    /// Runs an agent command on `node` and returns its JSON result. Progress is shown under the node `progress_node`.
    ///
    /// # Errors
    /// Returns a [`CliError`] with the agent's own reason and message, or if the command cannot be run.
    pub(crate) async fn exec<T: DeserializeOwned>(
        &self,
        node: &NodeId,
        args: &[&str],
        progress_node: &NodeId,
        progress: &mut ProgressReporter,
    ) -> Result<T, CliError> {
        agent_exec::run(self.agent_command(node, args).await?, args, None, progress_node.as_str(), progress)
            .await
            .map_err(|error| {
                CliError::new(error.reason, suggestions::for_node(&error.message, node.as_str()))
            })
    }

    /// Runs an agent command on `node` with a secret on its standard input, and returns its JSON result.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::exec`].
    pub(crate) async fn exec_with_secret<T: DeserializeOwned>(
        &self,
        node: &NodeId,
        args: &[&str],
        input: &Secret,
        progress: &mut ProgressReporter,
    ) -> Result<T, CliError> {
        agent_exec::run(self.agent_command(node, args).await?, args, Some(input), node.as_str(), progress)
            .await
    }

    /// Builds an agent command for `node`, which must have a machine.
    pub(super) async fn agent_command(&self, node: &NodeId, args: &[&str]) -> Result<Command, CliError> {
        if P::CAN_RUN_COMMANDS {
            self.host(node)?;
        }
        self.provider.agent_command(self, node, args).await
    }
}
