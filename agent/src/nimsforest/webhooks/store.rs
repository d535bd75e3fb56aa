//! The stream of the requests that have been answered with status 202, and that NimsForest has not accepted yet.
//!
//! A message is a [relayed request](super::message), sealed to the keys of the nodes that were members at the time. Its
//! subject has all that the quota and the reports need, so one `STREAM.INFO` serves them without reading a message:
//!
//! ```text
//!   _FOREST_AGENT.webhook.stored.SOURCE.waiting.-.BLOCKS
//!   _FOREST_AGENT.webhook.stored.SOURCE.refused.STATUS.BLOCKS        expires after a day, unless the status is a server error
//!   _FOREST_AGENT.webhook.stored.SOURCE.refused.unreadable.BLOCKS
//! ```
//!
//! `SOURCE` is the source's name in hexadecimal, and `BLOCKS` the size of the request in blocks of 4 KiB.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use bytes::Bytes;
use forest_basics::wait::Poller;
use forest_core::health::ParkCause;
use forest_core::keys::{NodeKey, seal};
use forest_core::output::EventState;
use forest_core::streams::MIN_NODES_FOR_FAILOVER;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use jiff::Timestamp;
use serde_json::json;

use super::message::{RelayedRequestHead, decode};
use crate::nimsforest::queue::store::{EventStore, StoredEvent};
use crate::servers::engine::nimsforest::stream_names::WEBHOOK_STREAM;

const SUBJECT_PREFIX: &str = "_FOREST_AGENT.webhook.stored.";
/// The unit in which sizes are counted. Rounding up to it also limits the number of a source's requests.
const BLOCK_BYTES: usize = 4 << 10;
/// The room for the waiting requests of one source. Small ones get as much again, which large junk therefore cannot take.
const QUOTA_BLOCKS: u64 = (64 << 20) / BLOCK_BYTES as u64;
const SMALL_REQUEST_BLOCKS: u64 = (64 << 10) / BLOCK_BYTES as u64;
/// The room of its refused requests above which the oldest may be dropped. Beyond twice as much, they take from the quota.
const REFUSED_BLOCKS: u64 = QUOTA_BLOCKS / 2;
/// The time for which a refused request is kept, as a value of the header `Nats-TTL`.
const REFUSED_TTL: &str = "24h";
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a stored request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::nimsforest) enum StoredWebhookState {
    /// The active node delivers it as soon as it can.
    Waiting,
    /// NimsForest has answered it with this status, so only a command delivers it again.
    Refused { status: u16 },
    /// The active node could not read it, because that node joined the forest after it was stored.
    Unreadable,
}

impl StoredWebhookState {
    /// Returns the reason why the request is parked, or `None` if it waits.
    pub(in crate::nimsforest) fn park_cause(self) -> Option<ParkCause> {
        match self {
            Self::Waiting => None,
            Self::Refused { status: 500.. } => Some(ParkCause::ServerErrors),
            Self::Refused { .. } => Some(ParkCause::Refused),
            Self::Unreadable => Some(ParkCause::Unreadable),
        }
    }
}

impl fmt::Display for StoredWebhookState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting => write!(f, "waiting"),
            Self::Refused { status } => write!(f, "refused with status {status}"),
            Self::Unreadable => write!(f, "readable only by older nodes"),
        }
    }
}

/// The subject of a stored request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::nimsforest) struct StoredWebhookSubject {
    pub(in crate::nimsforest) source: String,
    pub(in crate::nimsforest) state: StoredWebhookState,
    blocks: u64,
}

impl StoredWebhookSubject {
    pub(super) fn with_state(&self, state: StoredWebhookState) -> Self {
        Self { state, ..self.clone() }
    }

    /// Returns the subject for a new request of this size.
    pub(super) fn waiting(source: &str, bytes: usize) -> Self {
        Self {
            source: source.to_owned(),
            state: StoredWebhookState::Waiting,
            blocks: bytes.div_ceil(BLOCK_BYTES) as u64,
        }
    }

    pub(in crate::nimsforest) fn parse(subject: &str) -> Option<Self> {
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

/// The blocks that the requests of one source take.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SourceUsage {
    waiting: u64,
    refused: u64,
}

impl SourceUsage {
    /// Counts a new request with `subject`, and returns `true`, if there is room for it.
    pub(super) fn admit(&mut self, subject: &StoredWebhookSubject) -> bool {
        let quota = if subject.blocks <= SMALL_REQUEST_BLOCKS { 2 * QUOTA_BLOCKS } else { QUOTA_BLOCKS };
        let has_room =
            self.waiting + self.refused.saturating_sub(2 * REFUSED_BLOCKS) + subject.blocks <= quota;
        if has_room {
            self.waiting += subject.blocks;
        }
        has_room
    }
}

/// The numbers of stored requests, by their source and state.
pub(super) type StoredWebhookCounts = BTreeMap<(String, StoredWebhookState), u64>;

pub(in crate::nimsforest) fn store(nats: &NatsClient) -> EventStore<'_> {
    EventStore { nats, stream: WEBHOOK_STREAM }
}

/// Returns the filter of the requests in `state`, or `None` if no request is ever in it.
pub(in crate::nimsforest) fn filter(state: EventState) -> Option<String> {
    match state {
        EventState::Waiting => Some(format!("{SUBJECT_PREFIX}*.waiting.>")),
        EventState::Parked => Some(format!("{SUBJECT_PREFIX}*.refused.>")),
        EventState::Finished | EventState::Ignored => None,
    }
}

