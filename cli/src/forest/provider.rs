//! The interfaces between forest logic and the providers of machines. Only `crate::provider` knows which provider a
//! forest uses.
//!
//! Each trait covers one subject and extends [`ForestAccess`]. Code is generic over the traits that it calls, and only
//! the dispatch of commands needs a complete [`Provider`]. A method with a default is optional.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secret::Secret;
use jiff::Timestamp;
use tokio::process::Command;

use super::artifacts::ShareArtifactRef;
use super::cost::MonthlyCost;
use super::discovery::{ForestWithNodeAddresses, NodeDiscoveryResult};
use super::launch_options::{EngineEnvAndFiles, restart_instructions};
use super::logs::LogLine;
use super::plant_preview::{CloudPlantPreview, PlannedMachineInstall};
use super::probe::NodeProbeHttpClient;
use super::record::{ForestBinariesSpec, ForestRegistryRecord, NewForestSettings};
use super::server_download::NatsServerDownloader;
use super::shutdown::ForestShutdown;
use super::teardown::NodeOutcome;
use super::wait::NodeAwaitingReadiness;
use crate::args;
use crate::error::CliError;
use crate::registry_client::RegistryClient;
use crate::ui::Ui;
use crate::ui::progress::ProgressReporter;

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

/// The purpose of a command that opens a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TunnelUse {
    /// morpheus runs the command, so it may share a connection that is already open.
    Run,
    /// morpheus prints the command, so it must work after morpheus has exited.
    Print,
}

/// A shell or a command that the operator runs on a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSession<'a> {
    /// The program and its arguments. It is empty for a shell.
    pub(crate) command: &'a [&'a str],
    /// Whether the session is attached to a terminal.
    pub(crate) has_terminal: bool,
}

impl NodeSession<'_> {
    /// Returns the options of ssh for this session. `-t` overrides an earlier `RequestTTY=no`.
    pub(crate) fn ssh_options(self) -> [&'static str; 3] {
        [if self.has_terminal { "-t" } else { "-T" }, "-o", "ClearAllForwardings=yes"]
    }
}

/// The paths of the binaries for an upgrade.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpgradeBinaryPaths<'a> {
    /// The new forest-agent binary.
    pub(crate) agent: Option<&'a Path>,
    /// The new engine binary.
    pub(crate) engine: Option<&'a Path>,
}

/// The machine of a node, in the terms of the forest spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeMachine {
    /// A directory on this machine.
    Local,
    /// An existing machine, as an item of the spec's `machines`.
    Ssh(String),
    /// A cloud server of this type.
    Cloud(String),
}

/// A provider that supports every command.
pub(crate) trait Provider:
    NodeAccess + MachineProvisioning + NodeRevocation + ArtifactDelivery + ProviderExtras
{
}

impl<P: NodeAccess + MachineProvisioning + NodeRevocation + ArtifactDelivery + ProviderExtras> Provider
    for P
{
}

/// Access to a forest's registry and to the health of its nodes.
pub(crate) trait ForestAccess: Sized {
    /// The description of the nodes' binaries that this provider stores in the forest record.
    type Binaries: ForestBinariesSpec;

    /// Default wait for new nodes to become healthy.
    const PROVISION_TIMEOUT: Duration;

    /// Returns the HTTP client for probing nodes.
    fn http(&self) -> &NodeProbeHttpClient;

    /// Returns the client for the registry and the secrets.
    fn registry_client(&self) -> &RegistryClient;

    /// Finds the nodes of a forest, and any missing or leftover resources.
    async fn locate(
        &self,
        registry: &Registry,
        record: &ForestRegistryRecord<Self::Binaries>,
    ) -> NodeDiscoveryResult;

    /// Returns how the forest's processes ended, if none is running. That is never known of remote machines.
    fn detect_shutdown(&self, _: &ForestId) -> Option<ForestShutdown> {
        None
    }

    /// Returns troubleshooting advice for a machine that does not respond.
    fn unreachable_hint(_: &NodeId) -> String {
        String::new()
    }
}

