//! A connection to a peer's monitoring port that stays open, so that the kernel reports when the peer fails.
//!
//! The connection closes as soon as the peer's server exits, and TCP keepalive closes it if the host or the network
//! path goes silent. Neither the agent nor the server runs in between. The route is no substitute, because a server
//! lists the route to a silent host for 15 seconds or more.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use rustix::net::sockopt;
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;

/// nats-server closes a connection that sends no request within five seconds, but sets no limit after the first one.
/// Go's HTTP server answers this request before any handler.
const FIRST_REQUEST: &[u8] = b"OPTIONS * HTTP/1.1\r\nHost: nats\r\n\r\n";
/// Limit on what a peer may send. The response of nats-server has 75 bytes.
const MAX_RESPONSE_BYTES: usize = 1024;
/// Silence after which the kernel sends a keepalive packet. With its timeout and the connection attempt that follows, a
/// silent peer is noticed within five seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Time in which a keepalive packet must be acknowledged. A lost packet only causes a new connection attempt.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// `TCP_USER_TIMEOUT` (tcp(7)), which makes the first unanswered keepalive packet final and also covers the request.
const USER_TIMEOUT_MILLIS: u32 = 1500;

/// An open connection, which proves that the peer was reachable within the last three seconds.
#[derive(Debug)]
pub(super) struct PeerKeepaliveConnection {
    stream: TcpStream,
    received_bytes: usize,
    /// The time at which the request was sent.
    pub(super) opened_at: Instant,
}

impl PeerKeepaliveConnection {
    /// Keeps `stream` open until the peer closes it or goes silent.
    pub(super) async fn hold(mut stream: TcpStream) -> io::Result<Self> {
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_TIMEOUT)?;
        sockopt::set_tcp_user_timeout(&stream, USER_TIMEOUT_MILLIS)?;
        sockopt::set_socket_keepalive(&stream, true)?;
        stream.write_all(FIRST_REQUEST).await?;
        Ok(Self { stream, received_bytes: 0, opened_at: Instant::now() })
    }

    /// Returns whether the peer's kernel keeps the connection open, but its server has not responded yet.
    pub(super) fn is_unanswered(&mut self) -> bool {
        self.poll_closed(&mut Context::from_waker(Waker::noop())).is_pending() && self.received_bytes == 0
    }

    /// Discards the response, and is ready once the connection has ended.
    pub(super) fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<PeerConnectionEnd> {
        let mut bytes = [0; 128];
        while self.received_bytes <= MAX_RESPONSE_BYTES {
            let mut buffer = ReadBuf::new(&mut bytes);
            match ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() => self.received_bytes += buffer.filled().len(),
                Err(err) if err.kind() != io::ErrorKind::ConnectionReset => {
                    return Poll::Ready(PeerConnectionEnd::Silent);
                }
                _ => break,
            }
        }
        Poll::Ready(PeerConnectionEnd::ClosedByPeer)
    }
}

/// The reason why the connection to a peer has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerConnectionEnd {
    ClosedByPeer,
    Silent,
}
