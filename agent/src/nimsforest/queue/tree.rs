//! Feeds one of NimsForest's trees. It has at most one batch of events, which stay stored until their work is finished.
//!
//! An attempt fails if NimsForest exits by itself, or logs that it could not write a result. The culprit is not known then, so
//! an event with two failed attempts is fed alone, and a third parks it.

use std::time::Duration;

use anyhow::Context as _;
use async_nats::{Request, Subscriber};
use forest_basics::wait::Poller;
use forest_core::health::ParkCause;
use forest_core::streams::format_count;
use futures::future::try_join_all;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout};

use super::feeder::{Completion, FedProcess};
use super::store::{EventStore, StoredEvent};
use super::{NOTICE_PREFIX, QUEUED_PREFIX, parked};
use crate::host::state_file::StateFileKind;
use crate::nimsforest::internals::completion::{CompletionTracker, WorkStatus};
use crate::nimsforest::internals::wiring::Reach;
use crate::nimsforest::internals::{self, ConnectionLost, Sampler};
use crate::nimsforest::streams::{self, HUMUS};
use crate::servers::engine::log_cursor::LogCursor;

/// Numbers of failed attempts at which an event is fed alone, and at which it is parked.
const FEED_ALONE_THRESHOLD: u32 = 2;
const PARK_THRESHOLD: u32 = 3;
/// Interval at which the stream is read from its beginning. That finds the events that could not be parked, that an earlier
/// leader lacked, or whose notice was lost.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a batch is fed again after a failed write.
const FAILED_WRITE_DELAY: Duration = Duration::from_secs(2);
/// Limits of the time between two samples. Each one stops NimsForest for some milliseconds.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(2);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The result of an attempt at a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Finished,
    WriteFailed,
}

pub(super) struct TreeFeeder<'a> {
    process: &'a FedProcess<'a>,
    reach: Reach,
    /// The subjects that the tree watches.
    filter: String,
    /// The subject on which it takes events.
    inbox: String,
}

/// The feeder's place in the stream.
struct Position {
    next_seq: u64,
    rescanned_at: Instant,
    /// Events before `next_seq` that have been read, and not fed yet.
    unfed: Vec<StoredEvent>,
}

impl Position {
    fn at_beginning() -> Self {
        Self { next_seq: 1, rescanned_at: Instant::now(), unfed: Vec::new() }
    }
}

impl<'a> TreeFeeder<'a> {
    pub(super) fn new(process: &'a FedProcess<'a>, reach: Reach, filter: String, inbox: String) -> Self {
        Self { process, reach, filter, inbox }
    }

    pub(super) async fn run(self) -> ! {
        let poller = Poller::without_timeout(RETRY_INTERVAL);
        loop {
            let Err(err) = self.feed_until_error().await;
            tracing::debug!(tree = self.filter, "failed to feed a tree; retrying: {err:#}");
            poller.pause().await;
        }
    }

