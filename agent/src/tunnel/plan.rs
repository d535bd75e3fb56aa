//! The peers and routing rules that a node's tunnel should have.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use forest_basics::id::NodeId;
use forest_basics::secret::Secret;
use forest_core::registry::RegisteredNode;

use super::TABLE;
use crate::config::AgentSettings;
use crate::node::{AcceptedDocument, NodeAddresses};

/// Seconds between two packets on an idle tunnel. They also start the first handshake.
const KEEPALIVE_SECONDS: u32 = 25;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// The port of a TCP packet that a rule tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortMatch {
    Source(u16),
    Destination(u16),
}

/// A routing rule that sends TCP packets to the tunnel's table. It is displayed as the arguments of `ip rule`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SteeringRule {
    pub family: IpFamily,
    /// The packets' destination, or `None` for any.
    pub to: Option<IpAddr>,
    pub port: PortMatch,
}

impl fmt::Display for SteeringRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("pref 100")?;
        // This spares forwarded packets. With IPv4, the reverse path filter would then drop what the tunnel delivers.
        if self.family == IpFamily::V6 {
            f.write_str(" iif lo")?;
        }
        if let Some(address) = self.to {
            write!(f, " to {address}")?;
        }
        match self.port {
            PortMatch::Source(port) => write!(f, " ipproto 6 sport {port} table {TABLE}"),
            PortMatch::Destination(port) => write!(f, " ipproto 6 dport {port} table {TABLE}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    pub node: NodeId,
    pub public_key: String,
    endpoint: SocketAddr,
    monitor_port: u16,
    /// The addresses between which and this node the tunnel carries packets.
    pub addresses: BTreeSet<IpAddr>,
}

/// The desired state of a node's tunnel.
#[derive(Debug, Clone)]
pub struct TunnelPlan {
    pub own_address: IpAddr,
    pub port: u16,
    private_key: Secret,
    pub public_key: String,
    pub peers: Vec<TunnelPeer>,
    /// The rules, of which there are none until [`Self::with_steering`].
    pub rules: BTreeSet<SteeringRule>,
}

impl TunnelPlan {
    /// Plans a device whose peers are those of the `registered` nodes that `document` admits. A node with an address of
    /// the other family is left out, because the tunnel could carry its handshake but not its routes.
    pub fn new(
        settings: &AgentSettings,
        own: &NodeAddresses,
        document: &AcceptedDocument,
        registered: &[RegisteredNode],
    ) -> Self {
        let own_address = own.address.ip();
        let is_of_own_family = |address: &IpAddr| IpFamily::of(*address) == IpFamily::of(own_address);
        let claims = count_claims(own, registered);

        let to_peer = |node: &RegisteredNode| {
            let address = Some(node.address.ip()).filter(is_of_own_family)?;
            // A route that is older than the tunnel may use another address. WireGuard gives each to only one peer.
            let others = node.source_addresses.iter().map(|address| address.ip());
            let others = others.filter(|other| is_of_own_family(other) && claims[other] == 1);
            Some(TunnelPeer {
                node: node.id.clone(),
                public_key: document.content().key_of(&node.id)?.wireguard_key()?,
                endpoint: node.cluster_addr(),
                monitor_port: node.ports.monitor,
                addresses: others.chain([address]).collect(),
            })
        };

        Self {
            own_address,
            port: settings.tunnel_port(),
            private_key: document.key.wireguard_key(),
            public_key: document.key.public_key().wireguard_key().unwrap_or_default(),
            peers: registered.iter().filter_map(to_peer).collect(),
            rules: BTreeSet::new(),
        }
    }

    /// Adds the rules for a machine with these address `families`.
    ///
    /// The route ports are steered for every destination, because NimsForest also dials the addresses that its peers
    /// advertise. The monitoring port is steered only for peers, because `monitoring_from` may open it to others.
    pub fn with_steering(mut self, settings: &AgentSettings, families: &[IpFamily]) -> Self {
        for &family in families {
            for number in settings.route_ports() {
                let ports = [PortMatch::Source(number), PortMatch::Destination(number)];
                self.rules.extend(ports.map(|port| SteeringRule { family, to: None, port }));
            }
        }

        for peer in &self.peers {
            let ports = [
                PortMatch::Source(settings.listen.monitor.port()),
                PortMatch::Destination(peer.monitor_port),
            ];
            for &address in &peer.addresses {
                let family = IpFamily::of(address);
                self.rules.extend(ports.map(|port| SteeringRule { family, to: Some(address), port }));
            }
        }
        self
    }

    /// Returns the input of `wg syncconf`.
    pub(super) fn device_config(&self) -> Secret {
        let describe = |peer: &TunnelPeer| {
            let addresses: Vec<_> = peer.addresses.iter().map(IpAddr::to_string).collect();
            format!(
                "[Peer]\nPublicKey={}\nEndpoint={}\nAllowedIPs={}\nPersistentKeepalive={KEEPALIVE_SECONDS}\n",
                peer.public_key,
                peer.endpoint,
                addresses.join(",")
            )
        };
        let peers: String = self.peers.iter().map(describe).collect();
        format!("[Interface]\nPrivateKey={}\nListenPort={}\n{peers}", self.private_key.expose(), self.port)
            .into()
    }
}

/// Returns how many nodes list each address.
fn count_claims(own: &NodeAddresses, peers: &[RegisteredNode]) -> BTreeMap<IpAddr, usize> {
    let of_peers = peers.iter().flat_map(|node| node.source_addresses.iter().chain([&node.address]));
    let mut claims = BTreeMap::new();
    for address in of_peers.chain(own.source_addresses.iter()).chain([&own.address]) {
        *claims.entry(address.ip()).or_default() += 1;
    }
    claims
}
