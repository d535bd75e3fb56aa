//! Decides what to do on a machine, from what is on it and what the inventory says. This module does no I/O.
//!
//! The store of a node that has been installed once is never moved, and an agent.yaml that is on the machine is edited
//! rather than generated again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::spec::MachineSpec;

use super::facts::{FoundStore, InstalledAgentConfig, OwningNode};
use super::inventory::SshMachine;
use super::peer_address::PeerAddress;
use crate::error::CliError;
use crate::machines::plant_preview::PlannedStoreUse;
use crate::record::former_machines::FormerMachines;
use crate::record::node_lookup::node_name;

/// Decides what a node that has been installed before does with the contents of its data directory.
///
/// # Errors
/// Fails with `store_mismatch` for another node's store, which means that the wrong volume is mounted.
pub(super) fn plan_member_store(
    (forest, node): (&ForestId, &NodeId),
    destination: &str,
    data_dir: &Path,
    found: &FoundStore,
) -> Result<PlannedStoreUse, CliError> {
    match found {
        FoundStore::Missing => Ok(PlannedStoreUse::Create),
        FoundStore::Owned(owner) if !owner.is(forest, node) => {
            let message = format!(
                "{destination}: the store in {} belongs to {owner}, not to {node}; nothing was changed",
                data_dir.display()
            );
            let next = format!("mount the volume of {node} there, or move that store away");
            Err(CliError::new(Reason::StoreMismatch, message).with_next(next))
        }
        FoundStore::Owned(_) | FoundStore::Unmarked => Ok(PlannedStoreUse::Reuse),
    }
}

/// Returns the peer address of a member. The command line takes precedence, then a manual edit of agent.yaml, and then
/// the inventory.
pub(super) fn merge_peer_address(
    requested: Option<IpAddr>,
    config: Option<&InstalledAgentConfig>,
    recorded: PeerAddress,
) -> PeerAddress {
    match (requested, config.map(InstalledAgentConfig::address)) {
        (Some(ip), _) => PeerAddress::Configured(ip),
        (None, Some(installed)) if installed != recorded.ip() => {
            installed.map_or(PeerAddress::Auto, PeerAddress::Configured)
        }
        (None, _) => recorded,
    }
}

/// Returns the text of an agent.yaml with another `address`. All other lines stay as they are.
pub(super) fn with_address(config: &InstalledAgentConfig, address: Option<IpAddr>) -> String {
    if config.address() == address {
        return config.text.clone();
    }
    let kept = config.text.lines().filter(|line| !line.starts_with("address:")).map(str::to_owned);
    kept.chain(address.map(|ip| format!("address: \"{ip}\""))).map(|line| line + "\n").collect()
}

