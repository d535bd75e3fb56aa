//! Existing machines that are reached over SSH. `provisioning` installs and repairs their nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::MachineProviderKind;
use futures::future::{Either, join_all, select};

use super::client::SshNodePortForwarder;
use super::connection::is_refused_login;
use super::inventory::{SshMachine, not_in_inventory_error};
use super::provisioning::spec_item;
use super::revocation::{retire_machine, revoke_machine};
use super::transport::SshTransport;
use super::{NodeRegistryAccessMethod, SshProvider, share};
use crate::args::NodeBinaryAndMachineArgs;
use crate::binaries::cache::ArtifactCache;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult, NodeWithoutAddress, OrphanedResource};
use crate::machines::services::ProviderServices;
use crate::machines::{
    MachineDrift, MachineOrder, MachineTeardownOptions, Machines, NodeMachine, NodeOutcome, NodeRevocation,
    OrderRequest, Provider,
};
use crate::record::artifacts::ShareArtifactRef;
use crate::record::{ForestRecord, deployment};
use crate::share::registry_client::RegistryClient;
use crate::transport::Transport;
use crate::transport::hosts::{ProviderReportedAddress, ProviderReportedAddresses};
use crate::transport::probe::NodeProbeAddress;
use crate::ui::progress::ProgressReporter;
use crate::ui::warnings;

/// Returns troubleshooting advice for a machine that does not respond.
pub(crate) fn unreachable_hint(node: &NodeId) -> String {
    format!("to investigate, run `morpheus ssh FOREST {node} -- systemctl status forest-agent`")
}

impl From<SshProvider> for Provider {
    fn from(machines: SshProvider) -> Self {
        Self {
            kind: Some(MachineProviderKind::Ssh),
            env: machines.env.clone(),
            registry_client: machines.registry_client.clone(),
            http: machines.http.clone(),
            services: ProviderServices::default(),
            machines: Some(Rc::new(machines)),
        }
    }
}

#[async_trait(?Send)]
impl Machines for SshProvider {
    fn new_record(&self, _: &Registry, forest: &ForestId) -> Result<ForestRecord, CliError> {
        Ok(ForestRecord::new(forest, Some(MachineProviderKind::Ssh)))
    }

    async fn inspect(
        &self,
        forest: &LocatedForest<'_>,
        args: &NodeBinaryAndMachineArgs,
    ) -> Result<MachineDrift, CliError> {
        self.require_no_revoked_machine(&forest.record, args).await?;
        self.find_drift(&forest.record, &args.machines).await
    }

    /// Does nothing, because the operator owns the machines, their network and the share's accounts.
    async fn reconcile(&self, _: &ForestRecord, _: &[OrphanedResource]) -> Result<(), CliError> {
        Ok(())
    }

    async fn order<'a>(&'a self, request: OrderRequest<'_>) -> Result<Box<dyn MachineOrder + 'a>, CliError> {
        Ok(Box::new(self.plan_order(request).await?))
    }

    async fn access<'a>(
        &'a self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Box<dyn Transport + 'a>, CliError> {
        let machine = match self.ssh.machine_of(node) {
            None => self
                .load_inventory(record)?
                .machines
                .remove(node)
                .ok_or_else(|| not_in_inventory_error(node))?,
            Some(known) => known,
        };
        Ok(Box::new(SshTransport(self.ssh.connect_to_node(node, &machine).await?)))
    }

    /// Finds the nodes' addresses without logging in. The SSH inventory takes precedence over
    /// self-reported addresses, which are queried only for nodes that are not in it.
    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        let inventory = self.load_inventory(record);
        let machines = inventory.iter().flat_map(|inventory| &inventory.machines);
        let machines =
            machines.map(|(node, machine)| (node.clone(), NodeMachine::Ssh(spec_item(machine)))).collect();
        let hosts = match inventory {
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

        NodeDiscoveryResult { targets, absent, hosts, machines, ..NodeDiscoveryResult::default() }
    }

    /// Uninstalls a node. An unreachable machine is skipped, because the node's tombstone keeps it from starting an
    /// engine if it returns.
    async fn destroy(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        let is_wiped = match self.load_inventory(record)?.machines.remove(node) {
            Some(machine) => match self.uninstall(node, &machine, false).await {
                Err(error) if error.reason == Reason::SshFailed => {
                    warn_machine_skipped(&machine, &error);
                    false
                }
                result => result.map(|()| true)?,
            },
            // An interrupted run has already dealt with the machine.
            None if record.former_machines.iter().any(|machine| machine.node == *node) => return Ok(()),
            None => {
                warn_machine_unknown(node);
                false
            }
        };
        deployment::update(&self.registry_client, record, |document| {
            if !is_wiped && document.former_members().iter().any(|former| former.id == *node) {
                document.record_unwiped_disk(&record.hosts.label(node.as_str()));
            }
            retire_machine(document, node)
        })
    }

