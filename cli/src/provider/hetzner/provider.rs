//! The provider traits for Hetzner Cloud servers. `artifacts` delivers their binaries.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use tokio::process::Command;

use super::api::types::CloudServer;
use super::artifacts::SHARE_BIN_DIR;
use super::context::HetznerProvider;
use super::destroy::delete_servers;
use super::host_key::GeneratedSshHostKey;
use super::hosts::{node_hosts, probe_target};
use super::inventory::CloudInventory;
use super::node_accounts::CloudInitDataBuilder;
use super::pending_passwords::PendingSubaccountPasswords;
use super::preflight::HetznerPreflightResult;
use super::preview;
use super::record::{HetznerForestRecord, PROVIDER_NAME};
use super::repair::ForestMembershipDrift;
use super::servers::{CloudServerProvisioner, CloudServerTemplate};
use super::ssh::{self, CloudSshClient};
use super::user_data::CloudInitDataInputs;
use crate::args;
use crate::error::CliError;
use crate::forest::artifacts::NodeBinariesOnShare;
use crate::forest::cost::MonthlyCost;
use crate::forest::discovery::{ForestWithNodeAddresses, NodeDiscoveryResult};
use crate::forest::hosts::ProviderReportedAddress;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::plant_preview::CloudPlantPreview;
use crate::forest::probe::{NodeProbeAddress, NodeProbeHttpClient, has_ipv6};
use crate::forest::provider::{
    ForestAccess, MachineProvisioning, MachineRemoval, MachineTeardownOptions, NodeMachine, NodeSession,
    PreflightResult, ProviderExtras, TunnelUse,
};
use crate::forest::record::NewForestSettings;
use crate::forest::report::{NodeWithoutAddress, OrphanedResource};
use crate::forest::server_download::NatsServerDownloader;
use crate::forest::teardown::NodeOutcome;
use crate::forest::upgrade_check;
use crate::forest::wait::NodeAwaitingReadiness;
use crate::provider::remote::SshAccess;
use crate::registry_client::RegistryClient;
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;

/// Timeout for creating servers. `--timeout` applies only to the phases after that.
const SERVER_CREATE_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for fetching the project's monthly cost from the Hetzner API.
const COST_QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for deleting servers.
pub(super) const SERVER_DELETE_TIMEOUT: Duration = Duration::from_secs(600);

impl ForestAccess for HetznerProvider {
    type Binaries = Option<NodeBinariesOnShare>;

    /// Provisioning timeout, long enough for new machines to boot, download their binaries and join one at a time.
    const PROVISION_TIMEOUT: Duration = Duration::from_secs(900);

    fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    fn registry_client(&self) -> &RegistryClient {
        &self.registry_client
    }

    fn unreachable_hint(node: &NodeId) -> String {
        format!(
            "; check the server's console in the Hetzner Cloud Console, or run `morpheus ssh FOREST {node} -- tail \
             /var/log/cloud-init-output.log`; `morpheus repair FOREST` rebuilds a server whose first boot failed"
        )
    }

    /// Locates nodes from the registry and, if it is available, the Hetzner API's server list. Addresses from the API
    /// take precedence over those that nodes report.
    async fn locate(&self, registry: &Registry, record: &HetznerForestRecord) -> NodeDiscoveryResult {
        let servers = self.list_servers(record).await;
        let forest_labels = record.forest_labels();
        let hosts = servers.as_deref().map(|servers| node_hosts(servers, &forest_labels, has_ipv6()));
        let mut targets = Vec::new();
        let mut absent = Vec::new();
        let entries = registry.entries(&record.id);
        for node in &record.members {
            let entry = NodeProbeAddress::from_entries(&entries, node);
            match (entry, hosts.as_ref().map(|hosts| hosts.get(node))) {
                (Some(target), Ok(Some(host))) => targets.push(NodeProbeAddress { ip: host.ip(), ..target }),
                // The self-reported address is used only for health queries.
                (Some(target), Err(_)) => targets.push(target),
                (_, host) => absent.push(absent_node(node, host.ok())),
            }
        }
        let listed_servers = servers.as_deref().unwrap_or_default();
        if servers.is_ok() {
            self.located_servers.replace(listed_servers.to_vec());
        }
        let drift = ForestMembershipDrift::detect(registry, record, listed_servers, listed_servers);
        let orphan_servers =
            drift.orphan_servers.into_iter().map(|(_, id)| OrphanedResource { kind: "server", id });
        let orphan_entries = drift
            .orphan_entries
            .into_iter()
            .map(|node| OrphanedResource { kind: "entry", id: node.to_string() });
        let orphans = orphan_servers.chain(orphan_entries).collect();
        NodeDiscoveryResult { targets, absent, orphans, hosts: hosts.map_err(Clone::clone) }
    }
}

