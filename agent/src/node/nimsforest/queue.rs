//! The state that NimsForest's feeder shares with the rest of the agent: the events that NimsForest has and has not finished,
//! the gate at which a planned stop holds further ones, and what the operator must know. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{
    FinishedEvents, NimsforestEventsReport, NimsforestExitReport, NimsforestFailure, ParkCause,
};
use forest_core::nats::subjects::subject_covers;
use forest_core::streams::{format_count, format_name_list};
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::event_life::{EventLife, EventObservation};
use super::ledger::{EventId, EventLedger};

/// Time without progress after which a batch is reported.
const STALL_THRESHOLD: Duration = Duration::from_mins(2);
/// Maximum time for which a planned stop waits for NimsForest's work. With the supervisor's grace period, it stays below
/// `TimeoutStopSec` of the agent's unit.
pub const STOP_WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Time for which an exit is reported. It outlasts the five minutes for which notifications are held back during a change.
const EXIT_TTL: SignedDuration = SignedDuration::from_mins(10);
const BUSY_NIM_TTL: Duration = Duration::from_mins(1);
const MAX_REPORTED_EXITS: usize = 8;
/// Number of failed attempts at which an outage is reported. The first is repeated within seconds.
const OUTAGE_THRESHOLD: u32 = 2;
/// Maximum wait for the ledger to be stored. Nothing may depend on its stream.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The contents of `RIVER`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueContents {
    /// The numbers of waiting events, by subject.
    pub waiting: BTreeMap<String, u64>,
    /// Those of these subjects for which a tree is missing.
    pub unwatched: Vec<String>,
    pub parked: u64,
    pub is_full: bool,
}

impl QueueContents {
    fn count_waiting(&self, is_selected: impl Fn(&str) -> bool) -> u64 {
        self.waiting.iter().filter(|(subject, _)| is_selected(subject)).map(|(_, count)| count).sum()
    }
}

/// The progress of a batch's work, according to NimsForest's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchProgress {
    Incomplete,
    /// Each component has logged its outcomes. If the batch does not end now, another tree's work is in the way.
    Logged,
}

/// The reason why a run of NimsForest has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunEnd {
    /// The agent has stopped it.
    Stopped,
    /// It has exited by itself, or was killed.
    Exited,
}

#[derive(Debug)]
struct OpenBatch {
    /// The subject filter of its tree.
    tree: String,
    events: Vec<EventId>,
    advanced_at: Instant,
    progress: BatchProgress,
}

impl OpenBatch {
    fn is_stalled(&self) -> bool {
        self.advanced_at.elapsed() >= STALL_THRESHOLD
    }
}

#[derive(Debug, Default)]
struct QueueState {
    /// The process that is being fed.
    fed_pid: Option<u32>,
    /// The batches that this process has and has not finished, by their first event.
    open: BTreeMap<EventId, OpenBatch>,
    /// The time at which an event last had to wait for each nim.
    busy_nims: BTreeMap<String, Instant>,
    pause_count: usize,
    /// The process whose planned stop is under way, and the time until which that stop waits for it.
    stop: Option<(u32, Instant)>,
    ledger: EventLedger,
    /// The revision of the ledger that its stream has.
    stored_revision: u64,
    /// The contents, with the totals of that moment. Later ones would count an event as both waiting and finished.
    contents: Option<(QueueContents, FinishedEvents)>,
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

    /// Returns the batch that has made no progress for the longest time. One that only waits for another comes last.
    fn longest_stalled(&self) -> Option<(&EventId, &OpenBatch)> {
        let stalled = self.open.iter().filter(|(_, batch)| batch.is_stalled());
        stalled.min_by_key(|(_, batch)| (batch.progress == BatchProgress::Logged, batch.advanced_at))
    }

    /// Holds the interruption against the events that NimsForest had when nobody watched it any more.
    fn suspect_abandoned_events(&mut self) {
        for event in self.ledger.working_events() {
            if self.open_events().all(|open| open != event) {
                self.ledger.observe(event, EventObservation::Suspected(ParkCause::Exits.into()));
            }
        }
    }
}

/// Handle of the state of this node's feeder. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct EventQueueHandle(watch::Sender<QueueState>);

/// The calls for the ledger.
impl EventQueueHandle {
    /// Reads the ledger.
    pub fn read<T>(&self, read: impl FnOnce(&EventLedger) -> T) -> T {
        read(&self.0.borrow().ledger)
    }

    /// Changes the ledger. It is stored soon afterwards.
    pub fn update(&self, change: impl FnOnce(&mut EventLedger)) {
        self.0.send_modify(|state| {
            change(&mut state.ledger);
            state.ledger.revision += 1;
        });
    }

