//! Selects an agent's peers from the registry: the nodes that it connects to, allows through its firewall and
//! configures as routes.
//!
//! Any client of the share can write thousands of entries, so the number of peers is limited. Entries above the limit
//! and entries that no agent would write are skipped and reported. The module is pure.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;

use super::claim::Ports;
use super::model::{CLUSTER_PORT, Entry, HEALTH_PORT, MONITOR_PORT, Registry, shown};
use crate::address::Address;
use crate::id::{ForestId, NodeId};

/// Maximum number of nodes in the peer set, including this node.
pub(crate) const MOST_FOLLOWED: usize = 256;
/// Maximum number of skipped entries that are reported by name.
const MOST_NAMED: usize = 8;

/// A node with a valid registry entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node id.
    pub id: NodeId,
    /// The address at which peers reach the node.
    pub address: Address,
    /// Additional source addresses that the node may use.
    pub sends_from: Vec<Address>,
    /// The node's ports.
    pub ports: Ports,
}

impl Node {
    /// Returns the address on which the node's server accepts routes.
    #[must_use]
    pub fn routes(&self) -> SocketAddr {
        (self.address.ip(), self.ports.cluster).into()
    }

    /// Returns the address of the server's monitoring endpoint.
    #[must_use]
    pub fn monitor(&self) -> SocketAddr {
        (self.address.ip(), self.ports.monitor).into()
    }

    /// Returns the address of the agent's HTTP server.
    #[must_use]
    pub fn agent(&self) -> SocketAddr {
        (self.address.ip(), self.ports.health).into()
    }

    /// Validates an entry. The error describes the invalid field.
    fn of(entry: &Entry) -> Result<Self, String> {
        let id = entry.id.parse().map_err(|_| "invalid node id")?;
        let port = |key: &str, default| match entry.metadata.get(key).map(|text| text.parse::<NonZeroU16>()) {
            None => Ok(default),
            Some(port) => port.map(NonZeroU16::get).map_err(|_| format!("invalid {key}")),
        };
        let ports = Ports {
            cluster: port("cluster_port", CLUSTER_PORT)?,
            monitor: port("monitor_port", MONITOR_PORT)?,
            health: port("health_port", HEALTH_PORT)?,
            https: Some(entry.serves_https()),
        };
        let mut addresses = entry.addresses().into_iter();
        let address = addresses.next().ok_or("invalid ip")?;
        Ok(Self { id, address, sends_from: addresses.collect(), ports })
    }
}

/// The peer set of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Followed {
    /// The node's own id, if it is listed and has no tombstone.
    pub own: Option<NodeId>,
    /// The peers, in file order.
    pub others: Vec<Node>,
    /// The entries that were skipped.
    pub left_out: LeftOut,
}

impl Followed {
    /// Returns the ids of the peers and of the node itself.
    #[must_use]
    pub fn names(&self) -> BTreeSet<String> {
        self.own.iter().chain(self.others.iter().map(|node| &node.id)).map(ToString::to_string).collect()
    }
}

/// Entries that were excluded from the peer set. `Display` names the first few and counts the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Number of skipped entries.
    pub count: usize,
    named: Vec<String>,
}

impl LeftOut {
    fn note(&mut self, entry: &Entry, why: &str) {
        self.count += 1;
        if self.named.len() < MOST_NAMED {
            self.named.push(format!("{} ({why})", shown(&entry.id)));
        }
    }
}

impl fmt::Display for LeftOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.named.join(", "))?;
        match self.count.saturating_sub(self.named.len()) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

impl Registry {
    /// Returns the peers of `node` in `forest`. Omits nodes that have no address yet, and nodes with a tombstone even
    /// if another program has listed them again.
    #[must_use]
    pub fn followed(&self, forest: &ForestId, node: &NodeId) -> Followed {
        let is_out = |node: &NodeId| self.tombstone(forest, node).is_some();
        let mut followed = Followed::default();
        for entry in self.entries(forest) {
            if entry.id == node.as_str() {
                followed.own = Some(node.clone()).filter(|node| !is_out(node));
                continue;
            }
            if entry.ip.is_empty() {
                continue;
            }
            match Node::of(&entry) {
                Ok(other) if is_out(&other.id) => {}
                Ok(other) if followed.others.len() < MOST_FOLLOWED - 1 => followed.others.push(other),
                Ok(_) => followed.left_out.note(&entry, "too many peers"),
                Err(why) => followed.left_out.note(&entry, &why),
            }
        }
        followed
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::document::Document as _;
    use super::*;

    fn followed(entries: &[Value]) -> Followed {
        let text = json!({"nodes": {"grove": entries}}).to_string();
        let registry = Registry::parse(text.as_bytes()).unwrap();
        registry.followed(&"grove".parse().unwrap(), &"me".parse().unwrap())
    }

    #[test]
    fn peer_set_is_limited_and_reports_excess_entries() {
        let entries = |count: usize| (0..count).map(|n| json!({"id": format!("n{n}"), "ip": "::1"}));
        let mine = || [json!({"id": "me"})];
        let all = followed(&entries(255).chain(mine()).collect::<Vec<_>>());
        assert_eq!((all.names().len(), all.left_out.count), (256, 0));
        let found = followed(&entries(4000).chain(mine()).collect::<Vec<_>>());
        assert_eq!((found.names().len(), found.left_out.count), (256, 3745));
        assert!(found.names().contains("me"), "the node itself is included even when listed last");
        let told = found.left_out.to_string();
        assert!(told.starts_with("n255 (too many peers), n256"), "{told}");
        assert!(told.ends_with(" and 3737 more"), "{told}");
    }

    #[test]
    fn invalid_entries_are_skipped_with_a_reason() {
        for (entry, why) in [
            (
                json!({"id": "a", "ip": "::1", "metadata": {"cluster_port": "0"}}),
                "a (invalid cluster_port)",
            ),
            (
                json!({"id": "a", "ip": "::1", "metadata": {"monitor_port": "65536"}}),
                "a (invalid monitor_port)",
            ),
            (
                json!({"id": "a", "ip": "::1", "metadata": {"health_port": "-1"}}),
                "a (invalid health_port)",
            ),
            (json!({"id": "A\n", "ip": "::1"}), "A\\n (invalid node id)"),
        ] {
            let found =
                followed(&[entry, json!({"id": "b", "ip": "::1", "metadata": {"cluster_port": "6223"}})]);
            assert_eq!(found.left_out.to_string(), why);
            assert_eq!(found.others[0].routes().to_string(), "[::1]:6223");
        }
    }

    #[test]
    fn peer_set_omits_nodes_with_a_tombstone_or_no_address() {
        let text = json!({
            "forests": {"grove": {"removed": {"a": "2026-11-22T20:16:55Z", "me": null}}},
            "nodes": {"grove": [{"id": "a", "ip": "::1"}, {"id": "b", "ip": ""}, {"id": "me"}, {"id": "c", "ip": "::3"}]},
        });
        let registry = Registry::parse(text.to_string().as_bytes()).unwrap();
        let grove = "grove".parse().unwrap();
        let found = registry.followed(&grove, &"me".parse().unwrap());
        assert_eq!((found.names(), found.left_out.count), (["c", "me"].map(str::to_owned).into(), 0));
        assert_eq!(registry.followed(&grove, &"a".parse().unwrap()).own, None);
    }
}
