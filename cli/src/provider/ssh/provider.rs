//! The provider traits for existing machines reached over SSH, apart from provisioning.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use forest_core::binary::BinaryDownloadUrlAndDigest;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use futures::future::join_all;
use tokio::process::Command;

use super::client::SshNodePortForwarder;
use super::connection::SshConnection;
use super::install::REMOTE_ARTIFACT_DIR;
use super::inventory::{SshMachine, not_in_inventory_error};
use super::{SshForestRecord, SshProvider};
use crate::error::CliError;
use crate::forest::artifacts::NodeBinariesOnShare;
use crate::forest::deployment::{self, SignedBinaries};
use crate::forest::discovery::{ForestWithNodeAddresses, NodeDiscoveryResult, orphaned_entries};
use crate::forest::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use crate::forest::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::forest::provider::{
    ArtifactDelivery, ForestAccess, MachineRemoval, MachineTeardownOptions, NodeSession, TunnelUse,
    UpgradeBinaryPaths, UpgradeRestartOptions,
};
use crate::forest::report::NodeWithoutAddress;
use crate::forest::teardown::NodeOutcome;
use crate::provider::remote::SshAccess;
use crate::provider::remote::binaries::RemoteUpgradeBinaries;
use crate::registry_client::RegistryClient;
use crate::ui::Ui;
use crate::ui::print_stderr;
use crate::ui::progress::ProgressReporter;

impl ForestAccess for SshProvider {
    type Binaries = Option<NodeBinariesOnShare>;

    const PROVISION_TIMEOUT: Duration = Duration::from_secs(300);

    fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    fn registry_client(&self) -> &RegistryClient {
        &self.registry_client
    }

    fn unreachable_hint(node: &NodeId) -> String {
        format!("; to investigate, run `morpheus ssh FOREST {node} -- systemctl status forest-agent`")
    }

    /// Finds the nodes' addresses without logging in. The SSH inventory takes precedence over
    /// self-reported addresses, which are queried only for nodes that are not in it.
    async fn locate(&self, registry: &Registry, record: &SshForestRecord) -> NodeDiscoveryResult {
        let hosts = match self.load_inventory(record) {
            Ok(inventory) => Ok(self.locate_machines(registry, record, &inventory.machines).await),
            Err(error) => Err(error),
        };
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
                    let error = "the node is not in the forest's SSH inventory and has not registered itself"
                        .to_owned();
                    absent.push(NodeWithoutAddress { node_id: node.to_string(), error });
                }
            }
        }
        NodeDiscoveryResult { targets, absent, orphans: orphaned_entries(registry, record), hosts }
    }
}

impl SshAccess for SshProvider {
    async fn ssh_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        remote_args: &[&str],
    ) -> Result<(String, Command), CliError> {
        let connection = self.connect(&forest.record, node).await?;
        Ok((connection.target.destination.clone(), connection.root_command(remote_args)))
    }

    async fn login_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        session: NodeSession<'_>,
    ) -> Result<Command, CliError> {
        Ok(self.connect(&forest.record, node).await?.session_command(session))
    }

    async fn forwarding_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        options: &[&str],
        tunnel_use: TunnelUse,
    ) -> Result<Command, CliError> {
        Ok(self.connect(&forest.record, node).await?.tunnel_command(options, tunnel_use == TunnelUse::Print))
    }
}

impl MachineRemoval for SshProvider {
    const TEARDOWN_KEEPS_DATA: bool = true;

    /// Uninstalls a node. An unreachable machine is skipped, because the node's tombstone keeps it from starting an
    /// engine if it returns.
    async fn destroy_node(&self, record: &SshForestRecord, node: &NodeId) -> Result<(), CliError> {
        let Some(machine) = self.load_inventory(record)?.machines.remove(node) else {
            warn_machine_unknown(node);
            return Ok(());
        };
        match self.uninstall(node, &machine, false).await {
            Err(error) if error.reason == Reason::SshFailed => warn_machine_skipped(&machine, &error),
            result => result?,
        }
        ForestWithNodeAddresses::locate_live(self, &record.id).await?.refresh_signed_document().await?;
        self.update_inventory(record, |machines| drop(machines.remove(node)))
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
        let machines = match self.load_inventory(record) {
            Err(_) if options.force => {
                let note = "note: the SSH inventory is unreadable; run `sudo forest-agent uninstall` on each machine";
                print_stderr(note, "\n");
                BTreeMap::new()
            }
            inventory => inventory?.machines,
        };
        let entries = registry.entries(&record.id);
        let hosts = self.locate_machines(registry, record, &machines).await;
        let untracked = entries.iter().filter_map(|entry| {
            let node: NodeId = entry.id.parse().ok().filter(|node| !machines.contains_key(node))?;
            if options.force {
                warn_machine_unknown(&node);
                return None;
            }
            let CliError { reason, message, .. } = not_in_inventory_error(&node);
            let error = CliError::new(reason, format!("{message}, or pass --force to abandon the node"));
            Some((node, entry.ip.clone(), Err(error)))
        });
        let uninstall_node = async |(node, machine): (&NodeId, &SshMachine)| {
            let outcome = match self.uninstall(node, machine, options.delete_data).await {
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
            (node.clone(), hosts.get(node).map(|host| host.ip().to_string()).unwrap_or_default(), outcome)
        };
        progress.set_status(record.id.as_str(), "uninstalling forest-agent from the machines");
        let outcomes = join_all(machines.iter().map(uninstall_node)).await;
        let node_outcomes: Vec<NodeOutcome> = outcomes.into_iter().chain(untracked).collect();
        let is_done = node_outcomes.iter().all(|(_, _, outcome)| outcome.is_ok());
        progress.finish(record.id.as_str(), if is_done { "removed" } else { "forest not fully removed" });
        Ok(node_outcomes)
    }

    async fn clean_up_after_teardown(&self, record: &SshForestRecord) -> Result<(), CliError> {
        self.artifact_cache(record)?.delete()
    }
}

impl ArtifactDelivery for SshProvider {
    type UpgradeBinaries = RemoteUpgradeBinaries;