    /// Prunes the ledger. The next change stores the result.
    pub fn prune(&self, now: Timestamp, trees: &[String]) {
        self.0.send_modify(|state| state.ledger.prune(now, trees));
    }

    /// Records the `status` with which NimsForest has answered a request for `source`.
    pub fn record_response(&self, source: &str, status: StatusCode) {
        if status.is_client_error() {
            self.update(|ledger| ledger.record_refusal(source, status.as_u16()));
        } else if status.is_success() && self.read(|ledger| ledger.refusals.contains_key(source)) {
            self.update(|ledger| ledger.refusals.retain(|name, _| name != source));
        }
    }

    /// Returns the state of `event`.
    pub fn life(&self, event: EventId) -> EventLife {
        self.read(|ledger| ledger.life(event))
    }

    /// Takes over the `stored` ledger at the start of a run, unless this agent has a newer one.
    pub fn adopt(&self, stored: EventLedger) {
        self.0.send_modify(|state| {
            state.stored_revision = stored.revision;
            if stored.revision < state.ledger.revision {
                return;
            }

            let own_failure = std::mem::replace(&mut state.ledger, stored).last_failure;
            let failures = state.ledger.last_failure.take().into_iter().chain(own_failure);
            state.ledger.last_failure = failures.max_by_key(|failure| failure.time);
            state.suspect_abandoned_events();
            state.ledger.reset_results();
            state.ledger.revision += 1;
        });
    }

    /// Waits until the ledger has a change that is not stored, and returns it.
    pub async fn next_unstored(&self) -> EventLedger {
        let has_changed = |state: &QueueState| state.ledger.revision > state.stored_revision;
        // The wait cannot fail, because this handle keeps the channel open.
        let _ = self.0.subscribe().wait_for(has_changed).await.map(drop);
        self.read(EventLedger::clone)
    }

    /// Records that the ledger's stream has this `revision`.
    pub fn record_stored(&self, revision: u64) {
        self.0.send_modify(|state| state.stored_revision = revision);
    }

    /// Waits until the changes so far are stored, but only for a second.
    pub async fn flush(&self) {
        let revision = self.read(|ledger| ledger.revision);
        let mut updates = self.0.subscribe();
        let is_stored = |state: &QueueState| state.stored_revision >= revision || state.fed_pid.is_none();
        let _ = timeout(LEDGER_TIMEOUT, async { drop(updates.wait_for(is_stored).await) }).await;
    }
}

/// The calls of the feeder.
impl EventQueueHandle {
    /// Records that the process `pid` is fed from now on.
    pub fn begin_run(&self, pid: u32) {
        self.0.send_modify(|state| {
            state.fed_pid = Some(pid);
            state.open.clear();
            state.suspect_abandoned_events();
            state.ledger.reset_results();
        });
    }

    pub async fn wait_until_unpaused(&self) {
        // The wait cannot fail, because this handle keeps the channel open.
        let _ = self.0.subscribe().wait_for(|state| !state.is_paused()).await.map(drop);
    }

    /// Records that the tree with the filter `tree` gets `events`, and returns `true`, unless feeding is paused.
    pub fn open_batch(&self, tree: &str, events: Vec<EventId>) -> bool {
        self.0.send_if_modified(|state| {
            let Some(first) = events.first().copied().filter(|_| !state.is_paused()) else { return false };
            for event in &events {
                state.ledger.observe(*event, EventObservation::Begun);
            }
            state.ledger.revision += 1;

            let tree = tree.to_owned();
            let progress = BatchProgress::Incomplete;
            state.open.insert(first, OpenBatch { tree, events, advanced_at: Instant::now(), progress });
            true
        })
    }

    /// Records that the open batch that begins with the event `first` has made `progress`.
    pub fn record_progress(&self, first: EventId, progress: BatchProgress) {
        self.0.send_modify(|state| {
            if let Some(batch) = state.open.get_mut(&first) {
                batch.advanced_at = Instant::now();
                batch.progress = progress;
            }
        });
    }

    /// Ends the open batch that begins with the event `first`.
    pub fn close_batch(&self, first: EventId) {
        self.0.send_modify(|state| drop(state.open.remove(&first)));
    }

    /// Records that an event has had to wait for the nim `name`.
    pub fn record_busy_nim(&self, name: &str) {
        self.0.send_modify(|state| state.busy_nims.extend([(name.to_owned(), Instant::now())]));
    }

