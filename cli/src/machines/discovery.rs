//! A forest together with the addresses that its provider reports for its nodes. Commands probe nodes and run agent
//! commands through it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::suggested_command::for_node;
use forest_core::registry::Registry;
use forest_core::rpc::{AgentRequest, ExportDocument};
use forest_core::signed_document::SignedForestDocument;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::machines::shutdown::ForestShutdown;
use crate::machines::{Machines, NodeMachine, Provider};
use crate::record::{ForestRecord, node_number};
use crate::transport::Transport;
use crate::transport::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use crate::transport::probe::NodeProbeAddress;
use crate::transport::rpc::{RpcFileAccess, parse_result};
use crate::ui::progress::ProgressReporter;

/// Maximum time for a request that only reads, including the ssh connection.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum wait for a node's copy of the document.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A leftover server or directory that belongs to no node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct OrphanedResource {
    #[schemars(extend("enum" = [ "directory", "server"]))]
    pub kind: &'static str,
    pub id: String,
}

/// A node without a known address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeWithoutAddress {
    pub node_id: String,
    /// The reason that the node cannot be probed.
    pub error: String,
}

/// The nodes of a forest that the provider found, and any missing or leftover resources.
#[derive(Debug)]
pub(crate) struct NodeDiscoveryResult {
    /// The nodes that can be probed.
    pub(crate) targets: Vec<NodeProbeAddress>,
    /// Nodes without a known address.
    pub(crate) absent: Vec<NodeWithoutAddress>,
    /// Leftover servers or directories that belong to no node.
    pub(crate) orphans: Vec<OrphanedResource>,
    /// The nodes' machines, or the reason that the provider could not list them.
    pub(crate) hosts: Result<ProviderReportedAddresses, CliError>,
    /// All machines of the forest, including those of nodes that have left. It is empty if `hosts` is an error.
    pub(crate) machines: BTreeMap<NodeId, NodeMachine>,
    /// The public addresses of the cloud servers, one of each family.
    pub(crate) public_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    /// The addresses of the cloud servers in private networks.
    pub(crate) private_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    /// The nodes whose machines the provider would refuse to delete.
    pub(crate) protected: Vec<NodeId>,
    /// How the processes of a local forest ended, if none is running.
    pub(crate) shutdown: Option<ForestShutdown>,
}

impl Default for NodeDiscoveryResult {
    fn default() -> Self {
        Self {
            targets: Vec::new(),
            absent: Vec::new(),
            orphans: Vec::new(),
            hosts: Ok(ProviderReportedAddresses::default()),
            machines: BTreeMap::new(),
            public_addresses: BTreeMap::new(),
            private_addresses: BTreeMap::new(),
            protected: Vec::new(),
            shutdown: None,
        }
    }
}

impl NodeDiscoveryResult {
    /// Returns the addresses of the machines, or the error with which the provider failed to list them.
    pub(crate) fn require_hosts(&self) -> Result<&ProviderReportedAddresses, CliError> {
        self.hosts.as_ref().map_err(Clone::clone)
    }

    /// Returns the addresses at which clients reach `node`, beginning with the one that this machine uses.
    pub(crate) fn client_addresses(&self, node: &NodeId) -> Vec<IpAddr> {
        let probed = self.targets.iter().find(|target| target.node == *node).map(|target| target.ip);
        let others =
            self.public_addresses.get(node).into_iter().flatten().copied().filter(|ip| Some(*ip) != probed);
        probed.into_iter().chain(others).collect()
    }

    /// Returns the addresses at which only the clients in a private cloud network reach `node`.
    pub(crate) fn private_client_addresses(&self, node: &NodeId) -> Vec<IpAddr> {
        self.private_addresses.get(node).cloned().unwrap_or_default()
    }
}

/// A forest together with its provider and the addresses of its nodes.
pub(crate) struct LocatedForest<'a> {
    pub(crate) provider: &'a Provider,
    pub(crate) record: ForestRecord,
    pub(crate) nodes: NodeDiscoveryResult,
}

