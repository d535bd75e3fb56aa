//! The stream that stores the leader lease and the operator's promote request. Each subject keeps only its latest
//! message.

use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::context::{ContextBuilder, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use serde_json::json;

use super::{Claim, Found};
use crate::fault::chain;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;

/// Name of the lease stream.
pub const STREAM: &str = "FOREST_AGENTS";
const CLAIM: &str = "FOREST_AGENTS.lease";
const WISH: &str = "FOREST_AGENTS.promote";
/// Request timeout. A response takes milliseconds, and none arrives during a leader change.
const ANSWER: Duration = Duration::from_millis(1500);
/// Text of the server's error for a mismatch of the expected sequence number.
const REFUSED: &str = "wrong last sequence";
/// Size limit of the stream, far more than its two messages need.
const MOST_BYTES: u64 = 64 << 10;

/// Interval for repeating a promote request. A request that is not repeated expires, because its command was presumably
/// killed.
const AGAIN: Duration = Duration::from_secs(5);

/// An operator's request to move NimsForest to a node. It is repeated for as long as the command waits.
#[derive(Debug)]
pub struct Wish<'a> {
    ledger: &'a Ledger,
    node: &'a str,
    said: Option<Instant>,
}

impl<'a> Wish<'a> {
    /// Creates a request for `node` to run NimsForest. Nothing is published yet.
    #[must_use]
    pub fn of(ledger: &'a Ledger, node: &'a str) -> Self {
        Self { ledger, node, said: None }
    }

    /// Publishes the request, or repeats it if the interval has passed.
    pub async fn keep_up(&mut self) {
        if self.said.is_none_or(|at| at.elapsed() >= AGAIN) && self.ledger.wish_for(self.node).await.is_ok() {
            self.said = Some(Instant::now());
        }
    }

    /// Withdraws the request, unless one for another node has replaced it. If that fails, the request expires on its
    /// own.
    pub async fn take_back(self) {
        if self.ledger.wish().await.is_ok_and(|wish| wish.is_some_and(|(node, _)| node == self.node)) {
            let _ = self.ledger.wish_for("").await;
        }
    }
}

/// Client for the lease stream, over an anonymous connection.
#[derive(Debug, Clone)]
pub struct Ledger {
    api: Api,
    jetstream: Context,
}

impl Ledger {
    /// Creates a client that uses the connection `nats`.
    #[must_use]
    pub fn of(api: Api) -> Self {
        let context = ContextBuilder::new().timeout(ANSWER).ack_timeout(ANSWER);
        Self { jetstream: context.build(api.client().clone()), api }
    }

    /// Creates the stream with `replicas` replicas, unless it exists.
    ///
    /// # Errors
    /// Fails if a request times out or is rejected.
    pub async fn make(&self, copies: usize) -> Result<(), Unanswered> {
        // Direct gets are disabled so that reads go to the leader, because other replicas may lag.
        let config = json!({
            "name": STREAM, "subjects": [format!("{STREAM}.>")], "retention": "limits", "storage": "file",
            "max_msgs_per_subject": 1, "max_bytes": MOST_BYTES, "discard": "old", "allow_direct": false,
            "num_replicas": copies, "description": "leader lease for NimsForest failover",
        });
        if super::super::streams::stream(&self.api, STREAM).await?.is_none() {
            self.api.ask(&format!("STREAM.CREATE.{STREAM}"), &config).await?;
        }
        Ok(())
    }

    /// Reads the lease. Returns `None` if none has been written or the stream does not exist yet.
    ///
    /// # Errors
    /// Fails if the stream leader does not respond or the lease cannot be parsed.
    pub async fn read(&self) -> Result<Option<Found>, Unanswered> {
        let Some((sequence, content)) = self.last(CLAIM).await? else { return Ok(None) };
        let claim = serde_json::from_slice(&content);
        let claim = claim.map_err(|err| Unanswered { what: CLAIM.to_owned(), why: err.to_string() })?;
        Ok(Some(Found { claim, sequence }))
    }

    /// Writes the lease if the subject's last sequence number is `expected_sequence`. Returns the new sequence number,
    /// or `None` on a mismatch.
    ///
    /// # Errors
    /// Fails if no acknowledgement arrives. The lease may have been written anyway.
    pub async fn write(&self, claim: &Claim, follows: u64) -> Result<Option<u64>, Unanswered> {
        let failed = |why: String| Unanswered { what: CLAIM.to_owned(), why };
        let content = serde_json::to_vec(claim).map_err(|err| failed(err.to_string()))?;
        let message = PublishMessage::build().payload(content.into()).expected_last_subject_sequence(follows);
        let sent = self.jetstream.send_publish(CLAIM, message).await;
        let answer = match sent {
            Ok(answer) => answer.await,
            Err(err) => Err(err),
        };
        match answer {
            Ok(ack) => Ok(Some(ack.sequence)),
            Err(err) if err.kind() == PublishErrorKind::WrongLastSequence => Ok(None),
            // A conflict with a write that is still in flight has a different error code but the same text.
            Err(err) => match chain(&err) {
                why if why.contains(REFUSED) => Ok(None),
                why => Err(failed(why)),
            },
        }
    }

    /// Returns the node named in the current promote request, and the request's sequence number.
    ///
    /// # Errors
    /// Fails like [`Ledger::read`].
    pub async fn wish(&self) -> Result<Option<(String, u64)>, Unanswered> {
        let last = self.last(WISH).await?;
        let node = last.map(|(sequence, content)| (String::from_utf8_lossy(&content).into_owned(), sequence));
        Ok(node.filter(|(node, _)| !node.is_empty()))
    }

    /// Publishes a promote request for `node`. An empty name withdraws the request.
    ///
    /// # Errors
    /// Fails if the publish times out or is rejected.
    pub async fn wish_for(&self, node: &str) -> Result<(), Unanswered> {
        let failed = |why: String| Unanswered { what: WISH.to_owned(), why };
        let sent = self.jetstream.publish(WISH, node.to_owned().into()).await;
        sent.map_err(|err| failed(chain(&err)))?.await.map(drop).map_err(|err| failed(chain(&err)))
    }

    async fn last(&self, subject: &str) -> Result<Option<(u64, bytes::Bytes)>, Unanswered> {
        /// JetStream's error code for "stream not found".
        const NO_STREAM: u64 = 10059;
        let failed = |why: String| Unanswered { what: subject.to_owned(), why };
        let stream = self.jetstream.get_stream_no_info(STREAM).await.map_err(|err| failed(chain(&err)))?;
        match stream.get_last_raw_message_by_subject(subject).await {
            Ok(message) => Ok(Some((message.sequence, message.payload))),
            Err(err) => match err.kind() {
                LastRawMessageErrorKind::NoMessageFound => Ok(None),
                LastRawMessageErrorKind::JetStream(refusal) if refusal.error_code().0 == NO_STREAM => {
                    Ok(None)
                }
                _ => Err(failed(chain(&err))),
            },
        }
    }
}
