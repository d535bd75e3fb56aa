//! Finds the ranges of an earlier backup that still hold exactly what the stream has between their sequences.
//!
//! A node cannot decrypt its earlier files, so it compares the stream with the manifest. Counts would not do, because a
//! power cut can undo a stream's newest changes. Removed messages then return, and the sequences of lost messages are given
//! to others. A range is therefore unchanged only if both of these hold:
//!
//! - The stream has the same sequences in it.
//! - Its last message, or that of a later range, still has its recorded time. A stream loses changes only from its end,
//!   so no sequence before that message has been used twice.

use std::ops::RangeInclusive;

use forest_basics::wait::Poller;
use forest_core::backup::MessageRange;
use forest_core::nats::monitor::{StreamInfo, StreamState};
use serde_json::json;
use twox_hash::XxHash3_64;

use super::messages::MessageFetcher;
use super::{AVAILABILITY_TIMEOUT, LiveStream, POLL_INTERVAL};
use crate::client::NatsClient;
use crate::snapshot::SnapshotError;
use crate::snapshot::format::archive;
use crate::snapshot::format::frames::FrameReader;
use crate::snapshot::transfer::SnapshotDownload;

/// Maximum number of deleted sequences that the server is asked to list. It sends them all in one response, which shares
/// the routes with the applications' messages, and takes about 10 bytes for each.
const MAX_LISTED_SEQS: u64 = 500_000;
/// Memory for one listed sequence while the response is parsed.
const LISTED_SEQ_BYTES: u64 = 64;

/// The result of comparing a stream with the ranges of an earlier backup.
#[derive(Debug)]
pub(super) struct RangeComparison {
    /// The state of the stream for which the result holds.
    pub(super) state: StreamState,
    /// The ranges that have not changed, in ascending order.
    pub(super) unchanged: Vec<MessageRange>,
    /// Number of messages after the last of the earlier ranges.
    pub(super) new_messages: u64,
}

/// Compares the current messages of the stream `live` with the `earlier` ranges, which must be in ascending order.
///
/// # Errors
/// Fails if the stream stays unavailable, or if a snapshot is needed and breaks off.
pub(super) async fn compare_ranges(
    nats: &NatsClient,
    live: &LiveStream,
    earlier: &[MessageRange],
) -> Result<RangeComparison, SnapshotError> {
    let mut comparison = match compare_by_listing(nats, live, earlier).await? {
        Some(comparison) => comparison,
        None => compare_by_snapshot(nats, &live.name, earlier).await?,
    };

    let fetcher = MessageFetcher::new(nats, &live.name);
    while let Some(range) = comparison.unchanged.last() {
        let message = fetcher.at(range.last_seq).await?;
        if message.is_some_and(|message| Some(message.time) == range.last_message_at) {
            break;
        }
        comparison.unchanged.pop();
    }
    Ok(comparison)
}

/// Compares the sequences without reading a message. Returns `None` if the list of deleted ones is too long or unusable.
async fn compare_by_listing(
    nats: &NatsClient,
    live: &LiveStream,
    earlier: &[MessageRange],
) -> Result<Option<RangeComparison>, SnapshotError> {
    let StreamState { messages, bytes, first_seq, last_seq, .. } = live.info.state;
    let deleted_count = (last_seq + 1).saturating_sub(first_seq + messages);
    // Streams are copied concurrently according to their sizes, so a list must not be larger than its stream.
    if deleted_count > MAX_LISTED_SEQS.min(bytes / LISTED_SEQ_BYTES) {
        return Ok(None);
    }

    let subject = format!("STREAM.INFO.{}", live.name);
    let request = json!({"deleted_details": true});
    let poller = Poller::new(AVAILABILITY_TIMEOUT, POLL_INTERVAL);
    let mut response = poller.until(|| nats.jetstream_request(&subject, &request)).await?;

    let deleted: Vec<u64> = match response.pointer_mut("/state/deleted") {
        Some(list) => nats.parse_response(&subject, list.take())?,
        None => Vec::new(),
    };
    let StreamInfo { state, .. } = nats.parse_response(&subject, response)?;
    Ok(compare_with_deleted(earlier, state, deleted))
}

/// Compares the sequences of a stream in `state`. Returns `None` if its `deleted` sequences contradict that state.
pub(super) fn compare_with_deleted(
    earlier: &[MessageRange],
    state: StreamState,
    mut deleted: Vec<u64>,
) -> Option<RangeComparison> {
    deleted.retain(|seq| (state.first_seq..=state.last_seq).contains(seq));
    deleted.sort_unstable();
    deleted.dedup();
    if state.first_seq + state.messages + deleted.len() as u64 != state.last_seq + 1 {
        return None;
    }

    let mut tally = SequenceTally::new(earlier);
    let mut next_seq = state.first_seq;
    for absent_seq in deleted.into_iter().chain([state.last_seq + 1]) {
        if next_seq < absent_seq {
            tally.add(next_seq..=absent_seq - 1);
        }
        next_seq = absent_seq + 1;
    }
    Some(tally.finish(state))
}

