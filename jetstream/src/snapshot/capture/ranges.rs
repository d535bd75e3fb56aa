//! Decides which ranges of an earlier backup still match a stream, and divides the other messages into new ones.
//!
//! ```text
//!  earlier:  │ gone │ trimmed │ reused │ damaged │ reused │ small │
//!  now:                 │ new │ reused │   new   │ reused │    new    │ new │
//! ```
//!
//! Messages never change, and none appears below a stream's last sequence. So the earlier ranges and the new sequences
//! give the highest count that the stream can have. If it has that many messages, none was removed except at its start.

use std::collections::BTreeSet;

use forest_core::backup::{BackedUpStream, MessageRange};
use forest_core::nats_monitor::StreamState;
use jiff::Timestamp;

use super::LiveStream;
use super::messages::MessageFetcher;
use crate::client::NatsClient;
use crate::error::NatsServerRequestError;
use crate::snapshot::record::SnapshotFormat;

/// Number of ranges into which a large stream is divided. A backup trims half a range on average, and a manifest takes
/// about 1 kB for each.
const RANGES_PER_STREAM: u64 = 128;
/// Number of ranges into which all streams together are divided, so that the manifest stays within its limit.
const RANGES_PER_BACKUP: u64 = 2048;
const MIN_FULL_RANGE_BYTES: u64 = 1 << 20;
/// Size below which copying messages again costs less than another file and its key.
const NEGLIGIBLE_BYTES: u64 = 64 << 10;
/// Number of files that a stream may have for each full range that it needs, before all its small ranges are merged.
const MAX_FILES_PER_FULL_RANGE: u64 = 4;

/// The inputs that decide how the archive of a stream is split.
#[derive(Debug, Clone, Copy)]
pub struct RangeOptions<'a> {
    /// The snapshot whose ranges may be reused.
    pub earlier: Option<&'a BackedUpStream>,
    /// The paths of the files that must not be reused.
    pub damaged: &'a BTreeSet<String>,
    /// Uncompressed size of all streams of the backup in bytes.
    pub backup_bytes: u64,
}

/// The ranges of a new archive.
#[derive(Debug)]
pub struct CapturedRanges {
    /// The creation time of the stream.
    pub stream_created_at: Option<Timestamp>,
    /// The ranges of the earlier snapshot that are part of this one, in ascending order.
    pub reused: Vec<MessageRange>,
    /// The ranges that were passed to the sink, in ascending order.
    pub written: Vec<MessageRange>,
    full_range_bytes: u64,
}

/// The place of a message in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessagePlace {
    ReusedRange,
    CurrentFile,
    NewRange,
}

impl CapturedRanges {
    /// Assigns the next message to a range. `message` describes a range that holds nothing else.
    pub(super) fn place(&mut self, message: MessageRange) -> MessagePlace {
        let seq = message.first_seq;
        let begun = &self.reused[..self.reused.partition_point(|range| range.first_seq <= seq)];
        let reused_up_to = begun.last().map_or(0, |range| range.last_seq);
        if seq <= reused_up_to {
            return MessagePlace::ReusedRange;
        }
        match self.written.last_mut() {
            Some(current) if current.bytes < self.full_range_bytes && current.first_seq > reused_up_to => {
                *current = join(*current, message);
                MessagePlace::CurrentFile
            }
            _ => {
                self.written.push(message);
                MessagePlace::NewRange
            }
        }
    }

    /// Returns one range that describes all messages.
    pub(super) fn total(&self) -> MessageRange {
        self.reused.iter().chain(&self.written).copied().reduce(join).unwrap_or_default()
    }
}

fn join(one: MessageRange, other: MessageRange) -> MessageRange {
    let later = if one.last_seq > other.last_seq { one } else { other };
    MessageRange {
        first_seq: one.first_seq.min(other.first_seq),
        messages: one.messages + other.messages,
        has_ttl_duration: one.has_ttl_duration || other.has_ttl_duration,
        has_ttl_never: one.has_ttl_never || other.has_ttl_never,
        bytes: one.bytes + other.bytes,
        largest_message_bytes: one.largest_message_bytes.max(other.largest_message_bytes),
        ..later
    }
}

