//! Relays one connection in both directions without parsing the data. An idle connection holds no buffer.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::ConnActivity;

/// Size of the buffer for each direction, which is the most that a TLS record holds.
const BUFFER_BYTES: usize = 16 << 10;

/// The timeouts of a relayed connection. [`Duration::MAX`] never expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayTimeouts {
    /// Maximum time in which no byte passes in either direction.
    pub idle: Duration,
    /// Timeout for a write to a peer that does not read.
    pub write: Duration,
    /// Maximum time that one direction stays open after the other has closed.
    pub half_close: Duration,
}

/// Passes bytes both ways until both sides have finished, or until a timeout expires. Whatever the protocol is, a client
/// that has sent last counts in `activity` as waiting for a response.
pub async fn relay(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    timeouts: RelayTimeouts,
    activity: Option<&ConnActivity>,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let progress = Notify::new();
    let record = |update: fn(&ConnActivity, Instant)| {
        if let Some(activity) = activity {
            update(activity, Instant::now());
        }
        progress.notify_one();
    };

    // A server may respond and close before it has read everything. An error in this direction therefore does not end
    // the other one, as it would in `copy_bidirectional`.
    let mut inbound = pin!(async {
        let _ =
            copy(&mut from_client, &mut to_server, timeouts.write, || record(ConnActivity::record_request))
                .await;
        let _ = to_server.shutdown().await;
    });
    let mut outbound = pin!(async {
        copy(&mut from_server, &mut to_client, timeouts.write, || record(ConnActivity::record_response))
            .await?;
        to_client.shutdown().await
    });
    let both_directions = async {
        tokio::select! {
            () = &mut inbound => timeout(timeouts.half_close, outbound).await?,
            result = &mut outbound => {
                result?;
                timeout(timeouts.half_close, inbound).await.map_err(io::Error::from)
            }
        }
    };
    let idle = async { while timeout(timeouts.idle, progress.notified()).await.is_ok() {} };

    tokio::select! {
        result = both_directions => result,
        () = idle => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Copies until `reader` ends, and calls `record_progress` after each write.
async fn copy(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    write_timeout: Duration,
    record_progress: impl Fn(),
) -> io::Result<()> {
    loop {
        // The buffer is freed whenever there is nothing to read.
        let read = poll_fn(|context| {
            let mut buffer = Vec::with_capacity(BUFFER_BYTES);
            let result = ready!(pin!(reader.read_buf(&mut buffer)).poll(context));
            Poll::Ready(result.map(|_| buffer))
        });
        let bytes = read.await?;
        if bytes.is_empty() {
            return Ok(());
        }

        timeout(write_timeout, writer.write_all(&bytes)).await??;
        timeout(write_timeout, writer.flush()).await??;
        record_progress();
    }
}
