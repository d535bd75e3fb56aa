//! Selects the address for `address: auto` and explains the choice. This is a pure function of the host's interfaces
//! and addresses.

use std::fmt;

use forest_basics::address::{IpAddressScope, NodeAddress};

use super::interface_kind::{AddressRejectionReason, NetworkInterfaceRank, classify_interface};
use super::{HostNetwork, InterfaceAddress};

/// Maximum number of rejected addresses that the explanation of the node's address selection lists.
const MAX_LISTED_ADDRESSES: usize = 8;

/// The address selected for the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectedNodeAddress {
    /// The address that the node advertises.
    pub address: NodeAddress,
    /// Human-readable reason why this address was selected and the others were not.
    pub explanation: String,
}

/// Sort key of a usable address. The smallest key is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AddressSelectionRank {
    /// Whether the address is a last resort, because it is deprecated or its interface has no carrier.
    pub(super) is_last_resort: bool,
    interface_class: NetworkInterfaceRank,
    class: IpAddressScope,
    /// Creation time of the IP address. Older addresses win because later ones, such as floating IPs, may disappear
    /// again.
    created_at: u32,
    address: NodeAddress,
}

/// Returns the host's best address.
///
/// # Errors
/// Fails if no address is usable. The error lists the rejected addresses.
pub(super) fn select_best(network: &HostNetwork) -> Result<SelectedNodeAddress, NoUsableAddress> {
    let ranks = network.addresses.iter().filter_map(|assigned| rank_address(network, assigned).ok());
    let rank = ranks.min().ok_or_else(|| NoUsableAddress(describe_others(network, None)))?;
    let last_resort_note = if rank.is_last_resort { ", as a last resort" } else { "" };
    let rationale = format!("{} on {}{last_resort_note}", rank.class.as_str(), rank.interface_class);
    Ok(SelectedNodeAddress {
        address: rank.address,
        explanation: explain_selection(network, rank.address, &rationale),
    })
}

/// Error for a host without a usable address. Lists the rejected addresses, each with its interface and the reason. The
/// list is empty if the host has no addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoUsableAddress(String);

impl fmt::Display for NoUsableAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none (the host has no addresses)" } else { &self.0 })
    }
}

/// Returns the rank of a candidate for the node's address, or the reason why it is unusable.
pub(super) fn rank_address(
    network: &HostNetwork,
    assigned: &InterfaceAddress,
) -> Result<AddressSelectionRank, AddressRejectionReason> {
    let InterfaceAddress { address, created_at, .. } = *assigned;
    let class = address.class();
    if class >= IpAddressScope::LinkLocal {
        return Err(AddressRejectionReason::Permanent(class.as_str()));
    }

    let link = network
        .find_link(assigned.link)
        .ok_or(AddressRejectionReason::Transient("interface no longer exists"))?;
    if !link.up {
        return Err(AddressRejectionReason::Transient("interface is down"));
    }
    let interface_class = classify_interface(network, assigned, link)?;

    match assigned {
        InterfaceAddress { duplicate: true, .. } => {
            Err(AddressRejectionReason::Permanent("duplicate address"))
        }
        InterfaceAddress { temporary: true, .. } => Err(AddressRejectionReason::Permanent("temporary")),
        InterfaceAddress { tentative: true, .. } if !link.carrier => {
            Err(AddressRejectionReason::Transient("no carrier"))
        }
        InterfaceAddress { tentative: true, .. } => Err(AddressRejectionReason::Tentative),
        _ => Ok(AddressSelectionRank {
            is_last_resort: assigned.deprecated || !link.carrier,
            interface_class,
            class,
            created_at,
            address,
        }),
    }
}

/// Formats the selected address with its interface, the `rationale`, and the addresses that were not selected.
pub(super) fn explain_selection(network: &HostNetwork, address: NodeAddress, rationale: &str) -> String {
    let interface = network.find_address(address).and_then(|assigned| network.find_link(assigned.link));
    let interface_note = interface.map(|link| format!(" on {}", link.name)).unwrap_or_default();
    let others = describe_others(network, Some(address));
    let others = if others.is_empty() { others } else { format!("; not selected: {others}") };
    format!("{address}{interface_note}: {rationale}{others}")
}

/// Lists the unselected host addresses that an operator might have expected, each with its flaw if it has one.
fn describe_others(network: &HostNetwork, selected: Option<NodeAddress>) -> String {
    let expected = |assigned: &&InterfaceAddress| {
        Some(assigned.address) != selected
            && (selected.is_none() || assigned.address.class() < IpAddressScope::LinkLocal)
    };
    let others: Vec<_> = network.addresses.iter().filter(expected).collect();
    let describe = |assigned: &&InterfaceAddress| {
        let link = network.find_link(assigned.link);
        let rejection = match rank_address(network, assigned) {
            Err(rejection) => format!(" ({})", rejection.as_str()),
            Ok(_) if assigned.deprecated => " (deprecated)".to_owned(),
            Ok(rank) if rank.is_last_resort => " (no carrier)".to_owned(),
            Ok(_) => String::new(),
        };
        format!("{} on {}{rejection}", assigned.address, link.map_or("?", |link| &link.name))
    };

    let mut descriptions: Vec<_> = others.iter().take(MAX_LISTED_ADDRESSES).map(describe).collect();
    let omitted = others.len() - descriptions.len();
    if omitted > 0 {
        descriptions.push(format!("{omitted} more"));
    }
    descriptions.join(", ")
}
