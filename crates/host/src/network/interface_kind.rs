//! Classifies interfaces by the attributes that the kernel reports. Interface names are ignored because they are
//! arbitrary.

use super::{HostNetwork, InterfaceAddress, NetworkInterface};

/// Class of the interface that an address is on, ordered best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, displaydoc::Display)]
pub(super) enum NetworkInterfaceRank {
    /// The interface of the default route for the address's family.
    #[displaydoc("the default route's interface")]
    Uplink,
    /// An interface that is attached to a network but does not carry the default route.
    #[displaydoc("a network interface without the default route")]
    Attached,
    /// One end of a virtual pair whose other end is in another namespace. In a container it leads out, and on a host it
    /// leads into a container.
    #[displaydoc("one end of a veth pair")]
    VethPair,
    /// A tunnel that carries the default route.
    #[displaydoc("a tunnel that carries the default route")]
    Tunnel,
}

/// Type of a network interface, regardless of routing.
pub(super) enum NetworkInterfaceKind {
    /// Hardware, or a virtual interface on top of hardware.
    Physical,
    VethPair,
    Tunnel,
    /// The network interface is internal to this host. Holds a description for messages.
    HostInternal(&'static str),
}

/// Classifies the interface of an address. An error gives the reason why peers cannot reach the address there.
pub(super) fn classify_interface(
    network: &HostNetwork,
    assigned: &InterfaceAddress,
    link: &NetworkInterface,
) -> Result<NetworkInterfaceRank, AddressRejectionReason> {
    let default_routes: Vec<_> = network.uplinks.iter().filter(|route| route.link == link.index).collect();
    let is_default_for_any_family = !default_routes.is_empty();
    let is_default_for_this_family =
        default_routes.iter().any(|route| route.source.ip().is_ipv6() == assigned.address.ip().is_ipv6());

    // A tunnel ranks last even as the uplink. A default route of either family only shows that it leads out of the host.
    let kind = interface_kind(network, link);
    if is_default_for_this_family && !matches!(kind, NetworkInterfaceKind::Tunnel) {
        return Ok(NetworkInterfaceRank::Uplink);
    }

    match kind {
        NetworkInterfaceKind::Physical => Ok(NetworkInterfaceRank::Attached),
        NetworkInterfaceKind::VethPair => Ok(NetworkInterfaceRank::VethPair),
        NetworkInterfaceKind::Tunnel if is_default_for_any_family => Ok(NetworkInterfaceRank::Tunnel),
        NetworkInterfaceKind::Tunnel => Err(AddressRejectionReason::TunnelOnly("tunnel or overlay")),
        NetworkInterfaceKind::HostInternal(description) => {
            // The interface appears to be internal (an unusual bridge, or one without ports), but it carries the other
            // family's default route.
            if is_default_for_any_family {
                return Ok(NetworkInterfaceRank::Attached);
            }
            // An address on `lo` can be the source address for unnumbered interfaces.
            if network.uplinks.iter().any(|route| route.source == assigned.address) {
                return Ok(NetworkInterfaceRank::Uplink);
            }
            Err(AddressRejectionReason::Permanent(description))
        }
    }
}

pub(super) fn interface_kind(network: &HostNetwork, link: &NetworkInterface) -> NetworkInterfaceKind {
    if link.loopback {
        return NetworkInterfaceKind::HostInternal("loopback");
    }
    if is_physical(link) {
        return NetworkInterfaceKind::Physical;
    }

    match link.kind.as_deref() {
        Some("veth" | "netkit") if link.peer.is_some_and(|peer| network.find_link(peer).is_some()) => {
            NetworkInterfaceKind::HostInternal("host-internal veth pair")
        }
        Some("veth" | "netkit") => NetworkInterfaceKind::VethPair,
        Some("bridge" | "openvswitch") => {
            let mut ports = network.links.iter().filter(|port| port.master == Some(link.index));
            if ports.any(is_physical) {
                NetworkInterfaceKind::Physical
            } else {
                NetworkInterfaceKind::HostInternal("host-internal bridge")
            }
        }
        Some("dummy" | "ifb" | "nlmon" | "vrf") => {
            NetworkInterfaceKind::HostInternal("host-internal virtual interface")
        }
        _ => NetworkInterfaceKind::Tunnel,
    }
}

/// Returns whether the interface is hardware or a virtual interface on top of hardware.
fn is_physical(link: &NetworkInterface) -> bool {
    const PHYSICAL_KINDS: [&str; 10] =
        ["vlan", "bond", "team", "macvlan", "macvtap", "ipvlan", "ipvtap", "ipoib", "ppp", "wwan"];
    !link.loopback && link.kind.as_deref().is_none_or(|kind| PHYSICAL_KINDS.contains(&kind))
}

/// Reason why an address is not selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressRejectionReason {
    /// Duplicate address detection is still running.
    Tentative,
    /// The address is unusable because of a transient condition that may clear soon.
    Transient(&'static str),
    /// Only hosts on the same tunnel can reach the address. It is never selected automatically, but a node that already
    /// uses it keeps it.
    TunnelOnly(&'static str),
    /// The address is permanently unsuitable for advertising to peers.
    Permanent(&'static str),
}

impl AddressRejectionReason {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Tentative => "tentative",
            Self::Transient(description) | Self::TunnelOnly(description) | Self::Permanent(description) => {
                description
            }
        }
    }
}
