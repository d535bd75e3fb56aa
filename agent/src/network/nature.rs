//! Classifies interfaces by the attributes that the kernel reports. Interface names are ignored because they are
//! arbitrary.

use super::choice::Flaw;
use super::{Assigned, Link, Network};

/// Class of the interface that an address is on, ordered best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// The interface of the default route for the address's family.
    Uplink,
    /// Another interface that is attached to a network.
    Network,
    /// One end of a virtual pair whose other end is in another namespace. In a container it leads out, and on a host it
    /// leads into a container.
    Pair,
    /// A tunnel that carries the default route.
    Tunnel,
}

impl Place {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Uplink => "the default route's interface",
            Self::Network => "a network interface without the default route",
            Self::Pair => "one end of a veth pair",
            Self::Tunnel => "a tunnel that carries the default route",
        }
    }
}

/// Type of an interface, regardless of routing.
enum Nature {
    /// Hardware, or a virtual interface on top of hardware.
    Real,
    Pair,
    Tunnel,
    /// Internal to this host. Holds a description for messages.
    Inner(&'static str),
}

/// Classifies the interface of an address. An error gives the reason why peers cannot reach the address there.
pub(super) fn place(network: &Network, assigned: &Assigned, link: &Link) -> Result<Place, Flaw> {
    let own_family = |way: &&super::Way| way.source.ip().is_ipv6() == assigned.address.ip().is_ipv6();
    let mut ways = network.uplinks.iter().filter(|way| way.link == link.index);
    let is_way_out = ways.clone().next().is_some();
    let is_uplink = ways.any(|way| own_family(&way));
    match nature(network, link) {
        Nature::Tunnel if is_way_out => Ok(Place::Tunnel),
        Nature::Tunnel => Err(Flaw::Narrow("tunnel or overlay")),
        _ if is_uplink => Ok(Place::Uplink),
        Nature::Real => Ok(Place::Network),
        // The interface appears to be internal (an unusual bridge, or one without ports), but it carries the default
        // route.
        Nature::Inner(_) if is_way_out => Ok(Place::Network),
        Nature::Pair => Ok(Place::Pair),
        // An address on `lo` can be the source address for unnumbered interfaces.
        Nature::Inner(_) if network.uplinks.iter().any(|way| way.source == assigned.address) => {
            Ok(Place::Uplink)
        }
        Nature::Inner(what) => Err(Flaw::Lasting(what)),
    }
}

fn nature(network: &Network, link: &Link) -> Nature {
    match link.kind.as_deref() {
        _ if link.loopback => Nature::Inner("loopback"),
        _ if is_real(link) => Nature::Real,
        Some("veth" | "netkit") if link.peer.is_some_and(|peer| network.link(peer).is_some()) => {
            Nature::Inner("host-internal veth pair")
        }
        Some("veth" | "netkit") => Nature::Pair,
        Some("bridge" | "openvswitch") => {
            let mut ports = network.links.iter().filter(|port| port.master == Some(link.index));
            if ports.any(is_real) { Nature::Real } else { Nature::Inner("host-internal bridge") }
        }
        Some("dummy" | "ifb" | "nlmon" | "vrf") => Nature::Inner("host-internal virtual interface"),
        _ => Nature::Tunnel,
    }
}

/// Returns whether the interface is hardware or a virtual interface on top of hardware.
fn is_real(link: &Link) -> bool {
    const KINDS: [&str; 10] =
        ["vlan", "bond", "team", "macvlan", "macvtap", "ipvlan", "ipvtap", "ipoib", "ppp", "wwan"];
    !link.loopback && link.kind.as_deref().is_none_or(|kind| KINDS.contains(&kind))
}
