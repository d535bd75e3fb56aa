//! Selects the messages of a stream, or the current values of a bucket, that a command prints.

use std::collections::BTreeSet;

use forest_basics::fault::Fault;
use forest_core::nats::account::unqualified;
use forest_core::output::{ShownMessage, ShownPayload, StreamReadOutput};
use forest_core::rpc::ReadStream;

use super::{BUCKET_PREFIX, StoredMessage, find_stream, next_message, request_fault};
use crate::client::NatsClient;
use crate::error::NatsResult;

/// Size to which a payload is cut, unless whole ones were requested.
const PREVIEW_BYTES: usize = 1000;
/// Size of the contents after which reading ends. With the escapes of JSON, the result still fits an rpc message.
const MAX_TOTAL_BYTES: usize = 4 << 20;
/// Number of messages after which reading ends. A bucket can hold any number of deleted keys and earlier values.
const MAX_EXAMINED_MESSAGES: usize = 20_000;
/// The headers of a message that marks its key as deleted or expired.
const DELETION_HEADERS: [&str; 2] = ["KV-Operation", "Nats-Marker-Reason"];

/// Returns the messages that `request` selects.
///
/// # Errors
/// Fails if there is no such stream, or if it has no leader.
pub async fn read_stream(nats: &NatsClient, request: &ReadStream) -> Result<StreamReadOutput, Fault> {
    let stream = find_stream(nats, &request.stream).await?;
    let mut listing = Listing::new(&stream, request);
    let has_more = listing.fill(nats, &stream).await.map_err(|err| request_fault(&err))?;

    let mut messages = listing.messages;
    messages.sort_by_key(|message| message.sequence);
    Ok(StreamReadOutput { stream, messages, has_more })
}

/// The messages that have been selected so far.
struct Listing<'a> {
    request: &'a ReadStream,
    /// The text that precedes a key in its subject, if the stream is a bucket.
    key_prefix: Option<String>,
    /// The subjects of the keys whose newest message has been examined.
    known_keys: BTreeSet<String>,
    messages: Vec<ShownMessage>,
    bytes: usize,
}

impl<'a> Listing<'a> {
    fn new(stream: &str, request: &'a ReadStream) -> Self {
        let bucket = unqualified(stream).strip_prefix(BUCKET_PREFIX);
        let key_prefix = bucket.map(|bucket| format!("$KV.{bucket}."));
        Self { request, key_prefix, known_keys: BTreeSet::new(), messages: Vec::new(), bytes: 0 }
    }

    fn filter(&self) -> String {
        match &self.request.subject {
            Some(subject) => format!("{}{subject}", self.key_prefix.as_deref().unwrap_or_default()),
            None => ">".to_owned(),
        }
    }

    /// Reads the messages, and returns whether it has stopped at a limit.
    async fn fill(&mut self, nats: &NatsClient, stream: &str) -> NatsResult<bool> {
        let filter = self.filter();
        let next = async |from| next_message(nats, stream, &filter, from).await;
        if let Some(from) = self.request.from {
            return self.read_forwards(from, &next).await;
        }

        let last = nats.stream_info(stream).await?.state.last_seq;
        let mut end = last;
        for _ in 0..MAX_EXAMINED_MESSAGES {
            let Some(message) = find_last(end, &next).await? else {
                // A key that was written meanwhile has left the part that was read.
                return Ok(self.key_prefix.is_some() && self.read_forwards(last + 1, &next).await?);
            };
            end = message.seq - 1;
            if self.is_current_value(&message) && !self.add(&message) {
                break;
            }
        }
        Ok(true)
    }

    async fn read_forwards(&mut self, mut from: u64, next: &impl NextMessage) -> NatsResult<bool> {
        for _ in 0..MAX_EXAMINED_MESSAGES {
            let Some(message) = next(from).await? else { return Ok(false) };
            from = message.seq + 1;
            let is_wanted = self.request.from.is_some() || self.is_current_value(&message);
            if is_wanted && !self.add(&message) {
                break;
            }
        }
        Ok(true)
    }

