//! The stream that stores the leader lease and the operator's promote request. Each subject keeps only its latest
//! message.

use std::error::Error;
use std::time::{Duration, Instant};

use async_nats::jetstream::context::{ContextBuilder, PublishError};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use async_nats::jetstream::{self, Context};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use futures::StreamExt as _;
use serde_json::json;

use super::{LeaderLease, StoredLeaderLease};
pub use crate::servers::engine::nimsforest::stream_names::LEASE_STREAM;

const LEASE_SUBJECT: &str = "FOREST_AGENTS.lease";
const PROMOTE_SUBJECT: &str = "FOREST_AGENTS.promote";
/// The subject of an empty message after each release of the lease. A subscription to the lease's own subject would keep
/// its writer from getting `no responders` while the stream is unavailable.
const RELEASE_NOTICE_SUBJECT: &str = "_FOREST_AGENT.lease.released";
/// Timeout for requests to the leader lease stream. A response takes milliseconds, and none arrives during a leader
/// change.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// Size limit of the leader lease stream, far more than its two messages need.
const MAX_STREAM_BYTES: u64 = 64 << 10;

/// Interval for repeating a request to move NimsForest to another node. A request that is not repeated expires, because
/// its command was presumably killed.
const PROMOTE_REPEAT_INTERVAL: Duration = Duration::from_secs(5);

/// An operator's request to move NimsForest to a node. It is repeated for as long as the command waits.
#[derive(Debug)]
pub struct NimsforestSwitchoverRequest<'a> {
    lease_stream: &'a LeaderLeaseStreamClient,
    node: &'a str,
    published_at: Option<Instant>,
}

impl<'a> NimsforestSwitchoverRequest<'a> {
    /// Creates a request for `node` to run NimsForest. Nothing is published yet.
    #[must_use]
    pub fn new(lease_stream: &'a LeaderLeaseStreamClient, node: &'a str) -> Self {
        Self { lease_stream, node, published_at: None }
    }

    /// Publishes the request to move NimsForest to a node, or repeats it if the interval has passed.
    pub async fn refresh(&mut self) {
        if self.published_at.is_none_or(|time| time.elapsed() >= PROMOTE_REPEAT_INTERVAL)
            && self.lease_stream.publish_promote_request(self.node).await.is_ok()
        {
            self.published_at = Some(Instant::now());
        }
    }

    /// Withdraws the request to move NimsForest to a node, unless one for another node has replaced it. If that fails,
    /// the request expires on its own.
    pub async fn withdraw(self) {
        let request = self.lease_stream.read_promote_request().await;
        if matches!(request, Ok(Some(stored)) if stored.node == self.node) {
            let _ = self.lease_stream.publish_promote_request("").await;
        }
    }
}

/// The notices that the lease has been released. They only make a node read the lease sooner, so one can be lost or forged.
#[derive(Debug, Default)]
pub struct LeaseReleaseNotices {
    /// The subscription, and the ids of the server and the connection that carry it.
    subscription: Option<((String, u64), async_nats::Subscriber)>,
}

impl LeaseReleaseNotices {
    /// Receives the notices through `nats` from now on.
    pub async fn follow(&mut self, nats: &NatsClient) {
        let info = nats.client().server_info();
        let connection = (info.server_id, info.client_id);
        if self.subscription.as_ref().is_none_or(|(current, _)| *current != connection) {
            let subscriber = nats.client().subscribe(RELEASE_NOTICE_SUBJECT).await.ok();
            self.subscription = subscriber.map(|subscriber| (connection, subscriber));
        }
    }

    /// Waits for a notice. Cancel safe.
    pub async fn next(&mut self) {
        if let Some((_, subscriber)) = &mut self.subscription
            && subscriber.next().await.is_some()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}

/// Client for the stream that stores NimsForest's leader lease, over an anonymous connection.
#[derive(Debug, Clone)]
pub struct LeaderLeaseStreamClient {
    nats: NatsClient,
    jetstream: Context,
}

/// An operator's request to move NimsForest, as the lease's stream holds it.
#[derive(Debug)]
pub struct StoredPromoteRequest {
    /// The node that is to run NimsForest.
    pub node: String,
    /// The request's sequence number in the stream.
    pub sequence: u64,
}

impl LeaderLeaseStreamClient {
    /// Creates a client for the leader lease stream that uses the connection `nats`.
    #[must_use]
    pub fn new(nats: NatsClient) -> Self {
        let context = ContextBuilder::new().timeout(REQUEST_TIMEOUT).ack_timeout(REQUEST_TIMEOUT);
        Self { jetstream: context.build(nats.client().clone()), nats }
    }

