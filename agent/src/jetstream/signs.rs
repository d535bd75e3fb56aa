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
pub enum Sound {
    /// The connection was neither established nor refused. The cause may be in the network, such as a firewall.
    Cut,
    /// Connections are refused.
    Refused,
    /// The kernel accepts the connection, but the server sends nothing.
    Mute,
    /// The server sent some data, so it is alive.
    Heard,
}

/// The result of one liveness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Signs {
    /// Status of the server's ports.
    pub sound: Sound,
    /// Whether JetStream is available, or `None` if that is unknown.
    pub jetstream: Option<bool>,
}

/// Probes the monitoring port and, if known, the client port, and returns the better status. Takes at most twice
/// `request_timeout`.
pub async fn listen(monitor: SocketAddr, client: Option<SocketAddr>, deadline: Duration) -> Sound {
    let client = async {
        match client {
            Some(at) => greeting(at, deadline).await,
            None => Sound::Cut,
        }
    };
    let question = "GET /healthz HTTP/1.0\r\n\r\n";
    let (monitor, client) = tokio::join!(hear(monitor, question, deadline), client);
    monitor.max(client)
}

/// Probes the client port at `addr`, where the server sends its greeting without being asked.
pub async fn greeting(at: SocketAddr, deadline: Duration) -> Sound {
    hear(at, "", deadline).await
}

async fn hear(at: SocketAddr, question: &str, deadline: Duration) -> Sound {
    let mut stream = match timeout(deadline, TcpStream::connect(at)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(err)) if err.kind() == io::ErrorKind::ConnectionRefused => return Sound::Refused,
        Ok(Err(_)) | Err(_) => return Sound::Cut,
    };
    let heard = async {
        stream.write_all(question.as_bytes()).await?;
        stream.read_u8().await
    };
    match timeout(deadline, heard).await {
        Ok(Ok(_)) => Sound::Heard,
        // Treat a connection that is closed without any data as refused.
        Ok(Err(_)) => Sound::Refused,
        Err(_) => Sound::Mute,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const SHORT: Duration = Duration::from_millis(200);

    #[tokio::test]
    async fn probe_distinguishes_silent_responding_and_closed_ports() {
        let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = mute.local_addr().unwrap();
        assert_eq!(listen(at, None, SHORT).await, Sound::Mute);
        assert_eq!(listen(at, Some(at), SHORT).await, Sound::Mute);
        let greets = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let greeting = greets.local_addr().unwrap();
        let greeted = async {
            let (mut stream, _) = greets.accept().await.unwrap();
            stream.write_all(b"INFO").await.unwrap();
        };
        let (heard, ()) = tokio::join!(listen(at, Some(greeting), SHORT), greeted);
        assert_eq!(heard, Sound::Heard);
        drop((mute, greets));
        assert_eq!(listen(at, Some(greeting), SHORT).await, Sound::Refused);
    }
}
