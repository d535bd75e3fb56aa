//! Serves `clients.private`: it accepts NATS clients without TLS, and passes each to this node's ingress server.
//!
//! ```text
//!   client ── TCP ──► agent, private address ── TLS ──► ingress server, loopback
//!                       │ `login`     gives a client without a login that of `no_auth_user`
//!                       │ `info`      tells the client that it needs no TLS, and names the other nodes
//!                       │ `peers`     asks those nodes for their private addresses
//! ```
//!
//! The ingress server checks every login and permission, as on its own port. It cannot serve this port itself, because
//! nats-server limits no listener to some networks, and applies its own `no_auth_user` to all of them. The step
//! `private_port` decides which addresses are served.

mod info;
mod login;
mod peers;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_core::spec::PrivatePortSpec;
use forest_host::own_thread::spawn_on_own_thread;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;

use self::info::{InfoRewriter, RewrittenServer};
use self::peers::PeerAddresses;
use crate::agent_client::AgentEndpoint;
use crate::listener::{self, RelayTimeouts, relay};
use crate::servers::ingress::{AnonymousLogin, start_tls};

/// Maximum time from accepting a client until the ingress server has its login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length in bytes of the first line in each direction. The server's own limit for a client is 4,096 by default.
const MAX_FIRST_LINE_BYTES: u64 = 64 << 10;
/// The server ends a connection that is idle for too long, and one whose client reads too slowly.
const RELAY_TIMEOUTS: RelayTimeouts =
    RelayTimeouts { idle: Duration::MAX, write: Duration::from_mins(1), half_close: Duration::from_secs(10) };

/// The settings of the port. A change applies to open connections too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivatePortConfig {
    pub spec: PrivatePortSpec,
    pub addresses: Vec<SocketAddr>,
    pub ingress: SocketAddr,
    /// The file with the certificate that the ingress server presents.
    pub certificate: PathBuf,
    pub anonymous_login: Option<AnonymousLogin>,
    pub peers: Vec<AgentEndpoint>,
}

/// The port, while it is served. Dropping it closes all connections.
pub struct PrivatePort {
    config: watch::Sender<PrivatePortConfig>,
    server: ClientServer,
    /// The thread of each address.
    listeners: BTreeMap<SocketAddr, DropGuard>,
    _peer_follower: AbortOnDropHandle<()>,
}

impl PrivatePort {
    /// Returns a port that listens nowhere until it is [configured](Self::configure).
    pub fn new(config: PrivatePortConfig) -> Self {
        let (config, config_rx) = watch::channel(config);
        let (peers_tx, peers) = watch::channel(PeerAddresses::default());
        let follower = tokio::spawn(peers::follow(config_rx.clone(), peers_tx));

        // A connection needs two descriptors, and the port may take half of them.
        let affordable = usize::try_from(listener::descriptor_limit() / 4).unwrap_or(usize::MAX);
        let places = Arc::new(Semaphore::new(affordable.min(Semaphore::MAX_PERMITS)));
        Self {
            config,
            server: ClientServer { config: config_rx, peers, places },
            listeners: BTreeMap::new(),
            _peer_follower: AbortOnDropHandle::new(follower),
        }
    }

    /// Returns whether it listens on `address`.
    pub fn serves(&self, address: SocketAddr) -> bool {
        self.listeners.contains_key(&address)
    }

    /// Returns whether all of `config` is in effect.
    pub fn has_config(&self, config: &PrivatePortConfig) -> bool {
        *self.config.borrow() == *config && config.addresses.iter().all(|address| self.serves(*address))
    }

    /// Puts `config` into effect.
    ///
    /// # Errors
    /// Fails if it cannot listen on an address, or if no thread can be started.
    pub fn configure(&mut self, config: &PrivatePortConfig) -> io::Result<()> {
        self.config.send_replace(config.clone());
        self.listeners.retain(|address, _| config.addresses.contains(address));

        for &address in &config.addresses {
            if !self.serves(address) {
                let socket = listener::listen(address)?.into_std()?;
                let thread = spawn_on_own_thread("private-port", self.server.clone().accept_clients(socket))?;
                self.listeners.insert(address, thread);
            }
        }
        Ok(())
    }
}

/// The state that the connections share.
#[derive(Clone)]
struct ClientServer {
    config: watch::Receiver<PrivatePortConfig>,
    peers: watch::Receiver<PeerAddresses>,
    places: Arc<Semaphore>,
}

impl ClientServer {
    async fn accept_clients(self, socket: std::net::TcpListener) {
        let listener = match TcpListener::from_std(socket) {
            Ok(listener) => listener,
            Err(err) => return tracing::warn!(%err, "failed to serve the private port"),
        };

        loop {
            let (client, source) = listener::next_client(&listener).await;
            let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else { continue };
            let server = self.clone();
            tokio::spawn(async move {
                let mut config = server.config.clone();
                tokio::select! {
                    biased;
                    _ = config.wait_for(|config| !config.spec.admits(source.ip())) => {
                        tracing::debug!(%source, "refused a client that clients.private.from does not list");
                    }
                    result = server.serve(client) => if let Err(err) = result {
                        tracing::debug!(%source, "a connection to the private port failed: {err:#}");
                    },
                }
                drop(place);
            });
        }
    }

    async fn serve(&self, client: TcpStream) -> anyhow::Result<()> {
        client.set_nodelay(true)?;
        let mut rewriter =
            InfoRewriter::new(client.local_addr()?, client.peer_addr()?.ip(), self.peers.clone());
        let mut client = BufReader::new(client);

        let log_in = async {
            let PrivatePortConfig { ingress, certificate, anonymous_login, .. } =
                self.config.borrow().clone();
            // A client that gets no greeting tries the next node.
            let connection = TcpStream::connect(ingress).await?;
            connection.set_nodelay(true)?;
            let mut connection = BufReader::new(connection);
            let greeting = read_line(&mut connection).await?;
            let mut server = start_tls(connection.into_inner(), &certificate).await?;

            client.write_all(&rewriter.rewrite(&greeting)).await?;
            let line = read_line(&mut client).await?;
            server.write_all(&login::add_if_missing(line, anonymous_login.as_ref())).await?;
            server.flush().await?;
            anyhow::Ok(server)
        };
        let (from_server, to_server) = tokio::io::split(timeout(LOGIN_TIMEOUT, log_in).await??);

        let server = tokio::io::join(RewrittenServer::new(from_server, rewriter), to_server);
        Ok(relay(client, server, RELAY_TIMEOUTS, None).await?)
    }
}

async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.take(MAX_FIRST_LINE_BYTES).read_until(b'\n', &mut line).await?;
    anyhow::ensure!(line.ends_with(b"\n"), "the first line is incomplete or too long");
    Ok(line)
}