    /// Creates the leader lease stream with `replicas` replicas, unless it exists.
    ///
    /// # Errors
    /// Fails if a request times out or is rejected.
    pub async fn ensure_exists(&self, replicas: usize) -> NatsResult<()> {
        // Direct gets are disabled so that reads go to the leader, because other replicas may lag.
        let config = json!({
            "name": LEASE_STREAM, "subjects": [format!("{LEASE_STREAM}.>")], "retention": "limits", "storage": "file",
            "max_msgs_per_subject": 1, "max_bytes": MAX_STREAM_BYTES, "discard": "old", "allow_direct": false,
            "num_replicas": replicas, "description": "leader lease for NimsForest failover",
        });
        if crate::nimsforest::streams::fetch_stream(&self.nats, LEASE_STREAM).await?.is_none() {
            self.nats.jetstream_request(&format!("STREAM.CREATE.{LEASE_STREAM}"), &config).await?;
        }
        Ok(())
    }

    /// Reads NimsForest's leader lease. Returns `None` if none has been written or the stream does not exist yet.
    ///
    /// # Errors
    /// Fails if the stream leader does not respond or the lease cannot be parsed.
    pub async fn read_lease(&self) -> NatsResult<Option<StoredLeaderLease>> {
        let Some((sequence, content)) = self.last_message(LEASE_SUBJECT).await? else { return Ok(None) };
        let lease = serde_json::from_slice(&content);
        let lease = lease.map_err(|err| request_error(LEASE_SUBJECT, err))?;
        Ok(Some(StoredLeaderLease { lease, sequence }))
    }

    /// Writes NimsForest's leader lease if the subject's last sequence number is `expected_sequence`. Returns the new
    /// sequence number, or `None` on a mismatch.
    ///
    /// # Errors
    /// Fails if no acknowledgement arrives. The lease may have been written anyway.
    pub async fn write_lease(&self, lease: &LeaderLease, expected_sequence: u64) -> NatsResult<Option<u64>> {
        let content = serde_json::to_vec(lease).map_err(|err| request_error(LEASE_SUBJECT, err))?;
        let message =
            PublishMessage::build().payload(content.into()).expected_last_subject_sequence(expected_sequence);
        match self.publish(LEASE_SUBJECT, message).await {
            Ok(sequence) => Ok(Some(sequence)),
            Err(err) => match err.source().and_then(|source| source.downcast_ref()).map(api_error_kind) {
                Some(NatsApiErrorKind::WrongLastSequence) => Ok(None),
                _ => Err(request_error(LEASE_SUBJECT, err)),
            },
        }
    }

    /// Notifies the other nodes that the lease has been released.
    pub async fn announce_release(&self) {
        // They poll the lease too.
        let _ = self.nats.client().publish(RELEASE_NOTICE_SUBJECT, bytes::Bytes::new()).await;
    }

    /// Returns the last request to move NimsForest, unless it was withdrawn.
    ///
    /// # Errors
    /// Fails like [`Self::read_lease`].
    pub async fn read_promote_request(&self) -> NatsResult<Option<StoredPromoteRequest>> {
        let Some((sequence, content)) = self.last_message(PROMOTE_SUBJECT).await? else { return Ok(None) };

        // An empty message withdraws the request.
        if content.is_empty() {
            return Ok(None);
        }
        Ok(Some(StoredPromoteRequest { node: String::from_utf8_lossy(&content).into_owned(), sequence }))
    }

    /// Publishes a request to move NimsForest to `node`. An empty name withdraws the request.
    ///
    /// # Errors
    /// Fails if the publish times out or is rejected.
    pub async fn publish_promote_request(&self, node: &str) -> NatsResult<()> {
        let message = PublishMessage::build().payload(node.to_owned().into());
        let result = self.publish(PROMOTE_SUBJECT, message).await;
        result.map(drop).map_err(|err| request_error(PROMOTE_SUBJECT, err))
    }

    /// Publishes `message`, waits for the acknowledgement and returns its sequence number.
    async fn publish(&self, subject: &'static str, message: PublishMessage) -> Result<u64, PublishError> {
        Ok(self.jetstream.send_publish(subject, message).await?.await?.sequence)
    }

    /// Returns the sequence number and the payload of the last message on `subject`.
    async fn last_message(&self, subject: &str) -> NatsResult<Option<(u64, bytes::Bytes)>> {
        let stream = self
            .jetstream
            .get_stream_no_info(LEASE_STREAM)
            .await
            .map_err(|err| request_error(subject, err))?;
        match stream.get_last_raw_message_by_subject(subject).await {
            Ok(message) => Ok(Some((message.sequence, message.payload))),
            Err(err) => match err.kind() {
                LastRawMessageErrorKind::NoMessageFound => Ok(None),
                LastRawMessageErrorKind::JetStream(api_error)
                    if api_error_kind(&api_error) == NatsApiErrorKind::StreamNotFound =>
                {
                    Ok(None)
                }
                _ => Err(request_error(subject, err)),
            },
        }
    }
}

fn api_error_kind(error: &jetstream::Error) -> NatsApiErrorKind {
    error.error_code().into()
}

fn request_error(subject: &str, error: impl Error) -> NatsServerRequestError {
    NatsServerRequestError::new(subject, NatsRequestErrorCause::other(error))
}
