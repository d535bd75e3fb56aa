//! Relays one connection in both directions without parsing the data. An idle connection holds no buffer.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::time::timeout;

/// Buffer size per direction, in bytes.
const BUFFER: usize = 16 << 10;

/// Timeouts of a proxied connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Patience {
    /// Timeout for connecting to the engine.
    pub(super) connect: Duration,
    /// Timeout for a write to a peer that does not read. A NATS server uses 10 s.
    pub(super) stuck: Duration,
    /// Maximum time that one direction stays open after the other has closed.
    pub(super) half: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { connect: seconds(2), stuck: seconds(30), half: seconds(30) }
    }
}

/// Relays data between the two sockets until both directions have closed, or one fails or times out.
pub(super) async fn carry(
    client: &mut TcpStream,
    engine: &mut TcpStream,
    patience: Patience,
) -> io::Result<()> {
    let ((from_client, to_client), (from_engine, to_engine)) = (client.split(), engine.split());
    let asked = pass(from_client, to_engine, patience.stuck);
    let told = pass(from_engine, to_client, patience.stuck);
    tokio::pin!(asked, told);
    // A peer that has closed its sending side may still receive, but only for a limited time.
    let rest = tokio::select! {
        ended = &mut asked => { ended?; timeout(patience.half, told).await }
        ended = &mut told => { ended?; timeout(patience.half, asked).await }
    };
    rest.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Copies data in one direction until EOF, then shuts down the receiving socket's write side.
async fn pass(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, stuck: Duration) -> io::Result<()> {
    loop {
        from.readable().await?;
        let mut buffer = Vec::with_capacity(BUFFER);
        if from.read_buf(&mut buffer).await? == 0 {
            return to.shutdown().await;
        }
        let mut left = buffer.as_slice();
        while !left.is_empty() {
            let written = timeout(stuck, to.write(left)).await;
            let written = written.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
            left = left.get(written..).unwrap_or_default();
        }
    }
}
