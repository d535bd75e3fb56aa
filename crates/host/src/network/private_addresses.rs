//! Lists the addresses at which only private networks reach this host.

use std::net::IpAddr;

use forest_basics::address::{IpAddressScope, NodeAddress};

use super::HostNetwork;
use super::interface_kind::{NetworkInterfaceKind, interface_kind};

/// An address of this host that the internet does not route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrivateAddress {
    /// The address.
    pub address: NodeAddress,
    /// Whether only this host and its containers reach it.
    pub is_host_internal: bool,
}

/// Returns the private addresses of a node with `own_address`. Nodes with loopback addresses share a host, so each has
/// only its own.
pub fn private_addresses(network: &HostNetwork, own_address: NodeAddress) -> Vec<PrivateAddress> {
    if own_address.class() == IpAddressScope::Loopback {
        return vec![PrivateAddress { address: own_address, is_host_internal: false }];
    }

    let mut found = Vec::new();
    for assigned in &network.addresses {
        let Some(link) = network.find_link(assigned.link).filter(|link| link.up) else { continue };
        let kind = interface_kind(network, link);
        let is_private = match assigned.address.ip() {
            IpAddr::V6(ip) => ip.is_unique_local(),
            // Outside a VPN, a provider may share the other private ranges among its customers.
            IpAddr::V4(ip) => {
                ip.is_private()
                    || assigned.address.class() == IpAddressScope::PrivateV4
                        && matches!(kind, NetworkInterfaceKind::Tunnel)
            }
        };
        if is_private && !assigned.temporary && !assigned.tentative && !assigned.duplicate {
            let is_host_internal = matches!(kind, NetworkInterfaceKind::HostInternal(_));
            found.push(PrivateAddress { address: assigned.address, is_host_internal });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::{InterfaceAddress, NetworkInterface};

    #[test]
    fn shared_range_is_private_only_in_a_vpn_and_a_bridge_is_internal() {
        let mut network = HostNetwork::default();
        let assigned = [
            (None, "2001:db8::1"),
            (None, "100.65.0.1"),
            (None, "10.0.0.2"),
            (Some("tun"), "100.101.102.103"),
            (Some("bridge"), "172.17.0.1"),
        ];
        for ((kind, address), index) in assigned.into_iter().zip(1..) {
            let kind = kind.map(str::to_owned);
            network.links.push(NetworkInterface { index, kind, up: true, ..NetworkInterface::default() });
            network.addresses.push(InterfaceAddress {
                address: address.parse().unwrap(),
                link: index,
                created_at: 0,
                temporary: false,
                deprecated: false,
                tentative: false,
                duplicate: false,
            });
        }

        let found = private_addresses(&network, network.addresses[0].address);

        let found: Vec<_> =
            found.iter().map(|it| format!("{} {}", it.address, it.is_host_internal)).collect();
        assert_eq!(found, ["10.0.0.2 false", "100.101.102.103 false", "172.17.0.1 true"]);
    }
}
