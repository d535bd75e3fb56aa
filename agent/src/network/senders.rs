//! Lists the source addresses that this node's packets may have, because the peers' firewalls admit no others. The list
//! includes temporary and floating addresses because the kernel chooses the source address.

use std::cmp::Reverse;

use forest_core::address::{Address, Class};

use super::nature::place;
use super::{Assigned, Network};

/// Returns every source address that a node with address `own_address` may use, most important first. The result may include
/// `own_address`.
pub fn senders(network: &Network, own: Address) -> Vec<Address> {
    if own.class() >= Class::LinkLocal {
        // The peers are on this host or on the same link.
        return Vec::new();
    }
    let may_send = |assigned: &&Assigned| {
        let link = network.link(assigned.link);
        let goes_out = link.is_some_and(|link| link.up && place(network, assigned, link).is_ok());
        goes_out && !assigned.duplicate && assigned.address.class() < Class::LinkLocal
    };
    let mut others: Vec<_> = network.addresses.iter().filter(may_send).collect();
    // Deprecated addresses sort last but stay, because established connections keep using them.
    others.sort_by_key(|assigned| (assigned.deprecated, Reverse(assigned.since)));
    let others = others.into_iter().map(|assigned| assigned.address);
    network.towards_peers.iter().copied().chain(others).collect()
}
