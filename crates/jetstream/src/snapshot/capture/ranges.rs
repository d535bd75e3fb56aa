//! Decides which ranges of an earlier backup are reused, and divides the other messages of a stream into new ones.
//!
//! ```text
//!  earlier:  │ gone │ trimmed │ reused │ damaged │ changed │ reused │ small │
//!  now:                 │ new │ reused │   new   │   new   │ reused │    new    │ new │
//! ```

use std::collections::BTreeSet;

use forest_core::backup::{BackedUpStream, MessageRange};
use forest_core::nats::monitor::StreamState;
use jiff::Timestamp;

use super::LiveStream;
use super::compare::{RangeComparison, append_seqs, compare_ranges};
use crate::client::NatsClient;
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
#[derive(Debug, Clone)]
pub struct CapturedRanges {
    /// The creation time of the stream.
    pub stream_created_at: Option<Timestamp>,
    /// The ranges of the earlier snapshot that are part of this one, in ascending order.
    pub reused: Vec<MessageRange>,
    /// The ranges that were passed to the sink, in ascending order.
    pub written: Vec<MessageRange>,
    /// The state of the stream that the reused ranges are known to match, or `None` if none is reused.
    pub(super) matched_state: Option<StreamState>,
    /// Uncompressed size at which a range is complete.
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
    /// Starts the ranges of a copy of `live` with those that can be reused. Returns `None` if the archive is to be one
    /// piece.
    pub(super) async fn plan(
        nats: &NatsClient,
        live: &LiveStream,
        options: RangeOptions<'_>,
    ) -> Option<Self> {
        let stream_bytes = live.info.state.bytes;
        if live.format() == SnapshotFormat::StoreFiles || stream_bytes < NEGLIGIBLE_BYTES {
            return None;
        }

        let mut ranges = Self::new(live.info.created, stream_bytes, options.backup_bytes);
        let candidates = list_candidates(live, options);
        if !candidates.is_empty() {
            match compare_ranges(nats, live, &candidates).await {
                Ok(comparison) => ranges.reuse(comparison),
                Err(err) => tracing::debug!(stream = live.name, "reusing no range: {err}"),
            }
        }
        Some(ranges)
    }

    fn new(stream_created_at: Option<Timestamp>, stream_bytes: u64, backup_bytes: u64) -> Self {
        let share_bytes = (stream_bytes / RANGES_PER_STREAM).max(backup_bytes / RANGES_PER_BACKUP);
        Self {
            stream_created_at,
            reused: Vec::new(),
            written: Vec::new(),
            matched_state: None,
            full_range_bytes: share_bytes.max(MIN_FULL_RANGE_BYTES),
        }
    }

    /// Reuses the unchanged ranges, except for small ones that are better merged.
    fn reuse(&mut self, comparison: RangeComparison) {
        let RangeComparison { state, unchanged: mut reused, new_messages } = comparison;
        let is_small = |range: &MessageRange| range.bytes < self.full_range_bytes / 2;

        // A range joins only a tail of at least half its size. Each message is then copied again only a few times,
        // and only a few small ranges remain.
        let mut tail_bytes = new_messages * (state.bytes / state.messages.max(1));
        while tail_bytes > 0
            && let Some(merged) =
                reused.pop_if(|last| is_small(last) && last.bytes <= NEGLIGIBLE_BYTES.max(2 * tail_bytes))
        {
            tail_bytes += merged.bytes;
        }

        // Ranges that were once full become small as they lose messages, and as a stream grows.
        let max_files = MAX_FILES_PER_FULL_RANGE * (state.bytes.div_ceil(self.full_range_bytes) + 1);
        if reused.len() as u64 > max_files {
            reused.retain(|range| !is_small(range));
        }

        if !reused.is_empty() {
            self.matched_state = Some(state);
            self.reused = reused;
        }
    }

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
                let mut seqs = *current;
                append_seqs(&mut seqs, seq..=seq);
                *current = MessageRange { gaps_digest: seqs.gaps_digest, ..join(*current, message) };
                MessagePlace::CurrentFile
            }
            _ => {
                self.written.push(message);
                MessagePlace::NewRange
            }
        }
    }

    /// Returns one range that describes all messages, but not their gaps.
    pub(super) fn total(&self) -> MessageRange {
        self.reused.iter().chain(&self.written).copied().reduce(join).unwrap_or_default()
    }
}

