//! The effect of a plan on the addresses at which clients reach the forest.
//!
//! A client keeps the addresses that it was given, so three replacements strand it as surely as one plan that replaces
//! three nodes. The signed document therefore records which addresses the forest had when each user was added.

use std::collections::BTreeMap;
use std::net::IpAddr;

use forest_basics::id::NodeId;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::MachineProviderKind;
use serde::{Deserialize, Serialize};

use super::client_effects::ClientEffects;
use super::{Operation, Plan};
use crate::error::CliError;
use crate::record::deployment::{self, DeploymentSection};

/// The addresses that a client may know.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct PublishedAddresses {
    /// The names that it connects to. Without any, it has the addresses of `nodes`.
    hostnames: Vec<String>,
    /// The nodes of that time. A name that morpheus does not manage is assumed to lead to them.
    nodes: Vec<NodeId>,
}

/// The addresses from the time at which each user was added, or at which the operator last accepted their loss.
type AddressesByUser = BTreeMap<String, PublishedAddresses>;

impl DeploymentSection for AddressesByUser {
    const KEY: &'static str = "client_addresses";
}

impl PublishedAddresses {
    fn of(document: &ForestDocument) -> Self {
        let mut nodes = document.membership.ids();
        nodes.sort();
        Self { hostnames: document.spec.clients.hostnames.clone(), nodes }
    }

    /// Returns whether a client with these addresses reaches a forest that has the `current` ones.
    fn reach(&self, current: &Self, managed: &[String]) -> bool {
        let has_node = self.nodes.iter().any(|node| current.nodes.contains(node));
        let works = |name: &String| current.hostnames.contains(name) && (has_node || managed.contains(name));
        if self.hostnames.is_empty() { has_node } else { self.hostnames.iter().any(works) }
    }
}

/// Returns whether the forest's clients know its addresses. Without users or TLS ports, those of a remote forest
/// connect over loopback.
pub(crate) fn has_published_addresses(document: &ForestDocument) -> bool {
    document.spec.has_external_clients() || document.spec.provider == Some(MachineProviderKind::Local)
}

impl Plan {
    /// Describes the effect on the clients of the forest `previous`, and records the addresses of new and stranded users.
    /// `managed` has the host names that follow the nodes, and `addresses_of` returns the addresses of a node.
    ///
    /// # Errors
    /// Fails if another version of morpheus has written the record.
    pub(crate) fn assess_clients(
        &mut self,
        previous: &ForestDocument,
        managed: &[String],
        addresses_of: impl Fn(&NodeId) -> Vec<IpAddr>,
    ) -> Result<(), CliError> {
        let mut removed = Vec::new();
        for operation in &self.operations {
            match operation {
                Operation::RemoveNodes(removal) => removed.extend(&removal.nodes),
                Operation::Rescue(lost) => removed.extend(lost),
                // A cloud server that was deleted is created again at another address.
                Operation::StartNodes(start)
                    if previous.spec.provider == Some(MachineProviderKind::Hetzner) =>
                {
                    removed.extend(start.emptied.iter().filter(|node| addresses_of(node).is_empty()));
                }
                _ => {}
            }
        }

        let earlier = PublishedAddresses::of(previous);
        // This includes the leaving nodes, which stay if the plan is cancelled.
        let signed = PublishedAddresses::of(&self.document);
        let mut later = signed.clone();
        later.nodes.retain(|node| !removed.contains(&node));

        let mut effects = ClientEffects::of_removal(removed.iter().copied(), addresses_of);
        effects.has_load_balancer = self.document.spec.hetzner.load_balancer;
        if previous.spec.hetzner.load_balancer && !effects.has_load_balancer {
            effects
                .removed_addresses
                .extend(previous.load_balancer().addresses.iter().map(IpAddr::to_string));
        }
        // A name that leads to the load balancer outlasts the nodes, even if the user maintains it.
        let lasting_names = if effects.has_load_balancer { &signed.hostnames } else { managed };
        (effects.managed_hostnames, effects.unmanaged_hostnames) =
            later.hostnames.iter().cloned().partition(|name| managed.contains(name));
        if effects.has_load_balancer && previous.spec.hetzner.load_balancer {
            effects.unmanaged_hostnames.retain(|name| !earlier.hostnames.contains(name));
        }
        effects
            .removed_addresses
            .extend(earlier.hostnames.iter().filter(|name| !later.hostnames.contains(name)).cloned());

        let listeners = self.document.spec.clients.listeners();
        let closed = previous
            .spec
            .clients
            .listeners()
            .into_iter()
            .filter(|(protocol, port)| listeners.get(protocol) != Some(port));
        effects
            .removed_addresses
            .extend(closed.map(|(protocol, port)| format!("the {} port {port}", protocol.key())));

        let mut recorded: AddressesByUser = deployment::section(previous)?;
        let mut by_user = AddressesByUser::new();
        let earlier_users = previous.spec.users();
        for user in self.document.spec.users().into_keys() {
            let name = user.to_string();
            let mut known = None;
            if earlier_users.contains_key(user) {
                known = Some(recorded.remove(&name).unwrap_or(earlier.clone()));
            }

            // A plan that takes nothing away must not be refused for what a revocation has done.
            let is_stranded = !effects.removed_addresses.is_empty()
                && known.as_ref().is_some_and(|known| !known.reach(&later, lasting_names));
            if is_stranded {
                known = None;
                effects.stranded_users.push(name.clone());
            }
            by_user.insert(name, known.unwrap_or(signed.clone()));
        }
        deployment::set(&mut self.document, &by_user);

        let strands_local_clients = previous.spec.provider == Some(MachineProviderKind::Local)
            && !removed.is_empty()
            && earlier.nodes.iter().all(|node| removed.contains(&node));
        effects.requires_accept_address_change = strands_local_clients || !effects.stranded_users.is_empty();
        let has_known_addresses = has_published_addresses(previous) || !managed.is_empty();
        self.summary.clients = if has_known_addresses { Some(effects) } else { None };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(hostnames: &str, nodes: &str) -> PublishedAddresses {
        PublishedAddresses {
            hostnames: hostnames.split_whitespace().map(str::to_owned).collect(),
            nodes: nodes.split_whitespace().map(|node| node.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn client_needs_a_node_that_it_knows_or_a_name_that_morpheus_manages() {
        let current = addresses("managed own", "c d");
        let reaches = |hostnames, nodes| addresses(hostnames, nodes).reach(&current, &["managed".to_owned()]);
        assert!(reaches("", "a b c") && reaches("own", "c") && reaches("own managed", "a"));
        assert!(!reaches("", "a b") && !reaches("own", "a") && !reaches("dropped", "c"));
    }
}
