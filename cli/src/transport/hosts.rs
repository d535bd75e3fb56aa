//! The addresses of the nodes' machines, as reported by the provider.
//!
//! morpheus logs in only to these addresses. Nodes write their own addresses to the registry, so a compromised node
//! could use those to redirect root commands to any host.

use std::collections::BTreeMap;
use std::net::IpAddr;

use forest_basics::id::NodeId;

/// A machine's IP address that is trusted because it comes from the provider, not from the registry, which any node can
/// write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProviderReportedAddress(IpAddr);

impl ProviderReportedAddress {
    pub(crate) fn from_provider(ip: IpAddr) -> Self {
        Self(ip)
    }

    pub fn ip(self) -> IpAddr {
        self.0
    }
}

/// The machines of a forest by node ID, including machines that belong to no member.
pub(crate) type ProviderReportedAddresses = BTreeMap<NodeId, ProviderReportedAddress>;
