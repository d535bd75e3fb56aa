//! Decides what one of NimsForest's trees gets next, and what becomes of each event. All I/O is behind [`Tree`].
//!
//! The tree has at most one batch, or several single events if it reaches a nim with copies. An event that stays after an attempt is tried again before any later one, so an outage
//! keeps their order. The one exception is a server error that lasts. A single event may cause it, which shows only when a
//! later event succeeds.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forest_basics::time::doubling_delay;
use forest_basics::wait::Poller;
use forest_core::health::{ComponentResults, ParkCause};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::leaf::Leaf;
use super::nim_relay::ReservedCopy;
use super::store::StoredEvent;
use crate::nimsforest::internals::trail::Verdict;
use crate::nimsforest::internals::wiring::MAX_BATCH_SIZE;
use crate::node::nimsforest::event_life::{Ending, EventFailure, EventLife, EventObservation};
use crate::node::nimsforest::ledger::EventId;
use crate::node::nimsforest::outage::{Outage, OutageKind};
use crate::node::nimsforest::queue::EventQueueHandle;

/// Interval at which the stream is read from its beginning. That finds the events that could not be parked, that an earlier
/// leader lacked, or whose notice was lost.
pub(super) const RESCAN_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Limits of the delay before an event is tried again. With Telegram's timeout, the longest makes a minute.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Time for which a server error must last before a later event may overtake the one that gets it.
const OVERTAKING_DELAY: Duration = Duration::from_mins(3);
/// Time that a batch should take, so that a slow tree neither delays a stop nor repeats much after one.
const BATCH_DURATION: Duration = Duration::from_secs(2);
/// Number of failed events that may wait in a full stream before the tree gets no more. Each takes room in the ledger.
const MAX_UNPARKED_EVENTS: usize = 100;
/// Maximum number of events whose leaves are kept in memory for their next attempt.
const MAX_RESUMABLE_EVENTS: usize = 64;

/// The link between an attempt and the others that its tree has at the same time.
pub(super) struct Pace<'a> {
    /// Whether one of them must be repeated, so that no other may begin further work.
    pub(super) is_halted: &'a AtomicBool,
    /// Dropped once the tree can take the next event.
    pub(super) has_room: Option<oneshot::Sender<!>>,
}

/// The result of an attempt at a batch.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    /// The verdict on each event, or `None` if NimsForest cannot decode it.
    pub(super) verdicts: Vec<Option<Verdict>>,
    pub(super) results: BTreeMap<String, ComponentResults>,
    /// The leaves with which the work on a single event can resume after an outage.
    pub(super) unhandled_leaves: Vec<Leaf>,
    /// The time for which NimsForest has had the batch.
    pub(super) duration: Duration,
    /// The copy of a nim that has last worked on it.
    pub(super) held_copy: Option<ReservedCopy>,
}

/// One tree of a running NimsForest, with its events in the stream.
pub(super) trait Tree {
    /// Returns the number of events that it may get at once.
    fn max_batch_size(&self) -> usize;
    /// Returns whether it may have several attempts at a time, each at a single event.
    fn takes_concurrent_events(&self) -> bool;
    /// Returns its first `limit` events from the sequence number `first_seq` on.
    async fn read(&self, first_seq: u64, limit: usize) -> anyhow::Result<Vec<StoredEvent>>;
    /// Waits until it may have a new event, for at most [`RESCAN_INTERVAL`].
    async fn wait_for_event(&self);
    /// Opens the `batch`, hands it over, and waits for the end of its work. If there are `leaves`, they take the place of the
    /// batch's only event.
    async fn attempt(
        &self,
        batch: &[StoredEvent],
        leaves: &[Leaf],
        pace: Pace<'_>,
    ) -> anyhow::Result<Attempt>;
    /// Takes events that are finished or ignored out of the queue.
    async fn remove(&self, events: &[(&StoredEvent, Ending)]);
    async fn park(&self, event: &StoredEvent, failure: &EventFailure) -> anyhow::Result<()>;
}

/// The feeder's place in the stream.
struct Position {
    next_seq: u64,
    rescanned_at: Instant,
    /// Events before `next_seq` that have been read, and not fed yet.
    unfed: Vec<StoredEvent>,
    /// Number of events before `next_seq` that could not be parked.
    unparked_count: usize,
}

impl Position {
    fn at_beginning() -> Self {
        Self { next_seq: 1, rescanned_at: Instant::now(), unfed: Vec::new(), unparked_count: 0 }
    }