/// Selects the ranges to reuse for any state of the stream that is read after the planner was made.
#[derive(Debug, Default)]
pub(super) struct RangePlanner {
    stream_created_at: Option<Timestamp>,
    /// Uncompressed size at which a range is complete.
    full_range_bytes: u64,
    /// The earlier ranges, each with whether its file is intact. It is empty unless they are of this very stream.
    earlier: Vec<(MessageRange, bool)>,
    earlier_last_seq: u64,
    /// The remaining sequences of the range in which the stream starts, if that range has gaps.
    trimmed_seqs: Vec<u64>,
}

impl RangePlanner {
    /// Compares the earlier snapshot with the stream. Returns `None` if the archive is to be one piece.
    pub(super) async fn prepare(
        nats: &NatsClient,
        live: &LiveStream,
        options: RangeOptions<'_>,
    ) -> Result<Option<Self>, NatsServerRequestError> {
        let state = &live.info.state;
        if live.format() == SnapshotFormat::StoreFiles || state.bytes < NEGLIGIBLE_BYTES {
            return Ok(None);
        }
        let share_bytes = (state.bytes / RANGES_PER_STREAM).max(options.backup_bytes / RANGES_PER_BACKUP);
        let mut planner = Self {
            stream_created_at: live.info.created,
            full_range_bytes: share_bytes.max(MIN_FULL_RANGE_BYTES),
            ..Self::default()
        };
        let fetcher = MessageFetcher::new(nats, &live.name);
        if let Some(stream) = options.earlier
            && let Some(split) = &stream.split
            && split.stream_created_at == live.info.created
            && let Some(last) = split.ranges.last().map(|range| range.contents)
            // A stream that has lost its newest messages, as in a power cut, gives their sequences to others.
            && fetcher.at(last.last_seq).await?.is_some_and(|message| Some(message.time) == last.last_message_at)
        {
            for range in &split.ranges {
                planner.earlier.push((range.contents, !options.damaged.contains(&range.path(&stream.name))));
            }
            planner.earlier_last_seq = split.last_seq;
            planner.list_trimmed_seqs(&fetcher, state).await?;
        }
        Ok(Some(planner))
    }

    /// A manifest does not say where the gaps of a range are, so only the server knows how much is left of it.
    async fn list_trimmed_seqs(
        &mut self,
        fetcher: &MessageFetcher<'_>,
        state: &StreamState,
    ) -> Result<(), NatsServerRequestError> {
        let mut ranges = self.earlier.iter().map(|(range, _)| range);
        let Some(range) = ranges.find(|range| range.last_seq >= state.first_seq) else { return Ok(()) };
        let gaps = (range.last_seq + 1 - range.first_seq).saturating_sub(range.messages);
        let unexplained = self.highest_count(state).saturating_sub(state.messages);
        let may_allow_reuse =
            ranges.next().is_some() && (1..=gaps.min(range.messages)).contains(&unexplained);
        if range.first_seq < state.first_seq && may_allow_reuse {
            let mut remaining = state.first_seq..=range.last_seq;
            while !remaining.is_empty() {
                self.trimmed_seqs
                    .extend(fetcher.next_batch(&mut remaining).await?.iter().map(|message| message.seq));
            }
        }
        Ok(())
    }

    /// Returns the highest number of messages that the stream can have between the sequences of `state`.
    fn highest_count(&self, state: &StreamState) -> u64 {
        let remaining = |(range, _): &(MessageRange, bool)| {
            if self.trimmed_seqs.last() == Some(&range.last_seq) {
                return self.trimmed_seqs.iter().filter(|seq| **seq >= state.first_seq).count() as u64;
            }
            range.messages.min((range.last_seq + 1).saturating_sub(state.first_seq))
        };
        self.earlier.iter().map(remaining).sum::<u64>() + state.last_seq.saturating_sub(self.earlier_last_seq)
    }

    /// Starts the ranges of a copy of the stream in `state`.
    pub(super) fn plan(&self, state: &StreamState) -> CapturedRanges {
        CapturedRanges {
            stream_created_at: self.stream_created_at,
            reused: self.select_reused(state),
            written: Vec::new(),
            full_range_bytes: self.full_range_bytes,
        }
    }