/// Compares the sequences by reading all messages. Every overwrite leaves a deleted sequence, so a bucket with one busy
/// key soon has too many of them for a list.
async fn compare_by_snapshot(
    nats: &NatsClient,
    stream: &str,
    earlier: &[MessageRange],
) -> Result<RangeComparison, SnapshotError> {
    let download = SnapshotDownload::start(nats, stream, false).await?;
    let state = download.state;
    let mut reader = FrameReader::new(download);
    archive::skip_preamble(&mut reader).await?;

    // A message that is removed before the snapshot reaches it only makes its range count as changed.
    let mut tally = SequenceTally::new(earlier);
    while let Some((message, length)) = archive::peek_message(&mut reader).await? {
        tally.add(message.seq..=message.seq);
        reader.skip(length);
    }
    reader.finish().await?;
    Ok(tally.finish(state))
}

/// Adds the consecutive `seqs` to `range`, all of whose sequences must be lower.
pub(super) fn append_seqs(range: &mut MessageRange, seqs: RangeInclusive<u64>) {
    let (first_seq, last_seq) = seqs.into_inner();
    if range.messages == 0 {
        range.first_seq = first_seq;
    } else if first_seq > range.last_seq + 1 {
        let gap = [range.last_seq.to_le_bytes(), first_seq.to_le_bytes()];
        let previous = range.gaps_digest.unwrap_or_default();
        range.gaps_digest = Some(XxHash3_64::oneshot_with_seed(previous, gap.as_flattened()));
    }

    range.last_seq = last_seq;
    range.messages += last_seq - first_seq + 1;
}

/// Sorts the sequences that a stream has now into the earlier ranges.
struct SequenceTally<'a> {
    earlier: &'a [MessageRange],
    /// The sequences that have been found within each of `earlier`.
    found: Vec<MessageRange>,
    new_messages: u64,
}

impl<'a> SequenceTally<'a> {
    fn new(earlier: &'a [MessageRange]) -> Self {
        Self { earlier, found: vec![MessageRange::default(); earlier.len()], new_messages: 0 }
    }

    /// Adds the next consecutive sequences, of which there must be at least one.
    fn add(&mut self, seqs: RangeInclusive<u64>) {
        let (first_seq, last_seq) = seqs.into_inner();
        let passed = self.earlier.partition_point(|range| range.last_seq < first_seq);
        for (range, found) in self.earlier[passed..].iter().zip(&mut self.found[passed..]) {
            if range.first_seq > last_seq {
                break;
            }
            append_seqs(found, first_seq.max(range.first_seq)..=last_seq.min(range.last_seq));
        }

        let first_new_seq = self.earlier.last().map_or(0, |range| range.last_seq) + 1;
        self.new_messages += (last_seq + 1).saturating_sub(first_seq.max(first_new_seq));
    }

    fn finish(self, state: StreamState) -> RangeComparison {
        let seqs_of =
            |range: &MessageRange| (range.first_seq, range.last_seq, range.messages, range.gaps_digest);
        let mut unchanged = Vec::new();
        for (range, found) in self.earlier.iter().zip(&self.found) {
            if seqs_of(range) == seqs_of(found) {
                unchanged.push(*range);
            }
        }
        RangeComparison { state, unchanged, new_messages: self.new_messages }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range_of(seqs: &[u64]) -> MessageRange {
        let mut range = MessageRange::default();
        for &seq in seqs {
            append_seqs(&mut range, seq..=seq);
        }
        range
    }

    /// Returns those of `earlier` that are unchanged in a stream with eight of the sequences from 1 to 9.
    fn unchanged(earlier: &[MessageRange], deleted: &[u64]) -> Option<Vec<MessageRange>> {
        let state = StreamState { messages: 8, first_seq: 1, last_seq: 9, ..Default::default() };
        Some(compare_with_deleted(earlier, state, deleted.to_vec())?.unchanged)
    }

    #[test]
    fn range_whose_gap_has_moved_has_changed() {
        let earlier = [range_of(&[1, 3, 4]), range_of(&[5, 6, 7])];
        assert_eq!(unchanged(&earlier, &[2]).unwrap(), earlier);
        assert_eq!(unchanged(&earlier, &[3]).unwrap(), [earlier[1]]);
    }

    #[test]
    fn range_whose_gaps_were_not_recorded_counts_as_changed() {
        let earlier = [MessageRange { gaps_digest: None, ..range_of(&[1, 3, 4]) }, range_of(&[5, 6, 7])];
        assert_eq!(unchanged(&earlier, &[2]).unwrap(), [earlier[1]]);
    }

    #[test]
    fn list_that_contradicts_the_count_proves_nothing() {
        assert_eq!(unchanged(&[range_of(&[1, 2, 3])], &[]), None);
    }
}
