//! The sockets of the TLS ports, the webhook port and port 80, which stay open while the agent re-executes itself.
//!
//! ```text
//!   let slow requests finish ──► stop accepting ──► let the others finish ──► exec, with the sockets
//! ```
//!
//! The kernel queues new connections until the next agent accepts them, so a sender that never retries notices only a delay.

pub mod balancer_check;
pub mod inheritance;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::listener::{self, AcceptedConnection, ConnLimits, ConnectionTasks, EvictionCounts};

/// Time after which an inherited socket that nothing serves is closed. The spec may no longer have its port.
const UNCLAIMED_SOCKET_TTL: Duration = Duration::from_secs(30);

/// The kinds of ports, which close in this order because a TLS port can lead to the webhook port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplicationPortKind {
    Tls,
    /// The webhook port, and that for ACME challenges.
    Http,
}

impl ApplicationPortKind {
    /// Returns the time after which an idle connection is cut. New ones wait meanwhile, so
    /// the sum must leave room for the exec within the ten seconds that GitHub waits.
    fn idle_time(self) -> Duration {
        match self {
            Self::Tls => Duration::from_secs(3),
            Self::Http => Duration::from_secs(1),
        }
    }
}

/// The treatment of the sockets when the agent stops accepting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketDisposal {
    /// They stay open for the next agent.
    Keep,
    /// They are closed, so that senders try another node at once.
    Close,
}

/// Handle of all application ports of one run of the agent. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct ApplicationPorts {
    /// For each kind, the request to stop accepting. A port holds a receiver until its connections have ended.
    tls_stop: watch::Sender<Option<SocketDisposal>>,
    http_stop: watch::Sender<Option<SocketDisposal>>,
    /// Whether the agent is about to stop, although the ports still accept.
    is_stop_announced: watch::Sender<bool>,
    /// The sockets that listen although nothing accepts from them.
    idle_sockets: Arc<Mutex<Vec<TcpListener>>>,
    evictions: EvictionCounts,
}

impl ApplicationPorts {
    /// Returns a handle that serves the `inherited` sockets of the previous agent in place of new ones.
    pub fn new(inherited: Vec<TcpListener>) -> Self {
        Self { idle_sockets: Arc::new(Mutex::new(inherited)), ..Self::default() }
    }

    /// Opens a port on `address`, with the inherited socket if there is one.
    ///
    /// # Errors
    /// Fails if a new socket cannot listen on `address`.
    pub fn open(&self, kind: ApplicationPortKind, address: SocketAddr) -> io::Result<ApplicationPort> {
        let inherited = self.idle_sockets.lock().extract_if(.., |socket| listens_on(socket, address)).next();
        let socket = match inherited {
            Some(socket) => socket,
            // The socket must leave this runtime, or the main thread would still wake up for each connection.
            None => listener::listen(address)?.into_std()?,
        };
        Ok(ApplicationPort { socket, kind, stop: self.stop_request(kind).subscribe(), ports: self.clone() })
    }

    /// Returns whether [`Self::open`] would use an inherited socket for `address`.
    pub fn has_inherited(&self, address: SocketAddr) -> bool {
        self.idle_sockets.lock().iter().any(|socket| listens_on(socket, address))
    }

    /// Closes the inherited sockets that have not been opened after [`UNCLAIMED_SOCKET_TTL`].
    pub async fn close_unclaimed(self) {
        let mut stop = self.tls_stop.subscribe();
        if timeout(UNCLAIMED_SOCKET_TTL, stop.wait_for(Option::is_some)).await.is_err() {
            self.idle_sockets.lock().clear();
        }
    }

    /// Stops accepting on all ports, and returns when their connections have finished or have been cut.
    pub async fn stop_accepting(&self, disposal: SocketDisposal) {
        for kind in [ApplicationPortKind::Tls, ApplicationPortKind::Http] {
            let request = self.stop_request(kind);
            request.send_replace(Some(disposal));
            request.closed().await;
        }
    }

    /// Returns whether [`Self::stop_accepting`] has been called.
    pub fn is_stopping(&self) -> bool {
        self.tls_stop.borrow().is_some()
    }

    /// Returns the counters to which the ports add the connections that they evict.
    pub fn evictions(&self) -> EvictionCounts {
        self.evictions.clone()
    }

    /// Returns the sockets for the next agent.
    pub fn take_sockets(&self) -> Vec<TcpListener> {
        std::mem::take(&mut self.idle_sockets.lock())
    }

    fn stop_request(&self, kind: ApplicationPortKind) -> &watch::Sender<Option<SocketDisposal>> {
        match kind {
            ApplicationPortKind::Tls => &self.tls_stop,
            ApplicationPortKind::Http => &self.http_stop,
        }
    }
}