    /// Records what the stream holds.
    pub fn set_contents(&self, contents: QueueContents) {
        self.0.send_modify(|state| state.contents = Some((contents, state.ledger.totals)));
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
        let are_over = |state: &QueueState| state.open.values().all(OpenBatch::is_stalled);
        let _ = timeout_at(deadline, async { drop(updates.wait_for(are_over).await) }).await;
        self.flush().await;
        self.open_count() == 0
    }

    /// Returns the process that is being fed, or was until it exited.
    pub fn fed_pid(&self) -> Option<u32> {
        self.0.borrow().fed_pid
    }

    /// Records that the fed process is gone, and returns the number of events that it has not finished. If a batch was
    /// stalled, only its events are suspected.
    pub fn end_run(&self, end: RunEnd) -> u64 {
        let count = self.open_count();
        self.0.send_modify(|state| {
            let hung_batch = state.longest_stalled().map(|(first, _)| *first);
            for (first, batch) in std::mem::take(&mut state.open) {
                let observation = match (hung_batch, end) {
                    (Some(hung), _) if hung == first => EventObservation::Suspected(ParkCause::Hangs.into()),
                    (None, RunEnd::Exited) => EventObservation::Suspected(ParkCause::Exits.into()),
                    _ => EventObservation::Excused,
                };
                for event in batch.events {
                    state.ledger.observe(event, observation.clone());
                }
                state.ledger.revision += 1;
            }
            state.fed_pid = None;
            state.contents = None;
            state.risk = None;
        });
        count
    }

