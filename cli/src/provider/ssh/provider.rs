//! The provider traits for existing machines reached over SSH.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use forest_core::binary::BinaryDownloadUrlAndDigest;
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use futures::future::{join_all, try_join_all};
use tokio::process::Command;

use super::install::REMOTE_ARTIFACT_DIR;
use super::inventory::SshMachine;
use super::{PROVIDER_NAME, SshForestRecord, SshProvider, find_record};
use crate::args;
use crate::error::CliError;
use crate::forest::artifacts::NodeBinariesOnShare;
use crate::forest::discovery::{ForestWithNodeAddresses, NodeDiscoveryResult, orphaned_entries};
use crate::forest::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::forest::provider::{
    ArtifactDelivery, ForestAccess, MachineProvisioning, MachineRemoval, MachineTeardownOptions,
    ProviderExtras, UpgradeBinaryPaths, UpgradeRestartOptions,
};
use crate::forest::record::NewForestSettings;
use crate::forest::report::NodeWithoutAddress;
use crate::forest::server_download::NatsServerDownloader;
use crate::forest::teardown::NodeOutcome;
use crate::forest::upgrade_check;
use crate::forest::wait::NodeAwaitingReadiness;
use crate::provider::remote::SshAccess;
use crate::provider::remote::binaries::{NodeBinarySet, RemoteUpgradeBinaries, TargetPlatform};
use crate::registry_client::RegistryClient;
use crate::ui::progress::ProgressReporter;
use crate::ui::{Ui, pluralize, print_stderr};

/// Results of the checks that run before nodes are installed over SSH.
pub(crate) struct SshPreflightResult {
    binary_set: NodeBinarySet,
    /// Selected machines that host no node yet.
    available_machines: Vec<SshMachine>,
}

impl ForestAccess for SshProvider {
    type Binaries = Option<NodeBinariesOnShare>;

    const PROVISION_TIMEOUT: Duration = Duration::from_secs(300);

    fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    fn registry_client(&self) -> &RegistryClient {
        &self.registry_client
    }

    fn unreachable_hint(ip: IpAddr) -> String {
        format!("; to investigate, run: ssh root@{ip} systemctl status forest-agent")
    }

    /// Finds the nodes' addresses. The local list of SSH machines takes precedence over self-reported addresses, which
    /// are used only for health queries.
    async fn locate(&self, registry: &Registry, record: &SshForestRecord) -> NodeDiscoveryResult {
        let hosts = self.inventories.load(record).map(|inventory| {
            let host = |(node, machine): (String, SshMachine)| {
                Some((node.parse().ok()?, ProviderReportedAddress::from_provider(machine.ip)))
            };
            inventory.machines.into_iter().filter_map(host).collect::<ProviderReportedAddresses>()
        });
        let entries = registry.entries(&record.id);
        let mut targets = Vec::new();
        let mut absent = Vec::new();
        for node in &record.members {
            let host = hosts.as_ref().ok().and_then(|hosts| hosts.get(node));
            match (host, NodeProbeAddress::from_entries(&entries, node)) {
                (Some(host), Some(target)) => targets.push(NodeProbeAddress { ip: host.ip(), ..target }),
                (Some(host), None) => {
                    targets.push(NodeProbeAddress::with_default_ports(node.clone(), host.ip()));
                }
                (None, Some(target)) => targets.push(target),
                (None, None) => {
                    let error =
                        "the node is not in this machine's SSH inventory and has not registered itself"
                            .to_owned();
                    absent.push(NodeWithoutAddress { node_id: node.to_string(), error });
                }
            }
        }
        NodeDiscoveryResult { targets, absent, orphans: orphaned_entries(registry, record), hosts }
    }
}

impl SshAccess for SshProvider {
    fn ssh_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        options: &[&str],
        remote_args: &[&str],
    ) -> Result<(IpAddr, Command), CliError> {
        let machine = self.find_machine(&forest.record, node)?;
        Ok((machine.ip, self.ssh.commands.command(&machine.destination, options, remote_args)))
    }
}

impl MachineProvisioning for SshProvider {
    type Preflight = SshPreflightResult;