impl SshAccess for HetznerProvider {
    async fn ssh_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        remote_args: &[&str],
    ) -> Result<(String, Command), CliError> {
        let ssh = self.node_ssh_client(forest, node)?;
        Ok((format!("root@{}", ssh.host.ip()), ssh.command(&[], remote_args)))
    }

    async fn login_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        session: NodeSession<'_>,
    ) -> Result<Command, CliError> {
        Ok(self.node_ssh_client(forest, node)?.command(&session.ssh_options(), session.command))
    }

    async fn forwarding_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        options: &[&str],
        _: TunnelUse,
    ) -> Result<Command, CliError> {
        Ok(self.node_ssh_client(forest, node)?.command(&[&["-N"], options].concat(), &[]))
    }
}

impl PreflightResult for HetznerPreflightResult {
    fn local_engine_path(&self) -> Option<&Path> {
        self.binary_set.as_ref()?.local_engine_path()
    }
}

impl MachineProvisioning for HetznerProvider {
    type Preflight = HetznerPreflightResult;

    fn interrupt_notice(forest: &ForestId) -> String {
        format!("the servers already created for {forest} keep running and are billed")
    }

    /// Returns the command line that resumes an interrupted command. It omits the binary options, because the binaries
    /// are stored on the share.
    fn resume_command(_: String, cli_args: &str) -> String {
        format!("morpheus plant cloud {cli_args}")
    }

    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        record: Option<&HetznerForestRecord>,
        new_nodes: usize,
        binary_args: &args::NodeBinaryAndMachineArgs,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<HetznerPreflightResult, CliError> {
        // An interrupted `plant` resumes from its existing record.
        let interrupted_record =
            if record.is_none() { HetznerForestRecord::find(registry, forest) } else { None };
        let new_nodes = if interrupted_record.is_some() { 0 } else { new_nodes };
        let preflight = self
            .run_preflight(
                registry,
                record.or(interrupted_record.as_ref()),
                new_nodes,
                binary_args,
                downloader,
            )
            .await?;
        // A refusal must come before the new nodes are recorded. A plant brings its own launch options.
        if let Some(record) = record {
            self.verify_launch_options(record).await?;
        }
        let is_same_engine = preflight
            .recorded_binaries
            .as_ref()
            .is_some_and(|recorded| recorded.engine == preflight.binaries.engine);
        if let Some(server) =
            binary_args.engine_binary.as_ref().filter(|_| record.is_some() && !is_same_engine)
        {
            upgrade_check::check_join_version(registry, forest, server).await?;
        }
        Ok(preflight)
    }

