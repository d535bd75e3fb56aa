//! The connections to the agent that hosts the share. All nodes of such a forest have the same health port.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::keys::NodePublicKey;
use forest_core::rpc::{self, MAX_SHARE_LINE_BYTES, ShareRequest};
use forest_shared_file::RegistryBackendErrorKind;
use forest_shared_file::remote::{ShareFailure, ShareResponse};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustls::{ClientConnection, StreamOwned};
use serde::de::DeserializeOwned;

use crate::config::AgentSettings;
use crate::listener::member_tls;
use crate::node::AcceptedDocument;
use crate::share::RegistryCache;

/// It allows for one lost packet, which is retransmitted after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout of a request, and of a handshake. The host may have to sync a file.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which requests fail at once after a connection has, so that a silent host does not slow every pass down.
/// The registry watcher keeps trying meanwhile.
const FAILURE_TTL: Duration = Duration::from_secs(4);

pub(super) type MemberConnection = StreamOwned<ClientConnection, DeadlineStream>;

#[derive(Debug)]
pub(super) struct HostClient {
    settings: Arc<AgentSettings>,
    state: Mutex<HostState>,
}

/// What is known about the host of one generation.
#[derive(Debug, Default)]
struct HostState {
    generation: u64,
    idle_connections: Vec<MemberConnection>,
    /// The number of failed attempts to connect, which selects the next address.
    failed_attempts: usize,
    last_failure: Option<(Instant, ShareFailure)>,
}

impl HostClient {
    pub(super) fn new(settings: Arc<AgentSettings>) -> Self {
        Self { settings, state: Mutex::default() }
    }

    fn state(&self, generation: u64) -> MutexGuard<'_, HostState> {
        let mut state = self.state.lock();
        if state.generation != generation {
            *state = HostState { generation, ..HostState::default() };
        }
        state
    }

    pub(super) fn require_no_recent_failure(&self, generation: u64) -> Result<(), ShareFailure> {
        match &self.state(generation).last_failure {
            Some((failed_at, failure)) if failed_at.elapsed() < FAILURE_TTL => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    /// Sends `request` once to the host that `document` names.
    pub(super) fn request<T: DeserializeOwned>(
        &self,
        document: &AcceptedDocument,
        request: &ShareRequest,
    ) -> Result<T, ShareFailure> {
        let host = document.content().share_host()?;
        let generation = document.content().share_generation();
        let idle = self.state(generation).idle_connections.pop().filter(is_open);
        let mut connection = idle.map_or_else(|| self.connect_to_host(document), Ok)?;
        let response = exchange(&mut connection, request);

        let mut state = self.state(generation);
        let response = response.map_err(|err| {
            state.idle_connections.clear();
            ShareFailure::new(
                RegistryBackendErrorKind::Ambiguous,
                format!("{host} keeps the share, and did not respond: {err}"),
            )
        })?;

        // The host closes the connection after a refusal.
        if !response.as_ref().is_err_and(|failure| failure.kind == RegistryBackendErrorKind::HostUnavailable)
        {
            state.idle_connections.push(connection);
        }
        state.last_failure = None;
        response
    }

    fn connect_to_host(&self, document: &AcceptedDocument) -> Result<MemberConnection, ShareFailure> {
        let content = document.content();
        let host = content.share_host()?;
        let key = content.key_of(host).ok_or_else(|| ShareFailure::no_host(format!("{host} has no key")))?;
        let generation = content.share_generation();
        let registry = RegistryCache::new(&self.settings).registry();
        let registered =
            registry.and_then(|registry| Some(registry.entry(&content.forest, host)?.address()?.ip()));
        let signed =
            content.share.iter().flat_map(|share| &share.addresses).filter(|ip| Some(**ip) != registered);
        let addresses: Vec<IpAddr> = registered.into_iter().chain(signed.copied()).collect();

        let started_at = Instant::now();
        let first = self.state(generation).failed_attempts % addresses.len().max(1);
        let mut cause = "has no known address".to_owned();
        for ip in addresses.iter().cycle().skip(first).take(addresses.len()) {
            let address = SocketAddr::new(*ip, self.settings.listen.health.port());
            match connect(document, address, key) {
                Ok(connection) => return Ok(connection),
                Err(err) => cause = format!("is unreachable at {address}: {err}"),
            }
            self.state(generation).failed_attempts += 1;
            if started_at.elapsed() >= CONNECT_TIMEOUT {
                break;
            }
        }
        let failure = ShareFailure::no_host(format!("{host} keeps the share, and {cause}"));
        self.state(generation).last_failure = Some((Instant::now(), failure.clone()));
        Err(failure)
    }
}

/// Connects as the node of `document` to the agent that has `key`.
pub(super) fn connect(
    document: &AcceptedDocument,
    address: SocketAddr,
    key: &NodePublicKey,
) -> anyhow::Result<MemberConnection> {
    let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    socket.set_nodelay(true)?;
    let config = member_tls::client_config(&document.node, &document.key, key)?;
    let mut tls = ClientConnection::new(Arc::new(config), address.ip().into())?;
    let mut stream = DeadlineStream { socket, deadline: Instant::now() + REQUEST_TIMEOUT };
    tls.complete_io(&mut stream)?;
    Ok(StreamOwned::new(tls, stream))
}

/// Sends `request` and reads the response. It fails if none arrives, in which case the effect is unknown.
pub(super) fn exchange<T: DeserializeOwned>(
    connection: &mut MemberConnection,
    request: &ShareRequest,
) -> io::Result<ShareResponse<T>> {
    connection.sock.deadline = Instant::now() + REQUEST_TIMEOUT;
    rpc::write_line(&mut *connection, request)?;
    let mut line = Vec::new();
    BufReader::new(connection.take(MAX_SHARE_LINE_BYTES)).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}

/// The host sends nothing between requests, so a socket that is readable has been closed.
fn is_open(connection: &MemberConnection) -> bool {
    let peeked = rustix::net::recv(&connection.sock.socket, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    peeked == Err(Errno::AGAIN)
}

/// A socket with a deadline for a whole exchange. With a timeout for each read, a compromised host could hold a worker
/// thread even after the share has moved.
#[derive(Debug)]
pub(super) struct DeadlineStream {
    socket: TcpStream,
    deadline: Instant,
}

impl DeadlineStream {
    fn transfer(&mut self, transfer: impl FnOnce(&mut TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        let remaining =
            self.deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
        self.socket.set_read_timeout(Some(remaining))?;
        self.socket.set_write_timeout(Some(remaining))?;
        transfer(&mut self.socket).map_err(|err| match err.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => err,
        })
    }
}

impl io::Read for DeadlineStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transfer(|socket| socket.read(buffer))
    }
}

impl io::Write for DeadlineStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.transfer(|socket| socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
