//! One attempt to copy a stream.

use std::collections::BTreeMap;

use forest_basics::wait::Poller;
use forest_core::backup::{MessageRange, SnapshotFileKind};
use forest_core::nats::monitor::StreamState;
use forest_core::streams::restore::TransferStage;
use forest_core::streams::{StreamContents, StreamMessageTimes};
use jiff::Timestamp;

use super::consumers::ConsumerPositionTracker;
use super::keys::{CopiedSubjects, SubjectPager, overwrites_subjects};
use super::messages::{FetchedMessage, MessageFetcher};
use super::ranges::{CapturedRanges, MessagePlace, RangeOptions};
use super::{AVAILABILITY_TIMEOUT, CaptureOutcome, LiveStream, POLL_INTERVAL};
use crate::client::NatsClient;
use crate::snapshot::consumer_state::StoredConsumerState;
use crate::snapshot::expiry::TtlHeaders;
use crate::snapshot::format::frames::{DEFAULT_FRAME_BYTES, FrameReader, FrameWriter, SnapshotFile};
use crate::snapshot::format::store_files::{self, record_bytes};
use crate::snapshot::format::{SnapshotWriter, archive};
use crate::snapshot::message::SnapshotMessage;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::record::{SnapshotFormat, SourceProgress};
use crate::snapshot::sources::{MessageScan, find_source_header, read_source_progress};
use crate::snapshot::transfer::SnapshotDownload;
use crate::snapshot::{ProgressCallback, SnapshotError, SnapshotSink, StreamBackupRecord};

/// Memory for the values of missing keys, which are held until the copy reaches their sequences.
const MAX_HELD_BYTES: usize = 4 << 20;
/// Number of messages in a snapshot that cost the server as much as one request (7 and 170 µs with 2.15.1).
const SNAPSHOT_MESSAGES_PER_REQUEST: u64 = 25;
/// Number of requests that are too few for their cost to matter.
const NEGLIGIBLE_REQUESTS: u64 = 100;

type ArchiveFiles<'a> = SnapshotFile<&'a mut dyn SnapshotSink>;

/// The way in which the bulk of the messages is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyMethod {
    /// The server's snapshot, which is fast. Before 2.15, it does not show which of its messages have been deleted.
    Snapshot,
    /// One request for each message.
    MessageRequests,
    /// One request for each message, except in the reused ranges that need not be read.
    ChangeRequests,
}

/// What is known about a stream before its messages are copied.
#[derive(Debug, Clone)]
pub(super) struct CopyPlan {
    sources: BTreeMap<usize, SourceProgress>,
    /// The reused ranges, or `None` if the archive is to be one piece.
    ranges: Option<CapturedRanges>,
}

impl CopyPlan {
    pub(super) async fn prepare(nats: &NatsClient, live: &LiveStream, options: RangeOptions<'_>) -> Self {
        // The state that the ranges match must be newer than the positions of the consumers and sources.
        let sources = read_source_progress(nats, &live.name, &live.info).await;
        let ranges = CapturedRanges::plan(nats, live, options).await;
        Self { sources, ranges }
    }

    /// Returns whether [`CopyMethod::ChangeRequests`] is the cheapest method.
    pub(super) fn has_few_changes(&self, nats: &NatsClient, live: &LiveStream) -> bool {
        let Some(ranges) = &self.ranges else { return false };
        let Some(state) = ranges.matched_state else { return false };
        let skipped = skippable_ranges(live, ranges);
        if skipped.is_empty() {
            return false;
        }

        let mut messages = state.messages;
        let mut seqs = (state.last_seq + 1).saturating_sub(state.first_seq);
        for range in &skipped {
            messages = messages.saturating_sub(range.messages);
            seqs = seqs.saturating_sub(range.last_seq + 1 - range.first_seq);
        }

        // Deleted sequences are requested too, but each batch finds at least one message.
        let batch_size = MessageFetcher::new(nats, &live.name).batch_size as u64;
        let requests = seqs.min(messages * batch_size);
        requests <= NEGLIGIBLE_REQUESTS.max(state.messages / SNAPSHOT_MESSAGES_PER_REQUEST)
    }
}

