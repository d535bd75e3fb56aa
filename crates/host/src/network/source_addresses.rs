//! Lists the source addresses that this node's packets may have, because the peers' firewalls admit no others. The list
//! includes temporary and floating addresses because the kernel chooses the source address.

use std::cmp::Reverse;

use forest_basics::address::{IpAddressScope, NodeAddress};

use super::interface_kind::classify_interface;
use super::{HostNetwork, InterfaceAddress};

/// Returns every source address that a node with `own_address` may use, most important first. The result may include
/// `own_address`.
pub fn source_addresses(network: &HostNetwork, own_address: NodeAddress) -> Vec<NodeAddress> {
    if own_address.class() >= IpAddressScope::LinkLocal {
        // The peers are on this host or on the same link.
        return Vec::new();
    }
    let is_possible_source = |assigned: &&InterfaceAddress| {
        let link = network.find_link(assigned.link);
        let is_outward =
            link.is_some_and(|link| link.up && classify_interface(network, assigned, link).is_ok());
        is_outward && !assigned.duplicate && assigned.address.class() < IpAddressScope::LinkLocal
    };
    let mut others: Vec<_> = network.addresses.iter().filter(is_possible_source).collect();
    // Deprecated addresses sort last but stay, because established connections keep using them.
    others.sort_by_key(|assigned| (assigned.deprecated, Reverse(assigned.created_at)));
    let others = others.into_iter().map(|assigned| assigned.address);
    network.peer_sources.iter().copied().chain(others).collect()
}
