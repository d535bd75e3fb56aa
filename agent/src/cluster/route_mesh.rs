//! The names and route addresses of all servers in the forest. Writes nothing.
//!
//! Engines and ingress servers all list each other, so that both ends dial every route. When a reload changes the route
//! password, a server closes each route that it has only accepted
//! (`findings/nats-server-closes-accepted-routes-on-a-password-change.sh`). A route that both ends dial survives, and
//! external clients do not notice a rotation.
//!
//! The registry has no ports for ingress servers and witnesses, so a peer is assumed to use the same ones as this node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use forest_core::address::NodeAddress;
use forest_core::nats_monitor::Routez;

use crate::cluster::ingress::ingress_server_name;
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::engine::routes::pooling::RoutePooling;
use crate::node::ObservedShare;

struct RouteEndpoint {
    server_name: String,
    address: SocketAddr,
}

/// The servers that should be running in the forest, including those on this node.
#[derive(Default)]
pub struct RouteMesh {
    engines: Vec<RouteEndpoint>,
    ingress_servers: Vec<RouteEndpoint>,
    witness: Option<RouteEndpoint>,
    new_server_pooling: RoutePooling,
}

impl RouteMesh {
    /// Lists the servers according to `share`. `own_address` is the address that this node advertises.
    pub fn new(settings: &AgentSettings, own_address: NodeAddress, share: &ObservedShare) -> Self {
        let has_ingress = share.secrets.as_ref().is_some_and(|secrets| !secrets.clients.users.is_empty());
        let witness = share.cluster_record().and_then(|record| record.witness.as_ref());
        let peers = share.peers();
        let own_engine = (&settings.node, SocketAddr::new(own_address.ip(), settings.listen.cluster.port()));
        let mut mesh = Self::default();
        for (node, engine) in
            peers.peers.iter().map(|peer| (&peer.id, peer.cluster_addr())).chain([own_engine])
        {
            let endpoint = |server_name, port| RouteEndpoint {
                server_name,
                address: SocketAddr::new(engine.ip(), port),
            };
            mesh.engines.push(endpoint(node.to_string(), engine.port()));
            if has_ingress {
                let port = settings.ingress_listen().cluster.port();
                mesh.ingress_servers.push(endpoint(ingress_server_name(node), port));
            }
            if let Some(witness) = witness.filter(|witness| witness.node == node.as_str()) {
                mesh.witness = Some(endpoint(witness.name.clone(), settings.witness_listen().cluster.port()));
            }
        }
        // NimsForest's embedded server always has a pool, and its standby server must behave like it.
        if EngineProperties::of(settings).reads_generated_config {
            // The first servers start before all planted nodes have registered.
            let nodes = mesh.engines.len().max(share.planted_nodes(settings).len());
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
    pub fn ingress_addresses(&self) -> BTreeSet<SocketAddr> {
        self.ingress_servers.iter().map(|server| server.address).collect()
    }

    /// Returns the route addresses of the ingress servers and of the witness, which may be the meta leader.
    pub fn auxiliary_addresses(&self) -> BTreeSet<SocketAddr> {
        self.ingress_servers.iter().chain(&self.witness).map(|server| server.address).collect()
    }

    /// Returns the addresses of the servers to which the server `name`, with the routes `routez`, has dialed no route.
    pub fn unsolicited_targets(&self, name: &str, routez: &Routez) -> BTreeSet<SocketAddr> {
        let is_solicited =
            |other: &str| routez.routes.iter().any(|route| route.did_solicit && route.remote_name == other);
        let servers = self.engines.iter().chain(&self.ingress_servers).chain(&self.witness);
        servers
            .filter(|server| server.server_name != name && !is_solicited(&server.server_name))
            .map(|server| server.address)
            .collect()
    }
}