/// Returns the member of `forest` that a machine belongs to. `owner` is the node that its agent.yaml names, or else the
/// owner of its store.
///
/// # Errors
/// Fails if the operator named an unknown node, or if the machine does not identify exactly one.
pub(super) fn identify_node(
    spec: &MachineSpec,
    machine_id: &str,
    owner: Option<&OwningNode>,
    (forest, members): (&ForestId, &[NodeId]),
    machines: &BTreeMap<NodeId, SshMachine>,
) -> Result<NodeId, CliError> {
    if let Some(name) = &spec.node {
        let hosts = NodeHosts::new(
            machines.iter().map(|(node, machine)| (node.as_str(), machine.destination.as_str())),
        );
        let id = node_name(name, forest, &hosts, &FormerMachines::new())?;
        if let Some(node) = members.iter().find(|member| member.as_str() == id) {
            return Ok(node.clone());
        }

        let known: Vec<String> = members.iter().map(ToString::to_string).collect();
        return Err(CliError::not_found(Reason::NodeUnknown, name, &known));
    }

    let only_member = |is_match: &dyn Fn(&NodeId) -> bool| {
        let mut matches = members.iter().filter(|node| is_match(node));
        let first = matches.next()?;
        if matches.next().is_some() {
            return None;
        }
        Some(first.clone())
    };
    let has_machine_id = |machine: &SshMachine| !machine_id.is_empty() && machine.machine_id == machine_id;
    let has_destination = |machine: &SshMachine| machine.destination == spec.destination;

    let node = only_member(&|node| owner.is_some_and(|owner| owner.is(forest, node)));
    node.or_else(|| only_member(&|node| machines.get(node).is_some_and(has_machine_id)))
        .or_else(|| only_member(&|node| machines.get(node).is_some_and(has_destination)))
        .ok_or_else(|| {
            let message = format!(
                "{} has neither the configuration, the store nor the machine-id of a node of {forest}",
                spec.destination
            );
            let next =
                format!("name the node that belongs there with --machine {},node=NAME", spec.destination);
            CliError::usage(message).with_next(next)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        format!("grove-node-{n}").parse().unwrap()
    }

    fn owner(n: u8) -> OwningNode {
        OwningNode { forest_id: "grove".to_owned(), node_id: node(n).to_string() }
    }

    #[test]
    fn member_reuses_its_store_and_refuses_that_of_another_node() {
        let forest = "grove".parse().unwrap();
        let plan = |found| plan_member_store((&forest, &node(1)), "m", Path::new("/data"), &found);
        assert_eq!(plan(FoundStore::Owned(owner(1))), Ok(PlannedStoreUse::Reuse));
        assert_eq!(plan(FoundStore::Unmarked), Ok(PlannedStoreUse::Reuse));
        assert_eq!(plan(FoundStore::Missing), Ok(PlannedStoreUse::Create));
        assert_eq!(plan(FoundStore::Owned(owner(2))).unwrap_err().reason, Reason::StoreMismatch);
    }

    #[test]
    fn manually_set_address_is_kept_and_a_new_address_changes_no_other_line() {
        let old: IpAddr = "10.0.0.1".parse().unwrap();
        let manual: IpAddr = "fd00::2".parse().unwrap();
        let text = "# mine\naddress: fd00::2\nhung_after: 5m\n".to_owned();
        let config = InstalledAgentConfig { text, owner: owner(1) };
        let recorded = PeerAddress::Selected(old);
        assert_eq!(merge_peer_address(None, Some(&config), recorded), PeerAddress::Configured(manual));
        assert_eq!(merge_peer_address(None, None, recorded), recorded);
        assert_eq!(merge_peer_address(Some(old), Some(&config), recorded), PeerAddress::Configured(old));
        assert_eq!(with_address(&config, Some(manual)), config.text);
        assert_eq!(with_address(&config, Some(old)), "# mine\nhung_after: 5m\naddress: \"10.0.0.1\"\n");
    }

    #[test]
    fn machine_is_identified_by_its_node_id_before_a_machine_id_that_clones_may_share() {
        let machine = |destination: &str, machine_id: &str| SshMachine {
            destination: destination.to_owned(),
            machine_id: machine_id.to_owned(),
            ..SshMachine::default()
        };
        let machines =
            [(node(1), machine("a", "x")), (node(2), machine("b", "y")), (node(3), machine("c", "y"))];
        let machines = BTreeMap::from(machines);
        let forest = "grove".parse().unwrap();
        let members = [node(1), node(2), node(3)];
        let identify = |spec: &str, machine_id, owner: Option<OwningNode>| {
            identify_node(&spec.parse().unwrap(), machine_id, owner.as_ref(), (&forest, &members), &machines)
                .map_err(|error| error.reason)
        };
        assert_eq!(identify("a", "y", Some(owner(3))), Ok(node(3)));
        assert_eq!(identify("new", "x", None), Ok(node(1)));
        assert_eq!(identify("b", "reinstalled", None), Ok(node(2)));
        assert_eq!(identify("new", "y", None), Err(Reason::Usage));
        assert_eq!(identify("new,node=grove-node-2", "z", None), Ok(node(2)));
        assert_eq!(identify("new,node=b", "z", None), Ok(node(2)));
        assert_eq!(identify("new,node=grove-node-4", "z", None), Err(Reason::NodeUnknown));
    }
}
