//! Relays one connection in both directions without parsing the data. An idle connection holds no buffer.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::timeout;

/// Buffer size per direction of a proxied connection, in bytes.
const BUFFER_BYTES: usize = 16 << 10;

/// Timeouts of a proxied connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProxyConnectionTimeouts {
    /// Timeout for connecting to the engine.
    pub(super) connect: Duration,
    /// Timeout for a write to a peer that does not read. A NATS server uses 10 s.
    pub(super) write: Duration,
    /// Maximum time that one direction of a proxied connection stays open after the other has closed.
    pub(super) half_close: Duration,
}

impl Default for ProxyConnectionTimeouts {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { connect: seconds(2), write: seconds(30), half_close: seconds(30) }
    }
}

/// Relays data between the two sockets until both directions have closed, or one fails or times out.
pub(super) async fn relay(
    client: &mut TcpStream,
    engine: &mut TcpStream,
    timeouts: ProxyConnectionTimeouts,
) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let (from_engine, to_engine) = engine.split();
    let upstream = copy_one_way(from_client, to_engine, timeouts.write);
    let downstream = copy_one_way(from_engine, to_client, timeouts.write);
    tokio::pin!(upstream, downstream);
    // A peer that has closed its sending side may still receive, but only for a limited time.
    let other_direction = tokio::select! {
        result = &mut upstream => { result?; timeout(timeouts.half_close, downstream).await }
        result = &mut downstream => { result?; timeout(timeouts.half_close, upstream).await }
    };
    other_direction.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Copies data in one direction until EOF, then shuts down the receiving socket's write side.
async fn copy_one_way(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    write_timeout: Duration,
) -> io::Result<()> {
    loop {
        from.readable().await?;
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        if from.read_buf(&mut buffer).await? == 0 {
            return to.shutdown().await;
        }
        let mut remaining = buffer.as_slice();
        while !remaining.is_empty() {
            let written = timeout(write_timeout, to.write(remaining)).await??;
            remaining = remaining.get(written..).unwrap_or_default();
        }
    }
}