/// Returns the reused ranges whose messages are not needed to find the position of a consumer or a source.
fn skippable_ranges(live: &LiveStream, captured: &CapturedRanges) -> Vec<MessageRange> {
    // The newest message of a source can be in any range.
    if !live.config().sources.is_empty() {
        return Vec::new();
    }
    let mut ranges = captured.reused.clone();
    for consumer in &live.consumers {
        let tracker = ConsumerPositionTracker::new(consumer, live.config(), false);
        ranges.retain(|range| !tracker.must_observe(range));
    }
    ranges
}

/// Writes a snapshot of the stream `live` to `sink`, and returns its description.
///
/// # Errors
/// Fails with [`SnapshotError::Mismatch`] if the stream has changed in a way that `method` cannot follow.
pub(super) async fn copy_stream(
    nats: &NatsClient,
    live: &LiveStream,
    qualified_name: &str,
    method: CopyMethod,
    plan: CopyPlan,
    sink: &mut dyn SnapshotSink,
    progress: ProgressCallback<'_>,
) -> Result<CaptureOutcome, SnapshotError> {
    let copies_blocks = method == CopyMethod::Snapshot && live.format() == SnapshotFormat::StoreFiles;
    let track = |consumer| ConsumerPositionTracker::new(consumer, live.config(), copies_blocks);
    let mut copy = StreamCopy {
        nats,
        live,
        meter: TransferMeter::start(progress, qualified_name, TransferStage::Copying, live.info.state.bytes),
        record: StreamBackupRecord {
            name: qualified_name.to_owned(),
            fingerprint: live.fingerprint(),
            server_version: live.leader_version.to_string(),
            format: live.format(),
            max_payload_bytes: Some(nats.client().server_info().max_payload as u64),
            config: live.config().clone(),
            unavailable_consumers: live.unavailable_consumers.clone(),
            sources: plan.sources,
            ..Default::default()
        },
        method,
        ranges: plan.ranges,
        copied: StreamContents::default(),
        last_copied_at: None,
        copies_blocks,
        scan: MessageScan::default(),
        subjects: if overwrites_subjects(live.config()) && !copies_blocks {
            Some(CopiedSubjects::new(live.config()))
        } else {
            None
        },
        consumers: live.consumers.iter().map(track).collect(),
    };

    sink.start_file(SnapshotFileKind::Archive).map_err(SnapshotError::from_io)?;
    let frames = FrameWriter::<ArchiveFiles<'_>>::new(SnapshotFile(sink), DEFAULT_FRAME_BYTES);
    match method {
        CopyMethod::Snapshot if copies_blocks => copy.copy_store_files(frames).await?,
        CopyMethod::Snapshot => copy.copy_archive(frames).await?,
        CopyMethod::MessageRequests | CopyMethod::ChangeRequests => copy.copy_by_requests(frames).await?,
    }
    Ok(CaptureOutcome::Captured { record: Box::new(copy.record), ranges: copy.ranges })
}

struct StreamCopy<'a> {
    nats: &'a NatsClient,
    live: &'a LiveStream,
    meter: TransferMeter<'a>,
    /// The description of the snapshot. Until the copy is complete, it has the stream's state at the start.
    record: StreamBackupRecord,
    method: CopyMethod,
    /// The ranges so far, if the archive is split.
    ranges: Option<CapturedRanges>,
    /// The messages that have been read, and in the end all that the snapshot has.
    copied: StreamContents,
    last_copied_at: Option<Timestamp>,
    /// Whether message blocks are copied, which include deleted messages.
    copies_blocks: bool,
    scan: MessageScan,
    /// The subjects of the written messages, if the stream can lose keys.
    subjects: Option<CopiedSubjects>,
    consumers: Vec<ConsumerPositionTracker<'a>>,
}