    fn select_reused(&self, state: &StreamState) -> Vec<MessageRange> {
        if state.last_seq < self.earlier_last_seq || state.messages != self.highest_count(state) {
            return Vec::new();
        }
        let whole =
            self.earlier.iter().filter(|(range, is_intact)| *is_intact && range.first_seq >= state.first_seq);
        let mut reused: Vec<_> = whole.map(|(range, _)| *range).collect();
        let is_small = |range: &MessageRange| range.bytes < self.full_range_bytes / 2;
        // A range joins only a tail of at least half its size. Each message is then copied again only a few times,
        // and only a few small ranges remain.
        let mut tail_bytes = (state.last_seq - self.earlier_last_seq) * (state.bytes / state.messages.max(1));
        while tail_bytes > 0
            && let Some(merged) =
                reused.pop_if(|last| is_small(last) && last.bytes <= NEGLIGIBLE_BYTES.max(2 * tail_bytes))
        {
            tail_bytes += merged.bytes;
        }
        // Ranges that were once full become small as a stream grows.
        if reused.len() as u64 > MAX_FILES_PER_FULL_RANGE * (state.bytes.div_ceil(self.full_range_bytes) + 1)
        {
            reused.retain(|range| !is_small(range));
        }
        reused
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MESSAGE_BYTES: u64 = 20_000;

    /// Backs up a stream with the messages `seqs`, and makes the result the planner's earlier snapshot.
    fn back_up(planner: &mut RangePlanner, seqs: &[u64], last_seq: u64) -> CapturedRanges {
        let messages = seqs.len() as u64;
        let first_seq = seqs.first().copied().unwrap_or(last_seq + 1);
        let bytes = messages * MESSAGE_BYTES;
        planner.full_range_bytes = MIN_FULL_RANGE_BYTES.max(bytes / RANGES_PER_STREAM);
        let mut ranges =
            planner.plan(&StreamState { messages, bytes, first_seq, last_seq, ..Default::default() });
        for &seq in seqs {
            ranges.place(MessageRange {
                first_seq: seq,
                last_seq: seq,
                messages: 1,
                bytes: MESSAGE_BYTES,
                ..Default::default()
            });
        }
        planner.earlier = ranges.reused.iter().chain(&ranges.written).map(|range| (*range, true)).collect();
        planner.earlier.sort_by_key(|(range, _)| range.first_seq);
        planner.earlier_last_seq = last_seq;
        ranges
    }

    #[test]
    fn sliding_stream_writes_little_and_keeps_few_files() {
        for (length, step, rounds, max_written, max_files) in
            [(20_000, 200, 20, 400, 140), (1_000, 1, 500, 40, 45)]
        {
            let mut planner = RangePlanner::default();
            let mut written = 0;
            for round in 0..=rounds {
                let last_seq = length + round * step;
                let ranges = back_up(&mut planner, &Vec::from_iter(1 + round * step..=last_seq), last_seq);
                written += ranges.written.iter().map(|range| range.messages).sum::<u64>();
                assert!(planner.earlier.len() <= max_files, "{} files", planner.earlier.len());
            }
            assert!((written - length) / rounds <= max_written, "{written} messages were written");
        }
    }

    proptest! {
        #[test]
        fn ranges_hold_exactly_the_messages_of_the_stream(
            changes in prop::collection::vec((0..200_u64, 0..100_usize, prop::option::of(0..500_usize), 0..20_usize), 1..20),
        ) {
            let mut planner = RangePlanner::default();
            let mut seqs = Vec::new();
            let mut last_seq = 0;
            for (published, purged, deleted, damaged) in changes {
                seqs.extend(last_seq + 1..=last_seq + published);
                last_seq += published;
                seqs.drain(..purged.min(seqs.len()));
                if let Some(index) = deleted.filter(|index| *index < seqs.len()) {
                    seqs.remove(index);
                }
                if let Some((_, is_intact)) = planner.earlier.get_mut(damaged) {
                    *is_intact = false;
                }
                prop_assert_eq!(back_up(&mut planner, &seqs, last_seq).total().messages, seqs.len() as u64);
                for (range, _) in &planner.earlier {
                    let live = seqs.iter().filter(|seq| (range.first_seq..=range.last_seq).contains(*seq));
                    prop_assert_eq!(live.count() as u64, range.messages);
                }
            }
        }
    }
}
