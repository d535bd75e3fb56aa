//! Discovers the host's interfaces and addresses, and selects the address that the node advertises to its peers.
//!
//! ```text
//! netlink ──► HostNetwork ───────► interface_kind: classifies each interface
//!                                    └──► select: selects the best address ──► sticky: keeps it while it exists
//!                                    └──► source_addresses: lists the possible source addresses of packets to peers
//!                                    └──► private_addresses: lists the addresses for clients in private networks
//! ```
//!
//! Only [`netlink`] queries the system. The other modules are pure.

mod interface_kind;
pub mod netlink;
pub mod private_addresses;
pub mod select;
pub mod source_addresses;
pub mod sticky;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use forest_basics::address::NodeAddress;

use self::interface_kind::NetworkInterfaceKind;

/// Snapshot of the host's network configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetwork {
    pub(crate) links: Vec<NetworkInterface>,
    /// Addresses of all interfaces, in the kernel's order.
    pub(crate) addresses: Vec<InterfaceAddress>,
    /// Routes to the internet: at most one for IPv6 and one for IPv4.
    pub(crate) uplinks: Vec<KernelRouteLookupResult>,
    /// Source addresses that the kernel would currently use to reach the peers.
    pub(crate) peer_sources: BTreeSet<NodeAddress>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetworkInterface {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// Interface kind, such as `bridge`, `veth` or `wireguard`. `None` means physical or emulated hardware.
    pub(crate) kind: Option<String>,
    /// Whether this is a loopback interface such as `lo`.
    pub(crate) loopback: bool,
    /// Whether the interface is administratively up.
    pub(crate) up: bool,
    /// Whether the interface has carrier.
    pub(crate) carrier: bool,
    /// Index of the bridge or bond that this interface is a port of.
    pub(crate) master: Option<u32>,
    /// Index of the peer or parent interface, if that is in the same network namespace.
    pub(crate) peer: Option<u32>,
}

/// An address assigned to an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InterfaceAddress {
    pub(crate) address: NodeAddress,
    pub(crate) link: u32,
    /// Creation time of the IP address, on a kernel clock.
    pub(crate) created_at: u32,
    /// Whether this is a short-lived IPv6 privacy address (RFC 8981).
    pub(crate) temporary: bool,
    /// Whether the address is deprecated, so that new connections should not use it.
    pub(crate) deprecated: bool,
    /// Whether duplicate address detection is still running.
    pub(crate) tentative: bool,
    /// Whether duplicate address detection found another host with this address.
    pub(crate) duplicate: bool,
}

/// The result of a route lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KernelRouteLookupResult {
    /// Index of the outgoing interface.
    pub(crate) link: u32,
    /// Source address of outgoing packets.
    pub(crate) source: NodeAddress,
}

impl HostNetwork {
    /// Returns whether the address is assigned to one of the host's interfaces.
    pub fn has_address(&self, address: NodeAddress) -> bool {
        self.find_address(address).is_some()
    }

    /// Returns the name of the interface that has `address`, unless packets cannot arrive on it.
    pub fn interface_of(&self, address: NodeAddress) -> Option<String> {
        let link = self.find_link(self.find_address(address)?.link)?;
        let is_internal =
            matches!(interface_kind::interface_kind(self, link), NetworkInterfaceKind::HostInternal(_));
        (!is_internal).then(|| link.name.clone())
    }

    fn find_link(&self, index: u32) -> Option<&NetworkInterface> {
        self.links.iter().find(|link| link.index == index)
    }

    fn find_address(&self, address: NodeAddress) -> Option<&InterfaceAddress> {
        self.addresses.iter().find(|assigned| assigned.address == address)
    }
}
