//! The route addresses of all servers in the forest, and the pooling of their routes. Writes nothing.
//!
//! Engines and ingress servers all list each other, so that both ends dial every route. A server that has restarted
//! then has its routes at once, and no route depends on gossip, which is not repeated after a partition.
//!
//! The registry has no ports for ingress servers and witnesses, so a peer is assumed to use the same ones as this node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use forest_basics::address::NodeAddress;

use crate::config::AgentSettings;
use crate::node::ObservedShare;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::route_pooling::RoutePooling;

/// The servers that should be running in the forest, including those on this node.
#[derive(Default)]
pub struct RouteMesh {
    ingress_servers: BTreeSet<SocketAddr>,
    witness: Option<SocketAddr>,
    new_server_pooling: RoutePooling,
}

impl RouteMesh {
    /// Lists the servers according to `share`. `own_address` is the address that this node advertises.
    pub fn new(settings: &AgentSettings, own_address: NodeAddress, share: &ObservedShare) -> Self {
        let has_ingress = share.trusted.as_ref().is_some_and(|trusted| !trusted.clients.users.is_empty());
        let witness = share.cluster_record().and_then(|record| record.witness.as_ref());
        let peers = share.peers();

        let mut mesh = Self::default();
        for (node, address) in
            peers.peers.iter().map(|peer| (&peer.id, peer.address)).chain([(&settings.node, own_address)])
        {
            if has_ingress {
                mesh.ingress_servers
                    .insert(SocketAddr::new(address.ip(), settings.ingress_listen().cluster.port()));
            }
            if witness.is_some_and(|witness| witness.node == node.as_str()) {
                mesh.witness = Some(SocketAddr::new(address.ip(), settings.witness_listen().cluster.port()));
            }
        }

        // NimsForest's embedded server always has a pool, and a nats-server beside it must behave like it.
        if EngineProperties::of(settings).reads_generated_config {
            // The first servers start before all planted nodes have registered.
            let nodes = (peers.peers.len() + 1).max(share.signed_members(settings).len());
            mesh.new_server_pooling = RoutePooling::for_forest_size(nodes);
        }
        mesh
    }

    /// Returns the route pooling for a server. It keeps the one that this agent has `assigned` to it, or else the one
    /// that a previous agent wrote to its configuration file. Blocks.
    pub fn pooling_of(&self, assigned: Option<RoutePooling>, config_path: &Path) -> RoutePooling {
        assigned
            .or_else(|| RoutePooling::from_config(&std::fs::read_to_string(config_path).ok()?))
            .unwrap_or(self.new_server_pooling)
    }

    /// Returns the route addresses of the ingress servers. There are none in a forest without external users.
    pub fn ingress_addresses(&self) -> Vec<SocketAddr> {
        self.ingress_servers.iter().copied().collect()
    }

    /// Returns the route addresses of the ingress servers and of the witness, which may be the meta leader.
    pub fn auxiliary_addresses(&self) -> Vec<SocketAddr> {
        self.ingress_servers.iter().chain(&self.witness).copied().collect()
    }
}
