//! The proxy's listener: accepts clients up to a connection limit.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::wait::Poller;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::listener::{RelayTimeouts, descriptor_limit, listen, next_client, relay};
use crate::node::ClientProxyTarget;

/// Timeout for connecting to the engine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A NATS client may be idle for as long as it answers pings. A NATS server's own write timeout is 10 s.
pub(super) const RELAY_TIMEOUTS: RelayTimeouts = RelayTimeouts {
    idle: Duration::MAX,
    write: Duration::from_secs(30),
    half_close: Duration::from_secs(30),
};
/// Interval between attempts to bind a port that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The error that a NATS server sends at its connection limit. Clients recognize it.
const MAX_CONNECTIONS_ERROR: &[u8] = b"-ERR 'maximum connections exceeded'\r\n";

/// Connection limit and timeouts of the proxy that relays clients to NimsForest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProxyLimits {
    /// Maximum number of concurrent connections. Each uses two file descriptors, and buffers only data in flight.
    pub(super) max_connections: usize,
    /// Timeouts of each proxied client connection.
    pub(super) timeouts: RelayTimeouts,
}

impl ProxyLimits {
    /// Returns the limits for this process. Three quarters of its descriptors are left for other uses.
    pub(super) fn for_current_process() -> Self {
        let max_connections = usize::try_from(descriptor_limit() / 8).unwrap_or(usize::MAX).clamp(1, 2048);
        Self { max_connections, timeouts: RELAY_TIMEOUTS }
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
    pub(super) async fn forward(&self, target: Option<ClientProxyTarget>) -> ! {
        let Some(target) = target else {
            self.error_tx.send_if_modified(|error| error.take().is_some());
            std::future::pending::<!>().await
        };

        let listener = self.bind_with_retry().await;
        tracing::info!(listen = %self.listen, upstream = %target.address, "proxying clients to NimsForest");
        self.error_tx.send_replace(None);

        let mut connections = JoinSet::new();
        loop {
            let (client, from) = tokio::select! {
                accepted = next_client(&listener) => accepted,
                Some(_) = connections.join_next() => continue,
            };
            if connections.len() >= self.limits.max_connections {
                // If the write fails, the client just sees the connection close.
                let _ = client.try_write(MAX_CONNECTIONS_ERROR);
                continue;
            }

            let timeouts = self.limits.timeouts;
            connections.spawn(async move {
                if let Err(err) = serve_client(client, target.address, timeouts).await {
                    tracing::debug!(client = %from, %err, "proxied connection failed");
                }
            });
        }
    }

    /// Binds the proxy's client port, retrying until it succeeds.
    async fn bind_with_retry(&self) -> TcpListener {
        let poller = Poller::without_timeout(BIND_RETRY_INTERVAL);
        loop {
            match listen(self.listen) {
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

async fn serve_client(client: TcpStream, engine: SocketAddr, timeouts: RelayTimeouts) -> io::Result<()> {
    let engine = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(engine)).await??;
    client.set_nodelay(true)?;
    engine.set_nodelay(true)?;
    rustix::net::sockopt::set_socket_keepalive(&client, true)?;
    relay(client, engine, timeouts, None).await
}
