//! The observed state of the node's network: its addresses, its open ports and their protection.

use std::sync::Arc;

use forest_basics::address::NodeAddress;
use forest_basics::fault::Fault;
use forest_basics::secret::Secret;
use forest_core::health::{CertificateReport, IngressServerReport, LocalUsersReport, PrivatePortReport};
use forest_core::signed_document::SignedDocumentVersion;
use tokio::sync::watch;

use crate::node::ObservedTunnel;

/// How peers and clients reach this node.
#[derive(Debug, Clone, Default)]
pub struct ObservedNetwork {
    /// The node's addresses, once they are known.
    pub addresses: Option<NodeAddresses>,
    /// Client port that the engine reports. NimsForest picks it at random.
    pub client_port: Option<u16>,
    /// Endpoint for external clients, once the ingress server accepts them.
    pub ingress_endpoint: Option<IngressServerReport>,
    /// Number of the agent's firewall rules that are installed. It is `None` if none are desired or they could not be
    /// read.
    pub firewall_rules: Option<u64>,
    /// Names the third-party rules whose effect on the forest's traffic is unknown, if there are any.
    pub unknown_firewall: Option<String>,
    /// The limit on local users that the firewall enforces.
    pub local_users: Option<LocalUsersReport>,
    /// The reason why no server may start: the firewall is managed, but does not filter the forest's ports.
    pub firewall_start_blocker: Option<Fault>,
    /// The tunnel for NimsForest's routes, or `None` if the node needs none.
    pub tunnel: Option<ObservedTunnel>,
    /// The version of the signed document whose certificates and pins all running servers have loaded.
    pub certificates_document: Option<SignedDocumentVersion>,
    /// The version of the signed document whose members the firewall admits. It is also set if that is not managed.
    pub firewall_document: Option<SignedDocumentVersion>,
    /// Details of this node's certificate.
    pub certificate: Option<CertificateReport>,
    /// That certificate, its intermediate and its private key, as PEM.
    pub chain_and_key: Option<Arc<Secret>>,
    /// The automatic certificate in the same form. The ACME service sets it.
    pub acme_chain_and_key: watch::Sender<Option<Arc<Secret>>>,
    /// The signed document's digest of the TLS ports, while the agent serves all of them.
    pub tls_ports_digest: Option<String>,
    /// The private port, while the agent serves it on all of its addresses.
    pub private_port: Option<PrivatePortReport>,
}

impl ObservedNetwork {
    /// Returns the address that the node advertises, once it is known.
    #[must_use]
    pub fn address(&self) -> Option<NodeAddress> {
        self.addresses.as_ref().map(|addresses| addresses.address)
    }
}

/// The addresses under which peers see a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address that the node advertises.
    pub address: NodeAddress,
    /// Whether an interface is known to have that address. Otherwise, a router may translate it to another one.
    pub is_assigned: bool,
    /// Other source addresses from which the node may connect, most important first.
    pub source_addresses: Arc<[NodeAddress]>,
}
