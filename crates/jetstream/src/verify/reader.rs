//! Reads one particular replica of a stream, and reduces each message to a digest.
//!
//! A consumer reads the replica of the server that it is placed on, and the server chooses that at random. A reader is
//! therefore a one-replica memory consumer that was created again until it landed on the right server. It must never be
//! used on an interest or work-queue stream, where delivering a message removes it.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use async_nats::{Message, StatusCode, Subscriber};
use forest_basics::wait::Poller;
use forest_core::nats::monitor::{ConsumerInfo, StreamConfig};
use futures::StreamExt as _;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;
use twox_hash::XxHash3_64;

use crate::client::NatsClient;
use crate::error::{NatsRequestErrorCause, NatsResult, NatsServerRequestError};

/// Maximum number of messages in one pull request.
const BATCH_MESSAGES: usize = 4096;
/// Maximum size of the response to one pull request, unless a single message is larger. It bounds the memory in use.
const BATCH_BYTES: usize = 4 << 20;
/// Size of the first response, and the smallest that is requested.
const MIN_BATCH_BYTES: usize = 256 << 10;
/// Time that reading one batch should take at most. The server disconnects a client as a slow consumer unless it reads
/// everything that is pending within `write_deadline`, which is ten seconds by default (`flushOutbound` in `client.go`).
const BATCH_DURATION: Duration = Duration::from_secs(1);
/// A batch size that exceeds the largest message that a server can be configured to accept.
const MAX_BATCH_BYTES: usize = 128 << 20;
/// Time after which the server deletes an unused consumer, in case this process is killed.
const INACTIVE_THRESHOLD: Duration = Duration::from_secs(30);
/// Idle time after which a reader that is ahead of the others pulls one message, so that its consumer is not deleted.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the next message of a batch.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for placing a consumer on every replica. An attempt that lands on a dead server takes eight seconds.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between two attempts to place a consumer, or to reach one whose subscription is still propagating.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The temporary consumers of one pass over a stream. The caller must [delete](Self::delete) them.
#[derive(Debug)]
pub(super) struct TemporaryConsumers<'a> {
    nats: &'a NatsClient,
    stream: &'a str,
    /// The consumer name for each node.
    placed: BTreeMap<String, String>,
}

impl<'a> TemporaryConsumers<'a> {
    pub(super) fn new(nats: &'a NatsClient, stream: &'a str) -> Self {
        Self { nats, stream, placed: BTreeMap::new() }
    }

    /// Returns a reader for the replica on each of `nodes`, in that order, that starts at `first_seq`.
    pub(super) async fn open_readers(
        &mut self,
        nodes: &[&str],
        first_seq: u64,
    ) -> NatsResult<Vec<ReplicaReader>> {
        let stream = self.stream;
        let config = self.nats.stream_info(stream).await?.config;
        let subject = format!("CONSUMER.CREATE.{stream}");
        if !config.has_limits_retention() {
            return Err(self.nats.request_error(&subject, "the stream's retention policy has changed"));
        }

        let poller = Poller::new(PLACEMENT_TIMEOUT, RETRY_INTERVAL);
        while let Some(awaited) = nodes.iter().find(|node| !self.placed.contains_key(**node)) {
            let cause = format!("the server placed no consumer on {awaited}");
            poller.pause_or(self.nats.request_error(&subject, cause)).await?;

            let name = format!("forest-verify-{:016x}", rand::random::<u64>());
            let request =
                json!({"stream_name": stream, "config": consumer_config(&name, first_seq, &config)});
            let response = self.nats.jetstream_request(&format!("{subject}.{name}"), &request).await;
            let response = response.and_then(|info| self.nats.parse_response::<ConsumerInfo>(&subject, info));

            match response.as_ref().ok().and_then(|info| Some(info.cluster.as_ref()?.leader.as_str())) {
                Some(node) if nodes.contains(&node) && !self.placed.contains_key(node) => {
                    self.placed.insert(node.to_owned(), name);
                }
                _ => self.delete_one(&name).await,
            }
            if let Err(err) = response
                && !matches!(err.cause, NatsRequestErrorCause::TimedOut(_))
            {
                return Err(err);
            }
        }

        let mut readers = Vec::new();
        for node in nodes {
            readers.push(ReplicaReader::new(self.nats, stream, &self.placed[*node], node).await?);
        }
        Ok(readers)
    }

    pub(super) async fn delete(self) {
        join_all(self.placed.values().map(|name| self.delete_one(name))).await;
    }

    async fn delete_one(&self, name: &str) {
        // If this fails, the server deletes the consumer after its inactive threshold.
        let subject = format!("CONSUMER.DELETE.{}.{name}", self.stream);
        let _ = self.nats.jetstream_request(&subject, &Value::Null).await;
    }
}

