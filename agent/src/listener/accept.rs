//! Accept loop of the health port, which serves only HTTP/1. It limits the number of connections and times out idle
//! ones, so that no traffic can exhaust the memory or descriptors that the agent needs. The agent's other public ports
//! share the loop.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::Request;
use futures::FutureExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::timeout;

use super::conn_limit::{ConnActivity, ConnLimiter, ConnLimits, Eviction, EvictionCounts};
use super::timeout::{ConnTimeouts, TimeoutStream};
use super::tls::{TLS_HANDSHAKE_BYTE, TlsAcceptorCache};

/// Maximum size of a request head, in bytes.
const MAX_REQUEST_HEAD_BYTES: usize = 16 << 10;

/// Listen backlog. The kernel may cap it at a lower value.
const LISTEN_BACKLOG: u32 = 4096;

/// Delay after an accept error that may be a temporary shortage of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Connection limits and timeouts of the health endpoint's HTTP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthListenerLimits {
    connections: ConnLimits,
    timeouts: ConnTimeouts,
}

impl HealthListenerLimits {
    /// Returns the health port's connection limits for a process that may open `descriptors` descriptors. At least half
    /// are reserved for the engine, the share and the registry, however many clients request `/health`.
    fn for_descriptor_limit(descriptors: u64) -> Self {
        Self {
            connections: ConnLimits::for_health_port(descriptors / 2),
            timeouts: ConnTimeouts { request: Duration::from_secs(5), idle: Duration::from_secs(30) },
        }
    }

    /// Returns the health port's connection limits for this process's file descriptor limit.
    pub fn for_process() -> Self {
        Self::for_descriptor_limit(descriptor_limit())
    }
}

/// Returns the number of file descriptors that this process may open.
pub(super) fn descriptor_limit() -> u64 {
    // `None` means unlimited.
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Listens on `address` with a large backlog, because a client that finds the backlog full retries only after a second.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of the previous agent may still be in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// A connection that a port has admitted.
#[derive(Debug)]
pub struct AcceptedConnection {
    pub stream: TcpStream,
    pub peer: SocketAddr,
    /// The record of its requests, without which it is evicted as if it were idle.
    pub activity: ConnActivity,
}

/// Serves `app` on one connection to another port, which has no TLS. Returns the HTTP error that has ended it, if any.
pub async fn serve_plain_connection(
    connection: AcceptedConnection,
    app: Router,
    timeouts: ConnTimeouts,
) -> Option<hyper::Error> {
    serve_connection(connection, app, None, timeouts).await
}

/// Serves `app` forever. Dropping the future closes all connections.
pub async fn accept(
    listener: TcpListener,
    app: Router,
    tls: impl Into<Option<TlsAcceptorCache>>,
    limits: HealthListenerLimits,
    evictions: EvictionCounts,
) -> Infallible {
    let tls = tls.into();
    let serve =
        move |connection| serve_connection(connection, app.clone(), tls.clone(), limits.timeouts).map(drop);
    ConnectionTasks::new(limits.connections, evictions).accept(&listener, serve).await
}

/// Returns whether an accept error means that the client disconnected before it was accepted.
fn is_client_disconnect(err: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(err.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// The open connections to a port and the tasks that serve them. Dropping this closes all connections.
pub struct ConnectionTasks {
    limiter: ConnLimiter<Id>,
    handles: HashMap<Id, AbortHandle>,
    tasks: JoinSet<()>,
    limits: ConnLimits,
    evictions: EvictionCounts,
}

impl ConnectionTasks {
    pub fn new(limits: ConnLimits, evictions: EvictionCounts) -> Self {
        Self {
            limiter: ConnLimiter::new(limits),
            handles: HashMap::new(),
            tasks: JoinSet::new(),
            limits,
            evictions,
        }
    }

    /// Runs `serve` in a task for each new connection, and aborts the tasks that the limits evict.
    #[expect(clippy::disallowed_methods, reason = "the delay backs off after a failed accept")]
    pub async fn accept<F>(
        &mut self,
        listener: &TcpListener,
        serve: impl Fn(AcceptedConnection) -> F,
    ) -> Infallible
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let port = listener.local_addr().map_or(0, |address| address.port());
        // Prometheus sees no increase of a counter that first appears with a value above zero.
        self.evictions.update(port, |_| {});

        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, peer)) => {
                        self.make_room(port).await;
                        let activity = ConnActivity::new(Instant::now());
                        let handle = self.tasks.spawn(serve(AcceptedConnection { stream, peer, activity: activity.clone() }));
                        self.limiter.insert(handle.id(), peer.ip(), activity);
                        self.handles.insert(handle.id(), handle);
                    }
                    Err(err) if is_client_disconnect(&err) => {}
                    Err(err) => {
                        tracing::warn!(port, %err, "failed to accept a connection; retrying");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(finished) = self.tasks.join_next_with_id() => self.remove_finished(finished),
            }
        }
    }

    /// Waits for the connections to end, and cuts those that are still open after `grace_period`.
    pub async fn close(mut self, grace_period: Duration) {
        let finish = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(grace_period, finish).await.is_err() {
            self.tasks.shutdown().await;
        }
    }

    /// Closes a connection if `port` is full.
    async fn make_room(&mut self, port: u16) {
        while let Some(finished) = self.tasks.try_join_next_with_id() {
            self.remove_finished(finished);
        }

        if let Some(Eviction { key, had_request }) = self.limiter.select_eviction(Instant::now()) {
            if let Some(handle) = self.handles.get(&key) {
                handle.abort();
            }
            self.limiter.remove(key);
            self.evictions.update(port, |counts| match had_request {
                true => counts.busy += 1,
                false => counts.idle += 1,
            });
        }

        // Wait until the evicted connection has released its descriptor.
        while self.tasks.len() >= self.limits.max_total {
            let Some(finished) = self.tasks.join_next_with_id().await else { break };
            self.remove_finished(finished);
        }
    }

    fn remove_finished(&mut self, finished: Result<(Id, ()), JoinError>) {
        let id = finished.map_or_else(|err| err.id(), |(id, ())| id);
        self.limiter.remove(id);
        self.handles.remove(&id);
    }
}

