//! Decides at which address the other nodes reach each machine. This module does no I/O.
//!
//! An agent normally selects an address of its default route's interface, and follows changes to it. That fails for
//! virtual machines that each have their own NAT network there, with the same address. Only morpheus sees all machines,
//! so it selects their addresses on a network that they share.

use std::net::{IpAddr, Ipv4Addr};

use forest_basics::address::NodeAddress;
use forest_basics::reason::Reason;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::error::CliError;

/// The address that QEMU's and VirtualBox's NAT networks give to every guest.
const HYPERVISOR_NAT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 2, 15));
/// Name prefixes of the bridges that container engines and hypervisors create for their own guests.
const HOST_INTERNAL_INTERFACES: [&str; 6] = ["docker", "br-", "virbr", "cni", "podman", "lx"];

/// The address at which the other nodes reach a machine, and who chose it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum PeerAddress {
    /// The agent selects the address.
    #[default]
    Auto,
    /// morpheus selected the address, and `node repair` selects another if the machine loses it.
    Selected(IpAddr),
    /// The operator set the address.
    Configured(IpAddr),
}

impl PeerAddress {
    /// Returns the value of `address` in agent.yaml, where `None` means `auto`.
    pub(super) fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Auto => None,
            Self::Selected(ip) | Self::Configured(ip) => Some(ip),
        }
    }
}

/// An address that is assigned to an interface of a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AssignedAddress {
    pub(super) interface: String,
    /// The address with the prefix length of its network.
    pub(super) address: IpNet,
    pub(super) has_default_route: bool,
}

/// A machine whose peer address is to be decided.
#[derive(Debug, Clone, Copy)]
pub(super) struct MachineAddresses<'a> {
    pub(super) destination: &'a str,
    pub(super) assigned: &'a [AssignedAddress],
    pub(super) current: PeerAddress,
}

impl MachineAddresses<'_> {
    fn has(&self, ip: IpAddr) -> bool {
        self.assigned.iter().any(|assigned| assigned.address.addr() == ip)
    }

    /// Returns the address that the machine keeps, if any.
    fn fixed(&self) -> Option<IpAddr> {
        self.current.ip().filter(|ip| matches!(self.current, PeerAddress::Configured(_)) || self.has(*ip))
    }
}

/// Returns the peer address of each of `machines`. `running` has the addresses of the forest's other nodes, and
/// `is_any_pinned` says whether one of those is set in agent.yaml.
///
/// # Errors
/// Fails with `address_conflict` if two nodes would have the same address.
pub(super) fn select_peer_addresses(
    machines: &[MachineAddresses<'_>],
    running: &[IpAddr],
    is_any_pinned: bool,
) -> Result<Vec<PeerAddress>, CliError> {
    let others = |index: usize| {
        machines.iter().enumerate().filter(move |(other, _)| *other != index).map(|(_, machine)| machine)
    };
    let is_shared = |index, ip: IpAddr| running.contains(&ip) || others(index).any(|other| other.has(ip));
    let shared_uplink_address = |index: usize| {
        let uplinks = machines[index].assigned.iter().filter(|assigned| assigned.has_default_route);
        uplinks.map(|assigned| assigned.address.addr()).find(|ip| is_shared(index, *ip))
    };

    // A forest's first machine cannot be compared with another, but must stay reachable when the forest grows.
    let is_alone = machines.len() == 1 && running.is_empty();
    let needs_common_network = is_any_pinned
        || is_alone && machines[0].has(HYPERVISOR_NAT_ADDRESS)
        || machines.iter().any(|machine| machine.current != PeerAddress::Auto)
        || (0..machines.len()).any(|index| shared_uplink_address(index).is_some());

    let select = |(index, machine): (usize, &MachineAddresses<'_>)| {
        if let Some(ip) = machine.fixed() {
            let is_taken = running.contains(&ip) || others(index).any(|other| other.fixed() == Some(ip));
            return if is_taken { Err(conflict_error(machine.destination, ip)) } else { Ok(machine.current) };
        }

        let is_isolated = |interface: &str| {
            let mut addresses = machine.assigned.iter().filter(|assigned| assigned.interface == interface);
            HOST_INTERNAL_INTERFACES.iter().any(|prefix| interface.starts_with(prefix))
                || addresses.any(|assigned| {
                    let ip = assigned.address.addr();
                    is_shared(index, ip) || is_alone && ip == HYPERVISOR_NAT_ADDRESS
                })
        };
        let is_common = |network: IpNet| {
            running.iter().all(|ip| network.contains(ip))
                && others(index).all(|other| match other.fixed() {
                    Some(ip) => network.contains(&ip),
                    None => other.assigned.iter().any(|assigned| network.contains(&assigned.address.addr())),
                })
        };
        let usable = machine.assigned.iter().filter(|assigned| {
            needs_common_network && !is_isolated(&assigned.interface) && is_common(assigned.address)
        });

        // Every machine orders the networks in the same way, so all select the same one.
        let best = usable.min_by_key(|assigned| (!assigned.has_default_route, assigned.address.trunc()));
        match (best, shared_uplink_address(index)) {
            (Some(best), None) if best.has_default_route => Ok(PeerAddress::Auto),
            (Some(best), _) => Ok(PeerAddress::Selected(best.address.addr())),
            (None, Some(ip)) => Err(conflict_error(machine.destination, ip)),
            (None, None) => Ok(PeerAddress::Auto),
        }
    };
    machines.iter().enumerate().map(select).collect()
}

/// Returns the address that an agent normally selects from those that are `assigned` to its machine.
pub(super) fn predict_auto_address(assigned: &[AssignedAddress]) -> Option<IpAddr> {
    let ranked = assigned.iter().filter_map(|assigned| {
        let address = NodeAddress::try_from(assigned.address.addr()).ok()?;
        Some((!assigned.has_default_route, address.class(), address.ip()))
    });
    ranked.min().map(|(_, _, ip)| ip)
}

/// A machine of the forest once its peer address is decided.
#[derive(Debug, Clone)]
pub(super) struct DecidedMachine<'a> {
    pub(super) destination: &'a str,
    pub(super) peer_address: IpAddr,
    /// All of its global addresses.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) is_new: bool,
}