    fn notes<'a>(&self, preflight: &'a HetznerPreflightResult) -> &'a [String] {
        &preflight.notes
    }

    fn plant_request(
        &self,
        _: &Registry,
        _: &ForestId,
        preflight: &HetznerPreflightResult,
    ) -> Result<NewForestSettings<Option<NodeBinariesOnShare>>, CliError> {
        Ok(NewForestSettings::new(
            PROVIDER_NAME,
            &preflight.offers[0].location,
            Some(preflight.binaries.clone()),
        ))
    }

    fn prepare_share(&self, _: &ForestId) -> Result<(), CliError> {
        self.registry_client.create_directories(&[SHARE_BIN_DIR])
    }

    async fn check_available(&self, record: &HetznerForestRecord, nodes: &[NodeId]) -> Result<(), CliError> {
        self.check_names_available(&record.forest_labels(), nodes).await
    }

    fn preview(
        &self,
        record: &HetznerForestRecord,
        preflight: &HetznerPreflightResult,
    ) -> Result<Option<(CloudPlantPreview, String)>, CliError> {
        preview::render(self, record, preflight).map(Some)
    }

    async fn provision(
        &self,
        record: &mut HetznerForestRecord,
        nodes: &[NodeId],
        preflight: &HetznerPreflightResult,
        launch_inputs: &EngineEnvAndFiles,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        self.record_deployment(record, preflight)?;
        let binaries = &preflight.binaries;
        self.upload_missing_binaries(binaries.all(), preflight.binary_set.as_ref(), progress).await?;
        let launch_options = self.upload_launch_options(record, launch_inputs).await?;
        let inputs = CloudInitDataInputs {
            forest: &record.id,
            operator: self.registry_client.read_signed(&record.id)?.pins().to_section(),
            binaries,
            launch_options: &launch_options,
        };
        // Detect invalid user data before any server is created.
        for node in nodes {
            inputs.render(node, &self.share, &self.location, GeneratedSshHostKey::generate()?.private_key)?;
        }
        let accounts = preflight.accounts.as_ref();
        let previous_accounts = match accounts {
            Some(accounts) => accounts.list_node_accounts(&record.forest_labels()).await?,
            None => Vec::new(),
        };
        let forest_labels = record.forest_labels();
        let template = CloudServerTemplate {
            offers: &preflight.offers,
            confirm_price: &|offer| preflight.confirm_price(offer),
            key: Some(preflight.key.clone()),
            user_data_source: &CloudInitDataBuilder {
                provider: self,
                inputs,
                accounts,
                forest_labels: forest_labels.clone(),
            },
            ipv4: self.machine.ipv4,
        };
        self.rebuild_servers(record, preflight.offers[0].image_id, template.user_data_source, progress)
            .await?;
        let provisioner = CloudServerProvisioner { api: self.api()?, registry_client: &self.registry_client };
        let result = provisioner
            .create_servers(record, nodes.to_vec(), &template, SERVER_CREATE_TIMEOUT, progress)
            .await;
        let is_torn_down = result.as_ref().is_err_and(|failure| failure.reason == Reason::TornDown);
        if let Some(accounts) = accounts {
            let wanted_nodes = if is_torn_down { &[] } else { nodes };
            self.clean_up_unused_accounts(accounts, &forest_labels, &previous_accounts, wanted_nodes).await;
        }
        if is_torn_down {
            self.discard_artifacts(&record.id, &record.artifacts())?;
        }
        Ok(result?
            .iter()
            .filter_map(probe_target)
            .map(|target| NodeAwaitingReadiness { target, agent: None })
            .collect())
    }

    async fn repair(
        &self,
        forest: &ForestId,
        _: &args::NodeBinaryAndMachineArgs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, CliError> {
        self.repair_drift(forest, SERVER_DELETE_TIMEOUT, ui).await
    }
}

impl MachineRemoval for HetznerProvider {
    async fn destroy_node(&self, record: &HetznerForestRecord, node: &NodeId) -> Result<(), CliError> {
        let api = self.api()?;
        let forest_labels = record.forest_labels();
        let with_retry_hint = |err: CliError| {
            let context = format!(
                "{node} has left the forest, but its server was not deleted (rerun the command to retry)"
            );
            CliError::new(err.reason, format!("{context}: {}", err.message))
        };
        let inventory = CloudInventory::fetch(api, &forest_labels).await?.owned_by(&forest_labels);
        let servers = inventory.servers.iter().filter(|server| server.name == node.as_str());
        // Delete the server even if deleting its account fails, because the server costs money.
        let account_result = self
            .delete_node_accounts(&forest_labels, &inventory.servers, |other| other == node.as_str())
            .await;
        let ids: Vec<u64> = servers.map(|server| server.id).collect();
        delete_servers(api, &ids, SERVER_DELETE_TIMEOUT).await.map_err(|err| with_retry_hint(err.into()))?;
        // Hetzner gives the server's addresses to other customers.
        let firewall_result = self.update_firewall(record).await;
        account_result.and(firewall_result).map_err(|err| {
            let context = format!(
                "{node} was removed, but its Storage Box subaccount or firewall rules were not deleted (run \
                 `morpheus repair {}` to retry)",
                record.id
            );
            CliError::new(err.reason, format!("{context}: {}", err.message))
        })
    }

    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &HetznerForestRecord,
        _: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let name = record.id.as_str();
        progress.set_status(name, "deleting servers, firewall, registry entries and secrets");
        let outcomes = self.destroy_servers_and_accounts(registry, record).await;
        progress.finish(name, if outcomes.is_ok() { "removed" } else { "forest not fully removed" });
        outcomes
    }

    async fn clean_up_after_teardown(&self, record: &HetznerForestRecord) -> Result<(), CliError> {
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
             is not in this registry: {}; if they are unused, delete them in the Hetzner Cloud Console",
            record.id,
            inventory.names().join(", ")
        );
        Err(CliError::new(Reason::HetznerNameTaken, message))
    }
}

