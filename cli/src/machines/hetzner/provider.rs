//! The machines of cloud forests. `order` creates them, and `repair` compares them with the members.

use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_core::rpc::AnyAgentRequest;
use forest_core::spec::MachineProviderKind;
use forest_hetzner::types::{CloudServer, CloudServerStatus};
use tokio::process::Command;

use super::artifacts::{find_stored, mounted_bin_dir, upload};
use super::context::HetznerProvider;
use super::destroy::{SERVER_DELETE_TIMEOUT, delete_servers, destroy_forest};
use super::hosts::node_hosts;
use super::inventory::CloudInventory;
use super::order::HetznerOrder;
use super::pending_passwords::{PendingSubaccountPasswords, SubaccountDelivery};
use super::preview;
use super::ssh::{self, CloudSshClient};
use crate::args::NodeBinaryAndMachineArgs;
use crate::error::CliError;
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult, NodeWithoutAddress, OrphanedResource};
use crate::machines::load_balancer::LoadBalancers;
use crate::machines::services::{DnsRecords, ProviderServices};
use crate::machines::{
    MachineDrift, MachineOrder, MachineQuote, MachineTeardownOptions, Machines, NodeMachine, NodeOutcome,
    OrderRequest, Provider,
};
use crate::record::ForestRecord;
use crate::record::artifacts::ShareArtifactRef;
use crate::transport::hosts::ProviderReportedAddress;
use crate::transport::log_source::LogSource;
use crate::transport::logs::LogQuery;
use crate::transport::probe::{NodeProbeAddress, has_ipv6};
use crate::transport::rpc::{RpcFileAccess, run_agent};
use crate::transport::ssh::{RPC_COMMAND_LINE, forwarding_options};
use crate::transport::{NodeSession, StagingArea, Transport, TunnelUse};
use crate::ui::progress::ProgressReporter;

/// Returns troubleshooting advice for a machine that does not respond.
pub(crate) fn unreachable_hint(node: &NodeId) -> String {
    format!(
        "check the server's console in the Hetzner Cloud Console, or run `morpheus ssh FOREST {node} -- tail \
         /var/log/cloud-init-output.log`"
    )
}

impl From<HetznerProvider> for Provider {
    fn from(cloud: HetznerProvider) -> Self {
        let cloud = Rc::new(cloud);
        Self {
            kind: Some(MachineProviderKind::Hetzner),
            env: cloud.env.clone(),
            registry_client: cloud.registry_client.clone(),
            http: cloud.http.clone(),
            services: ProviderServices {
                firewall: Some(cloud.clone()),
                dns: Some(cloud.clone()),
                load_balancers: Some(cloud.clone()),
                ssh_keys: Some(cloud.clone()),
                share_accounts: Some(cloud.clone()),
                billing: Some(cloud.clone()),
                processes: None,
                server_defaults: cloud.machine.spec_defaults(),
            },
            machines: Some(cloud),
        }
    }
}

#[async_trait(?Send)]
impl Machines for HetznerProvider {
    fn new_record(&self, _: &Registry, forest: &ForestId) -> Result<ForestRecord, CliError> {
        Ok(ForestRecord::new(forest, Some(MachineProviderKind::Hetzner)))
    }

    /// Locates nodes from the registry and, if it is available, the Hetzner API's server list. Addresses from the API
    /// take precedence over those that nodes report.
    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        let servers = self.list_servers(record).await;
        let forest_labels = record.forest_labels();
        let hosts = servers.as_deref().map(|servers| node_hosts(servers, &forest_labels, has_ipv6()));

        let mut targets = Vec::new();
        let mut absent = Vec::new();
        let entries = registry.entries(&record.id);
        for node in &record.members {
            let entry = NodeProbeAddress::from_entries(&entries, node);
            match (entry, hosts.as_ref().map(|hosts| hosts.get(node).copied())) {
                (Some(target), Ok(Some(host))) => targets.push(NodeProbeAddress { ip: host.ip(), ..target }),
                // A client of the share must not be able to hide a node by deleting its entry.
                (None, Ok(Some(host))) if !record.is_pending(node) => {
                    targets.push(NodeProbeAddress::with_default_ports(node.clone(), host.ip()));
                }
                // The self-reported address is used only for health queries.
                (Some(target), Err(_)) => targets.push(target),
                (_, host) => absent.push(absent_node(node, host.ok())),
            }
        }

        let listed_servers = servers.as_deref().unwrap_or_default();
        match &servers {
            Ok(servers) => self.located_servers.borrow_mut().clone_from(servers),
            Err(err) => tracing::info!(%err, "failed to list the forest's servers from the Hetzner API"),
        }