/// Access to the machines of a forest's nodes, for commands, tunnels and logs.
pub(crate) trait NodeAccess: ForestAccess {
    /// Default wait for a restarted node to become healthy.
    const RESTART_TIMEOUT: Duration;
    /// Whether the logs come from the servers' own files, and have therefore not been redacted by an agent.
    const HAS_RAW_LOGS: bool;
    /// Whether morpheus can run commands on the nodes. It cannot if they were set up by hand.
    const CAN_RUN_COMMANDS: bool = true;

    /// Builds the command that runs forest-agent on a node with the given arguments.
    async fn agent_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        args: &[&str],
    ) -> Result<Command, CliError>;

    /// Builds the command for an operator's session on a node. The node's agent need not be running.
    async fn session_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        session: NodeSession<'_>,
    ) -> Result<Command, CliError>;

    /// Builds the command that forwards a port from a node. Returns `None` if local clients can reach it directly.
    async fn tunnel_command(
        &self,
        _forest: &ForestWithNodeAddresses<'_, Self>,
        _node: &NodeId,
        _forward: &str,
        _: TunnelUse,
    ) -> Result<Option<Command>, CliError> {
        Ok(None)
    }

    /// Passes the log lines of agents and engines to the callback, until it returns `false`. They may contain secrets,
    /// so commands call `logs::stream_redacted_logs` instead.
    async fn stream_logs(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: Vec<NodeId>,
        query: LogQuery,
        on_line: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    ) -> Result<(), CliError>;
}

/// The part of a provider's preflight result that commands use.
pub(crate) trait PreflightResult {
    /// Returns the engine binary for the new nodes, if it is a file on this machine.
    fn local_engine_path(&self) -> Option<&Path>;
}

/// The creation and repair of the machines of a forest's nodes.
pub(crate) trait MachineProvisioning: ForestAccess {
    /// The result of the preflight checks that run before nodes are created.
    type Preflight: PreflightResult;

    /// Checks that `additional_nodes` nodes can be created, without changing the forest. `record` is set if the forest
    /// is already recorded.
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

    /// Returns the settings to record for a new forest.
    fn plant_request(
        &self,
        registry: &Registry,
        forest: &ForestId,
        prepared: &Self::Preflight,
    ) -> Result<NewForestSettings<Self::Binaries>, CliError>;

    /// Prepares the share for a forest that is about to be recorded. The caller holds the forest's lock.
    fn prepare_share(&self, forest: &ForestId) -> Result<(), CliError>;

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

    /// Describes what remains of the forest if the command is interrupted.
    fn interrupt_notice(forest: &ForestId) -> String;

    /// Returns the command that resumes a plant: either one built from the minimal arguments, or by default the
    /// original command line, which may name binaries and machines.
    fn resume_command(command_line: String, _minimal_args: &str) -> String {
        command_line
    }

    /// Returns the notes from the preflight checks to show the operator before nodes are created.
    fn notes<'a>(&self, _: &'a Self::Preflight) -> &'a [String] {
        &[]
    }

    /// Checks that the names and ports of these nodes are available.
    async fn check_available(
        &self,
        _: &ForestRegistryRecord<Self::Binaries>,
        _: &[NodeId],
    ) -> Result<(), CliError> {
        Ok(())
    }

    /// Describes what [`Self::provision`] would do on the existing machines of these nodes. A node whose machine cannot
    /// be used is left out.
    fn describe_machines(
        &self,
        _: &ForestRegistryRecord<Self::Binaries>,
        _: &[NodeId],
        _: &Self::Preflight,
    ) -> Result<Vec<PlannedMachineInstall>, CliError> {
        Ok(Vec::new())
    }

    /// Describes everything that [`Self::provision`] would do, as JSON and as text.
    fn preview(
        &self,
        _: &ForestRegistryRecord<Self::Binaries>,
        _: &Self::Preflight,
    ) -> Result<Option<(CloudPlantPreview, String)>, CliError> {
        Ok(None)
    }
}

/// The removal of the machines of a forest's nodes.
pub(crate) trait MachineRemoval: ForestAccess {
    /// Whether a teardown keeps the nodes' data by default.
    const TEARDOWN_KEEPS_DATA: bool = false;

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
}

