//! Reads, copies and deletes stored events and webhooks. They are read by sequence number, which needs no consumer.
//!
//! Events are deleted one by one. A purge would also take earlier events that a new replica lacks while it leads (see
//! `findings/nats-server-skips-old-messages-in-a-scale-up.sh`).

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::header::NATS_MESSAGE_ID;
use async_nats::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use forest_basics::sanitize;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::StreamInfo;
use forest_core::streams::HELD;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use forest_jetstream::hedge::hedge_request;
use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::nimsforest::streams::{RIVER, request};
use crate::node::nimsforest::ledger::EventId;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Size in bytes of a header block without headers: the version line and the closing empty line.
const HEADER_BLOCK_BYTES: usize = "NATS/1.0\r\n\r\n".len();
/// Maximum size in bytes of the header block of a message that a stream accepts.
const MAX_HEADER_BYTES: usize = 65_535;
/// The headers in which a copy has the time at which the forest accepted the event, and its error.
const ACCEPTED_HEADER: &str = "Forest-Accepted";
const ERROR_HEADER: &str = "Forest-Error";
/// Number of events that are moved at a time.
const MOVE_BATCH_SIZE: usize = 50;
/// Time that a write may wait for each write ahead of it in its batch. A replica syncs every message and every
/// deletion to disk before it handles the next.
const QUEUED_WRITE_ALLOWANCE: Duration = Duration::from_secs(1);
/// Interval at which a stream is read while the responses to its deletions are outstanding. They normally come sooner.
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The `message` in a response to `$JS.API.STREAM.MSG.GET`.
#[derive(Debug, Deserialize)]
pub(in crate::nimsforest) struct StoredEvent {
    pub(in crate::nimsforest) subject: String,
    pub(in crate::nimsforest) seq: u64,
    pub(in crate::nimsforest) time: Timestamp,
    #[serde(default, deserialize_with = "decode_base64")]
    hdrs: Bytes,
    #[serde(default, deserialize_with = "decode_base64")]
    pub(in crate::nimsforest) data: Bytes,
}

fn decode_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?).map(Bytes::from).map_err(serde::de::Error::custom)
}

impl StoredEvent {
    pub(in crate::nimsforest) fn id(&self) -> EventId {
        EventId { seq: self.seq, stored_at: self.time }
    }

    fn headers(&self) -> Vec<(HeaderName, HeaderValue)> {
        let text = String::from_utf8_lossy(&self.hdrs);
        let lines = text.lines().skip(1).filter_map(|line| line.split_once(':'));
        lines.filter_map(|(name, value)| Some((name.parse().ok()?, value.trim().parse().ok()?))).collect()
    }

    fn header(&self, name: &str) -> Option<String> {
        self.headers()
            .into_iter()
            .find(|(own, _)| own.to_string() == name)
            .map(|(_, value)| value.to_string())
    }

    /// Returns the headers with which a copy keeps the time of this waiting event, and its `error`.
    pub(in crate::nimsforest) fn notes(&self, error: Option<&str>) -> Vec<Note> {
        let error = error.map(|error| (ERROR_HEADER, sanitize::line(error)));
        [(ACCEPTED_HEADER, self.time.to_string())].into_iter().chain(error).collect()
    }

    /// Returns the time of the event of which this is a copy.
    pub(in crate::nimsforest) fn accepted_at(&self) -> Timestamp {
        self.header(ACCEPTED_HEADER).and_then(|time| time.parse().ok()).unwrap_or(self.time)
    }

    pub(in crate::nimsforest) fn noted_error(&self) -> Option<String> {
        self.header(ERROR_HEADER)
    }
}

/// A header that the agent adds to a copy.
pub(in crate::nimsforest) type Note = (&'static str, String);

/// One of the streams that hold events. One that does not exist has none.
#[derive(Debug, Clone, Copy)]
pub(in crate::nimsforest) struct EventStore<'a> {
    pub(in crate::nimsforest) nats: &'a NatsClient,
    pub(in crate::nimsforest) stream: &'static str,
}

