//! Derives the certificate that this node needs from the observed state.

use std::collections::BTreeSet;
use std::net::IpAddr;

use forest_basics::address::NodeAddress;
use forest_basics::secret::Secret;
use forest_core::spec::AcmeSpec;

use crate::config::AgentSettings;
use crate::node::ObservedNodeState;

/// The certificate that this node needs, and the facts on which its order depends.
#[derive(Debug, Clone)]
pub struct AcmeGoal {
    /// The signed document's digest of `hostnames` and `ca`.
    pub(super) settings_digest: String,
    pub(super) ca: AcmeSpec,
    /// The forest's account key, as PKCS #8 PEM.
    pub(super) account_key: Secret,
    /// The value of `clients.hostnames`, which can also list addresses.
    pub(super) hostnames: Vec<String>,
    pub(super) own_addresses: Vec<IpAddr>,
    /// The host names and the node's own addresses, sorted.
    pub(super) identifiers: Vec<String>,
    /// The addresses of all nodes, including this one, and of their load balancer.
    pub(super) member_addresses: BTreeSet<IpAddr>,
    /// Whether this node's firewall is known to admit the CA.
    pub(super) is_firewall_current: bool,
    /// The number of nodes that share the CA's limits.
    pub(super) node_count: usize,
    /// This node's position among them, from 0.
    pub(super) node_index: usize,
}

/// Returns whether this node is a member of a forest with automatic certificates.
pub(super) fn is_wanted(observed: &ObservedNodeState) -> bool {
    account_key(observed).is_some()
}

/// Returns the forest's account key, if [`is_wanted`].
pub(super) fn account_key(observed: &ObservedNodeState) -> Option<&Secret> {
    let share = &observed.share;
    let trusted =
        share.trusted.as_ref().filter(|trusted| trusted.has_tls_ports() || trusted.clients.acme.is_some())?;
    if share.removed_at.is_some() || share.admitted().is_none() {
        return None;
    }
    trusted.document.content().acme_account_key()
}

impl AcmeGoal {
    /// Returns `None` unless a certificate [`is_wanted`] and the node knows its own and its peers' addresses.
    pub(super) fn of(settings: &AgentSettings, observed: &ObservedNodeState) -> Option<Self> {
        let account_key = account_key(observed)?.clone();
        let document = observed.share.trusted.as_ref()?.document.content();
        let addresses = observed.network.addresses.as_ref().filter(|_| observed.share.registry.is_some())?;

        let mut all_addresses = vec![addresses.address];
        all_addresses.extend(addresses.source_addresses.iter());
        let own_addresses = first_public_addresses(&all_addresses);
        for peer in &observed.share.peers().peers {
            all_addresses.push(peer.address);
            all_addresses.extend(&peer.source_addresses);
        }

        let mut member_addresses = BTreeSet::from_iter(document.load_balancer().addresses);
        member_addresses.extend(all_addresses.into_iter().map(NodeAddress::ip));

        let hostnames = document.spec.clients.hostnames.clone();
        let mut identifiers = BTreeSet::from_iter(hostnames.clone());
        identifiers.extend(own_addresses.iter().map(IpAddr::to_string));

        Some(Self {
            settings_digest: document.acme_settings_digest()?,
            ca: document.spec.acme.clone(),
            account_key,
            hostnames,
            own_addresses,
            identifiers: identifiers.into_iter().collect(),
            member_addresses,
            is_firewall_current: observed.network.firewall_document == observed.share.document_version(),
            node_count: document.admitted_nodes().count(),
            node_index: document.admitted_nodes().position(|node| *node == settings.node)?,
        })
    }
}

/// Returns the first public address of each family. Further ones are often temporary, and each change needs an order.
fn first_public_addresses(addresses: &[NodeAddress]) -> Vec<IpAddr> {
    let public = addresses.iter().filter(|address| address.class().is_public()).map(|address| address.ip());
    [public.clone().find(IpAddr::is_ipv6), public.clone().find(IpAddr::is_ipv4)]
        .into_iter()
        .flatten()
        .collect()
}

#[cfg(test)]
impl AcmeGoal {
    /// Returns the goal of the node `node_index` in a forest with the name grove.example.org.
    pub(super) fn example(node_index: usize, node_count: usize) -> Self {
        let own_address = format!("2001:db8::{}", node_index + 1);
        Self {
            settings_digest: "digest".to_owned(),
            ca: AcmeSpec::default(),
            account_key: forest_core::keys::generate_p256_key().unwrap().serialize_pem().into(),
            hostnames: vec!["grove.example.org".to_owned()],
            own_addresses: vec![own_address.parse().unwrap()],
            identifiers: vec![own_address, "grove.example.org".to_owned()],
            member_addresses: BTreeSet::new(),
            is_firewall_current: true,
            node_count,
            node_index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_covers_one_public_address_of_each_family() {
        let addresses = ["10.0.0.2", "fd00::2", "203.0.113.2", "2001:db8::2", "2001:db8::3", "203.0.113.3"];

        let chosen = first_public_addresses(&addresses.map(|text| text.parse().unwrap()));

        assert_eq!(chosen.iter().map(IpAddr::to_string).collect::<Vec<_>>(), ["2001:db8::2", "203.0.113.2"]);
    }
}