/// Adds up two ranges, which need not be neighbours. The gaps of the result are therefore unknown.
fn join(one: MessageRange, other: MessageRange) -> MessageRange {
    let later = if one.last_seq > other.last_seq { one } else { other };
    MessageRange {
        first_seq: one.first_seq.min(other.first_seq),
        messages: one.messages + other.messages,
        gaps_digest: None,
        has_ttl_duration: one.has_ttl_duration || other.has_ttl_duration,
        has_ttl_never: one.has_ttl_never || other.has_ttl_never,
        bytes: one.bytes + other.bytes,
        largest_message_bytes: one.largest_message_bytes.max(other.largest_message_bytes),
        ..later
    }
}

/// Returns the earlier ranges that are of this very stream, whose files are intact, and whose start it has not passed.
fn list_candidates(live: &LiveStream, options: RangeOptions<'_>) -> Vec<MessageRange> {
    let Some(stream) = options.earlier else { return Vec::new() };
    let Some(split) = &stream.split else { return Vec::new() };
    if split.stream_created_at != live.info.created {
        return Vec::new();
    }

    let mut candidates = Vec::new();
    for range in &split.ranges {
        let is_intact = !options.damaged.contains(&range.path(&stream.name));
        if is_intact && range.contents.first_seq >= live.info.state.first_seq {
            candidates.push(range.contents);
        }
    }
    candidates
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::snapshot::capture::compare::compare_with_deleted;

    const MESSAGE_BYTES: u64 = 20_000;

    #[derive(Debug, Clone, Default)]
    struct ModelStream {
        /// The sequences of the messages, in ascending order.
        seqs: Vec<u64>,
        last_seq: u64,
    }

    impl ModelStream {
        fn publish(&mut self, count: u64) {
            self.seqs.extend(self.last_seq + 1..=self.last_seq + count);
            self.last_seq += count;
        }

        fn compare(&self, earlier: &[MessageRange]) -> RangeComparison {
            let messages = self.seqs.len() as u64;
            let last_seq = self.last_seq;
            let first_seq = self.seqs.first().copied().unwrap_or(last_seq + 1);
            let bytes = messages * MESSAGE_BYTES;
            let state = StreamState { messages, bytes, first_seq, last_seq, ..Default::default() };
            let deleted = (first_seq..=last_seq).filter(|seq| self.seqs.binary_search(seq).is_err());
            compare_with_deleted(earlier, state, deleted.collect()).unwrap()
        }
    }

    #[derive(Default)]
    struct ModelRepository {
        /// The ranges of the last backup.
        ranges: Vec<MessageRange>,
        /// The sequences in each file, by the first of them.
        files: BTreeMap<u64, Vec<u64>>,
    }

    impl ModelRepository {
        /// Takes a backup, and returns the number of messages that it wrote.
        fn back_up(&mut self, stream: &ModelStream) -> u64 {
            let comparison = stream.compare(&self.ranges);
            let mut ranges = CapturedRanges::new(None, comparison.state.bytes, 0);
            ranges.reuse(comparison);

            let message = MessageRange { messages: 1, bytes: MESSAGE_BYTES, ..Default::default() };
            let mut current_file = 0;
            for &seq in &stream.seqs {
                match ranges.place(MessageRange { first_seq: seq, last_seq: seq, ..message }) {
                    MessagePlace::ReusedRange => {}
                    MessagePlace::CurrentFile => self.files.get_mut(&current_file).unwrap().push(seq),
                    MessagePlace::NewRange => {
                        current_file = seq;
                        self.files.insert(seq, vec![seq]);
                    }
                }
            }
            assert_eq!(ranges.total().messages, stream.seqs.len() as u64);

            self.ranges = ranges.reused.iter().chain(&ranges.written).copied().collect();
            self.ranges.sort_by_key(|range| range.first_seq);
            ranges.written.iter().map(|range| range.messages).sum()
        }

        fn restore(&self) -> Vec<u64> {
            self.ranges.iter().flat_map(|range| &self.files[&range.first_seq]).copied().collect()
        }
    }

    fn backed_up_stream(messages: u64) -> (ModelStream, ModelRepository) {
        let mut stream = ModelStream::default();
        stream.publish(messages);
        let mut repository = ModelRepository::default();
        repository.back_up(&stream);
        (stream, repository)
    }

    #[test]
    fn sliding_stream_writes_little_and_keeps_few_files() {
        for (length, step, rounds, max_written, max_files) in
            [(20_000, 200_usize, 20, 400, 140), (1_000, 1, 500, 40, 45)]
        {
            let (mut stream, mut repository) = backed_up_stream(length);
            let mut written = 0;
            for _ in 0..rounds {
                stream.publish(step as u64);
                stream.seqs.drain(..step);
                written += repository.back_up(&stream);
                assert!(repository.ranges.len() <= max_files, "{} files", repository.ranges.len());
            }
            assert!(written / rounds <= max_written, "{written} messages were written");
        }
    }

    #[test]
    fn overwrites_cost_about_one_range_each_and_leave_few_files() {
        const ROUNDS: usize = 2_000;
        let (mut stream, mut repository) = backed_up_stream(400);
        let full_range_messages = repository.ranges[0].messages;

        let mut written = 0;
        for round in 0..ROUNDS {
            stream.seqs.remove(round * 137 % 400);
            stream.publish(1);
            written += repository.back_up(&stream);
            assert!(repository.ranges.len() <= 40, "{} files", repository.ranges.len());
        }
        assert!(written <= ROUNDS as u64 * full_range_messages, "{written} messages were written");
    }

    #[derive(Debug, Clone)]
    enum Change {
        Publish(u64),
        Purge(usize),
        Remove(Index),
        /// A filtered mirror passes over this many sequences.
        Skip(u64),
        Damage(Index),
        /// The stream goes back to what it was before the previous round of changes.
        PowerCut,
    }

    fn any_change() -> impl Strategy<Value = Change> {
        prop_oneof![
            2 => (1..100_u64).prop_map(Change::Publish),
            1 => (1..100_usize).prop_map(Change::Purge),
            6 => any::<Index>().prop_map(Change::Remove),
            1 => (1..10_u64).prop_map(Change::Skip),
            1 => any::<Index>().prop_map(Change::Damage),
            2 => Just(Change::PowerCut),
        ]
    }

    proptest! {
        #[test]
        fn ranges_hold_exactly_the_sequences_of_the_stream(
            rounds in prop::collection::vec(prop::collection::vec(any_change(), 1..4), 1..20),
        ) {
            let (mut stream, mut repository) = backed_up_stream(150);
            let mut synced = stream.clone();
            for changes in rounds {
                let before = stream.clone();
                for change in changes {
                    match change {
                        Change::Publish(count) => stream.publish(count),
                        Change::Purge(count) => {
                            stream.seqs.drain(..count.min(stream.seqs.len()));
                        }
                        Change::Remove(index) if !stream.seqs.is_empty() => {
                            stream.seqs.remove(index.index(stream.seqs.len()));
                        }
                        Change::Skip(count) => stream.last_seq += count,
                        Change::Damage(index) if !repository.ranges.is_empty() => {
                            repository.ranges.remove(index.index(repository.ranges.len()));
                        }
                        Change::PowerCut => stream = synced.clone(),
                        Change::Remove(_) | Change::Damage(_) => {}
                    }
                }
                synced = before;

                repository.back_up(&stream);
                prop_assert_eq!(&repository.restore(), &stream.seqs);
                prop_assert_eq!(&stream.compare(&repository.ranges).unchanged, &repository.ranges);
            }
        }
    }
}