fn consumer_config(name: &str, first_seq: u64, stream_config: &StreamConfig) -> Value {
    let limit = stream_config
        .consumer_limits
        .as_ref()
        .map(|limits| limits.inactive_threshold)
        .filter(|nanos| *nanos > 0);
    let threshold = limit.map_or(INACTIVE_THRESHOLD, Duration::from_nanos).min(INACTIVE_THRESHOLD);
    json!({
        "name": name, "description": "temporary consumer of forest-agent verify",
        "num_replicas": 1, "mem_storage": true, "ack_policy": "none",
        "deliver_policy": "by_start_sequence", "opt_start_seq": first_seq.max(1),
        "inactive_threshold": u64::try_from(threshold.as_nanos()).unwrap_or_default(),
    })
}

/// Yields the digests of one replica's messages in the order of their sequence numbers.
#[derive(Debug)]
pub(super) struct ReplicaReader {
    nats: NatsClient,
    node: String,
    consumer: String,
    pull_subject: String,
    /// The prefix of the reply subjects. Each request has its own, so that a late status is not mistaken for a new one.
    inbox: String,
    deliveries: Subscriber,
    requests: u64,
    /// Number of messages that have been received, which is also the consumer sequence number of the last one.
    received: u64,
    batch_bytes: usize,
    pulled_at: Instant,
    /// The sequence numbers and digests that have not been taken yet.
    digests: VecDeque<(u64, u64)>,
    is_exhausted: bool,
}

impl ReplicaReader {
    async fn new(nats: &NatsClient, stream: &str, consumer: &str, node: &str) -> NatsResult<Self> {
        let inbox = nats.client().new_inbox();
        let deliveries = nats.client().subscribe(format!("{inbox}.*")).await;
        Ok(Self {
            nats: nats.clone(),
            node: node.to_owned(),
            consumer: consumer.to_owned(),
            pull_subject: format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"),
            deliveries: deliveries
                .map_err(|err| nats.request_error(&inbox, NatsRequestErrorCause::other(err)))?,
            inbox,
            requests: 0,
            received: 0,
            batch_bytes: MIN_BATCH_BYTES,
            pulled_at: Instant::now(),
            digests: VecDeque::new(),
            is_exhausted: false,
        })
    }

    /// Returns whether the replica's next message is known, or that there is none.
    pub(super) fn is_ready(&self) -> bool {
        self.is_exhausted || !self.digests.is_empty()
    }

    pub(super) fn next_seq(&self) -> Option<u64> {
        self.digests.front().map(|(seq, _)| *seq)
    }

    /// Takes the digest of the next message if its sequence number is `seq`.
    pub(super) fn take(&mut self, seq: u64) -> Option<u64> {
        self.digests.pop_front_if(|(next, _)| *next == seq).map(|(_, digest)| digest)
    }

    /// Reads another batch of the messages up to `last_seq`, unless enough digests are waiting.
    pub(super) async fn fill(&mut self, last_seq: u64) -> NatsResult<()> {
        if self.is_exhausted {
            return Ok(());
        }

        let batch = if self.digests.len() < BATCH_MESSAGES {
            BATCH_MESSAGES
        } else if self.pulled_at.elapsed() >= KEEPALIVE_INTERVAL {
            1
        } else {
            return Ok(());
        };

        let received = self.received;
        let poller = Poller::new(DELIVERY_TIMEOUT, RETRY_INTERVAL);
        let result = loop {
            match self.pull(batch, last_seq).await {
                Err(NatsRequestErrorCause::NoResponders) if poller.pause().await => {}
                result => break result,
            }
        };
        if batch == BATCH_MESSAGES && self.received > received {
            self.batch_bytes = next_batch_bytes(self.batch_bytes, self.pulled_at.elapsed());
        }
        result.map_err(|cause| {
            NatsServerRequestError::new(format!("reading the replica on {}", self.node), cause)
        })
    }

    async fn pull(&mut self, batch: usize, last_seq: u64) -> Result<(), NatsRequestErrorCause> {
        self.requests += 1;
        self.pulled_at = Instant::now();
        let reply = format!("{}.{}", self.inbox, self.requests);
        let request = json!({"batch": batch, "max_bytes": self.batch_bytes, "no_wait": true}).to_string();
        let client = self.nats.client();
        let sent = client.publish_with_reply(self.pull_subject.clone(), reply.clone(), request.into()).await;
        sent.map_err(NatsRequestErrorCause::other)?;

        let mut messages = 0;
        let mut bytes = 0;
        // The server sends no status after a batch that uses up its bytes exactly.
        while messages < batch && bytes < self.batch_bytes {
            let next = timeout(DELIVERY_TIMEOUT, self.deliveries.next()).await;
            let message = next
                .map_err(|_| NatsRequestErrorCause::TimedOut(DELIVERY_TIMEOUT))?
                .ok_or("the connection was closed")?;

            if let Some(ack_subject) = &message.reply {
                let DeliverySequences { stream: seq, consumer: consumer_seq } =
                    parse_sequences(ack_subject, &self.consumer)
                        .ok_or("a delivery has no sequence numbers")?;
                self.received += 1;
                if consumer_seq != self.received {
                    return Err("a delivery was lost in transit".into());
                }

                self.is_exhausted = seq >= last_seq;
                if seq <= last_seq {
                    self.digests.push_back((seq, digest(&message)));
                }
                messages += 1;
                bytes += message.length;
            } else if message.subject.as_str() == reply {
                return self.end_batch(&message, messages);
            }
        }
        Ok(())
    }

