//! Finds out how far a stream has read each of its sources, which no API reports. A restore needs this to keep the
//! stream from reading them again.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::account::qualify_beside;
use forest_core::nats::monitor::{StreamInfo, StreamOrigin, SubjectTransform};
use futures::future::join_all;

use super::StreamBackupRecord;
use super::record::{SourceProgress, SourcedMessage};
use crate::client::NatsClient;
use crate::system::peer_id;

/// The header that names the origin of a sourced message.
const SOURCE_HEADER: &str = "Nats-Stream-Source";
/// Maximum wait for a source to catch up. An idle one sends a heartbeat every second.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Allowance for the time that a message or a heartbeat takes from an origin into the sourcing stream.
const DELIVERY_DELAY: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of reading all messages of a stream.
#[derive(Debug, Default)]
pub(crate) struct MessageScan {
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
    pub(crate) fn newest_message(
        &self,
        stream: &StreamBackupRecord,
        source: &StreamOrigin,
    ) -> Option<SourcedMessage> {
        let by_origin = || self.newest_by_source.get(&source.name);
        let (stream_seq, message) = self.newest_by_source.get(&source_key(source)).or_else(by_origin)?;
        let has_later_gap = self.last_gap_seq > *stream_seq || stream.contents.last_seq > self.last_seq;
        let precedes_consumed_messages = has_later_gap && !stream.config.has_limits_retention();
        Some(SourcedMessage { precedes_consumed_messages, ..*message })
    }

    /// Records the next message, which has `bytes` with its headers and may have a [`SOURCE_HEADER`].
    pub(crate) fn record(&mut self, stream_seq: u64, bytes: u64, source_header: Option<&str>) {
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

/// Returns the progress of each source, as far as running servers show it. `info` is the
/// `STREAM.INFO` response of `stream`. A snapshot that starts afterwards covers at least that progress.
pub(super) async fn read_source_progress(
    nats: &NatsClient,
    stream: &str,
    info: &StreamInfo,
) -> BTreeMap<usize, SourceProgress> {
    // Otherwise, the headers of the stream's messages show the exact positions.
    let may_lack_headers = !info.config.has_limits_retention() || info.state.messages != info.state.last_seq;
    let sources = info.config.sources.iter().enumerate();
    let reads = sources.map(async |(index, source)| {
        let recorded_seq = match source.local_name() {
            Some(origin) if may_lack_headers => wait_until_caught_up(nats, stream, origin).await,
            _ => None,
        };
        (index, SourceProgress { recorded_seq, ..Default::default() })
    });
    join_all(reads).await.into_iter().collect()
}

/// Returns the present last sequence of `origin` once `stream` has read up to it, or `None` if it does not in time.
async fn wait_until_caught_up(nats: &NatsClient, stream: &str, origin: &str) -> Option<u64> {
    let last_seq = nats.stream_info(&qualify_beside(stream, origin)).await.ok()?.state.last_seq;
    let poller = Poller::new(CATCH_UP_TIMEOUT, POLL_INTERVAL);
    while poller.pause().await {
        // The lag is as old as the last contact with the origin, which must therefore be later than `last_seq`.
        let max_silence = poller.elapsed().saturating_sub(DELIVERY_DELAY);
        let info = nats.stream_info(stream).await.ok()?;
        let mut sources = info.sources.iter().filter(|source| source.name == origin).peekable();
        if sources.peek().is_some() && sources.all(|source| source.has_caught_up(max_silence)) {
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

/// Returns the text by which the server identifies a source in the `Nats-Stream-Source` header: the origin, the
/// filters and the destinations, separated by spaces.
fn source_key(source: &StreamOrigin) -> String {
    let name = match source.external.as_ref().and_then(|external| external["api"].as_str()) {
        // The server hashes the prefix of another account or domain as it does a server's name (`getHash` in its source).
        Some(api) => format!("{}:{}", source.name, peer_id(api)),
        None => source.name.clone(),
    };
    if source.subject_transforms.is_empty() {
        return format!("{name} {} >", source.filter_subject.as_deref().unwrap_or(">"));
    }
    let join = |subject_of: fn(&SubjectTransform) -> &str| {
        let subjects = source.subject_transforms.iter().map(subject_of);
        subjects
            .map(|subject| if subject.is_empty() { ">" } else { subject })
            .collect::<Vec<_>>()
            .join("\x0c")
    };
    format!("{name} {} {}", join(|transform| &transform.src), join(|transform| &transform.dest))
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