    async fn inspect_upgrade(
        &self,
        record: &SshForestRecord,
        paths: UpgradeBinaryPaths<'_>,
        ui: &Ui,
    ) -> Result<RemoteUpgradeBinaries, CliError> {
        let signed: SignedBinaries = deployment::read(&self.registry_client, record)?;
        RemoteUpgradeBinaries::inspect(record, signed.as_ref(), paths, "", false, ui)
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
        forest.refresh_signed_document().await?;
        deployment::update(&self.registry_client, &forest.record, |signed| upgrade.apply_to(signed))?;
        let mut copies = Vec::new();
        for (_, binary) in &upgrade.changed_binaries {
            copies.push((binary.clone(), upgrade.binary_set.load_contents(binary, progress).await?));
        }
        self.update_artifact_cache(&forest.record, &copies)?;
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
        let connection = self.connect(record, node).await?;
        connection.check_install_dirs(None).await?;
        for (_, binary) in &upgrade.changed_binaries {
            let contents = upgrade.binary_set.load_contents(binary, progress).await?;
            connection.upload_binary(&binary.file, &contents).await?;
        }
        upgrade.downloads(REMOTE_ARTIFACT_DIR)
    }

    /// Connects to the machine that the SSH inventory has for a node, and checks its identity.
    async fn connect(&self, record: &SshForestRecord, node: &NodeId) -> Result<Arc<SshConnection>, CliError> {
        let machine = match self.ssh.machine_of(node) {
            None => self.load_inventory(record)?.machines.remove(node),
            known => known,
        };
        self.ssh.connect_to_node(node, &machine.ok_or_else(|| not_in_inventory_error(node))?).await
    }

    /// Returns the address of each machine, and makes its node's health queries go through ssh where necessary.
    ///
    /// A machine is queried directly only at an address at which ssh reaches it and no other machine. Otherwise its peer
    /// address is shown, and all queries go through ssh.
    async fn locate_machines(
        &self,
        registry: &Registry,
        record: &SshForestRecord,
        machines: &BTreeMap<NodeId, SshMachine>,
    ) -> ProviderReportedAddresses {
        let entries = registry.entries(&record.id);
        let ssh_addresses = join_all(machines.values().map(|machine| self.ssh.direct_address(machine))).await;
        let locate = |((node, machine), ssh_address): ((&NodeId, &SshMachine), &Option<IpAddr>)| {
            let is_unique = ssh_addresses.iter().filter(|other| *other == ssh_address).count() == 1;
            let direct_ip = ssh_address.filter(|_| is_unique);
            let registered = NodeProbeAddress::from_entries(&entries, node).map(|target| target.ip);
            // Other code takes a loopback address to mean that the node runs on this machine.
            let registered = registered.filter(|ip| !ip.is_loopback());
            if let Some(address) = registered {
                self.ssh.set_registered_address(node, address);
            }
            let forwarder = SshNodePortForwarder {
                client: self.ssh.clone(),
                node: node.clone(),
                machine: machine.clone(),
            };
            self.http.set_tunnel(node, Arc::new(forwarder), direct_ip);
            let ip =
                direct_ip.or(machine.peer_address.ip()).or(registered).or(machine.addresses.first().copied());
            (node.clone(), ProviderReportedAddress::from_provider(ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into())))
        };
        machines.iter().zip(&ssh_addresses).map(locate).collect()
    }
}

fn warn_machine_skipped(machine: &SshMachine, error: &CliError) {
    let destination = &machine.destination;
    print_stderr(
        &format!(
            "note: {}; if {destination} comes back, run as root on that machine: forest-agent uninstall",
            error.message
        ),
        "\n",
    );
}

/// Tells the operator that `node` was removed without a login to its machine, which this machine does not know.
fn warn_machine_unknown(node: &NodeId) {
    let note = format!(
        "note: {node} is not in the forest's SSH inventory, so its machine may still have the forest's \
         credentials; unless it was uninstalled before, run as root on that machine: forest-agent uninstall"
    );
    print_stderr(&note, "\n");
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
        let path = dir.path().join("secrets/grove.signed.json");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "{damaged").unwrap();
        let error = provider.locate(&registry, &record).await.hosts.unwrap_err();
        assert_eq!(error.reason, Reason::UnsignedChange);
        assert!(error.message.contains(path.to_str().unwrap()), "{error}");
        assert_eq!(provider.destroy_node(&record, &record.members[0]).await, Err(error.clone()));
        let destroy_all = async |force| {
            let options = MachineTeardownOptions { delete_data: false, force };
            provider.destroy_all(&registry, &record, options, &mut ProgressReporter::silent()).await
        };
        assert_eq!(destroy_all(false).await, Err(error));
        assert_eq!(fs::read_to_string(&path).unwrap(), "{damaged");

        assert_eq!(destroy_all(true).await, Ok(Vec::new()));
    }
}
