//! The addresses of the nodes' machines, as reported by the provider.
//!
//! morpheus logs in only to these addresses. Nodes write their own addresses to the registry, so a compromised node
//! could use those to redirect root commands to any host.

use std::collections::BTreeMap;
use std::net::IpAddr;

use forest_core::id::NodeId;

/// A trusted machine address. It is created only from the provider's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Host(IpAddr);

impl Host {
    pub(crate) fn told(ip: IpAddr) -> Self {
        Self(ip)
    }

    pub fn ip(self) -> IpAddr {
        self.0
    }
}

/// The machines of a forest by node ID, including machines that belong to no member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hosts(BTreeMap<NodeId, Host>);

impl FromIterator<(NodeId, Host)> for Hosts {
    fn from_iter<T: IntoIterator<Item = (NodeId, Host)>>(machines: T) -> Self {
        Self(machines.into_iter().collect())
    }
}

impl Hosts {
    /// Returns the IDs of the nodes that have a machine.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.0.keys()
    }

    /// Returns the machine of a node, if it has one.
    pub fn get(&self, node: &NodeId) -> Option<Host> {
        self.0.get(node).copied()
    }
}
