//! The state that NimsForest's feeder shares with the rest of the agent: the events that NimsForest has and has not finished,
//! the gate at which a planned stop holds further ones, and what the operator must know. This module does no I/O.

mod ledger_access;
mod report;
mod stops;

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::health::{FinishedEvents, NimsforestExitReport, ParkCause};
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::stops::{FeedPause, RunEnd, STOP_WAIT_LIMIT};
use super::event_life::EventObservation;
use super::ledger::{EventId, EventLedger};

/// Time without progress after which a batch is reported.
const STALL_THRESHOLD: Duration = Duration::from_mins(2);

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

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use jiff::Timestamp;
    use tokio::time::advance;

    use super::ledger_access::LEDGER_TIMEOUT;
    use super::*;
    use crate::node::nimsforest::event_life::EventLife;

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
