//! Liveness probe: checks whether a server sends any data on its ports. It runs only after normal requests have failed,
//! to distinguish a hung server from one that is merely unhealthy.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The result of probing a server's ports, ordered from least to most evidence that the server is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortProbeResult {
    /// The connection was neither established nor refused. The cause may be in the network, such as a firewall.
    Unreachable,
    /// TCP connections to the server are refused.
    Refused,
    /// The kernel accepts the connection, but the server sends nothing.
    Unresponsive,
    /// The server sent some data, so it is alive.
    Responding,
}

/// The result of one liveness probe of a NATS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessProbeResult {
    /// Status of the server's ports.
    pub port_status: PortProbeResult,
    /// Whether JetStream is available, or `None` if that is unknown.
    pub jetstream_available: Option<bool>,
}

/// Probes a server's monitoring port and, if known, the client port, and returns the better status. Takes at most twice
/// `request_timeout`.
pub async fn probe_ports(
    monitor: SocketAddr,
    client: Option<SocketAddr>,
    request_timeout: Duration,
) -> PortProbeResult {
    let client = async {
        match client {
            Some(addr) => probe_client_port(addr, request_timeout).await,
            None => PortProbeResult::Unreachable,
        }
    };
    let request = "GET /healthz HTTP/1.0\r\n\r\n";
    let (monitor, client) = tokio::join!(probe_port(monitor, request, request_timeout), client);
    monitor.max(client)
}

/// Probes the client port at `addr`, where the server sends its greeting without being asked.
pub async fn probe_client_port(addr: SocketAddr, request_timeout: Duration) -> PortProbeResult {
    probe_port(addr, "", request_timeout).await
}

async fn probe_port(addr: SocketAddr, request: &str, request_timeout: Duration) -> PortProbeResult {
    let mut stream = match timeout(request_timeout, TcpStream::connect(addr)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(err)) if err.kind() == io::ErrorKind::ConnectionRefused => return PortProbeResult::Refused,
        Ok(Err(_)) | Err(_) => return PortProbeResult::Unreachable,
    };
    let first_byte = async {
        stream.write_all(request.as_bytes()).await?;
        stream.read_u8().await
    };
    match timeout(request_timeout, first_byte).await {
        Ok(Ok(_)) => PortProbeResult::Responding,
        // Treat a connection that is closed without any data as refused.
        Ok(Err(_)) => PortProbeResult::Refused,
        Err(_) => PortProbeResult::Unresponsive,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

    #[tokio::test]
    async fn liveness_probe_distinguishes_silent_responding_and_closed_server_ports() {
        let silent_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = silent_listener.local_addr().unwrap();
        assert_eq!(probe_ports(addr, None, PROBE_TIMEOUT).await, PortProbeResult::Unresponsive);
        assert_eq!(probe_ports(addr, Some(addr), PROBE_TIMEOUT).await, PortProbeResult::Unresponsive);
        let greeting_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let greeting_addr = greeting_listener.local_addr().unwrap();
        let send_greeting = async {
            let (mut stream, _) = greeting_listener.accept().await.unwrap();
            stream.write_all(b"INFO").await.unwrap();
        };
        let (status, ()) = tokio::join!(probe_ports(addr, Some(greeting_addr), PROBE_TIMEOUT), send_greeting);
        assert_eq!(status, PortProbeResult::Responding);
        drop((silent_listener, greeting_listener));
        assert_eq!(probe_ports(addr, Some(greeting_addr), PROBE_TIMEOUT).await, PortProbeResult::Refused);
    }
}