    /// Reads up to `limit` events unless there are unfed ones, from the beginning if that is due. Cancel-safe.
    async fn read_if_empty(&mut self, tree: &impl Tree, limit: usize) -> anyhow::Result<()> {
        if self.unfed.is_empty() {
            if self.rescanned_at.elapsed() >= RESCAN_INTERVAL {
                *self = Self::at_beginning();
            }
            let events = tree.read(self.next_seq, limit).await?;
            self.add(events);
        }
        Ok(())
    }

    /// Waits until the first unfed event is one that is not `open`. Cancel-safe.
    async fn wait_for_unopened(&mut self, tree: &impl Tree, open: &BTreeSet<EventId>) -> anyhow::Result<()> {
        loop {
            self.read_if_empty(tree, 1).await?;
            match self.unfed.first() {
                None => tree.wait_for_event().await,
                Some(event) if open.contains(&event.id()) => drop(self.unfed.remove(0)),
                Some(_) => return Ok(()),
            }
        }
    }

    fn add(&mut self, events: Vec<StoredEvent>) {
        self.next_seq = events.last().map_or(self.next_seq, |last| last.seq + 1);
        self.unfed.extend(events);
    }
}

/// The event at which an outage has paused the tree.
#[derive(Clone, Copy)]
struct Blocked {
    event: EventId,
    since: Instant,
    /// The sequence number of the last event that has tried to overtake it.
    last_overtaker: u64,
}

pub(super) struct TreeFeeder<T> {
    tree: Arc<T>,
    /// The subjects that the tree watches.
    filter: String,
    queue: EventQueueHandle,
    batch_size: usize,
    position: Position,
    blocked: Option<Blocked>,
    /// The leaves with which an event's work resumes, so that an outage of Telegram costs only one answer.
    resumable: BTreeMap<EventId, Vec<Leaf>>,
}

impl<T: Tree> TreeFeeder<T> {
    pub(super) fn new(tree: T, filter: String, queue: EventQueueHandle) -> Self {
        let position = Position::at_beginning();
        Self {
            tree: Arc::new(tree),
            filter,
            queue,
            batch_size: 1,
            position,
            blocked: None,
            resumable: BTreeMap::new(),
        }
    }

    pub(super) async fn run(mut self) -> ! {
        loop {
            if let Err(err) = self.feed_next().await {
                tracing::debug!(tree = self.filter, "failed to feed a tree; retrying: {err:#}");
                self.start_over_after(RETRY_INTERVAL).await;
            }
        }
    }

    async fn start_over_after(&mut self, delay: Duration) {
        Poller::without_timeout(delay).pause().await;
        self.position = Position::at_beginning();
    }

