//! The accept loop of a port, which runs a task for each connection and evicts one when the port is full.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};

use super::conn_limit::{ConnActivity, ConnLimiter, ConnLimits, Eviction, EvictionCounts};

/// Listen backlog. The kernel may cap it at a lower value.
const LISTEN_BACKLOG: u32 = 4096;

/// Delay after an accept error that may be a temporary shortage of resources.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum wait for a request while the port still accepts. It is the time that the upload of a webhook may take.
const SLOW_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for the requests once the port has stopped accepting. It is the time for which a webhook may be held.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Binds `address` without listening, so that no client can connect yet.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of the previous agent may still be in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Listens on `address` with a large backlog, because a client that finds the backlog full retries only after a second.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    bind(address)?.listen(LISTEN_BACKLOG)
}

/// Waits for the next client of `listener`, and outlasts a shortage of resources. Cancel safe.
#[expect(clippy::disallowed_methods, reason = "the delay backs off after a failed accept")]
pub async fn next_client(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            // The client disconnected before it was accepted.
            Err(err) if matches!(err.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset) => {}
            Err(err) => {
                tracing::warn!(listen = ?listener.local_addr().ok(), %err, "failed to accept a connection; retrying");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// A connection that a port has admitted.
#[derive(Debug)]
pub struct AcceptedConnection {
    pub stream: TcpStream,
    pub peer: SocketAddr,
    /// The record of its requests, without which it is evicted as if it were idle.
    pub activity: ConnActivity,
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
    pub async fn accept<F>(&mut self, listener: &TcpListener, serve: impl Fn(AcceptedConnection) -> F) -> !
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let port = listener.local_addr().map_or(0, |address| address.port());
        // Prometheus sees no increase of a counter that first appears with a value above zero.
        self.evictions.update(port, |_| {});

        loop {
            tokio::select! {
                (stream, peer) = next_client(listener) => {
                    self.make_room(port).await;
                    let activity = ConnActivity::new(Instant::now());
                    let handle = self.tasks.spawn(serve(AcceptedConnection { stream, peer, activity: activity.clone() }));
                    self.limiter.insert(handle.id(), peer.ip(), activity);
                    self.handles.insert(handle.id(), handle);
                }
                Some(finished) = self.tasks.join_next_with_id() => self.remove_finished(finished),
            }
        }
    }

    /// Returns a future that waits for the requests that are now in progress. Connections can be accepted meanwhile.
    pub fn wait_for_current_requests(&self) -> impl Future<Output = ()> + use<> {
        let mut requests: Vec<_> = self.limiter.activities().map(|(_, it)| it.follow_request()).collect();
        async move {
            let poller = Poller::new(SLOW_REQUEST_TIMEOUT, CLOSE_POLL_INTERVAL);
            loop {
                requests.retain(|is_in_progress| is_in_progress());
                if requests.is_empty() || !poller.pause().await {
                    return;
                }
            }
        }
    }

    /// Waits for the connections to end, and cuts each one that has been idle for `idle_time`.
    pub async fn close(mut self, idle_time: Duration) {
        let poller = Poller::new(CLOSE_TIMEOUT, CLOSE_POLL_INTERVAL);
        loop {
            self.remove_all_finished();
            for (id, _) in self.limiter.activities().filter(|(_, activity)| activity.is_idle_for(idle_time)) {
                self.handles[id].abort();
            }
            if self.tasks.is_empty() || !poller.pause().await {
                return self.tasks.shutdown().await;
            }
        }
    }

    /// Closes a connection if `port` is full.
    async fn make_room(&mut self, port: u16) {
        self.remove_all_finished();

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

    fn remove_all_finished(&mut self) {
        while let Some(finished) = self.tasks.try_join_next_with_id() {
            self.remove_finished(finished);
        }
    }

    fn remove_finished(&mut self, finished: Result<(Id, ()), JoinError>) {
        let id = finished.map_or_else(|err| err.id(), |(id, ())| id);
        self.limiter.remove(id);
        self.handles.remove(&id);
    }
}
