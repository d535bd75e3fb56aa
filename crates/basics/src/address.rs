//! Node addresses and their classes.
//!
//! An address has one canonical text form, so comparing strings (as NimsForest does) is the same as comparing values.
//! The class determines which address `address: auto` selects.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::serde_as_text;

/// An IP address in canonical form: RFC 5952 for IPv6, and plain IPv4 for an IPv4-mapped address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct NodeAddress(IpAddr);

/// Error returned for a string that is not a valid node address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseNodeAddressError {
    /// The string is not an IP address.
    #[error("`{text}` is not an IP address{hint}")]
    Syntax {
        /// The rejected address string.
        text: String,
        /// A suggested correction of the invalid address, or an empty string.
        hint: &'static str,
    },
    /// The address does not identify a host, because it is unspecified, multicast or broadcast.
    #[error("`{0}` is {1}, and cannot be a node's address")]
    NotUnicast(IpAddr, &'static str),
}

/// The scope from which an address is reachable. Among the addresses of one interface, `address: auto` prefers earlier
/// variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpAddressScope {
    /// Global unicast IPv6.
    GlobalV6,
    /// Unique-local IPv6, `fc00::/7`.
    UniqueLocalV6,
    /// Public IPv4.
    PublicV4,
    /// Private IPv4: RFC 1918, shared address space (`100.64.0.0/10`), and the ranges for translators and benchmarks.
    PrivateV4,
    /// A link-local or site-local (`fec0::/10`, which the user-mode networks of emulators still assign). Used only if
    /// configured explicitly.
    LinkLocal,
    /// A loopback address. Used only if configured explicitly.
    Loopback,
}

impl IpAddressScope {
    /// Returns whether the internet routes addresses of this scope.
    #[must_use]
    pub fn is_public(self) -> bool {
        matches!(self, Self::GlobalV6 | Self::PublicV4)
    }

    /// Returns the description of the address scope that `forest-agent check` prints.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::GlobalV6 => "global IPv6",
            Self::UniqueLocalV6 => "unique-local IPv6",
            Self::PublicV4 => "public IPv4",
            Self::PrivateV4 => "private IPv4",
            Self::LinkLocal => "link-local",
            Self::Loopback => "loopback",
        }
    }
}

impl NodeAddress {
    /// Returns the address as an `IpAddr`.
    #[must_use]
    pub fn ip(self) -> IpAddr {
        self.0
    }

    /// Returns the scope from which the address is reachable.
    #[must_use]
    pub fn class(self) -> IpAddressScope {
        match self.0 {
            IpAddr::V6(ip) => classify_v6(ip),
            IpAddr::V4(ip) => classify_v4(ip),
        }
    }
}

fn classify_v6(ip: Ipv6Addr) -> IpAddressScope {
    if ip.is_loopback() {
        IpAddressScope::Loopback
    } else if ip.is_unicast_link_local() || ip.segments()[0] & 0xffc0 == 0xfec0 {
        IpAddressScope::LinkLocal
    } else if ip.is_unique_local() {
        IpAddressScope::UniqueLocalV6
    } else {
        IpAddressScope::GlobalV6
    }
}

fn classify_v4(ip: Ipv4Addr) -> IpAddressScope {
    let [a, b, c, _] = ip.octets();
    let is_shared = a == 100 && (64..128).contains(&b);
    let is_special = (a, b, c) == (192, 0, 0) || (a == 198 && (b == 18 || b == 19));
    if ip.is_loopback() {
        IpAddressScope::Loopback
    } else if ip.is_link_local() {
        IpAddressScope::LinkLocal
    } else if ip.is_private() || is_shared || is_special {
        IpAddressScope::PrivateV4
    } else {
        IpAddressScope::PublicV4
    }
}

impl TryFrom<IpAddr> for NodeAddress {
    type Error = ParseNodeAddressError;
    fn try_from(ip: IpAddr) -> Result<Self, ParseNodeAddressError> {
        let ip = ip.to_canonical();
        let description = match ip {
            _ if ip.is_unspecified() => "the unspecified address",
            _ if ip.is_multicast() => "a multicast address",
            IpAddr::V4(ip) if ip.is_broadcast() => "the broadcast address",
            _ => return Ok(Self(ip)),
        };
        Err(ParseNodeAddressError::NotUnicast(ip, description))
    }
}

impl FromStr for NodeAddress {
    type Err = ParseNodeAddressError;
    fn from_str(text: &str) -> Result<Self, ParseNodeAddressError> {
        let ip: IpAddr = text
            .parse()
            .map_err(|_| ParseNodeAddressError::Syntax { text: text.to_owned(), hint: syntax_hint(text) })?;
        Self::try_from(ip)
    }
}

fn syntax_hint(text: &str) -> &'static str {
    if text.is_empty() {
        ": the value is empty"
    } else if text.contains('/') {
        ": remove the slash and the prefix length"
    } else if text.contains('%') {
        ": remove the percent sign and the zone"
    } else if text.starts_with('[') {
        ": remove the brackets and the port"
    } else {
        ""
    }
}

serde_as_text! { NodeAddress }

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(text: &str) -> NodeAddress {
        text.parse().unwrap()
    }

    #[test]
    fn ip_address_is_displayed_in_canonical_form() {
        assert_eq!(address("2A01:04f8:0000::0001").to_string(), "2a01:4f8::1");
        assert_eq!(address("::ffff:203.0.113.7").to_string(), "203.0.113.7");
    }

    #[test]
    fn ip_address_is_classified_as_public_private_link_local_or_loopback_by_its_range() {
        for (text, class) in [
            ("2a01:4f8::1", IpAddressScope::GlobalV6),
            ("fd00::2", IpAddressScope::UniqueLocalV6),
            ("203.0.113.7", IpAddressScope::PublicV4),
            ("10.0.0.7", IpAddressScope::PrivateV4),
            ("100.64.1.1", IpAddressScope::PrivateV4),
            ("192.0.0.4", IpAddressScope::PrivateV4),
            ("198.19.0.1", IpAddressScope::PrivateV4),
            ("192.0.1.4", IpAddressScope::PublicV4),
            ("fec0::15", IpAddressScope::LinkLocal),
            ("feff::15", IpAddressScope::LinkLocal),
            ("169.254.1.1", IpAddressScope::LinkLocal),
            ("fe80::1", IpAddressScope::LinkLocal),
            ("127.3.2.1", IpAddressScope::Loopback),
            ("::1", IpAddressScope::Loopback),
        ] {
            assert_eq!(address(text).class(), class, "{text}");
        }
    }

    #[test]
    fn invalid_node_ip_address_is_rejected_with_an_explanation() {
        for (text, expected) in [
            ("0.0.0.0", "unspecified"),
            ("::", "unspecified"),
            ("ff02::1", "multicast"),
            ("255.255.255.255", "broadcast"),
            ("10.0.0.1/24", "prefix length"),
            ("fe80::1%eth0", "zone"),
            ("[::1]:80", "brackets"),
            ("", "empty"),
            ("grove", "is not an IP address"),
        ] {
            let err = text.parse::<NodeAddress>().unwrap_err().to_string();
            assert!(err.contains(expected), "{text}: {err}");
        }
    }

    proptest! {
        #[test]
        fn ip_address_round_trips_through_its_string_form(bits in any::<u128>()) {
            if let Ok(address) = NodeAddress::try_from(IpAddr::from(Ipv6Addr::from(bits))) {
                prop_assert_eq!(address.to_string().parse::<NodeAddress>(), Ok(address));
            }
        }
    }
}
