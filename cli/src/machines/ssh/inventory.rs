//! The SSH inventory, which records the machine of each node. It is a section of the signed document.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use forest_basics::address::NodeAddress;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::node_hosts::SSH_INVENTORY_SECTION;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::MachineProviderKind;
use serde::{Deserialize, Serialize};

use super::SshProvider;
use super::paths::DEFAULT_DATA_DIR;
use super::peer_address::PeerAddress;
use super::settings::SshAliasTarget;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::record::deployment::{self, DeploymentSection};

/// A machine that hosts a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SshMachine {
    /// The SSH destination: `user@host`, with an optional `:port`, or an alias from the SSH configuration.
    pub(super) destination: String,
    /// What the destination stands for if it is an alias, for operators whose SSH configuration does not define it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) alias_target: Option<SshAliasTarget>,
    /// The entries that the operator's `known_hosts` files had for the machine, each with `*` as its host pattern.
    pub(super) host_keys: BTreeSet<String>,
    /// The address at which `node repair` found the machine after the destination's own address had stopped working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) moved_to: Option<IpAddr>,
    /// The address at which ssh reached the machine when it was installed or repaired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) reached_at: Option<IpAddr>,
    /// The contents of the machine's `/etc/machine-id`.
    pub(super) machine_id: String,
    /// The address at which the other nodes reach the machine.
    pub(super) peer_address: PeerAddress,
    /// The addresses that the machine had when it was installed or repaired, starting with the most likely peer address.
    pub(super) addresses: Vec<IpAddr>,
    /// The node's `engine.data_dir`, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) data_dir: Option<PathBuf>,
    /// Whether the data of earlier forests has been moved aside. Any store on the machine is the node's own from then on.
    pub(super) is_installed: bool,
}

impl SshMachine {
    pub(super) fn data_dir(&self) -> &Path {
        self.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR))
    }
}

/// Returns the error for a node whose machine is not known.
pub(super) fn not_in_inventory_error(node: &NodeId) -> CliError {
    let message = format!("{node} is not in the forest's SSH inventory");
    let next = "first name its machine with `morpheus node repair FOREST --machine USER@HOST`";
    CliError::new(Reason::AgentUnreachable, message).with_next(next)
}

/// The machines that host the nodes of a forest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct SshMachineInventory {
    /// The machines, by node ID.
    pub(super) machines: BTreeMap<NodeId, SshMachine>,
}

impl DeploymentSection for SshMachineInventory {
    const KEY: &'static str = SSH_INVENTORY_SECTION;
}

/// Returns the nodes that have a machine in the inventory of `document`.
pub(crate) fn nodes_in_inventory(document: &ForestDocument) -> Result<Vec<NodeId>, CliError> {
    Ok(deployment::section::<SshMachineInventory>(document)?.machines.into_keys().collect())
}

/// Returns the ssh destinations of the machines in the inventory of `document`.
pub(crate) fn signed_destinations(document: &ForestDocument) -> Result<Vec<String>, CliError> {
    let inventory: SshMachineInventory = deployment::section(document)?;
    Ok(inventory.machines.into_values().map(|machine| machine.destination).collect())
}

/// Returns the addresses at which the other nodes may reach `node`, the most likely first.
pub(crate) fn signed_addresses(document: &ForestDocument, node: &NodeId) -> Vec<IpAddr> {
    let mut inventory: SshMachineInventory = deployment::section(document).unwrap_or_default();
    let machine = inventory.machines.remove(node).unwrap_or_default();
    machine.peer_address.ip().map_or(machine.addresses, |address| vec![address])
}

/// Returns the ssh destination of the machine of `node`, if the inventory of `document` lists no public address for it.
pub(crate) fn destination_without_public_address(document: &ForestDocument, node: &NodeId) -> Option<String> {
    let mut inventory: SshMachineInventory = deployment::section(document).unwrap_or_default();
    let machine = inventory.machines.remove(node)?;
    let is_public = |ip: &IpAddr| NodeAddress::try_from(*ip).is_ok_and(|address| address.class().is_public());
    if machine.addresses.iter().any(is_public) {
        return None;
    }
    Some(machine.destination)
}

/// Returns one line for each machine in the inventory of `document`, with where a login leads and which keys it accepts.
pub(crate) fn describe_signed_machines(document: &ForestDocument) -> Vec<String> {
    let inventory: SshMachineInventory = deployment::section(document).unwrap_or_default();
    let describe = |(node, machine): (&NodeId, &SshMachine)| {
        let mut parts = vec![format!("{node} on {}", machine.destination)];
        parts.extend(machine.alias_target.as_ref().map(|target| format!("an alias of {target}")));
        parts.extend(machine.moved_to.map(|address| format!("moved to {address}")));
        parts.extend(
            machine.host_keys.iter().map(|entry| format!("host key {}", entry.trim_start_matches("* "))),
        );
        parts.join(", ")
    };
    inventory.machines.iter().map(describe).collect()
}

impl SshProvider {
    /// Reads the forest's inventory, and lets later logins use its aliases and host keys.
    ///
    /// # Errors
    /// Fails if the signed document cannot be verified.
    pub(super) fn load_inventory(&self, record: &ForestRecord) -> Result<SshMachineInventory, CliError> {
        let inventory: SshMachineInventory =
            deployment::read(&self.registry_client, record).map_err(|error| {
                if error.reason != Reason::UnsignedChange {
                    return error;
                }

                // `auth operator sign` needs the inventory to reach the nodes, but the nodes replace a missing document
                // themselves.
                error.with_fallback(&format!(
                    "if that fails, delete the file and .{}.signed.last-good.json next to it, so \
                     that the nodes restore their copy",
                    record.id
                ))
            })?;
        self.ssh.remember_machines(&inventory.machines);
        Ok(inventory)
    }

    /// Returns the machines of all forests in the registry. An inventory that cannot be read is skipped, because a
    /// machine is also checked for an installed node before it is used.
    pub(super) fn load_all_machines(&self) -> Vec<SshMachine> {
        let Ok(registry) = self.registry_client.read_or_empty() else { return Vec::new() };
        let records = ForestRecord::all(&registry)
            .filter(|record| record.provider_kind() == Some(MachineProviderKind::Ssh));
        let inventories = records.filter_map(|record| self.load_inventory(&record).ok());
        inventories.flat_map(|inventory| inventory.machines.into_values()).collect()
    }
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;
    use crate::plan::tests::model::{ModelForest, node};

    #[test]
    fn sample_inventory_locates_the_store_of_its_machine() {
        let inventory: SshMachineInventory = parse_losslessly(&read_sample("0.1/share/ssh-inventory.json"));
        assert_eq!(inventory.machines.values().next().unwrap().data_dir(), Path::new("/data"));
    }

    #[test]
    fn one_public_address_among_private_ones_is_enough() {
        let machine = |addresses: &[&str]| SshMachine {
            destination: "root@host".to_owned(),
            addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
            ..SshMachine::default()
        };
        let machines =
            [(node(1), machine(&["10.0.0.1", "fd00::1"])), (node(2), machine(&["10.0.0.2", "192.0.2.2"]))];
        let mut document = ModelForest::of(2).document;
        deployment::set(&mut document, &SshMachineInventory { machines: machines.into() });

        let refused = [1, 2].map(|number| destination_without_public_address(&document, &node(number)));

        assert_eq!(refused, [Some("root@host".to_owned()), None]);
    }
}
