//! The interface between forest logic and the providers of machines.
//!
//! Provisioning, upgrading, shrinking and teardown are generic over it. Only `crate::provider` knows which provider a
//! forest uses.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, SingleInstanceLock};
use forest_core::secret::Secret;
use jiff::Timestamp;
use serde_json::Value;
use tokio::process::Command;

use super::agent_exec;
use super::artifacts::ShareArtifactRef;
use super::cost::MonthlyCost;
use super::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use super::launch_options::EngineEnvAndFiles;
use super::logs::LogLine;
use super::probe::{NodeProbeAddress, NodeProbeHttpClient};
use super::record::{
    ForestBinariesSpec, ForestRecordChange, ForestRegistryRecord, NewForestSettings, node_number,
};
use super::report::{NodeWithoutAddress, OrphanedResource};
use super::server_download::NatsServerDownloader;
use super::teardown::NodeOutcome;
use super::wait::{HealthWaiter, NodeAwaitingReadiness};
use crate::args;
use crate::error::CliError;
use crate::registry_client::RegistryClient;
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;

/// An edit of the registry. It may be applied more than once, and returns `None` if it changes nothing.
pub type RegistryEdit<'a> = &'a mut dyn FnMut(&Registry) -> Result<Option<Registry>, CliError>;

/// Access to the registry and the forests' secrets, independent of the storage backend.
pub trait RegistryAndSecretsStore {
    /// Reads the current registry.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the registry cannot be read.
    fn read(&self) -> Result<Registry, CliError>;