impl ProviderExtras for HetznerProvider {
    fn node_machines(&self, record: &HetznerForestRecord) -> Result<BTreeMap<NodeId, NodeMachine>, CliError> {
        let forest_labels = record.forest_labels();
        let servers = self.located_servers.borrow();
        let machine = |server: &CloudServer| {
            Some((server.name.parse().ok()?, NodeMachine::Cloud(server.server_type.name.clone())))
        };
        Ok(servers
            .iter()
            .filter(|server| forest_labels.matches(&server.labels))
            .filter_map(machine)
            .collect())
    }

    async fn nodes_without_store(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        _: &[String],
    ) -> Result<Vec<NodeId>, CliError> {
        let hosts = forest.nodes.hosts.as_ref().map_err(Clone::clone)?;
        Ok(forest.record.members.iter().filter(|node| hosts.get(node).is_none()).cloned().collect())
    }

    async fn cost(&self) -> Option<MonthlyCost> {
        // The cost is optional, so do not wait long for an unresponsive API.
        let cost = tokio::time::timeout(COST_QUERY_TIMEOUT, self.fetch_cost()).await.ok()?;
        cost.inspect_err(|err| tracing::info!(%err, "failed to fetch the project's cost")).ok()
    }

    async fn apply_client_networks(&self, record: &HetznerForestRecord) -> Result<(), CliError> {
        self.update_firewall(record).await.map_err(|err| {
            let context = "the nodes have the new networks, but the Hetzner firewall was not updated (rerun the \
                           command to retry)";
            CliError::new(err.reason, format!("{context}: {}", err.message))
        })
    }

    async fn rotate_share_account(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        self.rotate_node_account(forest, node, progress).await
    }
}

impl HetznerProvider {
    pub(super) fn ssh_client(
        &self,
        record: &HetznerForestRecord,
        server: &CloudServer,
    ) -> Result<CloudSshClient, CliError> {
        CloudSshClient::new(&self.machine, &record.forest_labels(), server, &self.env)
    }

    fn node_ssh_client(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
    ) -> Result<CloudSshClient, CliError> {
        forest.host(node)?;
        let forest_labels = forest.record.forest_labels();
        let servers = self.located_servers.borrow();
        let server = servers
            .iter()
            .find(|server| server.name == node.as_str() && forest_labels.matches(&server.labels));
        let server = server.ok_or_else(|| {
            let message =
                format!("{node} has no server any more; run `morpheus status {}`", forest.record.id);
            CliError::new(Reason::AgentUnreachable, message)
        })?;
        self.ssh_client(&forest.record, server)
    }

    /// Lists the forest's servers. A failure is logged at info level, because it only makes a status report less
    /// detailed.
    async fn list_servers(&self, record: &HetznerForestRecord) -> Result<Vec<CloudServer>, CliError> {
        let listed_servers = match self.api() {
            Ok(api) => api.servers(&record.forest_labels().forest_selector()).await.map_err(CliError::from),
            Err(err) => Err(err),
        };
        listed_servers.inspect_err(
            |err| tracing::info!(%err, "failed to list the forest's servers from the Hetzner API"),
        )
    }
}

/// Explains why a node cannot be queried. `host` is `None` if the API was unavailable, and `Some(None)` if the node has
/// no server.
fn absent_node(node: &NodeId, host: Option<Option<ProviderReportedAddress>>) -> NodeWithoutAddress {
    let error = match host {
        Some(None) => "the node has no server; run `morpheus repair FOREST` to create one".to_owned(),
        Some(Some(host)) => format!("the node's server at {} has not registered itself yet", host.ip()),
        None => "the node has not registered itself yet".to_owned(),
    };
    NodeWithoutAddress { node_id: node.to_string(), error }
}
