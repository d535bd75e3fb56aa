//! Reads messages with `STREAM.MSG.GET`. This is slower than a snapshot, but it always asks the stream's leader, may
//! pause for any time, and removes nothing from a work queue as a consumer would.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forest_basics::wait::Poller;
use futures::future::try_join_all;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::{AVAILABILITY_TIMEOUT, POLL_INTERVAL};
use crate::client::NatsClient;
use crate::error::{NatsApiErrorKind, NatsResult};
use crate::snapshot::message::SnapshotMessage;

/// Limit for the messages that are requested at once, if each has the largest size that the server accepts.
const MAX_BATCH_BYTES: usize = 16 << 20;
const MAX_BATCH_MESSAGES: usize = 64;

/// A message in a response to `STREAM.MSG.GET`.
#[derive(Debug, Deserialize)]
pub(crate) struct FetchedMessage {
    pub(crate) seq: u64,
    pub(super) time: Timestamp,
    subject: String,
    #[serde(default, deserialize_with = "decode_base64")]
    pub(crate) hdrs: Vec<u8>,
    #[serde(default, deserialize_with = "decode_base64")]
    data: Vec<u8>,
}

impl FetchedMessage {
    pub(super) fn as_snapshot_message(&self) -> SnapshotMessage<'_> {
        SnapshotMessage {
            seq: self.seq,
            time_nanos: self.time.as_nanosecond().try_into().unwrap_or_default(),
            subject: self.subject.as_bytes(),
            headers: &self.hdrs,
            payload: &self.data,
        }
    }
}

fn decode_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Requests the messages of one stream.
pub(crate) struct MessageFetcher<'a> {
    nats: &'a NatsClient,
    subject: String,
    /// Number of requests that may be in flight at once.
    pub(super) batch_size: usize,
}

impl<'a> MessageFetcher<'a> {
    pub(crate) fn new(nats: &'a NatsClient, stream: &str) -> Self {
        let max_payload = nats.client().server_info().max_payload.max(1);
        let batch_size = (MAX_BATCH_BYTES / max_payload).clamp(1, MAX_BATCH_MESSAGES);
        Self { nats, subject: format!("STREAM.MSG.GET.{stream}"), batch_size }
    }

    /// Returns the first messages in `range` in ascending order, and removes the part that it has covered from `range`.
    pub(crate) async fn next_batch(
        &self,
        range: &mut RangeInclusive<u64>,
    ) -> NatsResult<Vec<FetchedMessage>> {
        let end = *range.end();
        let batch_end = end.min(range.start() + self.batch_size as u64 - 1);
        // The last request jumps over a gap of any length.
        let exact = (*range.start()..batch_end).map(|seq| json!({"seq": seq}));
        let requests = exact.chain([json!({"seq": batch_end, "next_by_subj": ">"})]);
        let responses = try_join_all(requests.map(|request| self.fetch(request))).await?;
        let covered_seq = responses.last().and_then(Option::as_ref).map_or(end, |message| message.seq);
        *range = covered_seq + 1..=end;
        Ok(responses.into_iter().flatten().filter(|message| message.seq <= end).collect())
    }

    /// Returns the message with `seq`, if the stream has it.
    pub(super) async fn at(&self, seq: u64) -> NatsResult<Option<FetchedMessage>> {
        self.fetch(json!({"seq": seq})).await
    }

    /// Returns whether `message` is known to be stored with the subject that its response names.
    pub(super) async fn has_exact_subject(&self, message: &FetchedMessage) -> NatsResult<bool> {
        if !message.subject.contains(char::REPLACEMENT_CHARACTER) {
            return Ok(true);
        }
        // JSON has this character in place of bytes that are not UTF-8, but a client may also have published it.
        let found = self.fetch(json!({"seq": message.seq, "next_by_subj": message.subject})).await?;
        Ok(found.is_some_and(|found| found.seq == message.seq))
    }

    /// Returns the newest message of each of `subjects` that has one.
    pub(super) async fn newest_of(&self, subjects: &[String]) -> NatsResult<Vec<FetchedMessage>> {
        let requests = subjects.iter().map(|subject| self.fetch(json!({"last_by_subj": subject})));
        Ok(try_join_all(requests).await?.into_iter().flatten().collect())
    }

    async fn fetch(&self, request: Value) -> NatsResult<Option<FetchedMessage>> {
        let poller = Poller::new(AVAILABILITY_TIMEOUT, POLL_INTERVAL);
        loop {
            match self.nats.jetstream_request(&self.subject, &request).await {
                Ok(mut response) => {
                    return self.nats.parse_response(&self.subject, response["message"].take()).map(Some);
                }
                Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => return Ok(None),
                Err(err) => poller.pause_or(err).await?,
            }
        }
    }
}