    /// Interprets the `status` that ended a batch of `messages` messages.
    fn end_batch(&mut self, status: &Message, messages: usize) -> Result<(), NatsRequestErrorCause> {
        let description = status.description.as_deref().unwrap_or_default();
        match status.status {
            Some(StatusCode::NOT_FOUND | StatusCode::TIMEOUT) => self.is_exhausted |= messages == 0,
            Some(StatusCode::NO_RESPONDERS) => return Err(NatsRequestErrorCause::NoResponders),
            _ if description.contains("MaxBytes") && self.batch_bytes < MAX_BATCH_BYTES => {
                if messages == 0 {
                    self.batch_bytes *= 2;
                }
            }
            _ => return Err(format!("the server stopped the delivery: {description}").into()),
        }
        Ok(())
    }
}

/// Returns the size of the batch that follows one of `bytes` that took `elapsed` to read.
fn next_batch_bytes(bytes: usize, elapsed: Duration) -> usize {
    if elapsed > BATCH_DURATION {
        (bytes / 2).max(MIN_BATCH_BYTES)
    } else if elapsed < BATCH_DURATION / 2 && bytes < BATCH_BYTES {
        bytes * 2
    } else {
        bytes
    }
}

/// The sequence numbers of one delivery.
#[derive(Debug, PartialEq, Eq)]
struct DeliverySequences {
    stream: u64,
    consumer: u64,
}

/// Returns the stream and consumer sequence numbers in the acknowledgement subject of a delivery. Both versions of that
/// subject continue with `.<deliveries>.<stream sequence>.<consumer sequence>` after the consumer's name.
fn parse_sequences(ack_subject: &str, consumer: &str) -> Option<DeliverySequences> {
    let mut numbers = ack_subject.split('.').skip_while(|token| *token != consumer).skip(2);
    Some(DeliverySequences { stream: numbers.next()?.parse().ok()?, consumer: numbers.next()?.parse().ok()? })
}

/// Returns a digest of the subject, the headers and the payload. It detects accidents, not forgeries.
fn digest(message: &Message) -> u64 {
    let chain = |seed, text: &str| XxHash3_64::oneshot_with_seed(seed, text.as_bytes());
    let body = chain(XxHash3_64::oneshot(&message.payload), message.subject.as_str());
    // The library keeps the headers in no particular order, so their digests are added up.
    let headers = message.headers.iter().flat_map(async_nats::HeaderMap::iter).map(|(name, values)| {
        values.iter().fold(chain(0, name.as_ref()), |seed, value| chain(seed, value.as_str()))
    });
    headers.fold(body, u64::wrapping_add)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn digest_of(subject: &str, headers: &[(&str, &str)], payload: &'static str) -> u64 {
        let mut map = async_nats::HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, *value);
        }
        digest(&Message {
            subject: subject.into(),
            reply: None,
            payload: payload.into(),
            headers: Some(map),
            status: None,
            description: None,
            length: 0,
        })
    }

    #[test]
    fn digest_covers_subject_headers_and_payload_but_not_the_order_of_headers() {
        let original = digest_of("a", &[("K", "1"), ("L", "2")], "x");
        assert_eq!(original, digest_of("a", &[("L", "2"), ("K", "1")], "x"));
        let variants = BTreeSet::from([
            original,
            digest_of("b", &[("K", "1"), ("L", "2")], "x"),
            digest_of("a", &[("K", "2"), ("L", "1")], "x"),
            digest_of("a", &[("K", "1"), ("L", "2")], "y"),
        ]);
        assert_eq!(variants.len(), 4);
    }

    #[test]
    fn batch_size_follows_the_reading_speed_within_its_limits() {
        let sizes = [MIN_BATCH_BYTES, BATCH_BYTES, MAX_BATCH_BYTES];
        let after = |elapsed| sizes.map(|bytes| next_batch_bytes(bytes, elapsed));
        assert_eq!(after(Duration::ZERO), [MIN_BATCH_BYTES * 2, BATCH_BYTES, MAX_BATCH_BYTES]);
        assert_eq!(after(BATCH_DURATION), sizes);
        assert_eq!(after(BATCH_DURATION * 2), [MIN_BATCH_BYTES, BATCH_BYTES / 2, MAX_BATCH_BYTES / 2]);
    }

    #[test]
    fn sequence_numbers_are_read_from_both_versions_of_the_acknowledgement_subject() {
        for subject in ["$JS.ACK.S.c.1.70.3.1700.9", "$JS.ACK._.hash.S.c.1.70.3.1700.9.token"] {
            assert_eq!(
                parse_sequences(subject, "c"),
                Some(DeliverySequences { stream: 70, consumer: 3 }),
                "{subject}"
            );
        }
        assert_eq!(parse_sequences("$JS.ACK.S.c.1", "c"), None);
    }
}
