//! The stream of the requests that have been answered with status 202, and that NimsForest has not accepted yet.
//!
//! A message is a [relayed request](super::message), sealed to the keys of the nodes that were members at the time. Its
//! subject has all that the quota and the reports need, so one `STREAM.INFO` serves them without reading a message:
//!
//! ```text
//!   _FOREST_AGENT.webhook.stored.SOURCE.waiting.-.BLOCKS
//!   _FOREST_AGENT.webhook.stored.SOURCE.refused.STATUS.BLOCKS        expires after a day
//!   _FOREST_AGENT.webhook.stored.SOURCE.refused.unreadable.BLOCKS
//! ```
//!
//! `SOURCE` is the source's name in hexadecimal, and `BLOCKS` the size of the request in blocks of 4 KiB.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_core::keys::{NodeKey, seal};
use forest_core::output::{StoredWebhookGroup, StoredWebhookState};
use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use forest_jetstream::hedge::hedge_request;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::servers::engine::nimsforest::stream_names::WEBHOOK_STREAM;

const SUBJECT_PREFIX: &str = "_FOREST_AGENT.webhook.stored.";
/// The unit in which sizes are counted. Rounding up to it also limits the number of a source's requests.
const BLOCK_BYTES: usize = 4 << 10;
/// The room for the waiting and the refused requests of one source.
const QUOTA_BLOCKS: usize = (64 << 20) / BLOCK_BYTES;
/// The time for which a refused request is kept, as a value of the header `Nats-TTL`.
const REFUSED_TTL: &str = "24h";
/// Timeout of one request. No response arrives during a leader change, so retrying is faster than waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The subject of a stored request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredWebhookSubject {
    pub(super) source: String,
    state: StoredWebhookState,
    blocks: usize,
}

impl StoredWebhookSubject {
    /// Returns the subject for a new request of this size.
    pub(super) fn waiting(source: &str, bytes: usize) -> Self {
        Self {
            source: source.to_owned(),
            state: StoredWebhookState::Waiting,
            blocks: bytes.div_ceil(BLOCK_BYTES),
        }
    }

    fn parse(subject: &str) -> Option<Self> {
        let tokens: Vec<&str> = subject.strip_prefix(SUBJECT_PREFIX)?.split('.').collect();
        let [source, stage, detail, blocks] = tokens[..] else { return None };
        let state = match (stage, detail) {
            ("waiting", _) => StoredWebhookState::Waiting,
            ("refused", "unreadable") => StoredWebhookState::Unreadable,
            ("refused", status) => StoredWebhookState::Refused { status: status.parse().ok()? },
            _ => return None,
        };
        let source = String::from_utf8(const_hex::decode(source).ok()?).ok()?;
        Some(Self { source, state, blocks: blocks.parse::<u16>().ok()?.into() })
    }
}

impl fmt::Display for StoredWebhookSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            StoredWebhookState::Waiting => "waiting.-".to_owned(),
            StoredWebhookState::Refused { status } => format!("refused.{status}"),
            StoredWebhookState::Unreadable => "refused.unreadable".to_owned(),
        };
        write!(f, "{SUBJECT_PREFIX}{}.{state}.{}", const_hex::encode(&self.source), self.blocks)
    }
}

/// A selection of stored requests by their state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredWebhookSelection {
    /// Those that the active node delivers.
    Waiting,
    /// Those that only a command delivers, including the unreadable ones.
    Refused,
    All,
}

impl StoredWebhookSelection {
    /// Returns the subject filter for the requests of `source`, or else of all sources.
    fn filter(self, source: Option<&str>) -> String {
        let source = source.map_or_else(|| "*".to_owned(), const_hex::encode);
        let stage = match self {
            Self::Waiting => "waiting",
            Self::Refused => "refused",
            Self::All => "*",
        };
        format!("{SUBJECT_PREFIX}{source}.{stage}.>")
    }
}

/// A message of the stream.
pub(super) struct StoredWebhook {
    pub(super) sequence: u64,
    pub(super) subject: StoredWebhookSubject,
    sealed: Bytes,
}

impl StoredWebhook {
    /// Returns the relayed request, or `None` if it is damaged or was stored before the node with `key` joined.
    pub(super) fn unseal(&self, key: &NodeKey) -> Option<Bytes> {
        seal::unseal_bytes(&self.sealed, key).map(Bytes::from)
    }
}

/// The `message` in a response to `STREAM.MSG.GET`.
#[derive(Deserialize)]
struct RawMessage {
    subject: String,
    seq: u64,
    #[serde(default)]
    data: String,
}

/// The requests on the stream. All of them can be repeated.
pub(super) struct WebhookStore {
    nats: NatsClient,
}

impl WebhookStore {
    pub(super) fn new(nats: NatsClient) -> Self {
        Self { nats }
    }

    /// Creates the stream. It has no limits, because nothing may displace a request that has been accepted.
    pub(super) async fn create(&self) -> NatsResult<()> {
        let config = json!({
            "name": WEBHOOK_STREAM, "description": "Webhooks that NimsForest has not accepted yet",
            "subjects": [format!("{SUBJECT_PREFIX}>")], "retention": "limits", "storage": "file",
            "allow_msg_ttl": true, "allow_direct": false, "num_replicas": MIN_NODES_FOR_FAILOVER,
        });
        self.nats.stream_request("STREAM.CREATE", WEBHOOK_STREAM, None, &config).await.map(drop)
    }

    /// Returns whether the quota of its source leaves room for a request with `subject`.
    pub(super) async fn has_room_for(&self, subject: &StoredWebhookSubject) -> NatsResult<bool> {
        let counts = self.count_by_subject(Some(&subject.source)).await?;
        let used: usize = counts.iter().map(|(subject, count)| subject.blocks * count).sum();
        Ok(used + subject.blocks <= QUOTA_BLOCKS)
    }

