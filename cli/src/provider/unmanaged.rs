//! The provider of a forest whose nodes were set up by hand or by a tool such as Ansible.
//!
//! Such nodes follow the signed document once they pin an operator key, so morpheus can change their users, credentials
//! and settings, and observe the result in `/health`. It has no access to their machines, and refuses whatever needs it.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use forest_core::binary::EngineKind;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::{ForestSpec, HetznerSpec};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::{CliCommandContext, ExistingForestCommand, open_configured_registry, unmanaged_forest_error};
use crate::args::NodeBinaryAndMachineArgs;
use crate::error::CliError;
use crate::forest::deployment;
use crate::forest::discovery::{ForestWithNodeAddresses, NodeDiscoveryResult};
use crate::forest::hosts::ProviderReportedAddresses;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::logs::LogLine;
use crate::forest::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::forest::provider::{
    ArtifactDelivery, ForestAccess, LogQuery, MachineProvisioning, MachineRemoval, MachineTeardownOptions,
    NodeAccess, NodeMachine, NodeRevocation, NodeSession, PreflightResult, ProviderExtras,
    UpgradeBinaryPaths, UpgradeRestartOptions,
};
use crate::forest::record::{ForestBinariesSpec, ForestRegistryRecord, NewForestSettings};
use crate::forest::report::NodeWithoutAddress;
use crate::forest::server_download::NatsServerDownloader;
use crate::forest::teardown::NodeOutcome;
use crate::forest::wait::NodeAwaitingReadiness;
use crate::registry_client::RegistryClient;
use crate::ui::progress::ProgressReporter;
use crate::ui::{CliCommandResult, Ui};

type UnmanagedRecord = ForestRegistryRecord<UnknownBinaries>;

/// Runs `command` on a forest that morpheus did not plant.
///
/// # Errors
/// Returns the command's error, or says how to create the signed document if the forest has none.
pub(crate) async fn run(
    command: &impl ExistingForestCommand,
    registry: &Registry,
    forest: &ForestId,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let registry_client = open_configured_registry(cx)?.ok_or_else(|| unmanaged_forest_error(forest))?;
    let document = registry_client.read_signed(forest).map_err(|error| {
        if error.reason != Reason::DocumentMissing {
            return error;
        }
        let message = format!(
            "forest {forest} was not planted by morpheus and has no signed document; run `morpheus operator init \
             {forest}`, and pin its key on every node"
        );
        CliError::new(Reason::NotSupported, message)
    })?;
    // Otherwise a node could delete the record, and then choose through the registry which nodes confirm a change.
    if deployment::provisioning_id(&document).is_some() {
        let message = format!(
            "morpheus planted forest {forest}, but the registry has no valid record of it; restore registry.json, or \
             see docs/revoke.md if a node may have changed it"
        );
        return Err(CliError::new(Reason::RegistryCorrupt, message));
    }
    let provider =
        UnmanagedProvider { forest: forest.clone(), registry_client, http: NodeProbeHttpClient::new()? };
    let record = UnmanagedRecord::require_live(registry, forest)?;
    let result = command.run(&provider, registry.clone(), record, cx).await;
    let error = result.as_ref().map_or_else(Some, |result| result.error.as_ref());
    if error.is_some_and(|error| matches!(error.reason, Reason::NotHealthy | Reason::AgentUnreachable)) {
        cx.ui.print_info(&format!(
            "note: a node that was set up by hand follows the spec only if it pins an operator key; run the \
             pin_command of `morpheus operator list {forest} --json` on each"
        ));
    }
    result
}

/// Checks that `spec` asks for nothing that needs access to the machines. `nodes` may be the current number.
///
/// # Errors
/// Fails with `not_supported` and the name of the first such key.
pub(crate) fn require_no_machine_keys(spec: &ForestSpec, registry: &Registry) -> Result<(), CliError> {
    let node_count = UnmanagedRecord::require_live(registry, &spec.name)?.members.len();
    let keys = [
        ("provider", spec.provider.is_some()),
        ("nodes", spec.nodes.is_some_and(|nodes| usize::from(nodes) != node_count)),
        ("machines", !spec.machines.is_empty()),
        ("hetzner", spec.hetzner != HetznerSpec::default()),
        ("engine.binary", spec.engine.binary.is_some()),
    ];
    let Some((key, _)) = keys.iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
    let message =
        format!("{}; remove `{key}` from the spec; nothing was changed", unmanaged_forest_error(&spec.name));
    Err(CliError::new(Reason::NotSupported, message))
}

/// The binaries of nodes that morpheus did not install.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct UnknownBinaries;

impl ForestBinariesSpec for UnknownBinaries {
    const HAS_STORED_RECORD: bool = false;

    fn engine_kind(&self) -> Option<EngineKind> {
        None
    }

    fn architecture(&self) -> Option<&str> {
        None
    }

    fn is_same_engine(&self, _: &Path) -> Result<bool, CliError> {
        Ok(false)
    }
}