        let hosts = hosts.map_err(Clone::clone);
        let mut result = NodeDiscoveryResult { targets, absent, hosts, ..NodeDiscoveryResult::default() };
        for server in listed_servers {
            if record.members.iter().all(|node| node.as_str() != server.name) {
                result.orphans.push(OrphanedResource { kind: "server", id: server.name.clone() });
            }

            // A server that was renamed in the console keeps its label, and a teardown would still delete it.
            let node = server.name.parse::<NodeId>().ok();
            if let Some(node) = &node {
                result.public_addresses.insert(node.clone(), server.addresses());
                result.private_addresses.insert(node.clone(), server.private_addresses());
            }
            if server.protection.delete {
                result.protected.extend(node.clone().or_else(|| server.labels.get("node")?.parse().ok()));
            }
            let machine = NodeMachine::Cloud {
                server_type: server.server_type.name.clone(),
                has_ipv4: server.address_v4().is_some(),
            };
            result.machines.extend(node.map(|node| (node, machine)));
        }
        result
    }

    async fn inspect(
        &self,
        forest: &LocatedForest<'_>,
        _: &NodeBinaryAndMachineArgs,
    ) -> Result<MachineDrift, CliError> {
        self.find_drift(forest).await
    }

    async fn reconcile(&self, record: &ForestRecord, leftovers: &[OrphanedResource]) -> Result<(), CliError> {
        self.repair_resources(record, leftovers).await?;
        DnsRecords::publish(self, record, &[]).await.map(drop)
    }

    async fn order<'a>(&'a self, request: OrderRequest<'_>) -> Result<Box<dyn MachineOrder + 'a>, CliError> {
        let OrderRequest { record, nodes, .. } = request;
        let preflight = self.run_preflight(request).await?;
        self.check_names_available(&record.forest_labels(), nodes).await?;
        // A server that exists already costs nothing more.
        let new_nodes: Vec<NodeId> =
            nodes.iter().filter(|node| self.located_server(record, node).is_none()).cloned().collect();
        let quote = MachineQuote {
            binaries: preflight.files.binaries.clone(),
            location: preflight.servers.offers[0].location.clone(),
            local_engine: preflight.local_engine.clone(),
            installs: Vec::new(),
            cloud: preview::render(self, record, &new_nodes, &preflight).await?,
            notes: preflight.notes.clone(),
            routine_notes: Vec::new(),
        };
        Ok(Box::new(HetznerOrder { provider: self, preflight, quote, ssh_keys: Vec::new() }))
    }

    async fn access<'a>(
        &'a self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Box<dyn Transport + 'a>, CliError> {
        let server = self.require_server(record, node)?;
        let ssh = self.ssh_client(record, &server)?;
        Ok(Box::new(CloudTransport { ssh, provider: self, forest: record.id.clone() }))
    }

    async fn destroy(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        let api = self.api()?;
        let forest_labels = record.forest_labels();
        let explain_remaining_server = |err: CliError| {
            err.context(format!("{node} has left the forest, but its server was not deleted"))
        };
        let inventory = CloudInventory::fetch(api, &forest_labels).await?.owned_by(&forest_labels);
        let servers = inventory.servers.iter().filter(|server| server.name == node.as_str());

        // Delete the server even if deleting its account fails, because the server costs money.
        let account_result = self
            .delete_node_accounts(&forest_labels, &inventory.servers, |other| other == node.as_str())
            .await;
        let ids: Vec<u64> = servers.map(|server| server.id).collect();
        delete_servers(api, &ids, SERVER_DELETE_TIMEOUT)
            .await
            .map_err(|err| explain_remaining_server(err.into()))?;

        // Hetzner gives the server's addresses to other customers.
        let firewall_result = self.update_firewall(record).await;
        account_result.and(firewall_result).map_err(|err| {
            let context = format!(
                "{node} was removed, but its Storage Box subaccount or firewall rules were not deleted"
            );
            err.context(context)
        })?;

        // A node that never had a server has not received its password.
        PendingSubaccountPasswords::new(&self.env, &forest_labels)?.delete(node, SubaccountDelivery::UserData)
    }

    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        _: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let name = record.id.as_str();
        progress.set_status(name, "deleting servers, firewall, registry entries and secrets");
        // The servers cost money, so they are deleted even if the records or the load balancer are not.
        let dns_result = self.delete_dns_records(record).await;
        let balancer_result = LoadBalancers::delete(self, record).await;
        let destroy = async {
            let api = self.api()?;
            let forest_labels = record.forest_labels();
            let servers = api.servers(&forest_labels.forest_selector()).await?;
            let outcomes = destroy_forest(api, registry, record, SERVER_DELETE_TIMEOUT).await?;
            self.delete_node_accounts(&forest_labels, &servers, |_| true).await?;
            balancer_result.and(dns_result).map(|()| outcomes)
        };
        let outcomes = destroy.await;
        progress.finish(name, if outcomes.is_ok() { "removed" } else { "forest not fully removed" });
        outcomes
    }

    async fn forget_forest(&self, record: &ForestRecord) -> Result<(), CliError> {
        let forest_labels = record.forest_labels();
        ssh::delete_known_hosts(&forest_labels, &self.env);
        PendingSubaccountPasswords::new(&self.env, &forest_labels)?.delete_all()?;
        // Resources that still have the forest's label belong to another instance. Report them and leave them to the
        // operator.
        let inventory = CloudInventory::fetch(self.api()?, &forest_labels).await?;
        if inventory.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{} was torn down, but the project still has resources of another forest with that name, which \
             is not in this registry: {}",
            record.id,
            inventory.names().join(", ")
        );
        let next = "if they are unused, delete them in the Hetzner Cloud Console";
        Err(CliError::new(Reason::HetznerNameTaken, message).with_next(next))
    }

    async fn find_artifact(&self, _: &ForestRecord, artifact: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(find_stored(&self.artifact_store, artifact).await?.is_some())
    }

    fn delete_unused_artifacts(&self, registry: &Registry, files: &[String]) {
        self.delete_from_share(registry, files);
    }
}