/// Returns the relayed request in `message`, or `None` if it is damaged or was stored before the node with `key` joined.
pub(in crate::nimsforest) fn unseal(message: &StoredEvent, key: &NodeKey) -> Option<Bytes> {
    seal::unseal_bytes(&message.data, key).map(Bytes::from)
}

/// Returns only the body of that request. Its path and its headers can be secrets.
pub(in crate::nimsforest) fn read_body(message: &StoredEvent, key: &NodeKey) -> Option<Bytes> {
    decode::<RelayedRequestHead>(&unseal(message, key)?).map(|(_, body)| body)
}

/// Creates the stream. It has no limits, because nothing may displace a request that has been accepted.
pub(super) async fn create(nats: &NatsClient) -> NatsResult<()> {
    let config = json!({
        "name": WEBHOOK_STREAM, "description": "Webhooks that NimsForest has not accepted yet",
        "subjects": [format!("{SUBJECT_PREFIX}>")], "retention": "limits", "storage": "file",
        "allow_msg_ttl": true, "allow_direct": false, "num_replicas": MIN_NODES_FOR_FAILOVER,
    });
    nats.stream_request("STREAM.CREATE", WEBHOOK_STREAM, None, &config).await.map(drop)
}

pub(super) async fn usage_of(nats: &NatsClient, source: &str) -> NatsResult<SourceUsage> {
    let mut usage = SourceUsage::default();
    for (subject, count) in count_by_subject(nats, &const_hex::encode(source)).await? {
        match subject.state {
            StoredWebhookState::Waiting => usage.waiting += subject.blocks * count,
            _ => usage.refused += subject.blocks * count,
        }
    }
    Ok(usage)
}

/// Drops the oldest refused requests of `source` while they take too much room, and returns their number. Any of them may
/// be real and have met a wrong secret, so only those go that were refused before the source accepted one at `accepted_at`.
pub(super) async fn drop_excess(nats: &NatsClient, source: &str, accepted_at: Timestamp) -> NatsResult<u64> {
    let mut used = usage_of(nats, source).await?.refused;
    let filter = format!("{SUBJECT_PREFIX}{}.refused.>", const_hex::encode(source));
    let mut next_seq = 1;
    let mut count = 0;
    while used > REFUSED_BLOCKS
        && let Some(message) = store(nats).read(&filter, next_seq, 1).await?.pop()
        && message.time < accepted_at
    {
        next_seq = message.seq + 1;
        let subject = StoredWebhookSubject::parse(&message.subject);
        if let Some(subject) = subject.filter(|it| it.state.park_cause() == Some(ParkCause::Refused)) {
            delete(nats, &message).await;
            used = used.saturating_sub(subject.blocks);
            count += 1;
        }
    }
    Ok(count)
}

/// Counts the requests. A forest that has never had three nodes has no stream for them.
pub(super) async fn count(nats: &NatsClient) -> NatsResult<StoredWebhookCounts> {
    let by_subject = match count_by_subject(nats, "*").await {
        Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => Vec::new(),
        result => result?,
    };
    let mut counts = StoredWebhookCounts::new();
    for (subject, count) in by_subject {
        *counts.entry((subject.source, subject.state)).or_default() += count;
    }
    Ok(counts)
}

async fn count_by_subject(
    nats: &NatsClient,
    source_token: &str,
) -> NatsResult<Vec<(StoredWebhookSubject, u64)>> {
    let (_, counts) = store(nats).count(&format!("{SUBJECT_PREFIX}{source_token}.>")).await?;
    let parse = |(subject, count): (String, u64)| Some((StoredWebhookSubject::parse(&subject)?, count));
    Ok(counts.into_iter().filter_map(parse).collect())
}

/// Stores a request, unless one with the same `id` was stored in the last two minutes.
pub(super) async fn add(
    nats: &NatsClient,
    subject: &StoredWebhookSubject,
    id: &str,
    sealed: Bytes,
) -> NatsResult<()> {
    let mut headers = HeaderMap::new();
    headers.insert(NATS_MESSAGE_ID, id);
    store(nats).add(&subject.to_string(), headers, sealed).await
}

/// Deletes a request. It never gives up, because one that stays would be delivered again.
pub(in crate::nimsforest) async fn delete(nats: &NatsClient, message: &StoredEvent) {
    let messages = [message];
    let _ = Poller::without_timeout(RETRY_INTERVAL).until(|| store(nats).delete(&messages)).await;
}

/// Replaces a waiting request with a copy on `subject`. Only one that may be forged expires.
pub(super) async fn park(
    nats: &NatsClient,
    message: &StoredEvent,
    subject: &StoredWebhookSubject,
) -> NatsResult<()> {
    let mut notes = message.notes(None);
    if subject.state.park_cause() == Some(ParkCause::Refused) {
        notes.push(("Nats-TTL", REFUSED_TTL.to_owned()));
    }
    store(nats).replace(message, &subject.to_string(), &notes).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn junk_leaves_room_for_small_requests_while_it_waits_and_for_all_once_it_is_refused() {
        let [large, small] = [640 << 10, 200].map(|bytes| StoredWebhookSubject::waiting("shop", bytes));
        let mut usage = SourceUsage::default();
        while usage.admit(&large) {}
        let junk = usage.waiting;

        assert!((0..16_000).all(|_| usage.admit(&small)));
        assert!(SourceUsage { waiting: 0, refused: junk }.admit(&large));
        assert!(!SourceUsage { waiting: 0, refused: 3 * QUOTA_BLOCKS }.admit(&small));
    }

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