impl StreamCopy<'_> {
    /// Returns the state at which the copy must start, if it reuses ranges. In any later one, a message that has since
    /// left a reused range would make up for a missed key in the count.
    fn matched_state(&self) -> Option<StreamState> {
        self.ranges.as_ref()?.matched_state
    }

    async fn copy_archive(&mut self, frames: FrameWriter<ArchiveFiles<'_>>) -> Result<(), SnapshotError> {
        // With consumers, the snapshot would fail if any one of them took two seconds to respond.
        let download = SnapshotDownload::start(self.nats, &self.live.name, false).await?;
        let matched_state = self.matched_state();
        self.record_start(matched_state.unwrap_or(download.state));

        let mut reader = FrameReader::new(download);
        let mut writer = SnapshotWriter::start(frames, &self.record).await?;
        archive::skip_preamble(&mut reader).await?;
        while let Some((message, length)) = archive::peek_message(&mut reader).await? {
            let seq = message.seq;
            if matched_state.is_some_and(|state| seq > state.last_seq) {
                break;
            }
            match self.observe(&message) {
                MessagePlace::CurrentFile => reader.keep(length, &mut writer.frames).await?,
                MessagePlace::NewRange => {
                    reader.flush_kept(&mut writer.frames).await?;
                    start_file(&mut writer, SnapshotFileKind::Range(seq)).await?;
                    reader.keep(length, &mut writer.frames).await?;
                }
                MessagePlace::ReusedRange => {
                    reader.flush_kept(&mut writer.frames).await?;
                    reader.skip(length);
                }
            }
        }

        reader.flush_kept(&mut writer.frames).await?;
        reader.finish().await?;
        self.complete(writer).await
    }

    async fn copy_by_requests(&mut self, frames: FrameWriter<ArchiveFiles<'_>>) -> Result<(), SnapshotError> {
        // The state must be newer than the positions of the consumers and sources.
        let state = match self.matched_state() {
            Some(state) => state,
            None => self.nats.stream_info(&self.live.name).await?.state,
        };
        self.record_start(state);

        let skipped = match &self.ranges {
            Some(ranges) if self.method == CopyMethod::ChangeRequests => skippable_ranges(self.live, ranges),
            _ => Vec::new(),
        };
        let mut writer = SnapshotWriter::start(frames, &self.record).await?;
        for range in &skipped {
            self.copy_up_to(range.first_seq - 1, BTreeMap::new(), &mut writer).await?;
            self.copied.last_seq = range.last_seq;
            for consumer in &mut self.consumers {
                consumer.skip(range);
            }
            self.meter.advance(range.bytes.try_into().unwrap_or_default());
        }
        self.copy_up_to(self.record.contents.last_seq, BTreeMap::new(), &mut writer).await?;
        self.complete(writer).await
    }

    async fn copy_store_files(
        &mut self,
        mut frames: FrameWriter<ArchiveFiles<'_>>,
    ) -> Result<(), SnapshotError> {
        let download = SnapshotDownload::start(self.nats, &self.live.name, true).await?;
        self.record_start(download.state);

        let start = self.record.contents;
        let mut contents = start;
        let live = self.live;
        let files = store_files::copy_messages(
            &live.name,
            live.config(),
            FrameReader::new(download),
            &mut frames,
            |message| {
                if message.seq > start.last_seq {
                    contents.messages += 1;
                    contents.bytes += record_bytes(message) as u64;
                }
                self.observe(message);
            },
        )
        .await?;

        let end = self.read_end_state().await?;
        let removed = count_removed(start, &end.info.state);
        // Blocks include deleted messages, so they do not show which keys the snapshot has.
        if removed > 0 && overwrites_subjects(self.live.config()) {
            return Err(SnapshotError::Mismatch("keys were overwritten during the snapshot".to_owned()));
        }
        if self.copied.messages + removed < start.messages || (removed > 0 && files.last_seq < start.last_seq)
        {
            return Err(SnapshotError::BrokenOff("the snapshot lacks a message block".to_owned()));
        }

        self.record.contents = StreamContents { last_seq: start.last_seq.max(files.last_seq), ..contents };
        self.record.required_messages = contents.messages.saturating_sub(removed);
        self.record_end(&end, files.consumer_states);
        store_files::write_consumers_and_end(&mut frames, &self.record).await?;
        frames.finish().await.map(drop)
    }

    /// Completes a snapshot that has been written message by message up to the last sequence at its start.
    async fn complete(&mut self, mut writer: SnapshotWriter<ArchiveFiles<'_>>) -> Result<(), SnapshotError> {
        let start = self.record.contents;
        if let Some(total) = self.ranges.as_ref().map(CapturedRanges::total) {
            // Reused ranges count in full, whether or not their messages were read.
            let MessageRange { messages, bytes, first_seq, last_seq, .. } = total;
            self.copied = StreamContents { messages, bytes, first_seq, last_seq };
            self.record.ttl_headers =
                TtlHeaders { has_duration: total.has_ttl_duration, has_never: total.has_ttl_never };
            self.scan.largest_message_bytes = total.largest_message_bytes;
        }

        let missed = start.messages.saturating_sub(self.copied.messages);
        let is_point_in_time =
            self.copied.messages == start.messages && self.copied.last_seq <= start.last_seq;
        if !is_point_in_time && self.subjects.is_some() {
            if self.method == CopyMethod::ChangeRequests {
                // Nothing says which keys the skipped ranges have.
                return Err(SnapshotError::Mismatch("keys were overwritten during the copy".to_owned()));
            }
            self.append_missing_keys(&mut writer).await?;
        }

        let end = self.read_end_state().await?;
        if self.ranges.as_ref().is_some_and(|ranges| ranges.stream_created_at != end.info.created) {
            return Err(SnapshotError::BrokenOff("the stream was created again".to_owned()));
        }
        if missed > count_removed(start, &end.info.state) {
            return Err(SnapshotError::Mismatch(format!(
                "its leader counts {} messages, but did not return {missed} of them; run `morpheus stream verify FOREST`",
                start.messages
            )));
        }

        self.record.required_messages = self.copied.messages;
        if !is_point_in_time {
            let last_seq = start.last_seq.max(self.copied.last_seq);
            let first_seq = if self.copied.messages == 0 { last_seq + 1 } else { self.copied.first_seq };
            self.record.contents = StreamContents { first_seq, last_seq, ..self.copied };
            if let Some(subjects) = &mut self.subjects {
                self.record.required_messages = subjects.count();
            }
        }

        self.record_end(&end, BTreeMap::new());
        if self.ranges.is_some() {
            start_file(&mut writer, SnapshotFileKind::End).await?;
        }
        writer.finish(&self.record).await.map(drop)
    }

    /// Continues the copy until it has a message for every subject that has existed since the start.
    ///
    /// Merely following the stream would never end if a writer is faster. So the newest values of some missing keys are
    /// fetched first, which fixes the end of each round. The messages in between are copied too, because a restored
    /// mirror would never receive them, and because they include the chunks of a replaced object.
    async fn append_missing_keys(
        &mut self,
        writer: &mut SnapshotWriter<ArchiveFiles<'_>>,
    ) -> Result<(), SnapshotError> {
        let fetcher = MessageFetcher::new(self.nats, &self.live.name);
        let mut pager = SubjectPager::default();
        while let Some(mut missing) = pager.next_page(self.nats, &self.live.name).await? {
            // JSON has this character in place of bytes that are not UTF-8, and such a key would seem to be deleted. A key
            // that really has the character could hide one, unless the page has a distinct name for every subject.
            for (key, _) in missing.iter().filter(|(key, _)| key.contains(char::REPLACEMENT_CHARACTER)) {
                let newest = fetcher.newest_of(std::slice::from_ref(key)).await?;
                if newest.is_empty() || missing.len() < pager.total {
                    return Err(invalid_subject_error(&format!("a subject that is listed as {key:?}")));
                }
            }

            while !missing.is_empty()
                && let Some(subjects) = &mut self.subjects
            {
                missing.retain(|(subject, live_messages)| subjects.may_lack_value(subject, *live_messages));
                let mut passed = fetch_newest_values(&fetcher, &mut missing).await?;
                let held = passed.split_off(&(self.copied.last_seq + 1));
                if passed
                    .values()
                    .any(|message| subjects.revisions(message.as_snapshot_message().subject) == 0)
                {
                    return Err(SnapshotError::BrokenOff(
                        "the server left out a message that still exists".to_owned(),
                    ));
                }

                let last_seq = held.keys().next_back().copied().unwrap_or_default();
                self.copy_up_to(last_seq, held, writer).await?;
            }
        }
        Ok(())
    }

    /// Continues the copy to `last_seq`. The messages in `held` are written even if the stream no longer has them.
    async fn copy_up_to(
        &mut self,
        last_seq: u64,
        mut held: BTreeMap<u64, FetchedMessage>,
        writer: &mut SnapshotWriter<ArchiveFiles<'_>>,
    ) -> Result<(), SnapshotError> {
        let fetcher = MessageFetcher::new(self.nats, &self.live.name);
        let mut remaining = self.copied.last_seq + 1..=last_seq;
        while !remaining.is_empty() {
            let batch = fetcher.next_batch(&mut remaining).await?;
            held.extend(batch.into_iter().map(|message| (message.seq, message)));
            while let Some(entry) = held.first_entry().filter(|entry| entry.key() < remaining.start()) {
                let fetched = entry.remove();
                if !fetcher.has_exact_subject(&fetched).await? {
                    return Err(invalid_subject_error(&format!("the subject of message {}", fetched.seq)));
                }
                let message = fetched.as_snapshot_message();
                match self.observe(&message) {
                    MessagePlace::CurrentFile => {}
                    MessagePlace::NewRange => {
                        start_file(writer, SnapshotFileKind::Range(message.seq)).await?;
                    }
                    MessagePlace::ReusedRange => continue,
                }
                writer.write_message(&message).await?;
            }
        }
        Ok(())
    }

    /// Records the next message, and returns where it belongs.
    fn observe(&mut self, message: &SnapshotMessage<'_>) -> MessagePlace {
        let bytes = record_bytes(message);
        let mut ttl_headers = TtlHeaders::default();
        ttl_headers.observe(message);
        let single = MessageRange {
            first_seq: message.seq,
            last_seq: message.seq,
            last_message_at: Timestamp::from_nanosecond(message.time_nanos.into()).ok(),
            messages: 1,
            gaps_digest: None,
            has_ttl_duration: ttl_headers.has_duration,
            has_ttl_never: ttl_headers.has_never,
            bytes: bytes as u64,
            largest_message_bytes: (message.headers.len() + message.payload.len()) as u64,
        };

        if self.copied.messages == 0 {
            self.copied.first_seq = message.seq;
        }
        self.copied.messages += 1;
        self.copied.bytes += bytes as u64;
        self.copied.last_seq = message.seq;
        self.last_copied_at = single.last_message_at;

        self.record.ttl_headers.observe(message);
        let source_header =
            if self.record.sources.is_empty() { None } else { find_source_header(message.headers) };
        self.scan.record(message.seq, single.largest_message_bytes, source_header);
        if let Some(subjects) = &mut self.subjects {
            subjects.insert(message.subject, message.seq > self.record.contents.last_seq);
        }
        for consumer in &mut self.consumers {
            consumer.observe(message);
        }

        self.meter.advance(bytes);
        match &mut self.ranges {
            Some(ranges) => ranges.place(single),
            None => MessagePlace::CurrentFile,
        }
    }

    /// Records `state` as the one at which the copy starts.
    fn record_start(&mut self, state: StreamState) {
        let times = StreamMessageTimes::from(state);
        self.record.contents = state.into();
        self.record.first_message_at = times.first;
        self.record.last_message_at = times.last;
        self.record.consumers =
            self.consumers.iter().map(|consumer| consumer.to_record(None, state.last_seq)).collect();
    }

    /// Reads the stream again after the copy.
    async fn read_end_state(&self) -> Result<LiveStream, SnapshotError> {
        let poller = Poller::new(AVAILABILITY_TIMEOUT, POLL_INTERVAL);
        // Listing the consumers is a large part of the cost of a small stream, and they matter only in this case.
        let with_consumers = self.copies_blocks && !self.live.config().has_limits_retention();
        let end = poller.until(|| LiveStream::read(self.nats, &self.live.name, with_consumers)).await?;
        end.filter(|end| end.info.state.last_seq >= self.record.contents.last_seq)
            .ok_or_else(|| SnapshotError::BrokenOff("the stream was deleted".to_owned()))
    }

    /// Records what the messages have shown. `exact_states` has the consumer states that the snapshot included.
    fn record_end(&mut self, end: &LiveStream, mut exact_states: BTreeMap<String, StoredConsumerState>) {
        let record = &mut self.record;
        let last_copied_at = self.last_copied_at.filter(|time| *time > Timestamp::UNIX_EPOCH);
        record.last_message_at = record.last_message_at.max(last_copied_at);
        if record.contents.messages > 0 {
            record.first_message_at = record.first_message_at.or(last_copied_at);
        }
        record.largest_message_bytes = self.scan.largest_message_bytes;

        let mut sources = std::mem::take(&mut record.sources);
        for (index, source) in &mut sources {
            source.newest_message = self.scan.newest_message(record, &record.config.sources[*index]);
            let newest_seq = source.newest_message.map_or(0, |message| message.origin_seq);
            source.recorded_seq = source.recorded_seq.map(|seq| seq.max(newest_seq));
        }
        record.sources = sources;

        let last_seq = record.contents.last_seq;
        let consumers = self.consumers.iter();
        record.consumers = consumers
            .map(|consumer| consumer.to_record(exact_states.remove(&consumer.listed.name), last_seq))
            .collect();

        if !record.config.has_limits_retention() {
            // A restored stream drops the messages that none of its consumers needs any longer.
            let needed = if self.copies_blocks {
                let undelivered = end.consumers.iter().map(|consumer| consumer.num_pending).max();
                if end.fingerprint() == record.fingerprint { undelivered } else { None }
            } else {
                self.consumers.iter().map(|consumer| consumer.undelivered_messages).max()
            };
            let is_unread_queue = record.config.is_work_queue() && record.consumers.is_empty();
            if !is_unread_queue {
                let overwritten = record.contents.messages.saturating_sub(record.required_messages);
                record.required_messages =
                    record.required_messages.min(needed.unwrap_or_default().saturating_sub(overwritten));
            }
        }
    }
}

