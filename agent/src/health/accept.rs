//! Accept loop of the health port, which serves only HTTP/1. It limits the number of connections and times out idle
//! ones, so that no traffic can exhaust the memory or descriptors that the agent needs.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::Request;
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

use super::guests::{Guests, Places, Room};
use super::patience::{Patience, Patient};
use super::tls::{HANDSHAKE, Tls};

/// Maximum size of a request head, in bytes.
const HEAD: usize = 16 << 10;

/// Listen backlog. The kernel may cap it at a lower value.
const WAITING: u32 = 4096;

/// Delay after an accept error that may be a temporary shortage of resources.
const PAUSE: Duration = Duration::from_secs(1);

/// Connection limits and timeouts of the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limits {
    places: Places,
    patience: Patience,
}

impl Limits {
    /// Returns the limits for a process that may open `descriptors` descriptors. At least half are reserved for the
    /// engine, the share and the registry, however many clients request `/health`.
    fn with(descriptors: u64) -> Self {
        let half = usize::try_from(descriptors / 2).unwrap_or(usize::MAX);
        Self {
            places: Places { all: half.clamp(1, 256), each: 32 },
            patience: Patience { request: Duration::from_secs(5), idle: Duration::from_secs(30) },
        }
    }

    /// Returns the limits for this process's descriptor limit.
    pub(super) fn of_process() -> Self {
        // `None` means unlimited.
        Self::with(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }
}

/// Listens on `address` with a large backlog, because a client that finds the backlog full retries only after a second.
pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Connections of the previous agent may still be in `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(WAITING)
}

/// Serves `app` forever. Dropping the future closes all connections.
pub(super) async fn accept(listener: TcpListener, app: Router, tls: Tls, limits: Limits) -> Infallible {
    let mut port = Port::new(limits, app, tls);
    loop {
        tokio::select! {
            taken = listener.accept() => match taken {
                Ok((stream, from)) => port.take(stream, from).await,
                Err(err) if is_of_the_caller(&err) => {}
                Err(err) => {
                    tracing::warn!(%err, "failed to accept a connection on the health port; retrying");
                    tokio::time::sleep(PAUSE).await;
                }
            },
            Some(ended) = port.tasks.join_next_with_id() => port.ended(ended),
        }
    }
}

/// Returns whether an accept error means that the client disconnected before it was accepted.
fn is_of_the_caller(err: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(err.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// The open connections and the tasks that serve them.
struct Port {
    guests: Guests<Id>,
    handles: HashMap<Id, AbortHandle>,
    tasks: JoinSet<()>,
    limits: Limits,
    app: Router,
    tls: Tls,
}

impl Port {
    fn new(limits: Limits, app: Router, tls: Tls) -> Self {
        let guests = Guests::new(limits.places);
        Self { guests, handles: HashMap::new(), tasks: JoinSet::new(), limits, app, tls }
    }

    /// Serves a new connection, closing another one if a limit is reached.
    async fn take(&mut self, stream: TcpStream, from: SocketAddr) {
        while let Some(ended) = self.tasks.try_join_next_with_id() {
            self.ended(ended);
        }
        match self.guests.room(from.ip()) {
            Room::Free => {}
            Room::InPlaceOf(other) => {
                if let Some(handle) = self.handles.get(&other) {
                    handle.abort();
                }
                self.guests.leave(other);
            }
        }
        // Wait until the evicted connection has released its descriptor.
        while self.tasks.len() >= self.limits.places.all {
            let Some(ended) = self.tasks.join_next_with_id().await else { break };
            self.ended(ended);
        }
        let handle =
            self.tasks.spawn(serve(stream, from, self.app.clone(), self.tls.clone(), self.limits.patience));
        self.guests.enter(handle.id(), from.ip());
        self.handles.insert(handle.id(), handle);
    }

    fn ended(&mut self, ended: Result<(Id, ()), JoinError>) {
        let id = ended.map_or_else(|err| err.id(), |(id, ())| id);
        self.guests.leave(id);
        self.handles.remove(&id);
    }
}

async fn serve(stream: TcpStream, from: SocketAddr, app: Router, tls: Tls, patience: Patience) {
    let mut first = [0];
    // A client that sends nothing gets the idle timeout.
    let begins = timeout(patience.idle, stream.peek(&mut first)).await;
    if !matches!(begins, Ok(Ok(1))) {
        return;
    }
    let stream = Patient::new(stream, patience);
    if first != [HANDSHAKE] {
        return speak(stream, from, app).await;
    }
    let Some(acceptor) = tls.acceptor() else { return };
    match acceptor.accept(stream).await {
        Ok(stream) => speak(stream, from, app).await,
        Err(err) => tracing::trace!(peer = %from, %err, "TLS handshake failed on the health port"),
    }
}

async fn speak(stream: impl AsyncRead + AsyncWrite + Unpin, from: SocketAddr, app: Router) {
    let app = TowerToHyperService::new(app);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(from));
        app.call(request)
    });
    let mut http = http1::Builder::new();
    // Disable hyper's header timeout, because it includes idle time. The stream wrapper times the two separately.
    http.max_buf_size(HEAD).header_read_timeout(None);
    let served = http.serve_connection(TokioIo::new(stream), service).await;
    if let Err(err) = served {
        tracing::trace!(peer = %from, %err, "connection to the health port failed");
    }
}

#[cfg(test)]
#[path = "accept_tests.rs"]
mod tests;