/// The removal of a compromised node. No method may depend on the node, or on anything that it can write.
pub(crate) trait NodeRevocation: MachineRemoval {
    /// Ends the node's access to the share as far as the provider can, and keeps the node's data. Returns instructions
    /// if the operator must do the rest.
    async fn end_share_access(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        node: &NodeId,
    ) -> Result<Option<String>, CliError>;

    /// Gives up the machine of a revoked node, without logging in to it.
    async fn discard_machine(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        node: &NodeId,
    ) -> Result<(), CliError> {
        self.destroy_node(record, node).await
    }
}

/// The delivery of new binaries to a forest's nodes, and the removal of those that are no longer needed.
pub(crate) trait ArtifactDelivery: ForestAccess {
    /// The new binaries for an upgrade, after the provider has inspected and validated them.
    type UpgradeBinaries;

    /// Inspects and validates the binaries for an upgrade.
    async fn inspect_upgrade(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        paths: UpgradeBinaryPaths<'_>,
        ui: &Ui,
    ) -> Result<Self::UpgradeBinaries, CliError>;

    /// Makes the new binaries available to the nodes, and returns what the registry should record.
    ///
    /// Unless [`Self::inspect_upgrade`] could check the nodes itself, each of `nodes` must accept the binaries first.
    /// New machines boot what is recorded, so a refused binary must not be recorded anywhere.
    async fn upload(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: &[&NodeId],
        new_binaries: &Self::UpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Self::Binaries, CliError>;

    /// Upgrades one node to the new binaries, which the forest's record already lists.
    async fn upgrade_node(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        new_binaries: &Self::UpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError>;

    /// Deletes those of the forest's artifacts that no forest in the registry uses. By default artifacts are stored on
    /// the nodes' machines only, so there is nothing to delete.
    ///
    /// It is called under the registry's write lease, so a forest that is being recorded concurrently is either seen
    /// here or finds the artifacts already gone.
    fn delete_unused_artifacts(&self, _: &Registry, _: &ForestId, _: &[ShareArtifactRef]) {}
}

/// Features in which the providers differ, most of which only some have.
pub(crate) trait ProviderExtras: ForestAccess {
    /// Whether the provider implements [`Self::stop_all`].
    const CAN_STOP_FORESTS: bool = false;

    /// Stops all nodes at once and keeps their data. Returns the result for each node.
    async fn stop_all(&self, _: &ForestRegistryRecord<Self::Binaries>) -> Vec<NodeOutcome> {
        Vec::new()
    }

    /// Returns the current cost of the provider's resources, or `None` if there is no cost or it is unknown.
    async fn cost(&self) -> Option<MonthlyCost> {
        None
    }

    /// Returns the forest's machines, including those of nodes that have left. It makes no request to a cloud, whose
    /// servers are those that [`ForestAccess::locate`] last found.
    fn node_machines(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
    ) -> Result<BTreeMap<NodeId, NodeMachine>, CliError>;

    /// Returns the members that a repair would start with an empty store, without changing anything. `machines` are the
    /// values of `--machine`.
    async fn nodes_without_store(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        machines: &[String],
    ) -> Result<Vec<NodeId>, CliError>;

    /// Configures the nodes to pass these stored environment variables to their engines, and returns a message that
    /// explains when they take effect. By default the message asks the operator to configure the nodes.
    async fn set_env(
        &self,
        record: &ForestRegistryRecord<Self::Binaries>,
        values: &[(String, Secret)],
        _: &mut ProgressReporter,
    ) -> Result<String, CliError> {
        Ok(restart_instructions(&record.launch_options, values))
    }

    /// Applies the spec's networks for clients and monitoring to the provider's own firewall. By default there is none.
    async fn apply_client_networks(&self, _: &ForestRegistryRecord<Self::Binaries>) -> Result<(), CliError> {
        Ok(())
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
    ) -> Result<(), CliError> {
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
    /// The operator's options for the safety check, which each node's agent repeats.
    pub(crate) safety: args::DataSafetyArgs,
}
