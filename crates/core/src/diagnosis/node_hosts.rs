//! The names by which the operator knows the machines of a forest.
//!
//! Only the machines of the provider `ssh` have such names. A cloud server is named after its node, and the operator of a
//! hand-made forest chooses the node ids. The names come from the signed document, so they are known while a machine is
//! dead, and no node can claim the name of another.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::signed_document::ForestDocument;

/// The section of [`ForestDocument::deployment`] that maps each node id to an object with its ssh `destination`.
pub const SSH_INVENTORY_SECTION: &str = "ssh_inventory";

/// The host of each node, which is its ssh destination without the user, such as `nats-6` or `gateway:2201`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHosts(BTreeMap<String, String>);

impl NodeHosts {
    /// Returns the hosts for pairs of a node id and an ssh destination.
    pub fn new<'a>(destinations: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut hosts = BTreeMap::new();
        for (node, destination) in destinations {
            hosts.insert(node.to_owned(), host_of(destination).to_owned());
        }
        Self(hosts)
    }

    /// Returns the hosts that `document` records.
    #[must_use]
    pub fn of(document: &ForestDocument) -> Self {
        let Some(Value::Object(machines)) = document.deployment.get(SSH_INVENTORY_SECTION) else {
            return Self::default();
        };
        Self::new(
            machines
                .iter()
                .filter_map(|(node, machine)| Some((node.as_str(), machine["destination"].as_str()?))),
        )
    }

    /// Returns the host of `node`, or `None` if its machine has no name of its own.
    #[must_use]
    pub fn get(&self, node: &str) -> Option<&str> {
        self.0.get(node).map(String::as_str)
    }

    /// Returns how a message names `node`, such as `grove-node-1 (nats-6)`.
    #[must_use]
    pub fn label(&self, node: &str) -> String {
        match self.get(node) {
            Some(host) if host != node => format!("{node} ({host})"),
            _ => node.to_owned(),
        }
    }

    /// Returns the [label](Self::label) of each of `nodes`.
    #[must_use]
    pub fn labels(&self, nodes: &[String]) -> Vec<String> {
        nodes.iter().map(|node| self.label(node)).collect()
    }

    /// Returns the nodes on the machine called `name`. The name may have any user, and may lack the port.
    #[must_use]
    pub fn nodes_on(&self, name: &str) -> Vec<&str> {
        let name = host_of(name);
        let mut exact = Vec::new();
        let mut on_any_port = Vec::new();

        for (node, host) in &self.0 {
            if host.eq_ignore_ascii_case(name) {
                exact.push(node.as_str());
            } else if without_port(host).eq_ignore_ascii_case(name) {
                on_any_port.push(node.as_str());
            }
        }
        if exact.is_empty() { on_any_port } else { exact }
    }
}

fn host_of(destination: &str) -> &str {
    match destination.rsplit_once('@') {
        Some((_, host)) => host,
        None => destination.trim_start_matches("ssh://"),
    }
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        // An IPv6 address has a port only after brackets.
        Some((name, _)) if name.ends_with(']') || !name.contains(':') => name.trim_matches(['[', ']']),
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_is_found_with_any_user_and_without_its_port() {
        let hosts = NodeHosts::new([
            ("a", "ops@nats-6"),
            ("b", "gateway:2201"),
            ("c", "ssh://gateway:2202"),
            ("d", "ops@[fd00::1]:22"),
            ("e", "fd00::2:3"),
        ]);

        for (name, nodes) in [
            ("nats-6", "a"),
            ("root@NATS-6", "a"),
            ("nats", ""),
            ("gateway:2202", "c"),
            ("gateway:2203", ""),
            ("gateway", "b c"),
            ("fd00::1", "d"),
            ("fd00::2", ""),
        ] {
            assert_eq!(hosts.nodes_on(name).join(" "), nodes, "{name}");
        }
    }
}
