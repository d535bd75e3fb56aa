//! Finds out how far a stream has read each of its sources, which no API reports. A restore needs this to keep the
//! stream from reading them again.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::wait::Poller;
use futures::future::join_all;
use serde_json::Value;

use super::restore::adjustments::{SourceProgress, SourcedMessage, local_origin_name};
use crate::nats::client::NatsClient;

/// The header that names the origin of a sourced message.
pub const SOURCE_HEADER: &str = "Nats-Stream-Source";
/// Maximum wait for a source to catch up. An idle one sends a heartbeat every second.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Allowance for the time that a message or a heartbeat takes from an origin into the sourcing stream.
const DELIVERY_DELAY: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of reading all messages of a stream.
#[derive(Debug, Default)]
pub struct MessageScan {
    /// Size of the largest message with its headers, in bytes.
    pub largest_message_bytes: u64,
    /// The newest message of each source with its stream sequence, by [`source_key`]. Before 2.10, the header names
    /// only the origin, which is then the key.
    newest_by_source: BTreeMap<String, (u64, SourcedMessage)>,
    last_seq: u64,
    /// The highest sequence below `last_seq` that has no message.
    last_gap_seq: u64,
}

impl MessageScan {
    /// Returns the newest message from `source`, an item of `sources` in the configuration of the scanned stream.
    /// `stream` is that stream's item in `STREAM.LIST`.
    pub fn newest_message(&self, stream: &Value, source: &Value) -> Option<SourcedMessage> {
        let by_origin = || self.newest_by_source.get(source["name"].as_str()?);
        let (stream_seq, message) = self.newest_by_source.get(&source_key(source)).or_else(by_origin)?;
        let has_later_gap =
            self.last_gap_seq > *stream_seq || stream["state"]["last_seq"].as_u64() > Some(self.last_seq);
        let precedes_consumed_messages = has_later_gap && stream["config"]["retention"] != "limits";
        Some(SourcedMessage { precedes_consumed_messages, ..*message })
    }

    /// Records the next message, which has `bytes` with its headers and may have a [`SOURCE_HEADER`].
    pub fn record(&mut self, stream_seq: u64, bytes: u64, source_header: Option<&str>) {
        if stream_seq > self.last_seq + 1 {
            self.last_gap_seq = stream_seq - 1;
        }
        self.last_seq = stream_seq;
        self.largest_message_bytes = self.largest_message_bytes.max(bytes);
        if let Some((key, sourced)) = source_header.and_then(parse_source_header) {
            self.newest_by_source.insert(key, (stream_seq, sourced));
        }
    }
}

/// Returns the progress of each source in the same account, as far as running servers show it. `info` is the
/// `STREAM.INFO` response of `stream`. A snapshot that starts afterwards covers at least that progress.
pub(super) async fn read_source_progress(
    nats: &NatsClient,
    stream: &str,
    info: &Value,
) -> BTreeMap<usize, SourceProgress> {
    // Otherwise, the headers of the stream's messages show the exact positions.
    let may_lack_headers =
        info["config"]["retention"] != "limits" || info["state"]["messages"] != info["state"]["last_seq"];
    let sources = info["config"]["sources"].as_array().into_iter().flatten().enumerate();
    let origins = sources.filter_map(|(index, source)| Some((index, local_origin_name(source)?)));
    let reads = origins.map(async |(index, origin)| {
        let recorded_seq =
            if may_lack_headers { wait_until_caught_up(nats, stream, origin).await } else { None };
        (index, SourceProgress { recorded_seq, ..Default::default() })
    });
    join_all(reads).await.into_iter().collect()
}

/// Returns the present last sequence of `origin` once `stream` has read up to it, or `None` if it does not in time.
async fn wait_until_caught_up(nats: &NatsClient, stream: &str, origin: &str) -> Option<u64> {
    let last_seq = nats.fetch_info(origin, None).await.ok()?["state"]["last_seq"].as_u64()?;
    let poller = Poller::new(CATCH_UP_TIMEOUT, POLL_INTERVAL);
    while poller.pause().await {
        // The lag is as old as the last contact with the origin, which must therefore be later than `last_seq`.
        let max_silence = poller.elapsed().saturating_sub(DELIVERY_DELAY);
        let is_caught_up = |source: &Value| {
            let silence = source["active"].as_u64().map(Duration::from_nanos);
            source["lag"] == 0 && source["error"].is_null() && silence.is_some_and(|time| time < max_silence)
        };
        let info = nats.fetch_info(stream, None).await.ok()?;
        let mut sources =
            info["sources"].as_array()?.iter().filter(|source| source["name"] == origin).peekable();
        if sources.peek().is_some() && sources.all(is_caught_up) {
            return Some(last_seq);
        }
    }
    None
}

/// Returns the value of [`SOURCE_HEADER`] in a message's header block.
pub(super) fn find_source_header(headers: &[u8]) -> Option<&str> {
    let mut lines = headers.rsplit(|byte| *byte == b'\n');
    let value = lines.find_map(|line| line.strip_prefix(SOURCE_HEADER.as_bytes())?.strip_prefix(b":"))?;
    str::from_utf8(value.trim_ascii()).ok()
}

/// Returns the text by which the server identifies a source of the same account, in its record and in the
/// `Nats-Stream-Source` header: the origin, the filters and the destinations, separated by spaces.
pub fn source_key(source: &Value) -> String {
    fn subject(value: &Value) -> &str {
        value.as_str().filter(|subject| !subject.is_empty()).unwrap_or(">")
    }
    let name = source["name"].as_str().unwrap_or_default();
    match source["subject_transforms"].as_array().filter(|transforms| !transforms.is_empty()) {
        Some(transforms) => {
            let join = |key: &str| {
                transforms.iter().map(|transform| subject(&transform[key])).collect::<Vec<_>>().join("\x0c")
            };
            format!("{name} {} {}", join("src"), join("dest"))
        }
        None => format!("{name} {} >", subject(&source["filter_subject"])),
    }
}

/// Parses `ORIGIN SEQUENCE [FILTERS DESTINATIONS [SUBJECT [IDENTITY]]]` into the source's key and the message.
fn parse_source_header(header: &str) -> Option<(String, SourcedMessage)> {
    let fields: Vec<&str> = header.split(' ').collect();
    let (key, sequence) = match fields[..] {
        [origin, sequence] => (origin.to_owned(), sequence),
        [origin, sequence, filters, destinations, ..] => {
            (format!("{origin} {filters} {destinations}"), sequence)
        }
        _ => return None,
    };
    let origin_seq = sequence.parse().ok()?;
    Some((
        key,
        SourcedMessage {
            origin_seq,
            identifies_origin: fields.len() >= 6,
            precedes_consumed_messages: false,
        },
    ))
}
