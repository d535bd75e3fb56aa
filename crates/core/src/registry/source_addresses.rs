//! The source addresses of a node: its own address, plus the comma-separated list in its entry's `metadata.addresses`.
//!
//! The firewalls of the other nodes allow these addresses, and any client of the share can write the list. It is
//! therefore restricted to a few single, routable host addresses. The module is pure.

use std::collections::BTreeSet;

use forest_basics::address::{IpAddressScope, NodeAddress};

use super::model::RegistryNodeEntry;

/// The key for a node's source IP addresses in its registry entry's metadata. Without it, `ip` is the only source
/// address.
pub(super) const ADDRESSES_KEY: &str = "addresses";
/// Maximum number of source addresses per node, including its own. This covers both address families and a week of
/// temporary addresses.
pub const MAX_SOURCE_ADDRESSES: usize = 16;

impl RegistryNodeEntry {
    /// Returns the node's source addresses, `ip` first. Empty if `ip` is invalid.
    #[must_use]
    pub fn addresses(&self) -> Vec<NodeAddress> {
        let Some(own) = self.address() else { return Vec::new() };
        let listed = self.metadata.get(ADDRESSES_KEY).map(String::as_str).unwrap_or_default();
        let listed = listed.split(',').take(MAX_SOURCE_ADDRESSES).filter_map(|text| text.trim().parse().ok());
        limit_addresses(own, listed)
    }
}

/// Returns the registry metadata value `addresses` for a node at `own`, or `None` if it has no other usable address.
/// `others` is ordered by importance.
pub(super) fn format_addresses(own: NodeAddress, others: &[NodeAddress]) -> Option<String> {
    let addresses = limit_addresses(own, others.iter().copied());
    // Sort the addresses, so that the entry changes only when the set changes.
    let others: BTreeSet<_> = addresses[1..].iter().copied().collect();
    let texts: Vec<_> = [own].into_iter().chain(others).map(|address| address.to_string()).collect();
    if texts.len() > 1 { Some(texts.join(",")) } else { None }
}

fn limit_addresses(own: NodeAddress, others: impl IntoIterator<Item = NodeAddress>) -> Vec<NodeAddress> {
    let mut addresses = vec![own];
    for address in others {
        if addresses.len() < MAX_SOURCE_ADDRESSES
            && address.class() < IpAddressScope::LinkLocal
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(ip: &str, listed: &str) -> RegistryNodeEntry {
        let metadata = [(ADDRESSES_KEY.to_owned(), listed.to_owned())].into();
        RegistryNodeEntry { ip: ip.to_owned(), metadata, ..RegistryNodeEntry::default() }
    }

    fn address_strings(entry: &RegistryNodeEntry) -> Vec<String> {
        entry.addresses().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn source_ips_of_a_registry_node_are_capped_and_exclude_ranges_and_unroutable_ips() {
        let hostile = "0.0.0.0, ::,0.0.0.0/0,::/0,10.0.0.0/8,127.0.0.1,::1,fe80::1,ff02::1,255.255.255.255,any,,\
                       203.0.113.9";
        assert_eq!(address_strings(&entry("fd00::1", hostile)), ["fd00::1", "203.0.113.9"]);
        assert_eq!(address_strings(&entry("FD00::1", " 2001:DB8::1 ,fd00::1")), ["fd00::1", "2001:db8::1"]);
        assert_eq!(
            address_strings(&entry("garbage", "203.0.113.9")),
            [""; 0],
            "an entry with an invalid ip has no source addresses"
        );
        let many: Vec<_> = (0..5000).map(|n| format!("fd00::{n:x}")).collect();
        assert_eq!(address_strings(&entry("fd00::1", &many.join(","))).len(), MAX_SOURCE_ADDRESSES);
    }

    #[test]
    fn registry_node_metadata_omits_the_addresses_key_if_the_node_has_no_extra_ips() {
        let own = "fd00::1".parse().unwrap();
        assert_eq!(format_addresses(own, &[]), None);
        assert_eq!(format_addresses(own, &[own, "fe80::1".parse().unwrap()]), None);
    }

    proptest! {
        #[test]
        fn source_ips_of_a_node_round_trip_through_its_registry_entry(own: u128, others in prop::collection::vec(any::<u32>(), 0..40)) {
            let Ok(own) = NodeAddress::try_from(std::net::IpAddr::from(own.to_be_bytes())) else { return Ok(()) };
            let others: Vec<_> = others
                .into_iter()
                .filter_map(|bits| NodeAddress::try_from(std::net::IpAddr::from(bits.to_be_bytes())).ok())
                .collect();
            let formatted = format_addresses(own, &others);
            let parsed = entry(&own.to_string(), formatted.as_deref().unwrap_or_default()).addresses();
            prop_assert_eq!(parsed[0], own);
            let expected: BTreeSet<_> = limit_addresses(own, others).into_iter().collect();
            prop_assert_eq!(parsed.into_iter().collect::<BTreeSet<_>>(), expected);
        }
    }
}