    fn store(&self) -> EventStore<'_> {
        EventStore::river(&self.process.nats)
    }

    async fn feed_until_error(&self) -> anyhow::Result<!> {
        let mut notices =
            self.process.nats.client().subscribe(format!("{NOTICE_PREFIX}{}", self.filter)).await?;
        let mut position = Position::at_beginning();
        let mut time_per_event = Duration::ZERO;

        loop {
            if position.unfed.is_empty() {
                if position.rescanned_at.elapsed() >= RESCAN_INTERVAL {
                    position = Position::at_beginning();
                }
                self.read_next(&mut position, &mut notices).await?;
            }
            if position.unfed.is_empty() {
                let _ = timeout(RESCAN_INTERVAL, notices.next()).await;
                continue;
            }

            let (batch, failed_attempts) = self.take_batch(&mut position.unfed);
            let reads_ahead = batch.len() > 1
                && position.unfed.is_empty()
                && position.rescanned_at.elapsed() < RESCAN_INTERVAL;
            let read_ahead = async {
                if reads_ahead {
                    // The next iteration repeats a read that fails.
                    let _ = self.read_next(&mut position, &mut notices).await;
                }
            };
            let (outcome, ()) =
                tokio::join!(self.attempt(batch, failed_attempts, &mut time_per_event), read_ahead);

            if outcome? == Outcome::WriteFailed {
                self.wait_for_humus().await;
                position = Position::at_beginning();
            }
        }
    }

    async fn read_next(&self, position: &mut Position, notices: &mut Subscriber) -> anyhow::Result<()> {
        // The read covers every event that has been announced so far.
        while notices.next().now_or_never().flatten().is_some() {}

        let filter = format!("{QUEUED_PREFIX}{}", self.filter);
        position.unfed = self.store().read(&filter, position.next_seq, self.reach.batch_size()).await?;
        if let Some(last) = position.unfed.last() {
            position.next_seq = last.seq + 1;
        }
        Ok(())
    }

    /// Takes the events that may be fed together from the front of `unfed`, and returns them with the number of failed
    /// attempts at the first.
    fn take_batch(&self, unfed: &mut Vec<StoredEvent>) -> (Vec<StoredEvent>, u32) {
        let failures =
            |event: &StoredEvent| self.process.queue.failed_attempts(event.id()).map_or(0, |it| it.count);
        let count = unfed.iter().take_while(|event| failures(event) < FEED_ALONE_THRESHOLD).count();
        let failed_attempts = unfed.first().map_or(0, failures);
        (unfed.drain(..count.max(1)).collect(), failed_attempts)
    }

    /// Feeds `batch` to the tree and deletes it when it is finished, or parks it.
    async fn attempt(
        &self,
        batch: Vec<StoredEvent>,
        failed_attempts: u32,
        time_per_event: &mut Duration,
    ) -> anyhow::Result<Outcome> {
        let FedProcess { pid, context, queue, company, .. } = self.process;
        if failed_attempts >= PARK_THRESHOLD {
            let cause = queue.failed_attempts(batch[0].id()).map_or(ParkCause::Exits, |it| it.last_cause);
            self.park(&batch, cause).await;
            return Ok(Outcome::Finished);
        }

        let mut completion = self.process.completion.subscribe();
        let completion = completion.wait_for(|it| !matches!(it, Completion::Unknown)).await?.clone();
        let _company = if failed_attempts >= FEED_ALONE_THRESHOLD {
            (None, Some(company.write().await))
        } else {
            (Some(company.read().await), None)
        };
        queue.open_batch(&self.filter, batch.iter().map(StoredEvent::id).collect()).await;
        let log =
            LogCursor::at_end(*pid, &StateFileKind::Logs.path(&context.settings).join("engine.log")).await;

        let (rejected, accepted) = self.hand_over(batch).await?;
        self.park(&rejected, ParkCause::Undecodable).await;
        let outcome = match completion {
            Completion::Observed(sampler) if !accepted.is_empty() => {
                self.wait_for_end(&sampler, log, accepted.len(), time_per_event).await?
            }
            _ => Outcome::Finished,
        };

        if outcome == Outcome::WriteFailed {
            tracing::warn!(
                tree = self.filter,
                "NimsForest failed to write a result; feeding its events again"
            );
            queue.close_batch(&self.filter, Some(ParkCause::FailedWrites));
        } else {
            Poller::without_timeout(RETRY_INTERVAL).until(|| self.store().delete(&accepted)).await?;
            queue.record_finished(accepted.len());
            queue.close_batch(&self.filter, None);
        }
        Ok(outcome)
    }

    /// Sends the events to the tree as its consumer would. Returns those that it cannot decode, and the others.
    async fn hand_over(
        &self,
        batch: Vec<StoredEvent>,
    ) -> anyhow::Result<(Vec<StoredEvent>, Vec<StoredEvent>)> {
        let (batch, mut rejected): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|event| internals::has_usable_payload(&event.data));

        // A tree that hangs is reported as a stall. Sending its events again would only repeat them.
        let client = self.process.nats.client();
        let send = |event: &StoredEvent| {
            client.send_request(self.inbox.clone(), Request::new().payload(event.data.clone()))
        };
        let replies =
            try_join_all(batch.iter().map(send)).await.context("the tree has not taken an event")?;

        let mut accepted = Vec::new();
        for (event, reply) in batch.into_iter().zip(replies) {
            if internals::is_rejection(&reply.payload) {
                rejected.push(event);
            } else {
                accepted.push(event);
            }
        }
        Ok((rejected, accepted))
    }

    /// Waits until the work of `count` events is finished. The first sample is due when that is expected by
    /// `time_per_event`, which is then updated.
    async fn wait_for_end(
        &self,
        sampler: &Sampler,
        mut log: LogCursor,
        count: usize,
        time_per_event: &mut Duration,
    ) -> anyhow::Result<Outcome> {
        let count = u32::try_from(count)?;
        let started_at = Instant::now();
        let mut tracker = CompletionTracker::new(&self.reach);
        let mut outcome = Outcome::Finished;
        let mut earliest = started_at;
        let mut delay = *time_per_event * count;

        loop {
            let due = Instant::now() + delay.min(MAX_SAMPLE_INTERVAL);
            let result = sampler.next(earliest, due, Some(&self.inbox)).await;
            earliest = Instant::now();
            delay = (started_at.elapsed() / 8).max(MIN_SAMPLE_INTERVAL);
            if self.has_failed_write(&mut log).await {
                outcome = Outcome::WriteFailed;
            }

            let (begun_at, sample) = match result {
                Ok(sample) => sample,
                Err(err) if err.is::<ConnectionLost>() => {
                    self.process.completion.send_replace(Completion::Unknown);
                    return Err(err);
                }
                Err(err) => {
                    tracing::debug!("failed to see whether NimsForest is busy; retrying: {err:#}");
                    delay = RETRY_INTERVAL;
                    continue;
                }
            };
            match tracker.record(&sample) {
                WorkStatus::Busy => {}
                WorkStatus::Advanced => self.process.queue.record_progress(&self.filter),
                WorkStatus::Finished => {
                    // The work has ended some time before the sample, so the next one comes a little earlier.
                    *time_per_event = (begun_at - started_at).mul_f32(0.85) / count;
                    return Ok(outcome);
                }
            }
        }
    }

    /// Reads on in the `log`, and returns whether a nim that this tree can reach has failed to write.
    async fn has_failed_write(&self, log: &mut LogCursor) -> bool {
        let mut has_failed = false;
        loop {
            let lines = log.take_lines().await;
            let mut writers = lines.lines().filter_map(internals::find_failed_write);
            has_failed |= writers.any(|kind| self.reach.has_kind(kind));
            if !LogCursor::is_cut(&lines) {
                return has_failed;
            }
        }
    }

    /// Waits until another attempt can succeed, so that an outage of `HUMUS` does not count against the events.
    async fn wait_for_humus(&self) {
        let has_leader = async || {
            let humus = streams::fetch_stream(&self.process.nats, HUMUS).await;
            humus.is_ok_and(|humus| humus.is_some_and(|humus| humus.leader.is_some()))
        };
        let poller = Poller::without_timeout(FAILED_WRITE_DELAY);
        poller.pause().await;
        poller.until_true(has_leader).await;
    }

    /// Parks `events`. If that fails, as it does in a full stream, they stay in the queue until the next rescan.
    async fn park(&self, events: &[StoredEvent], cause: ParkCause) {
        if events.is_empty() {
            return;
        }
        match parked::park(self.store(), events, cause).await {
            Ok(()) => {
                tracing::warn!(tree = self.filter, count = events.len(), ?cause, "parked events");
                let events = format_count(events.len() as u64, "event");
                self.process.queue.record_failure(format!("parked {events}: {}", cause.describe()));
            }
            Err(err) => tracing::info!(tree = self.filter, %err, "failed to park events"),
        }
    }
}
