//! Accepts TLS on a public port, and passes the bytes to an application on this machine. It knows no protocol.
//!
//! ```text
//!   client ── TLS ──► agent, `tls_port` ── TCP ──► application, 127.0.0.1:`port`
//! ```
//!
//! Anyone may be able to connect, so each port limits its connections and has a thread of its own, on which handshakes
//! cannot delay the reconciler. The step `tls_ports` decides which ports are served.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_basics::secret::Secret;
use forest_host::log_repeats::RepeatedLogFilter;
use forest_host::own_thread::spawn_on_own_thread;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::DropGuard;

use crate::application_ports::ApplicationPort;
use crate::listener::{AcceptedConnection, ConnActivity, RelayTimeouts, relay};

/// Maximum time from accepting a connection to the end of its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for connecting to the application, which only takes long if its backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time in which a connection passes no byte in either direction. It exceeds the minute for which many senders
/// and proxies reuse a connection, because a request that meets the close would fail.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
const RELAY_TIMEOUTS: RelayTimeouts =
    RelayTimeouts { idle: IDLE_TIMEOUT, write: Duration::MAX, half_close: Duration::MAX };

/// The settings with which a TLS port serves new connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsProxyConfig {
    /// The application's port on 127.0.0.1.
    pub target_port: u16,
    /// The certificate, its intermediates and its private key, as PEM.
    pub chain_and_key: Arc<Secret>,
}

/// A TLS port that is being served. Dropping it closes the port and its connections.
pub struct TlsProxy {
    handler: watch::Sender<Arc<ConnectionHandler>>,
    _stop_on_drop: DropGuard,
}

impl TlsProxy {
    /// Serves `port` on a new thread.
    ///
    /// # Errors
    /// Fails if the certificate or its key is unusable, or if no thread can be started.
    pub fn start(port: ApplicationPort, config: TlsProxyConfig) -> anyhow::Result<Self> {
        let (handler, handler_rx) = watch::channel(Arc::new(ConnectionHandler::new(config)?));
        let task = serve_port(port, handler_rx);
        let guard = spawn_on_own_thread("tls-port", task).context("failed to start a thread")?;
        Ok(Self { handler, _stop_on_drop: guard })
    }

    /// Uses `config` for new connections. Open ones are not affected.
    ///
    /// # Errors
    /// Fails if the certificate or its key is unusable. The previous configuration then stays in use.
    pub fn reconfigure(&self, config: TlsProxyConfig) -> anyhow::Result<()> {
        self.handler.send_replace(Arc::new(ConnectionHandler::new(config)?));
        Ok(())
    }

    /// Returns the configuration for new connections.
    pub fn config(&self) -> TlsProxyConfig {
        self.handler.borrow().config.clone()
    }

    /// Returns whether the thread still serves the port.
    pub fn is_running(&self) -> bool {
        !self.handler.is_closed()
    }
}

async fn serve_port(port: ApplicationPort, handler: watch::Receiver<Arc<ConnectionHandler>>) {
    let serve = move |AcceptedConnection { stream, peer, activity }| {
        let handler = Arc::clone(&handler.borrow());
        async move {
            if let Err(err) = handler.serve(stream, &activity).await {
                tracing::trace!(%peer, %err, "a connection to a TLS port failed");
            }
        }
    };

    let Err(err) = port.serve(serve).await;
    tracing::warn!(%err, "failed to serve a TLS port");
}

/// Serves the connections that arrive while one configuration is current.
struct ConnectionHandler {
    config: TlsProxyConfig,
    acceptor: TlsAcceptor,
    /// Keeps clients from flooding the log while the application is down.
    logged_errors: Mutex<RepeatedLogFilter>,
}

impl ConnectionHandler {
    fn new(config: TlsProxyConfig) -> anyhow::Result<Self> {
        // The parser's errors are dropped, because they can quote a line of the key.
        let pem = config.chain_and_key.expose().as_bytes();
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let chain = chain.ok().context("the certificate is not valid PEM")?;
        let key = PrivateKeyDer::from_pem_slice(pem).ok().context("the certificate has no private key")?;

        // No protocol is offered through ALPN, because the application's is unknown. HTTP clients then use HTTP/1.1.
        let tls = ServerConfig::builder_with_provider(forest_basics::http::crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .context("the certificate is unusable")?;
        Ok(Self { config, acceptor: TlsAcceptor::from(Arc::new(tls)), logged_errors: Mutex::default() })
    }

    /// Serves `client` until the connection ends. The application sees only clients that complete the handshake.
    async fn serve(&self, client: TcpStream, activity: &ConnActivity) -> io::Result<()> {
        client.set_nodelay(true)?;
        let client = timeout(HANDSHAKE_TIMEOUT, self.acceptor.accept(client)).await??;

        let target = SocketAddr::from((Ipv4Addr::LOCALHOST, self.config.target_port));
        let application = connect(target).await.inspect_err(|err| self.log_unreachable(target, err))?;
        relay(client, application, RELAY_TIMEOUTS, Some(activity)).await
    }

    fn log_unreachable(&self, target: SocketAddr, err: &io::Error) {
        let mut logged_errors = self.logged_errors.lock();
        if logged_errors.admits(&err.to_string(), Instant::now()) {
            tracing::warn!(address = %target, %err, "failed to connect to the application behind a TLS port");
        }
    }
}

async fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests;