impl<'a> LocatedForest<'a> {
    /// Finds the addresses of a forest's nodes through its provider.
    pub(crate) async fn locate(provider: &'a Provider, registry: &Registry, record: ForestRecord) -> Self {
        provider.http().trust_forest(provider.registry_client(), &record.id);
        let nodes = match &provider.machines {
            Some(machines) => machines.list(registry, &record).await,
            None => list_registered(registry, &record),
        };
        Self { provider, record, nodes }
    }

    /// Returns the machines. Fails with `not_supported` if the nodes were set up by hand.
    pub(crate) fn machines(&self) -> Result<&'a dyn Machines, CliError> {
        self.provider.machines(&self.record.id)
    }

    /// Reads the forest's current record and locates its nodes. Fails if the forest is being torn down.
    pub(crate) async fn locate_live(provider: &'a Provider, forest: &ForestId) -> Result<Self, CliError> {
        let registry = provider.registry_client().read(forest)?;
        let record = ForestRecord::require_live(provider.registry_client(), &registry, forest)?;
        Ok(Self::locate(provider, &registry, record).await)
    }

    /// Checks that this machine has the means to authenticate the nodes. Otherwise their silence says nothing about them.
    ///
    /// # Errors
    /// Fails if this machine has no copy of the signed document, and does not trust the signer of the share's.
    pub(crate) fn require_known_signer(&self) -> Result<(), CliError> {
        let share = self.provider.registry_client();
        let id = &self.record.id;
        if share.own_copies.read_sealed_copy(id).is_none()
            && share.documents().offered_by_unknown_signer(id).is_some()
        {
            return share.documents().check_offered_document(id);
        }
        Ok(())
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
            let message = format!("{name}: {}", absent.error);
            return Err(
                CliError::new(Reason::AgentUnreachable, message).or_next("run `morpheus doctor FOREST`")
            );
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
                Err(CliError::new(Reason::AgentUnreachable, message).or_next("run `morpheus doctor FOREST`"))
            }
        }
    }

    /// Like [`Self::target`], but a node without an entry, such as one with a new key, is probed at its machine.
    pub(crate) fn target_or_machine(&self, node: &NodeId) -> Result<NodeProbeAddress, CliError> {
        self.target(node.as_str()).or_else(|error| {
            let host = self.host(node).map_err(|_| error)?;
            Ok(NodeProbeAddress::with_default_ports(node.clone(), host.ip()))
        })
    }

    /// Returns the machine of a node.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the node has no machine, or the provider could not list the machines.
    pub(crate) fn host(&self, node: &NodeId) -> Result<ProviderReportedAddress, CliError> {
        let hosts = self.nodes.require_hosts()?;
        hosts.get(node).copied().ok_or_else(|| {
            let message = format!("{node} is missing or not running");
            let next = format!("run `morpheus node repair {}` to restore it", self.record.id);
            CliError::new(Reason::AgentUnreachable, message).or_next(next)
        })
    }

    /// Returns the way to the machine of `node`, whose agent need not be running.
    pub(crate) async fn access(&self, node: &NodeId) -> Result<Box<dyn Transport + '_>, CliError> {
        self.nodes.require_hosts()?;
        self.machines()?.access(&self.record, node).await
    }

    /// Sends `request` to the agent of `node`, and shows its progress under the node's name.
    ///
    /// # Errors
    /// Fails like [`Transport::send`], and if the node has no machine.
    pub(crate) async fn call<R: AgentRequest>(
        &self,
        node: &NodeId,
        request: R,
        progress: &mut ProgressReporter,
    ) -> Result<R::Output, CliError> {
        self.call_with_files(node, request, RpcFileAccess::None, progress).await
    }

    /// Like [`Self::call`], for a request that transfers the files of a backup.
    pub(crate) async fn call_with_files<R: AgentRequest>(
        &self,
        node: &NodeId,
        request: R,
        files: RpcFileAccess<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<R::Output, CliError> {
        if self.provider.kind().is_some() {
            self.host(node)?;
        }
        let line = self.access(node).await?.send(node.as_str(), request.into(), files, progress).await;
        line.and_then(|line| parse_result::<R>(node.as_str(), &line))
            .map_err(|error| error.map_text(|text| for_node(text, node.as_str())))
    }

    /// Like [`Self::call`], with a timeout and without progress, for a request that only reads.
    pub(crate) async fn query<R: AgentRequest>(
        &self,
        node: &NodeId,
        request: R,
    ) -> Result<R::Output, CliError> {
        self.with_query_timeout(node, self.call(node, request, &mut ProgressReporter::silent())).await
    }

    /// Like [`Self::query`], for a short request that needs no running agent.
    pub(crate) async fn query_machine<R: AgentRequest>(
        &self,
        node: &NodeId,
        request: R,
    ) -> Result<R::Output, CliError> {
        let send = async {
            let transport = self.access(node).await?;
            let progress = &mut ProgressReporter::silent();
            let line = transport.send(node.as_str(), request.into(), RpcFileAccess::None, progress).await?;
            parse_result::<R>(node.as_str(), &line)
        };
        self.with_query_timeout(node, send).await
    }

    /// Returns the unverified copy of `node`, or `None` if it has none or does not respond.
    pub(crate) async fn export_document(&self, node: &NodeId) -> Option<SignedForestDocument> {
        self.try_export_document(node).await.ok()?
    }

    /// Returns the unverified copy of `node`, or `None` if it has none.
    ///
    /// # Errors
    /// Fails like [`Transport::send`], or with `agent_unreachable` if the node does not respond in time.
    pub(crate) async fn try_export_document(
        &self,
        node: &NodeId,
    ) -> Result<Option<SignedForestDocument>, CliError> {
        let request = self.query_machine(node, ExportDocument);
        tokio::time::timeout(EXPORT_TIMEOUT, request).await.unwrap_or_else(|_| {
            let message = format!("{node} did not respond within {} s", EXPORT_TIMEOUT.as_secs());
            Err(CliError::with_remedy(Reason::AgentUnreachable, message))
        })
    }

    async fn with_query_timeout<T>(
        &self,
        node: &NodeId,
        request: impl Future<Output = Result<T, CliError>>,
    ) -> Result<T, CliError> {
        tokio::time::timeout(QUERY_TIMEOUT, request).await.unwrap_or_else(|_| {
            let message =
                format!("a request to forest-agent on {node} timed out after {} s", QUERY_TIMEOUT.as_secs());
            let next = format!("run `morpheus logs {} {node}`", self.record.id);
            Err(CliError::new(Reason::AgentUnreachable, message).or_next(next))
        })
    }

    /// Returns the responding node that is best able to work with the forest's streams.
    ///
    /// # Errors
    /// Fails if no node responds. `purpose` is what cannot be done then, such as `verify the streams`.
    pub(crate) async fn select_working_node(&self, purpose: &str) -> Result<NodeId, CliError> {
        let probes = self.provider.http().probe_all(&self.nodes.targets).await;
        let responding = probes.iter().filter_map(|probe| Some((probe, probe.report()?)));
        let best = responding.min_by_key(|(_, report)| {
            (report.status == HealthStatus::Fail, report.leader.is_none(), report.status)
        });
        best.map(|(probe, _)| probe.target.node.clone()).ok_or_else(|| {
            let name = &self.record.id;
            let message = format!("cannot {purpose}, because no node of {name} responds");
            let next = format!("run `morpheus doctor {name}`");
            CliError::new(Reason::AgentUnreachable, message).or_next(next)
        })
    }
}

/// Finds the nodes of a forest without a provider at the addresses that they have registered.
fn list_registered(registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
    let entries = registry.entries(&record.id);
    let mut targets = Vec::new();
    let mut absent = Vec::new();
    for node in &record.members {
        match NodeProbeAddress::from_entries(&entries, node) {
            Some(target) => targets.push(target),
            None => absent.push(NodeWithoutAddress {
                node_id: node.to_string(),
                error: "the node has not registered a valid address".to_owned(),
            }),
        }
    }
    NodeDiscoveryResult { targets, absent, ..NodeDiscoveryResult::default() }
}
