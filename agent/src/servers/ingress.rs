//! The ingress server: a nats-server without JetStream that accepts external clients over TLS, each with its own login.
//!
//! It is an ordinary member of the cluster. The engine still accepts only local clients. Anyone can
//! reach this server, so it runs as a user that cannot read the store, and what clients can make it allocate is limited.

mod anonymous_login;
pub mod drain;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use forest_basics::address::NodeAddress;
use forest_basics::binary::Sha256;
use forest_basics::http::pinned_tls_config;
use forest_basics::id::NodeId;
use forest_basics::secret::Secret;
use forest_core::keys::NodeKey;
use forest_core::signed_document::ExternalClientSettings;
use forest_core::spec::MIN_UNPRIVILEGED_PORT;
use forest_core::spec::server_config::ConfiguredServer;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use self::anonymous_login::AnonymousLogin;
use crate::config::AgentSettings;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_config::{
    NatsClusterConfig, NatsServerConfigInputs, NatsServerRole, StoreOptionsSource,
};
use crate::servers::engine::route_pooling::RoutePooling;
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::tls_files::ServerTlsFiles;
use crate::servers::engine::{EngineProperties, config_files, nats_server};

/// The text that precedes the node id in the name of an ingress server.
pub const INGRESS_NAME_PREFIX: &str = "i-";
/// The ingress server's monitoring port. It is fixed, like the ports of NimsForest.
const MONITOR_PORT: u16 = 8224;

/// Name of the file with the operator's own or the automatic certificate, and its key. Routes never use it.
const SUPPLIED_CERT_FILE_NAME: &str = "ingress.supplied.pem";

/// Returns the file with the certificate that the ingress server presents to `clients`, and its key.
pub fn client_certificate_path(settings: &AgentSettings, clients: &ExternalClientSettings) -> PathBuf {
    if clients.uses_forest_ca() {
        return ServerTlsFiles::of_ingress(settings).cert_and_key;
    }
    settings.runtime_dir.join(SUPPLIED_CERT_FILE_NAME)
}

/// Returns the TLS settings of a client that accepts only the first certificate in the file `certificate`.
async fn trust_only(certificate: &Path) -> anyhow::Result<ClientConfig> {
    let pem = tokio::fs::read(certificate).await;
    let pem = pem.with_context(|| format!("failed to read {}", certificate.display()))?;
    Ok(pinned_tls_config(&CertificateDer::from_pem_slice(&pem)?)?)
}

/// Completes the TLS handshake with an ingress server that has greeted `connection`, and presents the file `certificate`.
pub async fn start_tls(connection: TcpStream, certificate: &Path) -> anyhow::Result<TlsStream<TcpStream>> {
    let name = connection.peer_addr()?.ip().into();
    let connector = TlsConnector::from(Arc::new(trust_only(certificate).await?));
    Ok(connector.connect(name, connection).await?)
}

/// Inputs for the command line and configuration of the ingress nats-server, which accepts external clients.
#[derive(Clone, Copy)]
pub struct IngressServerLaunchInputs<'a> {
    pub settings: &'a AgentSettings,
    pub binary: &'a Path,
    pub key: &'a NodeKey,
    pub address: NodeAddress,
    /// Route addresses of the engines on all nodes.
    pub routes: &'a [SocketAddr],
    /// The forest's other servers, which the ingress server dials too.
    pub auxiliary_routes: &'a [SocketAddr],
    pub pooling: RoutePooling,
    pub clients: &'a ExternalClientSettings,
    /// The certificate for clients and its key, unless they [use the forest's CA](ExternalClientSettings::uses_forest_ca).
    pub chain_and_key: Option<&'a Secret>,
}

impl IngressServerLaunchInputs<'_> {
    pub fn launch_spec(&self, options: &NodeServerOptions) -> ServerLaunchSpec {
        let Self { settings, clients, auxiliary_routes, pooling, .. } = *self;
        let tls = ServerTlsFiles::of_ingress(settings);
        let certificate = &client_certificate_path(settings, clients);
        let supplied = self.chain_and_key.map(|pem| (certificate.clone(), pem.clone()));
        let certificate_digest = self.chain_and_key.map(|pem| Sha256::digest(pem.expose()).hex_prefix(8));

        let listen = settings.ingress_listen();
        let engine = EngineProperties::of(settings);
        let name = ingress_server_name(&settings.node);
        let config_path = config_files::config_path(settings, ConfiguredServer::Ingress);
        let config = NatsServerConfigInputs {
            name: &name,
            role: NatsServerRole::Ingress {
                clients,
                certificate,
                certificate_digest: certificate_digest.as_deref(),
                limits: settings.ingress.limits,
                denied: engine.internal_subjects,
                monitor: ingress_monitor_address(settings),
            },
            client_listen: listen.client,
            store_dir: &settings.state_dir,
            store_options: StoreOptionsSource::WITHOUT_STREAMS,
            cluster: Some(NatsClusterConfig {
                name: settings.forest.as_str(),
                listen: listen.cluster,
                advertise: SocketAddr::new(self.address.ip(), listen.cluster.port()),
                routes: self.routes,
                expected_voters: 0,
                pooling,
                auxiliary_routes,
                key: self.key,
                tls: if engine.secures_routes { Some(&tls) } else { None },
            }),
        };

        // The ingress server has no store and needs no writable directory.
        let command = nats_server::command(self.binary, &config_path, Path::new("/"));
        let mut command = command.run_as(settings.ingress.user.as_deref(), None);
        command.binds_privileged_port = clients.listeners.values().any(|port| *port < MIN_UNPRIVILEGED_PORT);

        let config = config.render_with(options);
        ServerLaunchSpec { command, config, config_path, extra_files: Vec::from_iter(supplied) }
    }
}

/// Returns the loopback address of the ingress server's monitoring port. It has one only if the agent cannot ask it
/// through the engine's system account.
pub fn ingress_monitor_address(settings: &AgentSettings) -> Option<SocketAddr> {
    if EngineProperties::of(settings).has_system_user {
        return None;
    }
    Some((Ipv4Addr::LOCALHOST, MONITOR_PORT).into())
}

/// Returns the server name of a node's ingress server, the nats-server that accepts external clients.
pub fn ingress_server_name(node: &NodeId) -> String {
    format!("{INGRESS_NAME_PREFIX}{node}")
}