    /// Counts the requests by their source and state.
    pub(super) async fn list(&self) -> NatsResult<Vec<StoredWebhookGroup>> {
        let mut counts = BTreeMap::<_, u64>::new();
        for (subject, count) in self.count_by_subject(None).await? {
            *counts.entry((subject.source, subject.state)).or_default() += count as u64;
        }
        Ok(counts
            .into_iter()
            .map(|((source, state), count)| StoredWebhookGroup { source, state, count })
            .collect())
    }

    async fn count_by_subject(&self, source: Option<&str>) -> NatsResult<Vec<(StoredWebhookSubject, usize)>> {
        let body = json!({"subjects_filter": StoredWebhookSelection::All.filter(source)});
        let mut info = hedge_request(|| self.request("STREAM.INFO", &body)).await?;
        let counts: Option<BTreeMap<String, usize>> =
            self.nats.parse_response("STREAM.INFO", info["state"]["subjects"].take())?;

        let mut parsed = Vec::new();
        for (subject, count) in counts.unwrap_or_default() {
            parsed.extend(StoredWebhookSubject::parse(&subject).map(|subject| (subject, count)));
        }
        Ok(parsed)
    }

    /// Stores a message, unless one with the same `id` was stored in the last two minutes.
    pub(super) async fn add(
        &self,
        subject: &StoredWebhookSubject,
        id: &str,
        sealed: Bytes,
    ) -> NatsResult<()> {
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, id);
        if let StoredWebhookState::Refused { .. } = subject.state {
            headers.insert("Nats-TTL", REFUSED_TTL);
        }

        let subject = subject.to_string();
        let ack = self.nats.request_with_headers(&subject, headers, sealed, REQUEST_TIMEOUT).await?;
        // An application that subscribes to all subjects may reply too.
        if ack["stream"] != WEBHOOK_STREAM {
            return Err(self.nats.request_error(&subject, "the response is not from the stream"));
        }
        Ok(())
    }

    /// Returns the first selected request after the sequence number `after`.
    pub(super) async fn read_next(
        &self,
        selection: StoredWebhookSelection,
        source: Option<&str>,
        mut after: u64,
    ) -> NatsResult<Option<StoredWebhook>> {
        loop {
            let body = json!({"seq": after + 1, "next_by_subj": selection.filter(source)});
            let message: RawMessage = match self.request("STREAM.MSG.GET", &body).await {
                Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => return Ok(None),
                response => self.nats.parse_response("STREAM.MSG.GET", response?["message"].take())?,
            };

            // Only a message that no agent has written can be malformed.
            let subject = StoredWebhookSubject::parse(&message.subject);
            if let (Some(subject), Ok(sealed)) = (subject, BASE64_STANDARD.decode(message.data)) {
                return Ok(Some(StoredWebhook { sequence: message.seq, subject, sealed: sealed.into() }));
            }
            after = message.seq;
        }
    }

    /// Deletes a request. It never gives up, because one that stays would be delivered again.
    pub(super) async fn delete(&self, webhook: &StoredWebhook) {
        let poller = Poller::without_timeout(RETRY_INTERVAL);
        let sequence = webhook.sequence;
        while self.request("STREAM.MSG.DELETE", &json!({"seq": sequence, "no_erase": true})).await.is_err() {
            // A deletion can take effect without a response.
            if let Err(err) = self.request("STREAM.MSG.GET", &json!({"seq": sequence})).await
                && (err.is(NatsApiErrorKind::MessageNotFound) || err.is(NatsApiErrorKind::StreamNotFound))
            {
                return;
            }
            poller.pause().await;
        }
    }

    /// Replaces a waiting request with a copy that has `state`.
    pub(super) async fn set_aside(
        &self,
        webhook: &StoredWebhook,
        state: StoredWebhookState,
    ) -> NatsResult<()> {
        let subject = StoredWebhookSubject { state, ..webhook.subject.clone() };
        self.add(&subject, &format!("copy-of-{}", webhook.sequence), webhook.sealed.clone()).await?;
        self.delete(webhook).await;
        Ok(())
    }

    /// Deletes the selected requests, and returns their number.
    pub(super) async fn purge(
        &self,
        selection: StoredWebhookSelection,
        source: Option<&str>,
    ) -> NatsResult<u64> {
        let body = json!({"filter": selection.filter(source)});
        let mut response = self.nats.stream_request("STREAM.PURGE", WEBHOOK_STREAM, None, &body).await?;
        self.nats.parse_response("STREAM.PURGE", response["purged"].take())
    }

    async fn request(&self, verb: &str, body: &Value) -> NatsResult<Value> {
        let subject = format!("$JS.API.{verb}.{WEBHOOK_STREAM}");
        self.nats.request(&subject, body.to_string().into(), REQUEST_TIMEOUT).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_of_stored_requests_keep_their_format() {
        for (state, text) in [
            (StoredWebhookState::Waiting, "waiting.-"),
            (StoredWebhookState::Refused { status: 401 }, "refused.401"),
            (StoredWebhookState::Unreadable, "refused.unreadable"),
        ] {
            let subject = StoredWebhookSubject { state, ..StoredWebhookSubject::waiting("a.* b", 4097) };
            let text = format!("_FOREST_AGENT.webhook.stored.612e2a2062.{text}.2");

            assert_eq!(subject.to_string(), text);
            assert_eq!(StoredWebhookSubject::parse(&text), Some(subject));
        }
    }
}