    fn interrupt_notice(forest: &ForestId) -> String {
        format!("the nodes already installed for {forest} keep running")
    }

    async fn prepare(
        &self,
        registry: &Registry,
        forest: &ForestId,
        record: Option<&SshForestRecord>,
        new_nodes: usize,
        binary_args: &args::NodeBinaryAndMachineArgs,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<SshPreflightResult, CliError> {
        // An interrupted `plant` resumes with the machines that it already has.
        let interrupted_record = if record.is_none() { find_record(registry, forest) } else { None };
        let nodes_to_add = if interrupted_record.is_some() { 0 } else { new_nodes };
        let (available, architecture) =
            self.select_machines(record.or(interrupted_record.as_ref()), nodes_to_add, binary_args).await?;
        let platform = TargetPlatform { architecture, image: String::new() };
        let binary_set =
            NodeBinarySet::find(binary_args, &self.engine, platform, &self.env, downloader).await?;
        let recorded = record.and_then(|record| record.binaries.as_ref());
        if recorded.is_some_and(|recorded| new_nodes > 0 && recorded.engine != binary_set.to_record().engine)
        {
            let Some(server) = &binary_args.engine_binary else {
                let message = format!(
                    "the nodes of {forest} run a different engine binary than the one found on this \
                     machine; choose the binary for new nodes with --engine-binary FILE"
                );
                return Err(CliError::new(Reason::BinaryMissing, message));
            };
            upgrade_check::check_join_version(registry, forest, server).await?;
        }
        Ok(SshPreflightResult { binary_set, available_machines: available })
    }

    fn plant_request(
        &self,
        _: &Registry,
        _: &ForestId,
        preflight: &SshPreflightResult,
    ) -> Result<NewForestSettings<Option<NodeBinariesOnShare>>, CliError> {
        Ok(NewForestSettings::new(PROVIDER_NAME, "self-hosted", Some(preflight.binary_set.to_record())))
    }

    fn prepare_share(&self, _: &ForestId) -> Result<(), CliError> {
        self.registry_client.create_directories(&[])
    }

    async fn provision(
        &self,
        record: &mut SshForestRecord,
        nodes: &[NodeId],
        preflight: &SshPreflightResult,
        launch_inputs: &EngineEnvAndFiles,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError> {
        let mut inventory = self.inventories.load(record)?;
        let mut available = preflight.available_machines.iter();
        for node in nodes {
            if !inventory.machines.contains_key(node.as_str()) {
                let machine = available.next().ok_or_else(|| not_in_inventory_error(node))?;
                inventory.machines.insert(node.to_string(), machine.clone());
            }
        }
        if !launch_inputs.launch_options.is_empty() {
            inventory.launch_options = launch_inputs.launch_options.clone();
        } else if !inventory.launch_options.files.is_empty() {
            let message = format!(
                "{} was planted with engine files (--file), and copying them to new nodes is not supported \
                 yet",
                record.id
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
        // Save the inventory before changing any machine.
        self.inventories.save(record, &inventory)?;
        let binaries = preflight.binary_set.to_record();
        let mut files = launch_inputs.contents.clone();
        for binary in binaries.all() {
            files.push((binary.clone(), preflight.binary_set.load_contents(binary, progress).await?));
        }
        let install = async |node: &NodeId| {
            let machine = &inventory.machines[node.as_str()];
            let config = self.agent_config(record, node, &binaries, &inventory.launch_options)?;
            self.install(&machine.destination, (&record.provisioning_id, &config), &binaries.agent, &files)
                .await?;
            Ok::<_, CliError>(NodeAwaitingReadiness {
                target: NodeProbeAddress::with_default_ports(node.clone(), machine.ip),
                agent: None,
            })
        };
        let task = format!("installing on {}", pluralize(nodes.len(), "machine"));
        progress.set_status(&task, "copying binaries");
        let installed = try_join_all(nodes.iter().map(install)).await;
        progress.finish(&task, if installed.is_ok() { "done" } else { "failed" });
        installed
    }

    /// Returns the unreachable nodes. They are then reinstalled, which starts them.
    async fn repair(
        &self,
        forest: &ForestId,
        _: &args::NodeBinaryAndMachineArgs,
        _: &Ui,
    ) -> Result<Vec<NodeId>, CliError> {
        let registry = self.registry_client.read()?;
        let record = SshForestRecord::require_live(&registry, forest)?;
        let NodeDiscoveryResult { targets, hosts, .. } = self.locate(&registry, &record).await;
        hosts?;
        let unreachable = self.http.filter_unreachable(targets).await;
        Ok(unreachable.into_iter().map(|target| target.node).collect())
    }
}

impl MachineRemoval for SshProvider {
    const TEARDOWN_KEEPS_DATA: bool = true;

    /// Uninstalls a node. An unreachable machine is skipped, because the node's tombstone keeps it from starting an
    /// engine if it returns.
    async fn destroy_node(&self, record: &SshForestRecord, node: &NodeId) -> Result<(), CliError> {
        let mut inventory = self.inventories.load(record)?;
        let Some(machine) = inventory.machines.remove(node.as_str()) else { return Ok(()) };
        match self.uninstall(&machine.destination, node.as_str(), false).await {
            Err(error) if error.reason == Reason::SshFailed => warn_machine_skipped(&machine, &error),
            result => result?,
        }
        self.inventories.save(record, &inventory)
    }

    /// Uninstalls all nodes. A damaged inventory, or a node that is missing from it, is an error unless forced, because
    /// nodes would keep running untracked.
    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &SshForestRecord,
        options: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let machines = match self.inventories.load(record) {
            Err(_) if options.force => {
                let note =
                    "note: the SSH inventory is unreadable; run on each machine: forest-agent uninstall";
                print_stderr(note, "\n");
                BTreeMap::new()
            }
            inventory => inventory?.machines,
        };
        let entries = registry.entries(&record.id);
        let untracked = entries.iter().filter(|entry| !options.force && !machines.contains_key(&entry.id));
        let untracked = untracked.filter_map(|entry| {
            let node: NodeId = entry.id.parse().ok()?;
            let CliError { reason, message, .. } = not_in_inventory_error(&node);
            let error = CliError::new(reason, format!("{message}, or pass --force to abandon the node"));
            Some((node, entry.ip.clone(), Err(error)))
        });
        let uninstall_node = async |(node, machine): (&String, &SshMachine)| {
            let outcome = match self.uninstall(&machine.destination, node, options.delete_data).await {
                Err(error) if error.reason == Reason::SshFailed && options.force => {
                    warn_machine_skipped(machine, &error);
                    Ok(())
                }
                Err(error) if error.reason == Reason::SshFailed => {
                    let message = format!(
                        "{}; if the machine is permanently down, pass --force to abandon it",
                        error.message
                    );
                    Err(CliError::new(error.reason, message))
                }
                result => result,
            };
            Some((node.parse().ok()?, machine.ip.to_string(), outcome))
        };
        progress.set_status(record.id.as_str(), "uninstalling forest-agent from the machines");
        let outcomes = join_all(machines.iter().map(uninstall_node)).await;
        let node_outcomes: Vec<NodeOutcome> = outcomes.into_iter().flatten().chain(untracked).collect();
        let is_done = node_outcomes.iter().all(|(_, _, outcome)| outcome.is_ok());
        progress.finish(record.id.as_str(), if is_done { "removed" } else { "forest not fully removed" });
        Ok(node_outcomes)
    }

    async fn clean_up_after_teardown(&self, record: &SshForestRecord) -> Result<(), CliError> {
        self.inventories.delete(record);
        Ok(())
    }
}

impl ArtifactDelivery for SshProvider {
    type UpgradeBinaries = RemoteUpgradeBinaries;

    async fn inspect_upgrade(
        &self,
        record: &SshForestRecord,
        paths: UpgradeBinaryPaths<'_>,
    ) -> Result<RemoteUpgradeBinaries, CliError> {
        RemoteUpgradeBinaries::inspect(record, paths, "", |_, _| false)
    }

    async fn upload(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: &[&NodeId],
        upgrade: &RemoteUpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Option<NodeBinariesOnShare>, CliError> {
        for node in nodes {
            let downloads = self.copy_upgrade_binaries(&forest.record, node, upgrade, progress).await?;
            forest.check_upgrade(node, &downloads, restart, progress).await?;
        }
        Ok(Some(upgrade.binary_set.to_record()))
    }

    async fn upgrade_node(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        upgrade: &RemoteUpgradeBinaries,
        restart: UpgradeRestartOptions,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let binaries = self.copy_upgrade_binaries(&forest.record, node, upgrade, progress).await?;
        forest.run_agent_upgrade(node, &binaries, restart, progress).await
    }
}

impl ProviderExtras for SshProvider {}

impl SshProvider {
    /// Copies the changed binaries to a node's machine unless it has them. Returns each as the name of its
    /// `forest-agent upgrade` option and its location on the machine.
    async fn copy_upgrade_binaries(
        &self,
        record: &SshForestRecord,
        node: &NodeId,
        upgrade: &RemoteUpgradeBinaries,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<(&'static str, BinaryDownloadUrlAndDigest)>, CliError> {
        let destination = self.find_machine(record, node)?.destination;
        for (_, binary) in &upgrade.changed_binaries {
            let contents = upgrade.binary_set.load_contents(binary, progress).await?;
            self.upload_binary(&destination, &binary.file, &contents).await?;
        }
        upgrade.downloads(REMOTE_ARTIFACT_DIR)
    }

    /// Looks up a node's machine in the local list of SSH machines.
    fn find_machine(&self, record: &SshForestRecord, node: &NodeId) -> Result<SshMachine, CliError> {
        self.inventories
            .load(record)?
            .machines
            .remove(node.as_str())
            .ok_or_else(|| not_in_inventory_error(node))
    }
}

fn not_in_inventory_error(node: &NodeId) -> CliError {
    let message = format!(
        "{node} is not in this machine's SSH inventory; run the command on the machine that planted \
                 the forest"
    );
    CliError::new(Reason::AgentUnreachable, message)
}

fn warn_machine_skipped(machine: &SshMachine, error: &CliError) {
    let destination = &machine.destination;
    print_stderr(
        &format!(
            "note: {}; if {destination} comes back, run on that machine: forest-agent uninstall",
            error.message
        ),
        "\n",
    );
}

#[cfg(test)]
mod tests {
    use std::fs;

    use forest_core::registry::SharedDocument as _;
    use serde_json::json;

    use super::*;
    use crate::environment::EnvironmentVariables;

    #[tokio::test]
    async fn damaged_inventory_is_reported_and_kept_until_a_forced_teardown() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().to_str().unwrap();
        let config = dir.path().join("config.yaml");
        fs::write(&config, format!("registry: {{ type: local, path: '{home}/registry.json' }}")).unwrap();
        fs::set_permissions(&config, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        fs::write(dir.path().join("ssh"), "").unwrap();
        let env = EnvironmentVariables::from([("HOME", home), ("PATH", home)]);
        let provider = SshProvider::open(Some(&config), &env).unwrap();
        let record: SshForestRecord = serde_json::from_value(json!({
            "id": "grove", "provider": "ssh", "status": "active", "next_node": 2, "members": ["grove-node-1"],
        }))
        .unwrap();
        let registry = Registry::empty();
        assert!(provider.locate(&registry, &record).await.hosts.is_ok(), "a missing inventory is empty");

        let path = provider.inventories.path(&record);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "{damaged").unwrap();
        let error = provider.locate(&registry, &record).await.hosts.unwrap_err();
        assert_eq!(error.reason, Reason::LocalState);
        assert!(error.message.contains(path.to_str().unwrap()), "{error}");
        assert_eq!(provider.destroy_node(&record, &record.members[0]).await, Err(error.clone()));
        let destroy_all = async |force| {
            let options = MachineTeardownOptions { delete_data: false, force };
            provider.destroy_all(&registry, &record, options, &mut ProgressReporter::silent()).await
        };
        assert_eq!(destroy_all(false).await, Err(error));
        assert_eq!(fs::read_to_string(&path).unwrap(), "{damaged");

        assert_eq!(destroy_all(true).await, Ok(Vec::new()));
        provider.clean_up_after_teardown(&record).await.unwrap();
        assert!(!path.exists());
    }
}