    /// Uninstalls all nodes. A damaged inventory, or a node that is missing from it, is an error unless forced, because
    /// nodes would keep running untracked.
    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        options: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        let machines = match self.load_inventory(record) {
            Err(_) if options.force => {
                let note =
                    "the SSH inventory is unreadable; run `sudo forest-agent uninstall` on each machine";
                warnings::print(note);
                BTreeMap::new()
            }
            inventory => inventory?.machines,
        };

        if !options.force && self.registry_client.storage.outage().is_some() {
            let checks = machines.iter().map(|(node, machine)| self.require_no_other_node(node, machine));
            join_all(checks).await.into_iter().collect::<Result<(), _>>()?;
        }

        let entries = registry.entries(&record.id);
        let hosts = self.locate_machines(registry, record, &machines).await;
        let mut forced = format!("morpheus teardown {} --force", record.id);
        if options.delete_data {
            forced.push_str(" --data");
        }
        let abandon = format!("if the machine is permanently down, run `{forced}` to abandon it");

        let uninstall_node = async |(node, machine): (&NodeId, &SshMachine)| {
            let result = match self.uninstall(node, machine, options.delete_data).await {
                Err(error) if error.reason == Reason::SshFailed && options.force => {
                    warn_machine_skipped(machine, &error);
                    Ok(())
                }
                Err(error) if error.reason == Reason::SshFailed && !is_refused_login(&error) => {
                    Err(error.with_fallback(&abandon))
                }
                result => result,
            };
            let address = hosts.get(node).map(|host| host.ip().to_string());
            NodeOutcome { node: node.clone(), address, result }
        };

        progress.set_status(record.id.as_str(), "uninstalling forest-agent from the machines");
        let mut node_outcomes: Vec<NodeOutcome> = join_all(machines.iter().map(uninstall_node)).await;

        for entry in &entries {
            let Ok(node) = entry.id.parse::<NodeId>() else { continue };
            if machines.contains_key(&node) {
                continue;
            }
            if options.force {
                warn_machine_unknown(&node);
            } else {
                let error = not_in_inventory_error(&node).with_fallback(&abandon);
                node_outcomes.push(NodeOutcome { node, address: Some(entry.ip.clone()), result: Err(error) });
            }
        }

        let is_done = node_outcomes.iter().all(|outcome| outcome.result.is_ok());
        progress.finish(record.id.as_str(), if is_done { "removed" } else { "forest not fully removed" });
        Ok(node_outcomes)
    }

    async fn forget_forest(&self, record: &ForestRecord) -> Result<(), CliError> {
        match self.registry_client.storage.is_built_in() {
            true => atomic_file::remove_dir_if_exists(&share::local_dir(&record.id, &self.env)?),
            false => Ok(()),
        }
    }

    async fn find_artifact(
        &self,
        record: &ForestRecord,
        artifact: &ShareArtifactRef,
    ) -> Result<bool, CliError> {
        for (node, machine) in &self.load_inventory(record).unwrap_or_default().machines {
            if let Ok(connection) = self.ssh.connect_to_node(node, machine).await
                && let Some(bytes) = connection.download_artifact(artifact).await
            {
                return ArtifactCache::of(record, &self.env)?
                    .insert(artifact, bytes.as_slice())
                    .map(|()| true);
            }
            tracing::info!(%node, file = artifact.file.as_str(), "the node has no usable copy of the file");
        }
        Ok(false)
    }
}

#[async_trait(?Send)]
impl NodeRevocation for SshProvider {
    async fn end_share_access(&self, _: &ForestRecord, _: &NodeId) -> Result<Option<String>, CliError> {
        let share_steps = match &self.node_access {
            // The host refuses the node's key from the moment at which it has the revocation.
            NodeRegistryAccessMethod::BuiltIn => return Ok(None),
            NodeRegistryAccessMethod::SmbShare(share) => format!(
                "change the password of the account with which it mounted the share, probably {}. Set the password with \
                 `morpheus config set registry.password` if this machine uses the account, and run `sudo forest-agent \
                 remount` on the other nodes that use it",
                share.username
            ),
            NodeRegistryAccessMethod::MountedPath(path) => {
                format!("revoke its access on the file server that holds {}", path.display())
            }
        };
        Ok(Some(format!("Power the machine off or disconnect it, and {share_steps}.")))
    }

