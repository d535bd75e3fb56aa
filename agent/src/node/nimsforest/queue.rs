//! The state that NimsForest's feeder shares with the rest of the agent: the events that NimsForest has and has not finished,
//! the gate at which a planned stop holds further ones, and what the operator must know. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;
use forest_core::health::{
    FinishedEvents, NimsforestEventsReport, NimsforestExitReport, NimsforestFailure, ParkCause,
};
use forest_core::streams::format_count;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Time without progress after which a batch is reported.
const STALL_THRESHOLD: Duration = Duration::from_mins(2);
/// Maximum time for which a planned stop waits for NimsForest's work. With the supervisor's grace period, it stays below
/// `TimeoutStopSec` of the agent's unit.
pub const STOP_WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Time for which an exit is reported. It outlasts the five minutes for which notifications are held back during a change.
const EXIT_TTL: SignedDuration = SignedDuration::from_mins(10);
const MAX_REPORTED_EXITS: usize = 8;

/// Identifies a stored event, also across a restore of its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventId {
    pub seq: u64,
    pub stored_at: Timestamp,
}

/// The attempts at one event that have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedAttempts {
    pub count: u32,
    pub last_cause: ParkCause,
}

/// The contents of `RIVER`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueContents {
    pub waiting: u64,
    pub parked: u64,
    pub is_full: bool,
}

#[derive(Debug)]
struct OpenBatch {
    events: Vec<EventId>,
    advanced_at: Instant,
}

#[derive(Debug, Default)]
struct QueueState {
    /// The process that is being fed.
    fed_pid: Option<u32>,
    /// The batches that this process has and has not finished, by the subject filter of their tree.
    open: BTreeMap<String, OpenBatch>,
    pause_count: usize,
    /// The process whose planned stop is under way, and the time until which that stop waits for it.
    stop: Option<(u32, Instant)>,
    failed_attempts: BTreeMap<EventId, FailedAttempts>,
    contents: Option<QueueContents>,
    finished: Option<FinishedEvents>,
    /// The value of `finished` when `contents` was read. A later one would count an event as both waiting and finished.
    reported_finished: Option<FinishedEvents>,
    last_failure: Option<NimsforestFailure>,
    /// The reason why the events of the fed process do not stay stored until they are finished.
    risk: Option<String>,
    exits: Vec<NimsforestExitReport>,
    has_seen_stream: bool,
}

impl QueueState {
    fn is_paused(&self) -> bool {
        self.pause_count > 0 || self.stop.is_some_and(|(pid, _)| self.fed_pid == Some(pid))
    }

    fn open_events(&self) -> impl Iterator<Item = EventId> {
        self.open.values().flat_map(|batch| batch.events.iter().copied())
    }

    fn record_failed_attempt(&mut self, event: EventId, last_cause: ParkCause) {
        let count = self.failed_attempts.get(&event).map_or(0, |attempts| attempts.count) + 1;
        self.failed_attempts.insert(event, FailedAttempts { count, last_cause });
    }
}

/// Handle of the state of this node's feeder. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct EventQueueHandle(watch::Sender<QueueState>);

/// The calls of the feeder.
impl EventQueueHandle {
    /// Records that the process `pid` is fed from now on.
    pub fn begin_run(&self, pid: u32) {
        self.0.send_modify(|state| {
            state.fed_pid = Some(pid);
            state.finished = Some(FinishedEvents { count: 0, since: round_to_seconds(Timestamp::now()) });
            state.open.clear();
        });
    }

    /// Waits until feeding is not paused, and records that the tree with the filter `tree` gets `events`. If its previous
    /// batch is still open, that has not made any progress.
    pub async fn open_batch(&self, tree: &str, events: Vec<EventId>) {
        let mut updates = self.0.subscribe();
        // The wait cannot fail, because this handle keeps the channel open.
        let _ = updates.wait_for(|state| !state.is_paused()).await.map(drop);

        self.0.send_modify(|state| {
            let advanced_at = state.open.get(tree).map_or_else(Instant::now, |batch| batch.advanced_at);
            state.open.insert(tree.to_owned(), OpenBatch { events, advanced_at });
        });
    }

    /// Records that the open batch of `tree` has made progress.
    pub fn record_progress(&self, tree: &str) {
        self.0.send_modify(|state| {
            if let Some(batch) = state.open.get_mut(tree) {
                batch.advanced_at = Instant::now();
            }
        });
    }

    /// Ends the open batch of `tree`. With a `failure`, its events are still stored, and have one more failed attempt.
    pub fn close_batch(&self, tree: &str, failure: Option<ParkCause>) {
        self.0.send_modify(|state| {
            for event in state.open.remove(tree).into_iter().flat_map(|batch| batch.events) {
                match failure {
                    Some(cause) => state.record_failed_attempt(event, cause),
                    None => drop(state.failed_attempts.remove(&event)),
                }
            }
        });
    }