    async fn feed_next(&mut self) -> anyhow::Result<()> {
        if self.position.unparked_count >= MAX_UNPARKED_EVENTS {
            self.start_over_after(RESCAN_INTERVAL).await;
        }
        self.position.read_if_empty(&*self.tree, self.batch_size).await?;
        if self.position.unfed.is_empty() {
            self.end_pause();
            self.resumable.clear();
            self.tree.wait_for_event().await;
            return Ok(());
        }

        let life = self.queue.life(self.position.unfed[0].id());
        let verdicts = if life == EventLife::default()
            && self.blocked.is_none()
            && self.tree.takes_concurrent_events()
        {
            self.feed_concurrently().await?
        } else {
            let batch = self.take_batch();
            if matches!(life, EventLife::Ended(_)) {
                self.settle(&batch).await;
                return Ok(());
            }
            batch.iter().map(StoredEvent::id).zip(self.feed(&batch).await?.verdicts).collect()
        };

        let outage = verdicts.iter().find_map(|(event, verdict)| match verdict {
            Some(Verdict::Outage(outage, stage)) => Some((*event, outage, stage)),
            _ => None,
        });
        if let Some((event, outage, stage)) = outage {
            return self.wait_out(event, outage, stage).await;
        }

        self.end_pause();
        if verdicts.values().flatten().any(Verdict::needs_retry) {
            self.start_over_after(MIN_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Gives the tree an event whenever it has room, until it has none open. It gets no further one after an event that must
    /// be tried again, or that has a history of its own. Returns the verdicts on those that stay.
    async fn feed_concurrently(&mut self) -> anyhow::Result<BTreeMap<EventId, Option<Verdict>>> {
        let tree = &*Arc::clone(&self.tree);
        let is_halted = &AtomicBool::new(false);
        let mut attempts = FuturesUnordered::new();
        let mut open = BTreeSet::new();
        let mut room = None;
        let mut takes_more = true;
        let mut result = Ok(BTreeMap::new());

        while !open.is_empty() || (takes_more && room.is_none()) {
            let next = async {
                if let Some(room) =
                    room.as_mut().filter(|room: &&mut oneshot::Receiver<!>| !room.is_terminated())
                {
                    let _ = room.await;
                }
                self.position.wait_for_unopened(tree, &open).await
            };
            tokio::select! {
                biased;
                Some((event, attempt)) = attempts.next() => {
                    let event: StoredEvent = event;
                    open.remove(&event.id());
                    match (self.conclude(std::slice::from_ref(&event), attempt).await, &mut result) {
                        (Ok(attempt), _) if !attempt.verdicts.iter().flatten().any(Verdict::needs_retry) => {
                            self.end_pause();
                            continue;
                        }
                        (Ok(mut attempt), Ok(staying)) => staying.extend([(event.id(), attempt.verdicts.remove(0))]),
                        (Ok(_), Err(_)) => {}
                        (Err(err), _) => result = Err(err),
                    }
                    is_halted.store(true, Ordering::Relaxed);
                    takes_more = false;
                }
                read = next, if takes_more && open.len() < MAX_BATCH_SIZE => {
                    takes_more = read.is_ok() && self.queue.life(self.position.unfed[0].id()) == EventLife::default();
                    if takes_more {
                        let event = self.position.unfed.remove(0);
                        let leaves = self.resumable.remove(&event.id()).unwrap_or_default();
                        let (has_room, receiver) = oneshot::channel();
                        room = Some(receiver);
                        open.insert(event.id());
                        attempts.push(async move {
                            let pace = Pace { is_halted, has_room: Some(has_room) };
                            let attempt = tree.attempt(std::slice::from_ref(&event), &leaves, pace).await;
                            (event, attempt)
                        });
                    }
                }
            }
        }
        result
    }

    /// Takes the events that may be fed together. One that has a history of its own is fed singly.
    fn take_batch(&mut self) -> Vec<StoredEvent> {
        let unfed = &mut self.position.unfed;
        let is_fresh = |event: &&StoredEvent| self.queue.life(event.id()) == EventLife::default();
        let count = unfed.iter().take(self.batch_size).take_while(is_fresh).count();
        unfed.drain(..count.max(1)).collect()
    }

    /// Makes one attempt at `batch`, and takes the events that have ended out of the queue.
    async fn feed(&mut self, batch: &[StoredEvent]) -> anyhow::Result<Attempt> {
        let leaves = self.resumable.remove(&batch[0].id()).unwrap_or_default();
        let pace = Pace { is_halted: &AtomicBool::new(false), has_room: None };
        let Position { next_seq, rescanned_at, ref unfed, .. } = self.position;
        let reads_ahead = batch.len() > 1 && unfed.is_empty() && rescanned_at.elapsed() < RESCAN_INTERVAL;
        let read_ahead = async {
            // The next iteration repeats a read that fails.
            if reads_ahead { self.tree.read(next_seq, self.batch_size).await.ok() } else { None }
        };
        let (attempt, next) = tokio::join!(self.tree.attempt(batch, &leaves, pace), read_ahead);
        self.position.add(next.unwrap_or_default());
        self.conclude(batch, attempt).await
    }

    /// Records an `attempt` at `batch`, and takes the events that have ended out of the queue.
    async fn conclude(
        &mut self,
        batch: &[StoredEvent],
        attempt: anyhow::Result<Attempt>,
    ) -> anyhow::Result<Attempt> {
        let first = batch[0].id();
        let mut attempt = attempt.inspect_err(|_| self.abandon(batch))?;
        self.queue.update(|ledger| {
            for (event, verdict) in batch.iter().zip(&attempt.verdicts) {
                ledger.observe(event.id(), to_observation(verdict.clone()));
            }
            ledger.add_results(attempt.results.clone());
        });
        self.settle(batch).await;
        self.queue.close_batch(first);
        attempt.held_copy = None;

        if !attempt.unhandled_leaves.is_empty() {
            self.resumable.insert(first, std::mem::take(&mut attempt.unhandled_leaves));
            if self.resumable.len() > MAX_RESUMABLE_EVENTS {
                self.resumable.pop_last();
            }
        }
        let fitting = BATCH_DURATION.as_millis() * batch.len() as u128 / attempt.duration.as_millis().max(1);
        self.batch_size = usize::try_from(fitting).unwrap_or(usize::MAX).clamp(1, self.tree.max_batch_size());
        Ok(attempt)
    }

    /// Ends an attempt whose outcome cannot be seen any more. It counts against the events that NimsForest had.
    fn abandon(&self, batch: &[StoredEvent]) {
        self.queue.update(|ledger| {
            for event in batch {
                if matches!(ledger.life(event.id()), EventLife::Working(_)) {
                    ledger.observe(event.id(), EventObservation::Suspected(ParkCause::Exits.into()));
                }
            }
        });
        self.queue.close_batch(batch[0].id());
    }

    /// Takes those of `events` that have ended out of the queue. One that cannot be parked, as in a full stream, stays until
    /// the next rescan.
    async fn settle(&mut self, events: &[StoredEvent]) {
        let mut done = Vec::new();
        for event in events {
            match self.queue.life(event.id()) {
                EventLife::Ended(Ending::Parked(failure)) => match self.tree.park(event, &failure).await {
                    Ok(()) => {
                        tracing::warn!(tree = self.filter, cause = ?failure.cause, "parked an event");
                        self.queue.update(|ledger| ledger.settle(event.id()));
                    }
                    Err(err) => {
                        tracing::debug!(tree = self.filter, "failed to park an event: {err:#}");
                        self.position.unparked_count += 1;
                    }
                },
                EventLife::Ended(ending) => done.push((event, ending)),
                EventLife::Waiting(_) | EventLife::Working(_) => {}
            }
        }

        if !done.is_empty() {
            self.tree.remove(&done).await;
            self.queue.update(|ledger| done.iter().for_each(|(event, _)| ledger.settle(event.id())));
        }
    }

    fn end_pause(&mut self) {
        self.blocked = None;
        if self.queue.read(|ledger| ledger.pauses.contains_key(&self.filter)) {
            tracing::info!(tree = self.filter, "a paused tree goes on");
            self.queue.update(|ledger| drop(ledger.pauses.remove(&self.filter)));
        }
    }

    /// Pauses the tree after an `outage` has ended the attempt at `event` in the stage with the label `stage`.
    async fn wait_out(&mut self, event: EventId, outage: &Outage, stage: &str) -> anyhow::Result<()> {
        self.batch_size = 1;
        self.queue.update(|ledger| ledger.record_outage(&self.filter, outage.clone()));
        let attempts =
            self.queue.read(|ledger| ledger.pauses.get(&self.filter).map_or(1, |pause| pause.attempts));
        if attempts == 1 {
            tracing::warn!(tree = self.filter, "pausing a tree, because {}", outage.describe());
        }

        let first_seen = Blocked { event, since: Instant::now(), last_overtaker: event.seq };
        let blocked = self.blocked.filter(|blocked| blocked.event == event).unwrap_or(first_seen);
        self.blocked = Some(blocked);

        let mut delay = doubling_delay(MIN_RETRY_DELAY, attempts - 1, MAX_RETRY_DELAY);
        if outage.kind == OutageKind::ServerError
            && blocked.since.elapsed() >= OVERTAKING_DELAY
            && self.later_event_succeeds(blocked, stage).await?
        {
            let failure = EventFailure { cause: outage.park_cause(), error: outage.error.clone() };
            self.queue.update(|ledger| ledger.observe(event, EventObservation::Suspected(failure)));
            delay = Duration::ZERO;
        }
        self.start_over_after(delay).await;
        Ok(())
    }

    /// Lets one later event overtake the `blocked` one, and returns whether `stage` has succeeded with it. They take turns,
    /// because the next may cause the same error.
    async fn later_event_succeeds(&mut self, blocked: Blocked, stage: &str) -> anyhow::Result<bool> {
        let mut later = self.tree.read(blocked.last_overtaker + 1, 1).await?;
        if later.is_empty() {
            later = self.tree.read(blocked.event.seq + 1, 1).await?;
        }
        let Some(overtaker) = later.first() else { return Ok(false) };
        self.blocked = Some(Blocked { last_overtaker: overtaker.seq, ..blocked });
        if matches!(self.queue.life(overtaker.id()), EventLife::Ended(_)) {
            return Ok(false);
        }

        let attempt = self.feed(&later).await?;
        self.batch_size = 1;
        // If the stages are not known, only a finished event shows that the service works.
        Ok(match attempt.results.get(stage) {
            Some(results) => results.succeeded > 0,
            None => stage.is_empty() && attempt.verdicts == [Some(Verdict::Finished)],
        })
    }
}

fn to_observation(verdict: Option<Verdict>) -> EventObservation {
    let logged = |error| EventFailure { cause: ParkCause::Failed, error: Some(error) };
    match verdict {
        None => EventObservation::Failed(ParkCause::Undecodable.into()),
        Some(Verdict::Finished) => EventObservation::Succeeded,
        Some(Verdict::Ignored) => EventObservation::Ignored,
        Some(Verdict::Deferred | Verdict::Outage(..)) => EventObservation::Excused,
        Some(Verdict::Unclear(error)) => EventObservation::Suspected(logged(error)),
        Some(Verdict::Missing) => EventObservation::Suspected(ParkCause::UnknownOutcome.into()),
        Some(Verdict::Failed(error)) => EventObservation::Failed(logged(error)),
    }
}