async fn serve_connection(
    connection: AcceptedConnection,
    app: Router,
    tls: Option<TlsAcceptorCache>,
    timeouts: ConnTimeouts,
) -> Option<hyper::Error> {
    let AcceptedConnection { stream, peer, activity } = connection;
    let mut first_byte = [0];
    // A client that sends nothing gets the idle timeout.
    let peek_result = timeout(timeouts.idle, stream.peek(&mut first_byte)).await;
    if !matches!(peek_result, Ok(Ok(1))) {
        return None;
    }

    // The end of a response must not wait for an acknowledgement. A failure only costs that time.
    let _ = stream.set_nodelay(true);
    let stream = TimeoutStream::new(stream, timeouts, activity);

    if first_byte != [TLS_HANDSHAKE_BYTE] {
        return serve_http(stream, peer, app).await;
    }

    match tls?.accept(stream).await {
        Ok(Some(stream)) => serve_http(stream, peer, app).await,
        Ok(None) => None,
        Err(err) => {
            tracing::trace!(peer = %peer, %err, "a TLS connection failed on the health port");
            None
        }
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    peer: SocketAddr,
    app: Router,
) -> Option<hyper::Error> {
    let app = TowerToHyperService::new(app);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        app.call(request)
    });
    let mut http = http1::Builder::new();
    // Disable hyper's header timeout, because it includes idle time. The stream wrapper times the two separately.
    http.max_buf_size(MAX_REQUEST_HEAD_BYTES).header_read_timeout(None);
    let err = http.serve_connection(TokioIo::new(stream), service).await.err()?;
    tracing::trace!(peer = %peer, %err, "connection to the health port failed");
    Some(err)
}

#[cfg(test)]
#[path = "accept_tests.rs"]
mod tests;
