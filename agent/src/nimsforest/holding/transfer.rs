//! Moves messages between `RIVER` and `HELD`. A message is deleted only after the other stream has acknowledged its
//! copy. Each copy has a message id, so a repeated move creates no duplicate within the streams' duplicate window.
//!
//! Messages are read by sequence number, because a consumer on `RIVER` would keep NimsForest from creating its own.

use std::time::Duration;

use async_nats::header::NATS_MESSAGE_ID;
use async_nats::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_basics::wait::Poller;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsResult, NatsServerRequestError};
use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::request;
use crate::servers::engine::nimsforest::stream_names::{HELD, HELD_NEW_PREFIX, HELD_OLD_PREFIX, RIVER};
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Size in bytes of a header block without headers: the version line and the closing empty line.
const HEADER_BLOCK_BYTES: usize = "NATS/1.0\r\n\r\n".len();
/// Maximum size in bytes of the header block of a message that a stream accepts.
const MAX_HEADER_BYTES: usize = 65_535;
/// Maximum number of read requests in flight. Several of them return the same message if the filter skips messages.
const MAX_CONCURRENT_READS: usize = 10;
/// Time that a write may wait for each write ahead of it in its batch. A standby server syncs every message and every
/// deletion to disk before it handles the next.
const QUEUED_WRITE_ALLOWANCE: Duration = Duration::from_secs(1);
/// Interval at which a stream is read while the responses to its deletions are outstanding. They normally come sooner.
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The direction in which messages are moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageTransfer {
    /// From `RIVER` to `HELD`.
    SetAside,
    /// From `HELD` to `RIVER`.
    Release,
}

/// The `message` in a response to `$JS.API.STREAM.MSG.GET`.
#[derive(Debug, Deserialize)]
struct StoredMessage {
    subject: String,
    seq: u64,
    time: Timestamp,
    #[serde(default, deserialize_with = "decode_base64")]
    hdrs: Vec<u8>,
    #[serde(default, deserialize_with = "decode_base64")]
    data: Vec<u8>,
}

fn decode_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

impl MessageTransfer {
    /// Returns the names of the source stream and the target stream.
    fn streams(self) -> (&'static str, &'static str) {
        match self {
            Self::SetAside => (RIVER, HELD),
            Self::Release => (HELD, RIVER),
        }
    }

    /// Moves the first `limit` messages that match `filter`, in order. Returns their number, which is less than `limit`
    /// only if no other message matched.
    pub(super) async fn move_batch(self, nats: &NatsClient, filter: &str, limit: usize) -> NatsResult<usize> {
        let (source, _) = self.streams();
        let batch = read_batch(nats, source, filter, limit).await?;
        let Some(last) = batch.last() else { return Ok(0) };

        // The copies are sent in order on one connection, without waiting for each acknowledgement.
        let writes: Vec<_> = (batch.iter().zip(0_u32..))
            .map(|(message, position)| (message, QUICK_REQUEST_TIMEOUT + QUEUED_WRITE_ALLOWANCE * position))
            .collect();
        let copies: Vec<_> =
            writes.iter().map(|(message, timeout)| self.publish_copy(nats, message, *timeout)).collect();
        try_join_all(copies).await?;

        let subject = format!("$JS.API.STREAM.MSG.DELETE.{source}");
        let mut deletions = Vec::new();
        for (message, timeout) in writes {
            let body = json!({"seq": message.seq, "no_erase": true}).to_string();
            deletions.push(nats.request(&subject, body.into(), timeout));
        }

        // A replica that needed a copy at its start and found no leader can stay in recovery mode (2.12.8 and 2.15.1).
        // As the leader, it deletes messages without responding.
        tokio::select! {
            responses = try_join_all(deletions) => drop(responses?),
            () = wait_until_deleted(nats, source, filter, last.seq) => {}
        }
        Ok(batch.len())
    }

    async fn publish_copy(
        self,
        nats: &NatsClient,
        message: &StoredMessage,
        timeout: Duration,
    ) -> NatsResult<()> {
        let (source, target) = self.streams();
        let to_error = |cause| {
            let request = format!("failed to copy message {} of {source} to {target}", message.seq);
            NatsServerRequestError::new(request, cause)
        };
        let subject = self.copy_subject(&message.subject);
        let headers = self.copy_headers(message, nats.client().max_payload());
        let ack = nats
            .request_with_headers(&subject, headers, message.data.clone().into(), timeout)
            .await
            .map_err(|err| to_error(err.cause))?;
        // A standby server would map the subject of a released message back to `HELD`.
        if ack["stream"] == target {
            Ok(())
        } else {
            Err(to_error(format!("the copy was acknowledged by {}", ack["stream"]).into()))
        }
    }

    fn copy_subject(self, subject: &str) -> String {
        match self {
            Self::SetAside => format!("{HELD_OLD_PREFIX}{subject}"),
            Self::Release => {
                let original =
                    subject.strip_prefix(HELD_OLD_PREFIX).or(subject.strip_prefix(HELD_NEW_PREFIX));
                original.unwrap_or(subject).to_owned()
            }
        }
    }

