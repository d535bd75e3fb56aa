//! Selects an agent's peers from the registry: the nodes that it connects to, allows through its firewall and
//! configures as routes.
//!
//! Any client of the share can write thousands of entries, so the number of peers is limited. Entries above the limit
//! and entries that no agent would write are skipped and reported. The module is pure.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;

use forest_basics::address::NodeAddress;
use forest_basics::id::{ForestId, NodeId};

use super::model::{CLUSTER_PORT, HEALTH_PORT, MONITOR_PORT, Registry, RegistryNodeEntry, display_key};
use super::register::NodePorts;

/// Maximum number of nodes in the peer set, including this node.
pub(crate) const MAX_PEER_SET_SIZE: usize = 256;
/// Maximum number of skipped registry entries that are reported by name.
const MAX_REPORTED_ENTRIES: usize = 8;

/// A node with a valid registry entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisteredNode {
    /// The node id.
    pub id: NodeId,
    /// The address at which peers reach the node.
    pub address: NodeAddress,
    /// Additional source IP addresses that the node may use.
    pub source_addresses: Vec<NodeAddress>,
    /// The node's ports.
    pub ports: NodePorts,
}

impl RegisteredNode {
    /// Returns the address on which the node's server accepts routes.
    #[must_use]
    pub fn cluster_addr(&self) -> SocketAddr {
        (self.address.ip(), self.ports.cluster).into()
    }

    /// Returns the address of the server's monitoring endpoint.
    #[must_use]
    pub fn monitor_addr(&self) -> SocketAddr {
        (self.address.ip(), self.ports.monitor).into()
    }

    /// Returns the address of the agent's HTTP server.
    #[must_use]
    pub fn agent_addr(&self) -> SocketAddr {
        (self.address.ip(), self.ports.health).into()
    }

    /// Validates a node's registry entry.
    fn from_entry(entry: &RegistryNodeEntry) -> Result<Self, InvalidEntryFieldError> {
        let id = entry.id.parse().map_err(|_| InvalidEntryFieldError("node id"))?;
        let port =
            |key: &'static str, default| match entry.metadata.get(key).map(|text| text.parse::<NonZeroU16>())
            {
                None => Ok(default),
                Some(port) => port.map(NonZeroU16::get).map_err(|_| InvalidEntryFieldError(key)),
            };
        let ports = NodePorts {
            cluster: port("cluster_port", CLUSTER_PORT)?,
            monitor: port("monitor_port", MONITOR_PORT)?,
            health: port("health_port", HEALTH_PORT)?,
        };
        let mut addresses = entry.addresses().into_iter();
        let address = addresses.next().ok_or(InvalidEntryFieldError("ip"))?;
        Ok(Self { id, address, source_addresses: addresses.collect(), ports })
    }
}

/// The name of the field that makes a registry entry unusable.
#[derive(Debug, thiserror::Error)]
#[error("invalid {0}")]
struct InvalidEntryFieldError(&'static str);

/// The peers of one node, according to the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerSet {
    /// The node's own id, if it is listed in the registry and has no tombstone.
    pub own_id: Option<NodeId>,
    /// The peers, in the registry's order.
    pub peers: Vec<RegisteredNode>,
    /// The registry entries that were excluded from the peers.
    pub skipped: SkippedRegistryEntries,
}

impl PeerSet {
    /// Returns the ids of the peers and of the node itself.
    #[must_use]
    pub fn node_ids(&self) -> BTreeSet<String> {
        self.own_id.iter().chain(self.peers.iter().map(|node| &node.id)).map(ToString::to_string).collect()
    }
}

/// Registry entries that were excluded from the peer set. `Display` names the first few and counts the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SkippedRegistryEntries {
    /// Number of skipped registry entries that are not used as peers.
    pub count: usize,
    descriptions: Vec<String>,
}

impl SkippedRegistryEntries {
    fn record(&mut self, entry: &RegistryNodeEntry, cause: impl fmt::Display) {
        self.count += 1;
        if self.descriptions.len() < MAX_REPORTED_ENTRIES {
            self.descriptions.push(format!("{} ({cause})", display_key(&entry.id)));
        }
    }
}

