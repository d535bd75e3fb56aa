//! The ingress server: a nats-server without JetStream that accepts external clients over TLS, each with its own key.
//!
//! It is an ordinary member of the cluster. The engine is unchanged and still accepts only local clients.

use std::net::SocketAddr;
use std::path::Path;

use forest_core::address::Address;
use forest_core::id::NodeId;
use forest_core::secrets::{Record, User};

use crate::engine::certificate::Tls;
use crate::engine::nats_config::{Cluster, NatsConfig, Role};
use crate::engine::planned::Planned;
use crate::engine::{nats_server, routes};
use crate::node::Limits;
use crate::settings::Settings;

/// Name of the ingress server's configuration file in `runtime_dir`.
const FILE_NAME: &str = "ingress.conf";

/// Returns the server name of a node's ingress server.
pub fn name(node: &NodeId) -> String {
    format!("f-{node}")
}

/// Inputs for the ingress server's command line and configuration.
#[derive(Debug, Clone, Copy)]
pub struct Plan<'a> {
    pub settings: &'a Settings,
    pub binary: &'a Path,
    pub record: &'a Record,
    pub address: Address,
    /// Route addresses of the engines on all nodes.
    pub routes: &'a [SocketAddr],
    pub users: &'a [User],
    pub tls: &'a Tls,
}

impl Plan<'_> {
    pub fn planned(&self) -> Planned {
        let Self { settings, users, tls, .. } = *self;
        let (listen, force) = (settings.front_listen(), self.record.in_force());
        let dial = routes::dials_of_witness(self.record);
        let name = name(&settings.node);
        let config = NatsConfig {
            name: &name,
            role: Role::Front { users, tls },
            client: listen.client,
            store_dir: &settings.state_dir,
            limits: Limits { max_memory: 0, max_file: 0 },
            cluster: Some(Cluster {
                name: settings.forest.as_str(),
                listen: listen.cluster,
                advertise: SocketAddr::new(self.address.ip(), listen.cluster.port()),
                routes: self.routes,
                expects: 0,
                route: Some(force.accept),
                dial: &dial,
                sys: force.sys,
                tls: Some(tls),
            }),
        };
        let file = settings.runtime_dir.join(FILE_NAME);
        // The ingress server has no store and needs no writable directory.
        let command = nats_server::command(self.binary, &file, Path::new("/"));
        let command = command.run_by(settings.engine.user.as_deref(), None);
        Planned { command, text: config.render(), file, beside: tls.files() }
    }
}
