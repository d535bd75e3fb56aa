//! The proxy's listener: accepts clients up to a connection limit.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::carry::{Patience, carry};
use crate::node::Onward;

/// Listen backlog.
const WAITING: u32 = 1024;
/// Interval between attempts to bind a port that is in use.
const RETRY: Duration = Duration::from_millis(250);
/// Delay after a failed accept, which usually means a temporary shortage of resources.
const PAUSE: Duration = Duration::from_millis(500);
/// The error that a NATS server sends at its connection limit. Clients recognize it.
const FULL: &[u8] = b"-ERR 'maximum connections exceeded'\r\n";

/// Limits of the listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limits {
    /// Maximum number of concurrent connections. Each uses two file descriptors, and buffers only data in flight.
    pub(super) connections: usize,
    /// Timeouts of each connection.
    pub(super) patience: Patience,
}

impl Limits {
    /// Returns the limits for a process with at most `descriptors` open files. Three quarters of them are left for
    /// other uses.
    fn with(descriptors: u64) -> Self {
        let connections = usize::try_from(descriptors / 8).unwrap_or(usize::MAX).clamp(1, 2048);
        Self { connections, patience: Patience::default() }
    }

    /// Returns the limits for this process, derived from `RLIMIT_NOFILE`.
    pub(super) fn of_process() -> Self {
        Self::with(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }
}

/// The port to which clients connect.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) listen: SocketAddr,
    pub(super) limits: Limits,
    pub(super) trouble: watch::Sender<Option<Arc<str>>>,
}

impl Port {
    /// Accepts clients and relays them to `target` indefinitely. Dropping the future closes the port and all
    /// connections.
    pub(super) async fn forward(&self, onward: Option<Onward>) -> Infallible {
        let Some(onward) = onward else {
            self.trouble.send_if_modified(|trouble| trouble.take().is_some());
            return std::future::pending().await;
        };
        let listener = self.open().await;
        tracing::info!(listen = %self.listen, upstream = %onward.at, "proxying clients to NimsForest");
        self.trouble.send_replace(None);
        let mut guests = JoinSet::new();
        loop {
            tokio::select! {
                taken = listener.accept() => match taken {
                    Ok((client, _)) if guests.len() >= self.limits.connections => refuse(&client),
                    Ok((client, from)) => {
                        let patience = self.limits.patience;
                        guests.spawn(async move {
                            if let Err(err) = serve(client, onward.at, patience).await {
                                tracing::debug!(client = %from, %err, "proxied connection failed");
                            }
                        });
                    }
                    // The client disconnected before it was accepted.
                    Err(err) if err.kind() == io::ErrorKind::ConnectionAborted => {}
                    Err(err) => {
                        tracing::warn!(listen = %self.listen, %err, "failed to accept a client; retrying");
                        sleep(PAUSE).await;
                    }
                },
                Some(_) = guests.join_next() => {}
            }
        }
    }

    /// Binds the port, retrying until it succeeds.
    async fn open(&self) -> TcpListener {
        loop {
            match listen(self.listen) {
                Ok(listener) => return listener,
                Err(err) => {
                    let why: Arc<str> = format!("{} (listen.client): {err}", self.listen).into();
                    let is_news = self.trouble.send_if_modified(|trouble| {
                        let is_news = trouble.as_ref() != Some(&why);
                        *trouble = Some(Arc::clone(&why));
                        is_news
                    });
                    if is_news {
                        tracing::warn!(error = %why, "failed to bind the client port; retrying");
                    }
                }
            }
            sleep(RETRY).await;
        }
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Earlier connections may still be in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(WAITING)
}

fn refuse(client: &TcpStream) {
    // If the write fails, the client just sees the connection close.
    let _ = client.try_write(FULL);
}

async fn serve(mut client: TcpStream, engine: SocketAddr, patience: Patience) -> io::Result<()> {
    let connected = tokio::time::timeout(patience.connect, TcpStream::connect(engine)).await;
    let mut engine = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    client.set_nodelay(true)?;
    engine.set_nodelay(true)?;
    rustix::net::sockopt::set_socket_keepalive(&client, true)?;
    carry(&mut client, &mut engine, patience).await
}
