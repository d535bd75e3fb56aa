//! The JetStream protocols that carry a snapshot from a server and to one, in chunks.

use std::time::Duration;

use async_nats::Subscriber;
use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::{StreamConfig, StreamInfo, StreamState};
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::SnapshotError;
use super::format::frames::{ChunkSink, ChunkSource, STREAM_IDENTIFIER};
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsResult};

/// Maximum size of a chunk in bytes.
const CHUNK_BYTES: usize = 128 << 10;
/// Number of frames that are prepared while the server stores earlier ones.
const QUEUED_FRAMES: usize = 6;
/// Interval at which an empty frame is sent while no other is ready. The server abandons a restore after five seconds
/// without a chunk, and a slow link or CPU can need longer than that for one message block.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for the next frame, so that a hung share does not keep a restore open on the server.
const FRAME_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for the next snapshot chunk, or for the acknowledgement of a restore chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the meta leader to accept a server that has just joined or restarted. It calls a healthy member
/// offline until that member's next status report (`selectPeerGroup` in nats-server 2.12 and 2.15).
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(45);
const PLACEMENT_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const MIN_COMPLETION_TIMEOUT: Duration = Duration::from_secs(120);
const MIN_LOADED_BYTES_PER_SECOND: u64 = 2 << 20;

/// A snapshot that a server is sending. The server sends at most 8 MiB ahead, and gives up after a pause of 5 seconds.
pub(crate) struct SnapshotDownload {
    nats: NatsClient,
    chunks: Subscriber,
    received_chunks: u64,
    /// The stream's state at the start of the snapshot.
    pub state: StreamState,
}

impl SnapshotDownload {
    /// Requests a snapshot of `stream` from its leader.
    pub(crate) async fn start(
        nats: &NatsClient,
        stream: &str,
        with_consumers: bool,
    ) -> Result<Self, SnapshotError> {
        let inbox = nats.client().new_inbox();
        let chunks = nats.client().subscribe(inbox.clone()).await.map_err(broken_off)?;
        let request = json!({
            "deliver_subject": inbox, "chunk_size": chunk_limit(nats),
            "no_consumers": !with_consumers,
        });
        let response = nats.jetstream_request(&format!("STREAM.SNAPSHOT.{stream}"), &request).await?;
        let StreamInfo { state, .. } = nats.parse_response("STREAM.SNAPSHOT", response)?;
        Ok(Self { nats: nats.clone(), chunks, received_chunks: 0, state })
    }
}

impl ChunkSource for SnapshotDownload {
    async fn next_chunk(&mut self) -> Result<Bytes, SnapshotError> {
        let chunk = timeout(CHUNK_TIMEOUT, self.chunks.next()).await;
        let chunk =
            chunk.map_err(|_| broken_off(format!("no data arrived for {} s", CHUNK_TIMEOUT.as_secs())))?;
        let chunk = chunk.ok_or_else(|| broken_off("the connection closed"))?;

        // The closing message is empty. Its status is 204 or absent after a success.
        if let Some(status) = chunk.status.filter(|status| status.as_u16() != 204) {
            return Err(broken_off(format!("{status} {}", chunk.description.unwrap_or_default())));
        }

        if let Some(reply) = chunk.reply {
            // Chunks are plain messages, which a reconnect can lose. The reply subject ends in the chunk's number.
            self.received_chunks += 1;
            let number = reply.rsplit('.').next().and_then(|number| number.parse::<u64>().ok());
            if number.is_some_and(|number| number > self.received_chunks) {
                return Err(broken_off("a chunk was lost"));
            }
            self.nats.client().publish(reply, Bytes::new()).await.map_err(broken_off)?;
        }
        Ok(chunk.payload)
    }
}

/// A restore that a server has accepted. The server gives up if it can store no chunk for 5 seconds.
pub struct SnapshotUpload {
    nats: NatsClient,
    /// The subject on which the server receives the chunks.
    subject: String,
    queue: mpsc::Sender<Bytes>,
    sender: AbortOnDropHandle<NatsResult<Value>>,
}