    async fn discard_machine(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        deployment::update(&self.registry_client, record, |document| {
            retire_machine(document, node)?;
            revoke_machine(document, node)
        })
    }
}

impl SshProvider {
    /// Logs in to the host of a built-in share. Meanwhile it connects to the agents that this machine's `copies` name, so
    /// that a command waits for only one of the two.
    pub(crate) async fn connect_early(&self, forest: &ForestId, copies: RegistryClient) {
        let share = self.registry_client.clone();
        let login = tokio::task::spawn_blocking(move || share.storage.outage());
        let probe = async {
            let registry = copies.read(forest).ok()?;
            let record = ForestRecord::read(&copies, &registry, forest).ok()??;
            self.http.trust_forest(&copies, forest);
            let nodes = Self { registry_client: copies, ..self.clone() }.list(&registry, &record).await;
            Some(join_all(nodes.targets.iter().map(|target| self.http.health(target))).await)
        };
        if let Either::Right((_, login)) = select(login, pin!(probe)).await {
            let _ = login.await;
        }
    }

    /// Returns the address of each machine, and makes its node's health queries go through ssh where necessary.
    ///
    /// A machine is queried directly only at an address at which ssh reaches it and no other machine. Otherwise its peer
    /// address is shown, and all queries go through ssh.
    async fn locate_machines(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        machines: &BTreeMap<NodeId, SshMachine>,
    ) -> ProviderReportedAddresses {
        let entries = registry.entries(&record.id);
        let ssh_addresses = join_all(machines.values().map(|machine| self.ssh.direct_address(machine))).await;
        let locate = |((node, machine), ssh_address): ((&NodeId, &SshMachine), &Option<IpAddr>)| {
            let is_unique = ssh_addresses.iter().filter(|other| *other == ssh_address).count() == 1;
            let direct_ip = if is_unique { *ssh_address } else { None };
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
    warnings::print(&format!(
        "{}; if {destination} comes back, run as root on that machine: forest-agent uninstall",
        error.message
    ));
}

/// Tells the operator that `node` was removed without a login to its machine, which this machine does not know.
fn warn_machine_unknown(node: &NodeId) {
    let note = format!(
        "{node} is not in the forest's SSH inventory, so its machine may still have the forest's \
         credentials; unless it was uninstalled before, run as root on that machine: forest-agent uninstall"
    );
    warnings::print(&note);
}

#[cfg(test)]
mod tests {
    use std::fs;

    use forest_shared_file::SharedFile as _;
    use serde_json::json;

    use super::*;
    use crate::host::environment::EnvironmentVariables;

    #[tokio::test]
    async fn damaged_inventory_is_reported_and_kept_until_a_forced_teardown() {
        let dir = tempfile::tempdir().unwrap();
        let home = dir.path().to_str().unwrap();
        let config = dir.path().join("config.yaml");
        fs::write(&config, format!("registry: {{ type: local, path: '{home}/registry.json' }}")).unwrap();
        fs::set_permissions(&config, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        fs::write(dir.path().join("ssh"), "").unwrap();
        let env = EnvironmentVariables::from([("HOME", home), ("PATH", home)]);
        let provider = SshProvider::for_config(&config, &env).unwrap();
        let record: ForestRecord = serde_json::from_value(json!({
            "id": "grove", "provider": "ssh", "status": "active", "next_node": 2, "members": ["grove-node-1"],
        }))
        .unwrap();
        let registry = Registry::empty();
        let path = dir.path().join("secrets/grove.signed.json");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "{damaged").unwrap();
        let error = provider.list(&registry, &record).await.hosts.unwrap_err();
        assert_eq!(error.reason, Reason::UnsignedChange);
        assert!(error.message.contains(path.to_str().unwrap()), "{error}");
        assert_eq!(provider.destroy(&record, &record.members[0]).await, Err(error.clone()));
        let destroy_all = async |force| {
            let options = MachineTeardownOptions { delete_data: false, force };
            provider.destroy_all(&registry, &record, options, &mut ProgressReporter::silent()).await
        };
        assert_eq!(destroy_all(false).await, Err(error));
        assert_eq!(fs::read_to_string(&path).unwrap(), "{damaged");

        assert_eq!(destroy_all(true).await, Ok(Vec::new()));
    }
}