/// Runs programs on a cloud server over SSH. Its files come from the share.
struct CloudTransport<'a> {
    ssh: CloudSshClient,
    provider: &'a HetznerProvider,
    forest: ForestId,
}

#[async_trait(?Send)]
impl Transport for CloudTransport<'_> {
    async fn send(
        &self,
        label: &str,
        request: AnyAgentRequest,
        files: RpcFileAccess<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<u8>, CliError> {
        let login = self.provider.connect(&self.forest, &self.ssh).await;
        let connection = login.map_err(|error| error.context(label))?;
        run_agent(connection.root_command(&RPC_COMMAND_LINE), label, request, files, progress).await
    }

    fn advise_on_login(&self, error: CliError) -> CliError {
        self.provider.advise_on_login(&self.forest, error)
    }

    fn session_command(&self, session: NodeSession<'_>) -> Command {
        self.ssh.command(&session.ssh_options(), session.command)
    }

    fn tunnel_command(&self, forward: &str, _: TunnelUse) -> Option<Command> {
        Some(self.ssh.command(&[["-N"].as_slice(), &forwarding_options(forward)].concat(), &[]))
    }

    fn log_source(&self, query: &LogQuery) -> LogSource {
        LogSource::journal(format!("root@{}", self.ssh.host.ip()), query, |args| self.ssh.command(&[], args))
    }

    fn staging_area(&self) -> &dyn StagingArea {
        self
    }
}

#[async_trait(?Send)]
impl StagingArea for CloudTransport<'_> {
    fn path_on_node(&self) -> String {
        mounted_bin_dir()
    }

    async fn has(&self, artifact: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(find_stored(&self.provider.artifact_store, artifact).await?.is_some())
    }

    async fn put(
        &self,
        artifact: &ShareArtifactRef,
        bytes: &Arc<Vec<u8>>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        upload(&self.provider.artifact_store, artifact, bytes, progress).await
    }
}

impl HetznerProvider {
    /// Returns the server that a node had when the forest was last listed, unless it was being deleted.
    pub(super) fn located_server(&self, record: &ForestRecord, node: &NodeId) -> Option<CloudServer> {
        let forest_labels = record.forest_labels();
        let servers = self.located_servers.borrow();
        let mut owned = servers.iter().filter(|server| forest_labels.matches(&server.labels));
        owned
            .find(|server| server.name == node.as_str() && server.status != CloudServerStatus::Deleting)
            .cloned()
    }

    /// Like [`Self::located_server`], but fails with `agent_unreachable` if there is none.
    pub(super) fn require_server(
        &self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<CloudServer, CliError> {
        self.located_server(record, node).ok_or_else(|| {
            let message = format!("{node} has no server");
            let next = format!("run `morpheus node repair {}` to restore it", record.id);
            CliError::new(Reason::AgentUnreachable, message).or_next(next)
        })
    }

    /// Lists the servers of this instance of the forest.
    pub(super) async fn list_servers(&self, record: &ForestRecord) -> Result<Vec<CloudServer>, CliError> {
        let forest_labels = record.forest_labels();
        let mut servers = self.api()?.servers(&forest_labels.forest_selector()).await?;
        servers.retain(|server| forest_labels.matches(&server.labels));
        Ok(servers)
    }
}

/// Explains why a node cannot be queried. `host` is `None` if the API was unavailable, and `Some(None)` if the node has
/// no server.
fn absent_node(node: &NodeId, host: Option<Option<ProviderReportedAddress>>) -> NodeWithoutAddress {
    let error = match host {
        Some(None) => "the node has no server".to_owned(),
        Some(Some(host)) => format!("the node's server at {} has not registered itself yet", host.ip()),
        None => "the node has not registered itself yet".to_owned(),
    };
    NodeWithoutAddress { node_id: node.to_string(), error }
}