    /// Counts events that NimsForest has finished, and that are no longer stored.
    pub fn record_finished(&self, count: usize) {
        self.0.send_modify(|state| {
            if let Some(finished) = &mut state.finished {
                finished.count += count as u64;
            }
        });
    }

    /// Makes `message` the last failure.
    pub fn record_failure(&self, message: String) {
        let time = round_to_seconds(Timestamp::now());
        self.0.send_modify(|state| state.last_failure = Some(NimsforestFailure { time, message }));
    }

    /// Returns the failed attempts at `event`, if there were any.
    pub fn failed_attempts(&self, event: EventId) -> Option<FailedAttempts> {
        self.0.borrow().failed_attempts.get(&event).copied()
    }

    /// Records what the stream holds.
    pub fn set_contents(&self, contents: QueueContents) {
        self.0.send_modify(|state| {
            state.contents = Some(contents);
            state.reported_finished = state.finished;
        });
    }

    /// Sets the reason why a stop of the fed process can lose events, or ends that warning.
    pub fn set_risk(&self, risk: Option<String>) {
        self.0.send_modify(|state| state.risk = risk);
    }

    /// Records that `RIVER` has responded.
    pub fn record_stream_seen(&self) {
        self.0.send_modify(|state| state.has_seen_stream = true);
    }
}

/// The calls that accompany a stop or an exit.
impl EventQueueHandle {
    /// Keeps further batches from NimsForest until the result is dropped.
    pub fn pause(&self) -> FeedPause {
        self.0.send_modify(|state| state.pause_count += 1);
        FeedPause(self.clone())
    }

    /// Keeps further batches from the process `pid` permanently. Returns the time until which its stop may wait for it,
    /// which a second call does not postpone.
    pub fn begin_stop(&self, pid: u32) -> Instant {
        let begun = self.0.borrow().stop.filter(|(stopping, _)| *stopping == pid);
        let (_, deadline) = begun.unwrap_or((pid, Instant::now() + STOP_WAIT_LIMIT));
        self.0.send_modify(|state| state.stop = Some((pid, deadline)));
        deadline
    }

    /// Returns whether a planned stop of the process `pid` is under way.
    pub fn is_stopping(&self, pid: u32) -> bool {
        self.0.borrow().stop.is_some_and(|(stopping, _)| stopping == pid)
    }

    /// Waits until [`Self::is_stopping`] holds.
    pub async fn wait_for_stop(&self, pid: u32) {
        let is_stopping = |state: &QueueState| state.stop.is_some_and(|(stopping, _)| stopping == pid);
        // The wait cannot fail, because this handle keeps the channel open.
        let _ = self.0.subscribe().wait_for(is_stopping).await.map(drop);
    }

    /// Waits until the open batches are finished, apart from stalled ones, or until `deadline`. Returns whether none is left.
    pub async fn wait_for_open_batches(&self, deadline: Instant) -> bool {
        let mut updates = self.0.subscribe();
        let is_stalled = |batch: &OpenBatch| batch.advanced_at.elapsed() >= STALL_THRESHOLD;
        let _ = timeout_at(deadline, async {
            drop(updates.wait_for(|state| state.open.values().all(is_stalled)).await);
        })
        .await;
        self.open_count() == 0
    }

    /// Returns the process that is being fed, or was until it exited.
    pub fn fed_pid(&self) -> Option<u32> {
        self.0.borrow().fed_pid
    }

    /// Records that the fed process is gone, and returns the number of events that it has not finished. With a `failure`,
    /// each of them has one more failed attempt.
    pub fn end_run(&self, failure: Option<ParkCause>) -> u64 {
        let open: Vec<_> = self.0.borrow().open_events().collect();
        self.0.send_modify(|state| {
            if let Some(cause) = failure {
                for event in &open {
                    state.record_failed_attempt(*event, cause);
                }
            }
            state.fed_pid = None;
            state.reported_finished = None;
            state.open.clear();
            state.risk = None;
        });
        open.len() as u64
    }

    /// Reports an exit that nobody has asked for.
    pub fn record_exit(&self, exit: NimsforestExitReport) {
        tracing::warn!("{}", exit.describe());
        self.0.send_modify(|state| {
            state.last_failure = Some(NimsforestFailure { time: exit.time, message: exit.describe() });
            state.exits.push(exit);
            state.exits.drain(..state.exits.len().saturating_sub(MAX_REPORTED_EXITS));
        });
    }
}

/// The calls that report the state.
impl EventQueueHandle {
    /// Returns whether `RIVER` has responded since the agent started.
    pub fn has_seen_stream(&self) -> bool {
        self.0.borrow().has_seen_stream
    }

    /// Returns the number of events that NimsForest has and has not finished.
    pub fn open_count(&self) -> u64 {
        self.0.borrow().open_events().count() as u64
    }

