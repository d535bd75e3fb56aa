//! The proxy's listener: accepts clients up to a connection limit.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::wait::Poller;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::relay::{ProxyConnectionTimeouts, relay};
use crate::node::ClientProxyTarget;

/// TCP listen backlog of the client proxy's port.
const LISTEN_BACKLOG: u32 = 1024;
/// Interval between attempts to bind a port that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Delay after a failed accept, which usually means a temporary shortage of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The error that a NATS server sends at its connection limit. Clients recognize it.
const MAX_CONNECTIONS_ERROR: &[u8] = b"-ERR 'maximum connections exceeded'\r\n";

/// Connection limit and timeouts of the proxy that relays clients to NimsForest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProxyLimits {
    /// Maximum number of concurrent connections. Each uses two file descriptors, and buffers only data in flight.
    pub(super) max_connections: usize,
    /// Timeouts of each proxied client connection.
    pub(super) timeouts: ProxyConnectionTimeouts,
}

impl ProxyLimits {
    /// Returns the proxy's connection limits for a process with at most `descriptors` open files. Three quarters of
    /// them are left for other uses.
    fn for_fd_limit(descriptors: u64) -> Self {
        let max_connections = usize::try_from(descriptors / 8).unwrap_or(usize::MAX).clamp(1, 2048);
        Self { max_connections, timeouts: ProxyConnectionTimeouts::default() }
    }

    /// Returns the proxy's connection limits for this process, derived from `RLIMIT_NOFILE`.
    pub(super) fn for_current_process() -> Self {
        Self::for_fd_limit(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }
}

/// The proxy's listening port, from which clients are relayed to NimsForest.
#[derive(Debug)]
pub(super) struct ProxyListener {
    pub(super) listen: SocketAddr,
    pub(super) limits: ProxyLimits,
    pub(super) error_tx: watch::Sender<Option<Arc<str>>>,
}

impl ProxyListener {
    /// Accepts clients and relays them to `target` indefinitely. Dropping the future closes the port and all
    /// connections.
    #[expect(clippy::disallowed_methods, reason = "the delay backs off after a failed accept")]
    pub(super) async fn forward(&self, target: Option<ClientProxyTarget>) -> Infallible {
        let Some(target) = target else {
            self.error_tx.send_if_modified(|error| error.take().is_some());
            return std::future::pending().await;
        };

        let listener = self.bind_with_retry().await;
        tracing::info!(listen = %self.listen, upstream = %target.address, "proxying clients to NimsForest");
        self.error_tx.send_replace(None);

        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((client, _)) if connections.len() >= self.limits.max_connections => reject_client(&client),
                    Ok((client, from)) => {
                        let timeouts = self.limits.timeouts;
                        connections.spawn(async move {
                            if let Err(err) = serve_client(client, target.address, timeouts).await {
                                tracing::debug!(client = %from, %err, "proxied connection failed");
                            }
                        });
                    }
                    // The client disconnected before it was accepted.
                    Err(err) if err.kind() == io::ErrorKind::ConnectionAborted => {}
                    Err(err) => {
                        tracing::warn!(listen = %self.listen, %err, "failed to accept a client; retrying");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Binds the proxy's client port, retrying until it succeeds.
    async fn bind_with_retry(&self) -> TcpListener {
        let poller = Poller::without_timeout(BIND_RETRY_INTERVAL);
        loop {
            match bind_listener(self.listen) {
                Ok(listener) => return listener,
                Err(err) => {
                    let cause: Arc<str> = format!("{} (listen.client): {err}", self.listen).into();
                    if self.error_tx.borrow().as_ref() != Some(&cause) {
                        self.error_tx.send_replace(Some(Arc::clone(&cause)));
                        tracing::warn!(error = %cause, "failed to bind the client port; retrying");
                    }
                }
            }
            poller.pause().await;
        }
    }
}

fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Earlier connections may still be in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

fn reject_client(client: &TcpStream) {
    // If the write fails, the client just sees the connection close.
    let _ = client.try_write(MAX_CONNECTIONS_ERROR);
}

async fn serve_client(
    mut client: TcpStream,
    engine: SocketAddr,
    timeouts: ProxyConnectionTimeouts,
) -> io::Result<()> {
    let mut engine = tokio::time::timeout(timeouts.connect, TcpStream::connect(engine)).await??;
    client.set_nodelay(true)?;
    engine.set_nodelay(true)?;
    rustix::net::sockopt::set_socket_keepalive(&client, true)?;
    relay(&mut client, &mut engine, timeouts).await
}