    /// Applies an edit to the registry.
    ///
    /// # Errors
    /// Returns the edit's own error, or a [`CliError`] that explains what blocked the update.
    fn update(&self, change: RegistryEdit<'_>) -> Result<(), CliError>;

    /// Deletes the secrets of a forest. Missing secrets are not an error.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a file cannot be deleted.
    fn delete_secrets(&self, forest: &ForestId) -> Result<(), CliError>;

    /// Deletes those of the forest's artifacts (`files`) from the share that no forest in `registry` uses.
    ///
    /// It is called under the registry's write lease, so a forest that is being recorded concurrently is either seen
    /// here or finds the artifacts already gone.
    fn delete_unused_artifacts(&self, registry: &Registry, forest: &ForestId, files: &[ShareArtifactRef]);
}

/// Applies a change to a forest record, and returns the new record and the nodes to provision.
///
/// # Errors
/// Returns the change's own error, or an error of [`RegistryAndSecretsStore::update`].
pub fn update_record<P>(
    access: &(impl RegistryAndSecretsStore + ?Sized),
    change: impl Fn(&Registry) -> Result<ForestRecordChange<P>, CliError>,
) -> Result<(ForestRegistryRecord<P>, Vec<NodeId>), CliError> {
    let mut applied = None;
    access.update(&mut |registry| {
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

/// The selection of log lines to show.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogQuery {
    /// The time of the oldest log line to include.
    pub(crate) from: Option<Timestamp>,
    /// Whether to keep streaming new log lines.
    pub(crate) follow: bool,
    /// Number of newest log lines to show per node. `None` selects the provider's default.
    pub(crate) tail: Option<usize>,
}

/// The paths of the binaries for an upgrade.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpgradeBinaryPaths<'a> {
    /// The new forest-agent binary.
    pub(crate) agent: Option<&'a Path>,
    /// The new engine binary.
    pub(crate) engine: Option<&'a Path>,
}

/// A source of machines for a forest's nodes.
pub(crate) trait Provider: RegistryAndSecretsStore {
    /// The description of the nodes' binaries that this provider stores in the forest record.
    type Binaries: ForestBinariesSpec;
    /// The result of the preflight checks that run before nodes are created.
    type Preflight;
    /// The new binaries for an upgrade, after the provider has inspected and validated them.
    type UpgradeBinaries;

    /// Default wait for new nodes to become healthy.
    const PROVISION_TIMEOUT: Duration;
    /// Default wait for a restarted node to become healthy.
    const RESTART_TIMEOUT: Duration;
    /// Whether a teardown keeps the nodes' data by default.
    const TEARDOWN_KEEPS_DATA: bool = false;

    /// Returns the HTTP client for probing nodes.
    fn http(&self) -> &NodeProbeHttpClient;

    /// Returns the client for the registry and the secrets.
    fn registry_client(&self) -> &RegistryClient;

    /// Returns troubleshooting advice for a new machine that does not respond.
    fn unreachable_hint(ip: IpAddr) -> String;

    /// Describes what remains of the forest if the command is interrupted.
    fn interrupt_notice(forest: &ForestId) -> String;

    /// Returns the command that resumes a plant: either the original command line (`command_line`), or one built from the
    /// minimal arguments (`args`).
    fn resume_command(command_line: String, args: &str) -> String;

    /// Locks the forest for this command, if the provider needs a lock. `is_new` means that the forest is not recorded
    /// yet.
    fn lock(&self, forest: &ForestId, is_new: bool) -> Result<Option<SingleInstanceLock>, CliError>;

    /// Finds the nodes of a forest, and any missing or leftover resources.
    async fn locate(
        &self,
        registry: &Registry,
        record: &ForestRegistryRecord<Self::Binaries>,
    ) -> NodeDiscoveryResult;

    /// Builds the command that runs forest-agent on a node with the given arguments.
    fn agent_command(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        node: &NodeId,
        host: ProviderReportedAddress,
        args: &[&str],
    ) -> Result<Command, CliError>;

    /// Builds the command that forwards a port from a machine. Returns `None` if local clients can reach it directly.
    fn tunnel_command(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        host: ProviderReportedAddress,
        forward: &str,
    ) -> Result<Option<Command>, CliError>;

    /// Passes the log lines of agents and engines to the callback, until it returns `false`.
    async fn stream_logs(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: Vec<NodeId>,
        query: LogQuery,
        on_line: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    ) -> Result<(), CliError>
    where
        Self: Sized;

    /// Checks that `additional_nodes` nodes can be created, without changing the forest. `record` is set if the forest is already
    /// recorded.
    ///
    /// If the nodes need a nats-server and none is found, `downloader` may put one into the user's cache.
    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        record: Option<&ForestRegistryRecord<Self::Binaries>>,
        additional_nodes: usize,
        binaries: &args::NodeBinaryAndMachineArgs,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<Self::Preflight, CliError>;

    /// Returns the notes from the preflight checks to show the operator before nodes are created.
    fn notes<'a>(&self, prepared: &'a Self::Preflight) -> &'a [String];

    /// Returns the settings to record for a new forest.
    fn plant_request(
        &self,
        registry: &Registry,
        forest: &ForestId,
        prepared: &Self::Preflight,
    ) -> Result<NewForestSettings<Self::Binaries>, CliError>;

    /// Checks that the names and ports of these nodes are available.
    async fn check_available(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        nodes: &[NodeId],
    ) -> Result<(), CliError>;

    /// Describes everything that [`Self::provision`] would do, as JSON and as text.
    fn preview(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        prepared: &Self::Preflight,
    ) -> Result<Option<(Value, String)>, CliError>;

    /// Creates whatever is missing of these nodes' machines, and starts their agents.
    async fn provision(
        &self,
        record: &mut ForestRegistryRecord<Self::Binaries>,
        nodes: &[NodeId],
        prepared: &Self::Preflight,
        launch_inputs: &EngineEnvAndFiles,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError>;

    /// Repairs provider resources that have drifted from the forest record, and returns the members whose machines must
    /// be recreated or restarted.
    async fn repair(
        &self,
        forest: &ForestId,
        binaries: &args::NodeBinaryAndMachineArgs,
        ui: &Ui,
    ) -> Result<Vec<NodeId>, CliError>;

    /// Destroys the machine of a node that has left the forest.
    async fn destroy_node(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        node: &NodeId,
    ) -> Result<(), CliError>;

    /// Destroys all machines of a forest, and returns the result for each node.
    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &ForestRegistryRecord<Self::Binaries>,
        options: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError>;

    /// Cleans up after a forest has been torn down. Fails if resources with its name remain that have another owner.
    async fn clean_up_after_teardown(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
    ) -> Result<(), CliError>;

    /// Sets environment variables for the forest's engines, and returns a message that explains when they take effect.
    async fn set_env(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        values: &[(String, Secret)],
        progress: &mut ProgressReporter,
    ) -> Result<String, CliError>;

    /// Inspects and validates the binaries for an upgrade.
    async fn inspect_upgrade(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        paths: UpgradeBinaryPaths<'_>,
    ) -> Result<Self::UpgradeBinaries, CliError>;

    /// Makes the new binaries available to the nodes, and returns what the registry should record.
    ///
    /// Unless [`Provider::inspect_upgrade`] could check the nodes itself, each of `nodes` must accept the binaries first. New
    /// machines boot what is recorded, so a refused binary must not be recorded anywhere.
    async fn upload(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: &[&NodeId],
        new_binaries: &Self::UpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Self::Binaries, CliError>
    where
        Self: Sized;

    /// Upgrades one node to the new binaries, which the forest's record already lists.
    async fn upgrade_node(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        new_binaries: &Self::UpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError>
    where
        Self: Sized;

    /// Returns the current cost of the provider's resources, or `None` if there is no cost or it is unknown.
    async fn cost(&self) -> Option<MonthlyCost> {
        None
    }

    /// Gives a node a new account for the share, and revokes the old one.
    ///
    /// # Errors
    /// Fails with `not_supported` if the provider does not manage share accounts. After any failure the node still has
    /// a working account.
    async fn rotate_share_account(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        _: &NodeId,
        _: &mut ProgressReporter,
    ) -> Result<(), CliError>
    where
        Self: Sized,
    {
        let message = format!(
            "morpheus does not manage the share accounts of forest {}, so it cannot rotate them",
            forest.record.id
        );
        Err(CliError::new(Reason::NotSupported, message))
    }
}

/// Teardown options for machines that the operator owns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MachineTeardownOptions {
    /// Whether a teardown deletes the nodes' data too.
    pub(crate) delete_data: bool,
    /// Whether a teardown abandons machines that are unreachable.
    pub(crate) force: bool,
}

/// Options for restarting a server during an upgrade.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpgradeRestartOptions {
    /// Maximum wait for a server's restart during an upgrade.
    pub(crate) timeout: Duration,
    /// Whether an upgrade may switch to an older nats-server version.
    pub(crate) allow_downgrade: bool,
}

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

/// Sets the forest's CA on the non-loopback probe targets that serve HTTPS, because their traffic could be intercepted.
/// If the CA cannot be read, they are probed unencrypted.
fn attach_ca_to_targets(
    registry_client: &RegistryClient,
    registry: &Registry,
    forest: &ForestId,
    targets: &mut [NodeProbeAddress],
) {
    let entries = registry.entries(forest);
    let serves_https = |target: &NodeProbeAddress| {
        !target.ip.is_loopback()
            && entries.iter().any(|entry| entry.id == target.node.as_str() && entry.serves_https())
    };
    if !targets.iter().any(serves_https) {
        return;
    }
    let secrets = registry_client.read_secrets(forest).inspect_err(|err| {
        tracing::debug!(error = err.message.as_str(), "failed to read the CA; probing nodes unencrypted");
    });
    let trust = secrets.ok().and_then(|secrets| Some(secrets.record()?.trusted_cas()?.certificates()));
    let Some(ca_pem) = trust.map(Arc::<str>::from) else { return };
    for target in targets.iter_mut().filter(|target| serves_https(target)) {
        target.ca_pem = Some(Arc::clone(&ca_pem));
    }
}

/// A forest together with its provider and the addresses of its nodes.
pub(crate) struct ForestWithNodeAddresses<'a, P: Provider> {
    pub(crate) provider: &'a P,
    pub(crate) record: ForestRegistryRecord<P::Binaries>,
    pub(crate) nodes: NodeDiscoveryResult,
}

impl<'a, P: Provider> ForestWithNodeAddresses<'a, P> {
    /// Finds the addresses of a forest's nodes through its provider.
    pub(crate) async fn locate(
        provider: &'a P,
        registry: &Registry,
        record: ForestRegistryRecord<P::Binaries>,
    ) -> Self {
        let mut nodes = provider.locate(registry, &record).await;
        attach_ca_to_targets(provider.registry_client(), registry, &record.id, &mut nodes.targets);
        Self { provider, record, nodes }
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

    /// Runs an agent command on `node` and returns its JSON result. Progress is shown under the node `progress_node`.
    ///
    /// # Errors
    /// Returns a [`CliError`] with the agent's own reason and message, or if the command cannot be run.
    pub(crate) async fn exec(
        &self,
        node: &NodeId,
        args: &[&str],
        progress_node: &NodeId,
        progress: &mut ProgressReporter,
    ) -> Result<Value, CliError> {
        let command = self.provider.agent_command(&self.record, node, self.host(node)?, args)?;
        agent_exec::run(command, args, None, progress_node.as_str(), progress).await
    }

    /// Runs an agent command on `node` with a secret on its standard input, and returns its JSON result.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::exec`].
    pub(crate) async fn exec_with_secret(
        &self,
        node: &NodeId,
        args: &[&str],
        input: &Secret,
        progress: &mut ProgressReporter,
    ) -> Result<Value, CliError> {
        let command = self.provider.agent_command(&self.record, node, self.host(node)?, args)?;
        agent_exec::run(command, args, Some(input), node.as_str(), progress).await
    }
}