impl DecidedMachine<'_> {
    fn find_address_like(&self, other: IpAddr) -> Option<IpAddr> {
        let mut addresses = std::iter::once(&self.peer_address).chain(&self.addresses);
        addresses.find(|ip| ip.is_ipv6() == other.is_ipv6()).copied()
    }
}

/// Checks that each new one of `machines` and every other have the address family that they need to reach each other.
///
/// # Errors
/// Fails with `address_family_missing`, and names the first pair that cannot.
pub(super) fn require_common_address_family(machines: &[DecidedMachine<'_>]) -> Result<(), CliError> {
    let mut pairs = machines.iter().flat_map(|from| machines.iter().map(move |to| (from, to)));
    let is_unreachable = |(from, to): &(&DecidedMachine<'_>, &DecidedMachine<'_>)| {
        (from.is_new || to.is_new) && from.find_address_like(to.peer_address).is_none()
    };
    let Some((from, to)) = pairs.find(is_unreachable) else { return Ok(()) };

    let family = if to.peer_address.is_ipv6() { "IPv6" } else { "IPv4" };
    let message = format!(
        "{} has no {family} address, so it cannot reach {} at {}; nothing was changed",
        from.destination, to.destination, to.peer_address
    );
    let mut next = format!("give {} an {family} address", from.destination);
    if !from.is_new {
        next.push_str(" and run `morpheus node repair FOREST`");
    }
    if let Some(address) = to.find_address_like(from.peer_address) {
        let machine = format!("{},address={address}", to.destination);
        next = match to.is_new {
            true => format!("{next}, or name the other machine as {machine}"),
            false => format!("{next}, or first run `morpheus node repair FOREST --machine {machine}`"),
        };
    }
    Err(CliError::new(Reason::AddressFamilyMissing, message).with_next(next))
}

fn conflict_error(destination: &str, ip: IpAddr) -> CliError {
    let message = format!(
        "{destination} and another machine of the forest both have the address {ip}, and morpheus found no \
         other network that all nodes use"
    );
    let next = format!(
        "name the address at which the other nodes reach each machine, as in {destination},address=IP (for \
         an existing node, with `morpheus node repair FOREST --machine {destination},address=IP`)"
    );
    CliError::new(Reason::AddressConflict, message).with_next(next)
}

#[cfg(test)]
mod tests {
    use super::PeerAddress::{Auto, Configured, Selected};
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Selects addresses for machines that are written as `interface=address` words. `eth0` has the default route.
    fn select(machines: &[(&str, PeerAddress)], running: &[IpAddr]) -> Result<Vec<PeerAddress>, CliError> {
        let parse = |word: &str| {
            let (interface, address) = word.split_once('=').unwrap();
            let has_default_route = interface == "eth0";
            AssignedAddress {
                interface: interface.to_owned(),
                address: address.parse().unwrap(),
                has_default_route,
            }
        };
        let assigned: Vec<Vec<_>> =
            machines.iter().map(|(text, _)| text.split(' ').map(parse).collect()).collect();
        let machines = machines.iter().zip(&assigned);
        let machines: Vec<_> = machines
            .map(|((_, current), assigned)| MachineAddresses {
                destination: "m",
                assigned,
                current: *current,
            })
            .collect();
        select_peer_addresses(&machines, running, !running.is_empty())
    }

    const FIRST_VM: &str = "eth0=10.0.2.15/24 eth0=fd17::1/64 docker0=172.17.0.1/16 eth1=192.168.56.1/24";
    const SECOND_VM: &str = "eth0=10.0.2.15/24 eth0=fd17::2/64 docker0=172.17.0.1/16 eth1=192.168.56.2/24";

    #[test]
    fn agents_select_their_own_address_on_ordinary_machines() {
        let machines = [
            ("eth0=10.0.2.15/24 docker0=172.17.0.1/16", Auto),
            ("eth0=10.0.2.16/24 docker0=172.17.0.1/16", Auto),
        ];
        assert_eq!(select(&machines, &[]), Ok(vec![Auto, Auto]));
        assert_eq!(select(&machines[..1], &[]), Ok(vec![Auto]));
        assert_eq!(select(&machines[..1], &[ip("10.0.2.17")]), Ok(vec![Auto]));
    }

    #[test]
    fn machines_with_the_same_nat_address_get_addresses_on_their_shared_network() {
        let first = ip("192.168.56.1");
        let second = ip("192.168.56.2");
        assert_eq!(
            select(&[(FIRST_VM, Auto), (SECOND_VM, Auto)], &[]),
            Ok(vec![Selected(first), Selected(second)])
        );
        assert_eq!(select(&[(FIRST_VM, Auto)], &[]), Ok(vec![Selected(first)]));
        assert_eq!(select(&[(SECOND_VM, Auto)], &[first]), Ok(vec![Selected(second)]));
    }

    #[test]
    fn lost_address_is_replaced_only_if_morpheus_selected_it() {
        let running = [ip("192.168.56.1")];
        let lost = ip("192.168.56.9");
        assert_eq!(select(&[(SECOND_VM, Selected(lost))], &running), Ok(vec![Selected(ip("192.168.56.2"))]));
        assert_eq!(select(&[(SECOND_VM, Configured(lost))], &running), Ok(vec![Configured(lost)]));
    }

    #[test]
    fn new_machine_and_the_others_need_the_address_families_of_each_other() {
        // The first address of a machine is its peer address.
        let check = |existing: &str, new: &str| {
            let machines =
                [("old", existing, false), ("new", new, true)].map(|(destination, text, is_new)| {
                    let addresses: Vec<_> = text.split(' ').map(ip).collect();
                    DecidedMachine { destination, peer_address: addresses[0], addresses, is_new }
                });
            require_common_address_family(&machines).err().map(|error| format!("{error:?}"))
        };

        assert_eq!(check("2001:db8::1 192.0.2.1", "192.0.2.2 2001:db8::2"), None);
        assert_eq!(check("192.0.2.1 2001:db8::1", "192.0.2.2"), None);

        let error = check("2001:db8::1 192.0.2.1", "192.0.2.2").unwrap();
        assert!(
            error.contains("new has no IPv6") && error.contains("--machine old,address=192.0.2.1"),
            "{error}"
        );
        let error = check("192.0.2.1", "2001:db8::2 192.0.2.2").unwrap();
        assert!(error.contains("old has no IPv6") && error.contains("as new,address=192.0.2.2"), "{error}");
    }

    #[test]
    fn two_nodes_with_the_same_address_are_refused() {
        let same = Configured(ip("192.168.56.1"));
        for result in [
            select(&[("eth0=10.0.2.15/24", Auto), ("eth0=10.0.2.15/24", Auto)], &[]),
            select(&[(SECOND_VM, Auto)], &[ip("10.0.2.15")]),
            select(&[(FIRST_VM, same), (SECOND_VM, same)], &[]),
        ] {
            assert_eq!(result.unwrap_err().reason, Reason::AddressConflict);
        }
    }
}