impl PreflightResult for UnknownBinaries {
    fn local_engine_path(&self) -> Option<&Path> {
        None
    }
}

struct UnmanagedProvider {
    forest: ForestId,
    registry_client: RegistryClient,
    http: NodeProbeHttpClient,
}

impl ForestAccess for UnmanagedProvider {
    type Binaries = UnknownBinaries;

    const PROVISION_TIMEOUT: Duration = Duration::from_secs(300);

    fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    fn registry_client(&self) -> &RegistryClient {
        &self.registry_client
    }

    async fn locate(&self, registry: &Registry, record: &UnmanagedRecord) -> NodeDiscoveryResult {
        let entries = registry.entries(&record.id);
        let mut targets = Vec::new();
        let mut absent = Vec::new();
        for node in &record.members {
            match NodeProbeAddress::from_entries(&entries, node) {
                Some(target) => targets.push(target),
                None => absent.push(NodeWithoutAddress {
                    node_id: node.to_string(),
                    error: "the node's registry entry has no valid address".to_owned(),
                }),
            }
        }
        NodeDiscoveryResult {
            targets,
            absent,
            orphans: Vec::new(),
            hosts: Ok(ProviderReportedAddresses::default()),
        }
    }
}

impl NodeAccess for UnmanagedProvider {
    const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
    const HAS_RAW_LOGS: bool = false;
    const CAN_RUN_COMMANDS: bool = false;

    async fn agent_command(
        &self,
        _: &ForestWithNodeAddresses<'_, Self>,
        _: &NodeId,
        _: &[&str],
    ) -> Result<Command, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn session_command(
        &self,
        _: &ForestWithNodeAddresses<'_, Self>,
        _: &NodeId,
        _: NodeSession<'_>,
    ) -> Result<Command, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn stream_logs(
        &self,
        _: &ForestWithNodeAddresses<'_, Self>,
        _: Vec<NodeId>,
        _: LogQuery,
        _: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }
}

impl ProviderExtras for UnmanagedProvider {
    fn node_machines(&self, _: &UnmanagedRecord) -> Result<BTreeMap<NodeId, NodeMachine>, CliError> {
        Ok(BTreeMap::new())
    }

    async fn nodes_without_store(
        &self,
        _: &ForestWithNodeAddresses<'_, Self>,
        _: &[String],
    ) -> Result<Vec<NodeId>, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }
}

impl MachineProvisioning for UnmanagedProvider {
    type Preflight = UnknownBinaries;

    async fn prepare(
        &self,
        _: &Registry,
        _: &ForestId,
        _: Option<&UnmanagedRecord>,
        _: usize,
        _: &NodeBinaryAndMachineArgs,
        _: NatsServerDownloader<'_>,
    ) -> Result<UnknownBinaries, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    fn plant_request(
        &self,
        _: &Registry,
        _: &ForestId,
        _: &UnknownBinaries,
    ) -> Result<NewForestSettings<UnknownBinaries>, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    fn prepare_share(&self, _: &ForestId) -> Result<(), CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn provision(
        &self,
        _: &mut UnmanagedRecord,
        _: &[NodeId],
        _: &UnknownBinaries,
        _: &EngineEnvAndFiles,
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn repair(
        &self,
        _: &ForestId,
        _: &NodeBinaryAndMachineArgs,
        _: &Ui,
    ) -> Result<Vec<NodeId>, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    fn interrupt_notice(forest: &ForestId) -> String {
        format!("the nodes of {forest} keep running")
    }
}

impl MachineRemoval for UnmanagedProvider {
    async fn destroy_node(&self, _: &UnmanagedRecord, _: &NodeId) -> Result<(), CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn destroy_all(
        &self,
        _: &Registry,
        _: &UnmanagedRecord,
        _: MachineTeardownOptions,
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn clean_up_after_teardown(&self, _: &UnmanagedRecord) -> Result<(), CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }
}

impl NodeRevocation for UnmanagedProvider {
    async fn end_share_access(&self, _: &UnmanagedRecord, _: &NodeId) -> Result<Option<String>, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }
}

impl ArtifactDelivery for UnmanagedProvider {
    type UpgradeBinaries = UnknownBinaries;

    async fn inspect_upgrade(
        &self,
        _: &UnmanagedRecord,
        _: UpgradeBinaryPaths<'_>,
        _: &Ui,
    ) -> Result<UnknownBinaries, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn upload(
        &self,
        _: &ForestWithNodeAddresses<'_, Self>,
        _: &[&NodeId],
        _: &UnknownBinaries,
        _: UpgradeRestartOptions,
        _: &mut ProgressReporter,
    ) -> Result<UnknownBinaries, CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }

    async fn upgrade_node(
        &self,
        _: &ForestWithNodeAddresses<'_, Self>,
        _: &NodeId,
        _: &UnknownBinaries,
        _: UpgradeRestartOptions,
        _: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        Err(unmanaged_forest_error(&self.forest))
    }
}