impl<'a> EventStore<'a> {
    pub(in crate::nimsforest) fn river(nats: &'a NatsClient) -> Self {
        Self { nats, stream: RIVER }
    }

    /// Returns the first `limit` events from the sequence number `first_seq` on that match `filter`. There are fewer only if
    /// no other event matched.
    pub(in crate::nimsforest) async fn read(
        self,
        filter: &str,
        first_seq: u64,
        limit: usize,
    ) -> NatsResult<Vec<StoredEvent>> {
        let mut batch: Vec<StoredEvent> = Vec::new();
        while batch.len() < limit {
            // Each request returns the first match at or after its sequence number, so these skip no event. Their number
            // grows with the batch, because most reads find a single event.
            let next = batch.last().map_or(first_seq, |last| last.seq + 1);
            let count = batch.len().pow(2).clamp(1, limit - batch.len());
            let reads = (next..).take(count).map(|seq| self.get(json!({"seq": seq, "next_by_subj": filter})));

            for response in join_all(reads).await {
                let Some(event) = response? else { return Ok(batch) };
                if batch.last().is_none_or(|last| last.seq < event.seq) {
                    batch.push(event);
                }
            }
        }
        Ok(batch)
    }

    /// Returns the event with the sequence number `seq`, if it is stored.
    pub(in crate::nimsforest) async fn read_one(self, seq: u64) -> NatsResult<Option<StoredEvent>> {
        self.get(json!({"seq": seq})).await
    }

    /// Returns the newest message on `subject`.
    pub(in crate::nimsforest) async fn read_last(self, subject: &str) -> NatsResult<Option<StoredEvent>> {
        self.get(json!({"last_by_subj": subject})).await
    }

    /// Returns the sequence number of the last message that was stored.
    pub(in crate::nimsforest) async fn last_seq(self) -> NatsResult<u64> {
        match self.nats.stream_info(self.stream).await {
            Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => Ok(0),
            info => Ok(info?.state.last_seq),
        }
    }

    /// Returns the stream's state, and the number of messages on each subject that matches `filter`.
    pub(in crate::nimsforest) async fn count(
        self,
        filter: &str,
    ) -> NatsResult<(StreamInfo, BTreeMap<String, u64>)> {
        let subject = format!("STREAM.INFO.{}", self.stream);
        let body = json!({"subjects_filter": filter});
        let mut response = hedge_request(|| request(self.nats, &subject, &body)).await?;
        let counts = response["state"].as_object_mut().and_then(|state| state.remove("subjects"));
        let counts: Option<_> = self.nats.parse_response(&subject, counts.unwrap_or_default())?;
        Ok((self.nats.parse_response(&subject, response)?, counts.unwrap_or_default()))
    }

    async fn get(self, query: Value) -> NatsResult<Option<StoredEvent>> {
        let subject = format!("STREAM.MSG.GET.{}", self.stream);
        match request(self.nats, &subject, &query).await {
            Err(err)
                if err.is(NatsApiErrorKind::MessageNotFound) || err.is(NatsApiErrorKind::StreamNotFound) =>
            {
                Ok(None)
            }
            response => self.nats.parse_response(&subject, response?["message"].take()).map(Some),
        }
    }

    /// Deletes `events`. It succeeds if they are gone, whoever has deleted them.
    pub(in crate::nimsforest) async fn delete(self, events: &[&StoredEvent]) -> NatsResult<()> {
        let subject = format!("$JS.API.STREAM.MSG.DELETE.{}", self.stream);
        let deletions = events.iter().zip(0..).map(|(event, position)| {
            let body = json!({"seq": event.seq, "no_erase": true}).to_string();
            self.nats.request(&subject, body.into(), write_timeout(position))
        });

        // A replica that needed a copy at its start and found no leader can stay in recovery mode (2.12.8 and 2.15.1).
        // As the leader, it deletes messages without responding (`findings/nats-server-purges-without-responding.sh`).
        let wait_until_gone = async {
            let poller = Poller::without_timeout(DELETION_POLL_INTERVAL);
            poller.pause().await;
            poller.until_true(|| self.are_gone(events)).await
        };
        let failure = tokio::select! {
            responses = join_all(deletions) => responses.into_iter().find_map(Result::err),
            _ = wait_until_gone => None,
        };

        match failure {
            Some(err) if !self.are_gone(events).await => Err(err),
            _ => Ok(()),
        }
    }