impl SnapshotUpload {
    /// Requests the restore of a stream with `config`, which overrides the configuration in the snapshot.
    ///
    /// # Errors
    /// Fails if the request times out or is refused, for example because the stream exists.
    pub async fn start(
        nats: &NatsClient,
        config: &StreamConfig,
        state: &Value,
    ) -> Result<Self, SnapshotError> {
        let request_subject = format!("STREAM.RESTORE.{}", config.name);
        let request = json!({"config": config, "state": state});
        let poller = Poller::new(PLACEMENT_TIMEOUT, PLACEMENT_RETRY_INTERVAL);
        let response = loop {
            match nats.jetstream_request(&request_subject, &request).await {
                // A refused placement has changed nothing, so the request can be repeated.
                Err(err) if err.is(NatsApiErrorKind::PeerOffline) => poller.pause_or(err).await?,
                result => break result?,
            }
        };
        let subject = response["deliver_subject"].as_str().unwrap_or_default().to_owned();
        let (queue, frames) = mpsc::channel(QUEUED_FRAMES);
        let completion_timeout = completion_timeout(state["bytes"].as_u64().unwrap_or_default());
        let sender = tokio::spawn(send_chunks(nats.clone(), subject.clone(), frames, completion_timeout));
        let sender = AbortOnDropHandle::new(sender);
        Ok(Self { nats: nats.clone(), subject, queue, sender })
    }

    /// Ends the snapshot, and returns the information on the restored stream. One replica has the data by then.
    ///
    /// # Errors
    /// Fails if the server has given up or cannot load the snapshot.
    pub async fn finish(&mut self) -> Result<StreamInfo, SnapshotError> {
        // If the queue is closed, the sender's result has the reason.
        let _ = self.queue.send(Bytes::new()).await;
        let response = (&mut self.sender).await.map_err(broken_off)??;
        Ok(self.nats.parse_response("STREAM.RESTORE", response)?)
    }

    /// Makes the server give up now, which it does when a chunk has no reply subject.
    pub(crate) async fn abort(self) {
        self.sender.abort();
        // If this fails, the server gives up a few seconds later.
        let _ = self.nats.client().publish(self.subject, Bytes::new()).await;
    }
}

impl ChunkSink for &mut SnapshotUpload {
    async fn write_chunk(&mut self, frames: Bytes) -> Result<(), SnapshotError> {
        if self.queue.send(frames).await.is_err() {
            self.finish().await?;
            return Err(broken_off("the server accepts no more data"));
        }
        Ok(())
    }
}

/// Sends the queued frames one chunk at a time, and returns the response to the empty chunk that ends them.
async fn send_chunks(
    nats: NatsClient,
    subject: String,
    mut queue: mpsc::Receiver<Bytes>,
    completion_timeout: Duration,
) -> NatsResult<Value> {
    let chunk_bytes = chunk_limit(&nats);
    let mut idle_time = Duration::ZERO;
    while idle_time < FRAME_TIMEOUT {
        let next = timeout(KEEPALIVE_INTERVAL, queue.recv()).await;
        idle_time = if next.is_ok() { Duration::ZERO } else { idle_time + KEEPALIVE_INTERVAL };
        let Some(frames) = next.unwrap_or(Some(Bytes::from_static(STREAM_IDENTIFIER))) else { break };
        if frames.is_empty() {
            return nats.request(&subject, frames, completion_timeout).await;
        }
        for chunk in frames.chunks(chunk_bytes) {
            nats.request_retrying_no_responders(&subject, frames.slice_ref(chunk), CHUNK_TIMEOUT).await?;
        }
    }
    Err(nats.request_error(&subject, "no more data arrived from the backup"))
}

/// Returns the timeout after the last restore chunk, while the server unpacks and loads a stream of `bytes`.
fn completion_timeout(bytes: u64) -> Duration {
    MIN_COMPLETION_TIMEOUT + Duration::from_secs(bytes / MIN_LOADED_BYTES_PER_SECOND)
}

fn chunk_limit(nats: &NatsClient) -> usize {
    nats.client().server_info().max_payload.clamp(1, CHUNK_BYTES)
}

fn broken_off(cause: impl std::fmt::Display) -> SnapshotError {
    SnapshotError::BrokenOff(format!("{cause}"))
}