async fn start_file(
    writer: &mut SnapshotWriter<ArchiveFiles<'_>>,
    kind: SnapshotFileKind,
) -> Result<(), SnapshotError> {
    let SnapshotFile(sink) = writer.frames.cut().await?;
    sink.start_file(kind).map_err(SnapshotError::from_io)
}

/// Takes subjects from `missing` and fetches their newest messages until the memory for them is used up. Returns the
/// messages by sequence.
async fn fetch_newest_values(
    fetcher: &MessageFetcher<'_>,
    missing: &mut Vec<(String, u64)>,
) -> Result<BTreeMap<u64, FetchedMessage>, SnapshotError> {
    let mut held = BTreeMap::new();
    let mut held_bytes = 0;
    while !missing.is_empty() && held_bytes < MAX_HELD_BYTES {
        let batch = missing.split_off(missing.len().saturating_sub(fetcher.batch_size));
        let subjects: Vec<String> = batch.into_iter().map(|(subject, _)| subject).collect();
        for message in fetcher.newest_of(&subjects).await? {
            held_bytes += size_of::<FetchedMessage>() + record_bytes(&message.as_snapshot_message());
            held.insert(message.seq, message);
        }
    }
    Ok(held)
}

fn invalid_subject_error(description: &str) -> SnapshotError {
    SnapshotError::Mismatch(format!(
        "{description} is not valid UTF-8, so only an undisturbed snapshot can copy it; \
         pause the stream's publishers during the backup"
    ))
}

/// Returns how many messages were removed from a stream between two of its states.
fn count_removed(start: StreamContents, end: &StreamState) -> u64 {
    (start.messages + end.last_seq.saturating_sub(start.last_seq)).saturating_sub(end.messages)
}