    /// Returns the time at which the oldest of those was stored. Each tree gets its oldest events first.
    pub fn oldest_open_event(&self) -> Option<Timestamp> {
        self.0.borrow().open_events().map(|event| event.stored_at).min()
    }

    /// Describes the first event of the batch that has made no progress for the longest time, and returns that time.
    pub fn longest_stall(&self) -> Option<(String, Duration)> {
        let state = self.0.borrow();
        let (tree, batch) = state.open.iter().min_by_key(|(_, batch)| batch.advanced_at)?;
        Some((format!("event {} on {tree}", batch.events.first()?.seq), batch.advanced_at.elapsed()))
    }

    /// Returns the part of the health report. Only the `is_active` node knows the stream's contents.
    pub fn report(&self, is_active: bool) -> NimsforestEventsReport {
        let state = self.0.borrow();
        let contents = state.contents.filter(|_| is_active);
        let is_recent = |exit: &&NimsforestExitReport| Timestamp::now().duration_since(exit.time) < EXIT_TTL;
        NimsforestEventsReport {
            waiting: contents.map(|contents| contents.waiting),
            parked: contents.map(|contents| contents.parked),
            finished: state.reported_finished.filter(|_| is_active),
            last_failure: state.last_failure.clone(),
            unfinished: state.open_events().count() as u64,
            exits: state.exits.iter().filter(is_recent).cloned().collect(),
            uses_holding_stream: false,
        }
    }

    /// Returns the warnings of the active node, the most urgent first.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if let Some((event, time)) = self.longest_stall().filter(|(_, time)| *time >= STALL_THRESHOLD) {
            let minutes = format_count(time.as_secs() / 60, "minute");
            let message = format!("NimsForest has made no progress with {event} for {minutes}");
            faults.push(Fault::new(Reason::NimsforestStalled, message));
        }

        let state = self.0.borrow();
        let contents = state.contents.unwrap_or_default();
        if contents.is_full {
            let message =
                format!("NimsForest's queue is full with {} events", contents.waiting + contents.parked);
            faults.push(Fault::new(Reason::NimsforestQueueFull, message).mark_public());
        }
        if let Some(risk) = &state.risk {
            let message = format!("a stop or a crash of NimsForest can lose events, because {risk}");
            faults.push(Fault::new(Reason::NimsforestMayLoseEvents, message));
        }
        if contents.parked > 0 {
            let events = format_count(contents.parked, "parked event");
            let message = format!("NimsForest has {events} that it could not finish");
            faults.push(Fault::new(Reason::NimsforestEventsParked, message).mark_public());
        }
        faults
    }
}

/// Keeps further batches from NimsForest.
#[derive(Debug)]
#[must_use = "feeding is paused only until this is dropped"]
pub struct FeedPause(EventQueueHandle);

impl Drop for FeedPause {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.pause_count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::advance;

    use super::*;

    const EVENT: EventId = EventId { seq: 4, stored_at: Timestamp::UNIX_EPOCH };

    async fn with_open_chat() -> EventQueueHandle {
        let queue = EventQueueHandle::default();
        queue.begin_run(7);
        queue.open_batch("river.chat", vec![EVENT]).await;
        queue
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_process_gets_no_further_batch_but_the_next_one_does() {
        let queue = with_open_chat().await;
        queue.begin_stop(7);
        assert_eq!(queue.open_batch("river.shop", Vec::new()).now_or_never(), None);

        queue.begin_run(8);

        assert_eq!(queue.open_batch("river.shop", Vec::new()).now_or_never(), Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn stop_waits_for_an_open_batch_once_and_for_a_minute() {
        let queue = with_open_chat().await;
        let started_at = Instant::now();

        for _ in 0..2 {
            assert!(!queue.wait_for_open_batches(queue.begin_stop(7)).await);
        }

        assert_eq!(started_at.elapsed(), STOP_WAIT_LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_without_progress_is_reported_after_two_minutes_and_delays_no_stop() {
        let queue = with_open_chat().await;
        advance(STALL_THRESHOLD / 2).await;
        queue.record_progress("river.chat");
        advance(STALL_THRESHOLD / 2).await;
        assert_eq!(queue.faults(), []);

        advance(STALL_THRESHOLD / 2).await;

        assert!(queue.faults()[0].message.ends_with("event 4 on river.chat for 2 minutes"));
        assert_eq!(queue.wait_for_open_batches(queue.begin_stop(7)).now_or_never(), Some(false));
    }

    #[tokio::test]
    async fn only_an_exit_with_a_failure_counts_against_the_open_events() {
        let queue = with_open_chat().await;
        assert_eq!(queue.end_run(None), 1);
        assert_eq!(queue.failed_attempts(EVENT), None);

        queue.open_batch("river.chat", vec![EVENT]).await;
        queue.end_run(Some(ParkCause::Exits));

        assert_eq!(queue.failed_attempts(EVENT).map(|attempts| attempts.count), Some(1));
    }
}