    /// Reports an exit that nobody has asked for.
    pub fn record_exit(&self, exit: NimsforestExitReport) {
        tracing::warn!("{}", exit.describe());
        self.0.send_modify(|state| {
            state.ledger.last_failure = Some(NimsforestFailure { time: exit.time, message: exit.describe() });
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

    /// Describes the batch that has made no progress for two minutes or more, and returns that time.
    pub fn longest_stall(&self) -> Option<(String, Duration)> {
        let state = self.0.borrow();
        let (_, batch) = state.longest_stalled()?;
        let events = match batch.events[..] {
            [event] => format!("event {}", event.seq),
            ref events => format!("a batch of {} events", events.len()),
        };
        Some((format!("{events} on {}", batch.tree), batch.advanced_at.elapsed()))
    }

    /// Returns the part of the health report. Only the `is_active` node knows the stream's contents.
    pub fn report(&self, is_active: bool) -> NimsforestEventsReport {
        let state = self.0.borrow();
        let is_recent = |exit: &&NimsforestExitReport| Timestamp::now().duration_since(exit.time) < EXIT_TTL;
        let report = NimsforestEventsReport {
            last_failure: state.ledger.last_failure.clone(),
            unfinished: state.open_events().count() as u64,
            exits: state.exits.iter().filter(is_recent).cloned().collect(),
            ..NimsforestEventsReport::default()
        };

        let Some((contents, totals)) = state.contents.as_ref().filter(|_| is_active) else { return report };
        let waiting = contents.count_waiting(|_| true);
        let is_serving = waiting > 0 && state.ledger.pauses.is_empty();
        let busy_nims =
            state.busy_nims.iter().filter(|(_, time)| is_serving && time.elapsed() < BUSY_NIM_TTL);
        NimsforestEventsReport {
            waiting: Some(waiting),
            parked: Some(contents.parked),
            finished: Some(*totals),
            components: state.ledger.components.clone(),
            refusing_sources: state.ledger.refusals.clone(),
            busy_nims: busy_nims.map(|(name, _)| name.clone()).collect(),
            dropped_webhooks: state.ledger.dropped_webhooks,
            ..report
        }
    }

    /// Returns the warnings of the active node, the most urgent first.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        if let Some((event, time)) = self.longest_stall() {
            let minutes = format_count(time.as_secs() / 60, "minute");
            let message = format!("NimsForest has made no progress with {event} for {minutes}");
            faults.push(Fault::new(Reason::NimsforestStalled, message));
        }

        let state = self.0.borrow();
        if let Some(risk) = &state.risk {
            let message = format!("a stop or a crash of NimsForest can lose events, because {risk}");
            faults.push(Fault::new(Reason::NimsforestMayLoseEvents, message));
        }
        let Some((contents, _)) = &state.contents else { return faults };
        if contents.is_full {
            let count = contents.count_waiting(|_| true) + contents.parked;
            let message = format!("NimsForest's queue is full with {count} events");
            faults.push(Fault::new(Reason::NimsforestQueueFull, message).mark_public());
        }
        faults.extend(outage_faults(&state.ledger, contents));
        if contents.parked > 0 {
            let events = format_count(contents.parked, "parked event");
            let message = format!("NimsForest has {events} that it could not finish");
            faults.push(Fault::new(Reason::NimsforestEventsParked, message).mark_public());
        }
        if !contents.unwatched.is_empty() {
            let count = contents.unwatched.iter().filter_map(|subject| contents.waiting.get(subject)).sum();
            let summary =
                format!("NimsForest has {} that no tree watches", format_count(count, "waiting event"));
            let message =
                format!("{summary}, on {}", format_name_list(&contents.unwatched).replace('`', "'"));
            faults.push(Fault::new(Reason::NimsforestEventsUnwatched, message).with_public_message(summary));
        }
        faults
    }
}

/// Returns one warning for each service that pauses trees.
fn outage_faults(ledger: &EventLedger, contents: &QueueContents) -> Vec<Fault> {
    let mut by_service = BTreeMap::new();
    for (tree, pause) in ledger.pauses.iter().filter(|(_, pause)| pause.attempts >= OUTAGE_THRESHOLD) {
        let (_, count) = by_service.entry(pause.outage.service).or_insert((&pause.outage, 0));
        // The event at which the tree waits may be newer than the contents.
        *count += contents.count_waiting(|subject| subject_covers(tree, subject)).max(1);
    }
    by_service.into_values().map(|(outage, count)| outage.to_fault(count)).collect()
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

    fn with_open_chat() -> EventQueueHandle {
        let queue = EventQueueHandle::default();
        queue.begin_run(7);
        queue.open_batch("river.chat", vec![EVENT]);
        queue
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_process_gets_no_further_batch_but_the_next_one_does() {
        let queue = with_open_chat();
        queue.begin_stop(7);
        assert!(!queue.open_batch("river.shop", vec![EVENT]));

        queue.begin_run(8);

        assert!(queue.open_batch("river.shop", vec![EVENT]));
    }

    #[tokio::test(start_paused = true)]
    async fn stop_waits_for_an_open_batch_once_and_for_a_minute() {
        let queue = with_open_chat();
        let started_at = Instant::now();

        for _ in 0..2 {
            assert!(!queue.wait_for_open_batches(queue.begin_stop(7)).await);
        }

        assert_eq!(started_at.elapsed(), STOP_WAIT_LIMIT + 2 * LEDGER_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_without_progress_is_reported_after_two_minutes_and_delays_no_stop() {
        let queue = with_open_chat();
        advance(STALL_THRESHOLD / 2).await;
        queue.record_progress(EVENT, BatchProgress::Incomplete);
        advance(STALL_THRESHOLD / 2).await;
        assert_eq!(queue.faults(), []);

        advance(STALL_THRESHOLD / 2).await;

        assert!(queue.faults()[0].message.ends_with("event 4 on river.chat for 2 minutes"));
        queue.record_stored(u64::MAX);
        assert_eq!(queue.wait_for_open_batches(queue.begin_stop(7)).now_or_never(), Some(false));
    }

    #[tokio::test]
    async fn exit_counts_against_the_open_events_and_a_planned_stop_does_not() {
        for (end, suspicions) in [(RunEnd::Stopped, 0), (RunEnd::Exited, 1)] {
            let queue = with_open_chat();

            assert_eq!(queue.end_run(end), 1);

            assert_eq!(queue.life(EVENT).suspicions().count, suspicions);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hang_is_not_held_against_a_tree_whose_work_is_logged() {
        let queue = with_open_chat();
        queue.record_progress(EVENT, BatchProgress::Logged);
        advance(Duration::from_secs(1)).await;
        let hung = EventId { seq: 5, ..EVENT };
        queue.open_batch("river.mail", vec![hung]);
        advance(STALL_THRESHOLD).await;

        queue.end_run(RunEnd::Stopped);

        assert_eq!(queue.life(hung).suspicions().last_cause, Some(ParkCause::Hangs));
        assert_eq!(queue.life(EVENT), EventLife::default());
    }

    #[tokio::test]
    async fn attempts_and_totals_survive_the_death_of_the_agent() {
        let mut stored = EventLedger::default();
        stored.totals.count = 22;
        for _ in 0..3 {
            let queue = EventQueueHandle::default();
            queue.begin_run(7);
            queue.adopt(stored);
            queue.open_batch("river.chat", vec![EVENT]);
            stored = queue.next_unstored().await;
        }

        let successor = EventQueueHandle::default();
        successor.adopt(stored);

        assert!(matches!(successor.life(EVENT), EventLife::Ended(_)));
        assert_eq!(successor.read(|ledger| (ledger.totals.count, ledger.totals.failures)), (22, 3));
    }
}