fn listens_on(socket: &TcpListener, address: SocketAddr) -> bool {
    socket.local_addr().is_ok_and(|local| local == address)
}

/// A port that listens. It must be served or dropped, because [`ApplicationPorts::stop_accepting`] waits for it.
#[derive(Debug)]
pub struct ApplicationPort {
    socket: TcpListener,
    kind: ApplicationPortKind,
    stop: watch::Receiver<Option<SocketDisposal>>,
    ports: ApplicationPorts,
}

impl ApplicationPort {
    /// Runs `serve` in a task for each connection, until the agent stops accepting. Dropping the
    /// future closes the port and its connections, and only that drops `serve`.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the current runtime, or removed from it.
    pub async fn serve<F>(self, serve: impl Fn(AcceptedConnection) -> F) -> io::Result<!>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Self { socket, kind, mut stop, ports } = self;
        let listener = tokio::net::TcpListener::from_std(socket)?;
        let mut connections = ConnectionTasks::new(ConnLimits::for_application_port(), ports.evictions());

        let disposal = tokio::select! {
            biased;
            Ok(disposal) = stop.wait_for(Option::is_some) => *disposal,
            never = connections.accept(&listener, &serve) => match never {},
        };
        if disposal == Some(SocketDisposal::Keep) {
            let slow_requests = connections.wait_for_current_requests();
            tokio::select! {
                () = slow_requests => {}
                never = connections.accept(&listener, &serve) => match never {},
            }
            ports.idle_sockets.lock().push(listener.into_std()?);
        } else {
            drop(listener);
        }

        connections.close(kind.idle_time()).await;
        drop(stop);
        std::future::pending().await
    }

    #[cfg(test)]
    pub fn address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    /// Serves a port whose connections echo two bytes, one at a time, and then end.
    fn serve_echo(ports: &ApplicationPorts, address: SocketAddr) -> SocketAddr {
        let port = ports.open(ApplicationPortKind::Tls, address).unwrap();
        let address = port.address();
        tokio::spawn(port.serve(|AcceptedConnection { mut stream, .. }| async move {
            for _ in 0..2 {
                let Ok(byte) = stream.read_u8().await else { return };
                stream.write_u8(byte).await.unwrap();
            }
        }));
        address
    }

    async fn echo(stream: &mut TcpStream) -> io::Result<u8> {
        stream.write_u8(7).await?;
        stream.read_u8().await
    }

    #[tokio::test]
    async fn running_request_finishes_and_a_new_one_waits_for_the_next_agent() {
        let ports = ApplicationPorts::default();
        let address = serve_echo(&ports, (Ipv4Addr::LOCALHOST, 0).into());
        let mut running = TcpStream::connect(address).await.unwrap();
        echo(&mut running).await.unwrap();

        let ((), rest) = tokio::join!(ports.stop_accepting(SocketDisposal::Keep), echo(&mut running));
        let mut waiting = TcpStream::connect(address).await.unwrap();
        serve_echo(&ApplicationPorts::new(ports.take_sockets()), address);

        assert_eq!(rest.unwrap(), 7);
        assert_eq!(echo(&mut waiting).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn request_that_outlasts_the_idle_time_is_not_cut() {
        let ports = ApplicationPorts::default();
        let port = ports.open(ApplicationPortKind::Http, (Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let mut client = TcpStream::connect(port.address()).await.unwrap();
        tokio::spawn(port.serve(|AcceptedConnection { mut stream, activity, .. }| async move {
            activity.record_request(std::time::Instant::now());
            stream.write_u8(0).await.unwrap();
            let byte = stream.read_u8().await.unwrap();
            stream.write_u8(byte).await.unwrap();
        }));
        client.read_u8().await.unwrap();

        let mut stop = Box::pin(ports.stop_accepting(SocketDisposal::Keep));
        timeout(ApplicationPortKind::Http.idle_time() * 3 / 2, &mut stop).await.unwrap_err();

        assert_eq!(echo(&mut client).await.unwrap(), 7);
        stop.await;
    }

    #[tokio::test]
    async fn stop_refuses_new_connections_and_cuts_an_idle_one() {
        let ports = ApplicationPorts::default();
        let address = serve_echo(&ports, (Ipv4Addr::LOCALHOST, 0).into());
        let mut idle = TcpStream::connect(address).await.unwrap();
        echo(&mut idle).await.unwrap();
        tokio::time::pause();

        ports.stop_accepting(SocketDisposal::Close).await;

        assert!(echo(&mut idle).await.is_err());
        assert!(ports.take_sockets().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn inherited_socket_that_nothing_serves_is_closed() {
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        let ports = ApplicationPorts::new(vec![socket]);
        assert!(ports.has_inherited(address));

        ports.clone().close_unclaimed().await;

        assert!(!ports.has_inherited(address));
    }
}