    async fn are_gone(self, events: &[&StoredEvent]) -> bool {
        for event in events.iter().rev() {
            if !matches!(self.read_one(event.seq).await, Ok(None)) {
                return false;
            }
        }
        true
    }

    /// Stores a message, and returns when this stream has acknowledged it.
    pub(in crate::nimsforest) async fn add(
        self,
        subject: &str,
        headers: HeaderMap,
        payload: Bytes,
    ) -> NatsResult<()> {
        self.add_within(write_timeout(0), subject, headers, payload).await
    }

    async fn add_within(
        self,
        timeout: Duration,
        subject: &str,
        headers: HeaderMap,
        payload: Bytes,
    ) -> NatsResult<()> {
        let ack = self.nats.request_with_headers(subject, headers, payload, timeout).await?;
        // An application that subscribes to all subjects may reply too.
        if ack["stream"] != self.stream {
            return Err(self.nats.request_error(subject, "the response is not from the stream"));
        }
        Ok(())
    }

    /// Returns the headers for a copy of `event` from this stream.
    pub(in crate::nimsforest) fn copy_headers(self, event: &StoredEvent, notes: &[Note]) -> HeaderMap {
        copy_headers(self.stream, event, notes, self.nats.client().max_payload())
    }

    /// Replaces `event` with a copy on `subject`, in the same stream.
    pub(in crate::nimsforest) async fn replace(
        self,
        event: &StoredEvent,
        subject: &str,
        notes: &[Note],
    ) -> NatsResult<()> {
        self.add(subject, self.copy_headers(event, notes), event.data.clone()).await?;
        self.delete(&[event]).await
    }

    /// Publishes each event to `RIVER` on its paired subject, and deletes them once their copies are acknowledged. Each copy
    /// has a message id, so a repetition within the duplicate window creates no second one.
    pub(in crate::nimsforest) async fn move_to_river(
        self,
        moves: &[(&StoredEvent, String)],
    ) -> NatsResult<()> {
        // The copies are sent in order on one connection, without waiting for each acknowledgement.
        let mut copies = Vec::new();
        for ((event, subject), position) in moves.iter().zip(0..) {
            let headers = self.copy_headers(event, &[]);
            copies.push(Self::river(self.nats).add_within(
                write_timeout(position),
                subject,
                headers,
                event.data.clone(),
            ));
        }
        try_join_all(copies).await?;
        self.delete(&Vec::from_iter(moves.iter().map(|(event, _)| *event))).await
    }

    /// Moves the oldest events that match `filter` like [`Self::move_to_river`], and returns their number.
    pub(in crate::nimsforest) async fn move_batch(
        self,
        filter: &str,
        new_subject: impl Fn(&str) -> String,
    ) -> NatsResult<usize> {
        let batch = self.read(filter, 1, MOVE_BATCH_SIZE).await?;
        let moves: Vec<_> = batch.iter().map(|event| (event, new_subject(&event.subject))).collect();
        self.move_to_river(&moves).await?;
        Ok(batch.len())
    }
}

/// Returns the timeout of the write that has this `position` in its batch.
fn write_timeout(position: u32) -> Duration {
    QUICK_REQUEST_TIMEOUT + QUEUED_WRITE_ALLOWANCE * position
}