impl fmt::Display for SkippedRegistryEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.descriptions.join(", "))?;
        match self.count.saturating_sub(self.descriptions.len()) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl Registry {
    /// Returns the peers of `node` in `forest`. Omits nodes that have no address yet, and nodes with a tombstone even
    /// if another program has listed them again.
    #[must_use]
    pub fn peer_set(&self, forest: &ForestId, node: &NodeId) -> PeerSet {
        let has_tombstone = |node: &NodeId| self.tombstone(forest, node).is_some();
        let mut peer_set = PeerSet::default();
        for entry in self.entries(forest) {
            if entry.id == node.as_str() {
                peer_set.own_id = Some(node.clone()).filter(|node| !has_tombstone(node));
                continue;
            }
            if entry.ip.is_empty() {
                continue;
            }
            match RegisteredNode::from_entry(&entry) {
                Ok(peer) if has_tombstone(&peer.id) => {}
                Ok(peer) if peer_set.peers.len() < MAX_PEER_SET_SIZE - 1 => peer_set.peers.push(peer),
                Ok(_) => peer_set.skipped.record(&entry, "too many peers"),
                Err(cause) => peer_set.skipped.record(&entry, cause),
            }
        }
        peer_set
    }
}

#[cfg(test)]
mod tests {
    use forest_shared_file::content::SharedFile as _;
    use serde_json::{Value, json};

    use super::*;

    fn peer_set(entries: &[Value]) -> PeerSet {
        let text = json!({"nodes": {"grove": entries}}).to_string();
        let registry = Registry::parse(text.as_bytes()).unwrap();
        registry.peer_set(&"grove".parse().unwrap(), &"me".parse().unwrap())
    }

    #[test]
    fn peer_list_from_the_registry_is_capped_at_256_nodes_and_reports_the_excess() {
        let entries = |count: usize| (0..count).map(|n| json!({"id": format!("n{n}"), "ip": "::1"}));
        let own_entry = || [json!({"id": "me"})];
        let full = peer_set(&entries(255).chain(own_entry()).collect::<Vec<_>>());
        assert_eq!((full.node_ids().len(), full.skipped.count), (256, 0));
        let peers = peer_set(&entries(4000).chain(own_entry()).collect::<Vec<_>>());
        assert_eq!((peers.node_ids().len(), peers.skipped.count), (256, 3745));
        assert!(peers.node_ids().contains("me"), "the node itself is included even when listed last");
        let message = peers.skipped.to_string();
        assert!(message.starts_with("n255 (too many peers), n256"), "{message}");
        assert!(message.ends_with(" and 3737 more"), "{message}");
    }

    #[test]
    fn peer_list_skips_registry_nodes_with_an_invalid_id_or_port_and_says_why() {
        for (entry, expected) in [
            (json!({"id": "a", "ip": "::1", "metadata": {"cluster_port": "0"}}), "a (invalid cluster_port)"),
            (
                json!({"id": "a", "ip": "::1", "metadata": {"monitor_port": "65536"}}),
                "a (invalid monitor_port)",
            ),
            (json!({"id": "a", "ip": "::1", "metadata": {"health_port": "-1"}}), "a (invalid health_port)"),
            (json!({"id": "A\n", "ip": "::1"}), "A\\n (invalid node id)"),
        ] {
            let peers =
                peer_set(&[entry, json!({"id": "b", "ip": "::1", "metadata": {"cluster_port": "6223"}})]);
            assert_eq!(peers.skipped.to_string(), expected);
            assert_eq!(peers.peers[0].cluster_addr().to_string(), "[::1]:6223");
        }
    }

    #[test]
    fn peer_list_omits_registry_nodes_that_are_marked_as_removed_or_have_no_address() {
        let text = json!({
            "forests": {"grove": {"removed": {"a": "2026-11-22T20:16:55Z", "me": null}}},
            "nodes": {"grove": [{"id": "a", "ip": "::1"}, {"id": "b", "ip": ""}, {"id": "me"}, {"id": "c", "ip": "::3"}]},
        });
        let registry = Registry::parse(text.to_string().as_bytes()).unwrap();
        let grove = "grove".parse().unwrap();
        let peers = registry.peer_set(&grove, &"me".parse().unwrap());
        assert_eq!((peers.node_ids(), peers.skipped.count), (["c", "me"].map(str::to_owned).into(), 0));
        assert_eq!(registry.peer_set(&grove, &"a".parse().unwrap()).own_id, None);
    }
}