    /// Returns false for a bucket's message that is not the first one seen for its key, or that deletes the key.
    fn is_current_value(&mut self, message: &StoredMessage) -> bool {
        if self.key_prefix.is_none() {
            return true;
        }
        let is_deletion = message.headers().iter().any(|(name, _)| DELETION_HEADERS.contains(&name.as_str()));
        self.known_keys.insert(message.subject.clone()) && !is_deletion
    }

    /// Adds `message`, unless the listing has no room for it.
    fn add(&mut self, message: &StoredMessage) -> bool {
        let max_bytes = if self.request.full { MAX_TOTAL_BYTES } else { PREVIEW_BYTES };
        self.bytes += message.subject.len() + message.hdrs.len() + message.data.len().min(max_bytes);
        let is_too_large = self.bytes > MAX_TOTAL_BYTES && !self.messages.is_empty();
        if is_too_large || self.messages.len() >= usize::from(self.request.count) {
            return false;
        }

        let key = self.key_prefix.as_ref().and_then(|prefix| message.subject.strip_prefix(prefix));
        self.messages.push(ShownMessage {
            sequence: message.seq,
            time: message.time,
            subject: message.subject.clone(),
            key: key.map(str::to_owned),
            headers: message.headers().iter().map(|(name, value)| format!("{name}: {value}")).collect(),
            payload: ShownPayload::new(&message.data, max_bytes),
        });
        true
    }
}

/// Returns the first matching message from a sequence on.
trait NextMessage: AsyncFn(u64) -> NatsResult<Option<StoredMessage>> {}

impl<F: AsyncFn(u64) -> NatsResult<Option<StoredMessage>>> NextMessage for F {}

/// Returns the last matching message up to the sequence `end`. The server only searches forwards, so this takes steps of
/// growing size backwards until it finds any message, and then bisects.
async fn find_last(mut end: u64, next: &impl NextMessage) -> NatsResult<Option<StoredMessage>> {
    let mut found: Option<StoredMessage> = None;
    let mut step = 1_u64;
    loop {
        let start = found.as_ref().map_or(0, |message| message.seq);
        if start >= end {
            return Ok(found);
        }

        let skipped = if found.is_some() { start.midpoint(end) } else { end.saturating_sub(step) };
        step = step.saturating_mul(2);
        match next(skipped + 1).await? {
            Some(message) if message.seq <= end => found = Some(message),
            _ => end = skipped,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;
    use jiff::Timestamp;
    use proptest::prelude::*;

    use super::*;

    fn message(seq: u64, data: Vec<u8>) -> StoredMessage {
        StoredMessage { seq, time: Timestamp::UNIX_EPOCH, subject: "a".to_owned(), hdrs: Vec::new(), data }
    }

    proptest! {
        #[test]
        fn last_message_is_found_across_any_gap_with_few_requests(
            stored in prop::collection::btree_set(prop_oneof![1..40_u64, 1..1_000_000_u64], 0..30),
            end in prop_oneof![0..40_u64, 0..1_000_000_u64],
        ) {
            let requests = Cell::new(0);
            let next = async |from: u64| {
                requests.set(requests.get() + 1);
                Ok(stored.range(from..).next().map(|seq| message(*seq, Vec::new())))
            };

            let found = find_last(end, &next).now_or_never().unwrap().unwrap();

            prop_assert_eq!(found.map(|message| message.seq), stored.range(..=end).next_back().copied());
            prop_assert!(requests.get() <= 42);
        }
    }

    #[test]
    fn whole_payloads_end_the_listing_at_its_size_limit() {
        let request = ReadStream { stream: "A".to_owned(), subject: None, from: None, count: 10, full: true };
        let mut listing = Listing::new("A", &request);

        let added = [1, 2].map(|seq| listing.add(&message(seq, vec![b'a'; MAX_TOTAL_BYTES + 1])));

        assert_eq!(added, [true, false]);
        assert_eq!(listing.messages[0].payload.payload.len(), MAX_TOTAL_BYTES);
    }
}