/// Returns the headers of the copy of an `event` in the stream `source`: its application headers, the `notes` and a message id. The other
/// `Nats-` headers were instructions for the stream that stored the original.
///
/// The copy has no headers if they would exceed [`MAX_HEADER_BYTES`] or take it beyond `max_payload` bytes, because it
/// could never be moved.
fn copy_headers(source: &str, event: &StoredEvent, notes: &[Note], max_payload: usize) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in event.headers() {
        // A stream remembers the ids of its messages, and would discard one that returns with the same id.
        let keeps_id = source == HELD && name == NATS_MESSAGE_ID && !value.as_str().is_empty();
        let text = name.to_string();
        if keeps_id
            || !(text.starts_with("Nats-") || [ACCEPTED_HEADER, ERROR_HEADER].contains(&text.as_str()))
        {
            headers.append(name, value);
        }
    }
    for (name, value) in notes {
        headers.insert(*name, value.as_str());
    }

    if headers.get(NATS_MESSAGE_ID).is_none() {
        let id = format!("{source}-{}-{}", event.seq, event.time.as_nanosecond());
        headers.insert(NATS_MESSAGE_ID, id.as_str());
    }

    let lines = headers
        .iter()
        .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}: {}\r\n", value.as_str())));
    let header_bytes = HEADER_BLOCK_BYTES + lines.map(|line| line.len()).sum::<usize>();
    let fits = header_bytes <= MAX_HEADER_BYTES && header_bytes + event.data.len() <= max_payload;
    if fits { headers } else { HeaderMap::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_PAYLOAD: usize = 1 << 20;

    fn message(header_lines: &str, payload_bytes: usize) -> StoredEvent {
        let stored = json!({
            "subject": "river.a", "seq": 7, "time": "1970-01-01T00:00:01Z",
            "hdrs": BASE64.encode(format!("NATS/1.0\r\n{header_lines}\r\n")),
            "data": BASE64.encode(vec![0; payload_bytes]),
        });
        serde_json::from_value(stored).unwrap()
    }

    fn copied_headers(source: &str, message: &StoredEvent) -> Vec<String> {
        let headers = copy_headers(source, message, &[], MAX_PAYLOAD);
        let mut lines: Vec<_> =
            headers.iter().map(|(name, values)| format!("{name}: {}", values[0].as_str())).collect();
        lines.sort();
        lines
    }

    #[test]
    fn message_id_is_replaced_unless_the_message_enters_river_for_the_first_time() {
        let with_id = message("Nats-Msg-Id: own\r\nNats-Expected-Stream: RIVER\r\nTrace: 1\r\n", 1);
        assert_eq!(copied_headers(RIVER, &with_id), ["Nats-Msg-Id: RIVER-7-1000000000", "Trace: 1"]);
        assert_eq!(copied_headers(HELD, &with_id), ["Nats-Msg-Id: own", "Trace: 1"]);
        assert_eq!(copied_headers(HELD, &message("", 1)), ["Nats-Msg-Id: HELD-7-1000000000"]);
    }

    #[test]
    fn copy_has_no_note_of_the_original() {
        let noted = message("Forest-Error: a sender's text\r\n", 1);
        assert_eq!(copied_headers(RIVER, &noted), ["Nats-Msg-Id: RIVER-7-1000000000"]);
    }

    #[test]
    fn copy_of_a_message_near_the_payload_limit_has_no_headers() {
        let header_bytes = "NATS/1.0\r\nNats-Msg-Id: HELD-7-1000000000\r\n\r\n".len();
        let count = |bytes| copied_headers(HELD, &message("", bytes)).len();
        assert_eq!((count(MAX_PAYLOAD - header_bytes), count(MAX_PAYLOAD - header_bytes + 1)), (1, 0));
    }

    #[test]
    fn copy_of_a_message_near_the_header_limit_has_no_headers() {
        let room = MAX_HEADER_BYTES - "NATS/1.0\r\nTrace: \r\nNats-Msg-Id: HELD-7-1000000000\r\n\r\n".len();
        let count = |bytes: usize| {
            let header_line = format!("Trace: {}\r\n", "x".repeat(bytes));
            copied_headers(HELD, &message(&header_line, 1)).len()
        };
        assert_eq!((count(room), count(room + 1)), (2, 0));
    }
}