    /// Returns the headers of a message's copy: its application headers and a message id. The other `Nats-` headers
    /// were instructions for the stream that stored the original.
    ///
    /// The copy has no headers if they would exceed [`MAX_HEADER_BYTES`] or take it beyond `max_payload` bytes, because
    /// it could never be moved.
    fn copy_headers(self, message: &StoredMessage, max_payload: usize) -> HeaderMap {
        let (source, _) = self.streams();
        let text = String::from_utf8_lossy(&message.hdrs);
        let stored = text.lines().skip(1).filter_map(|line| line.split_once(':'));
        let stored = stored.filter_map(|(name, value)| {
            Some((name.parse::<HeaderName>().ok()?, value.trim().parse::<HeaderValue>().ok()?))
        });

        let mut headers = HeaderMap::new();
        for (name, value) in stored {
            // `RIVER` remembers the ids of its messages, and would discard one that returns with the same id.
            let keeps_id = self == Self::Release && name == NATS_MESSAGE_ID && !value.as_str().is_empty();
            if keeps_id || !name.to_string().starts_with("Nats-") {
                headers.append(name, value);
            }
        }

        if headers.get(NATS_MESSAGE_ID).is_none() {
            let id = format!("{source}-{}-{}", message.seq, message.time.as_nanosecond());
            headers.insert(NATS_MESSAGE_ID, id.as_str());
        }

        let lines = headers.iter().flat_map(|(name, values)| {
            values.iter().map(move |value| format!("{name}: {}\r\n", value.as_str()))
        });
        let header_bytes = HEADER_BLOCK_BYTES + lines.map(|line| line.len()).sum::<usize>();
        let fits = header_bytes <= MAX_HEADER_BYTES && header_bytes + message.data.len() <= max_payload;
        if fits { headers } else { HeaderMap::new() }
    }
}

/// Returns once `stream` has no message that matches `filter` up to the sequence number `last_seq`.
async fn wait_until_deleted(nats: &NatsClient, stream: &str, filter: &str, last_seq: u64) {
    let poller = Poller::without_timeout(DELETION_POLL_INTERVAL);
    loop {
        poller.pause().await;
        if let Ok(first) = read_batch(nats, stream, filter, 1).await
            && first.iter().all(|message| message.seq > last_seq)
        {
            return;
        }
    }
}

async fn read_batch(
    nats: &NatsClient,
    stream: &str,
    filter: &str,
    limit: usize,
) -> NatsResult<Vec<StoredMessage>> {
    let subject = format!("STREAM.MSG.GET.{stream}");
    let mut batch: Vec<StoredMessage> = Vec::new();
    while batch.len() < limit {
        // Each request returns the first match at or after its sequence number, so these skip no message.
        let (next, count) = batch.last().map_or((1, 1), |last| (last.seq + 1, limit - batch.len()));
        let starts = (next..).take(count.min(MAX_CONCURRENT_READS));
        let bodies: Vec<_> = starts.map(|seq| json!({"seq": seq, "next_by_subj": filter})).collect();
        let reads: Vec<_> = bodies.iter().map(|body| request(nats, &subject, body)).collect();

        for response in join_all(reads).await {
            let message: StoredMessage = match response {
                Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => return Ok(batch),
                response => nats.parse_response(&subject, response?["message"].take())?,
            };
            if batch.last().is_none_or(|last| last.seq < message.seq) {
                batch.push(message);
            }
        }
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_PAYLOAD: usize = 1 << 20;

    fn message(header_lines: &str, payload_bytes: usize) -> StoredMessage {
        let stored = json!({
            "subject": "river.a", "seq": 7, "time": "1970-01-01T00:00:01Z",
            "hdrs": BASE64.encode(format!("NATS/1.0\r\n{header_lines}\r\n")),
            "data": BASE64.encode(vec![0; payload_bytes]),
        });
        serde_json::from_value(stored).unwrap()
    }

    fn copied_headers(transfer: MessageTransfer, message: &StoredMessage) -> Vec<String> {
        let headers = transfer.copy_headers(message, MAX_PAYLOAD);
        let mut lines: Vec<_> =
            headers.iter().map(|(name, values)| format!("{name}: {}", values[0].as_str())).collect();
        lines.sort();
        lines
    }

    #[test]
    fn released_message_gets_its_original_subject_back() {
        let held = MessageTransfer::SetAside.copy_subject("river.a.b");
        assert_eq!(held, "held.old.river.a.b");
        for subject in [held.as_str(), "held.new.river.a.b"] {
            assert_eq!(MessageTransfer::Release.copy_subject(subject), "river.a.b");
        }
    }

    #[test]
    fn message_id_is_replaced_when_a_message_is_set_aside_and_kept_when_it_is_released() {
        let with_id = message("Nats-Msg-Id: own\r\nNats-Expected-Stream: RIVER\r\nTrace: 1\r\n", 1);
        assert_eq!(
            copied_headers(MessageTransfer::SetAside, &with_id),
            ["Nats-Msg-Id: RIVER-7-1000000000", "Trace: 1"]
        );
        assert_eq!(copied_headers(MessageTransfer::Release, &with_id), ["Nats-Msg-Id: own", "Trace: 1"]);
        assert_eq!(
            copied_headers(MessageTransfer::Release, &message("", 1)),
            ["Nats-Msg-Id: HELD-7-1000000000"]
        );
    }

    #[test]
    fn copy_of_a_message_near_the_payload_limit_has_no_headers() {
        let header_bytes = "NATS/1.0\r\nNats-Msg-Id: HELD-7-1000000000\r\n\r\n".len();
        let count = |bytes| copied_headers(MessageTransfer::Release, &message("", bytes)).len();
        assert_eq!((count(MAX_PAYLOAD - header_bytes), count(MAX_PAYLOAD - header_bytes + 1)), (1, 0));
    }

    #[test]
    fn copy_of_a_message_near_the_header_limit_has_no_headers() {
        let room = MAX_HEADER_BYTES - "NATS/1.0\r\nTrace: \r\nNats-Msg-Id: HELD-7-1000000000\r\n\r\n".len();
        let count = |bytes: usize| {
            let header_line = format!("Trace: {}\r\n", "x".repeat(bytes));
            copied_headers(MessageTransfer::Release, &message(&header_line, 1)).len()
        };
        assert_eq!((count(room), count(room + 1)), (2, 0));
    }
}
