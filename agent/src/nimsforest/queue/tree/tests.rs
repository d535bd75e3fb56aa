//! Runs the feeder against a tree in memory, on a paused clock.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::ensure;
use futures::future::OptionFuture;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::*;
use crate::node::nimsforest::outage::NeededService;

const FILTER: &str = "river.chat";
const STAGE: &str = "nim chat";

/// One attempt at one event.
#[derive(Debug, Clone, Copy)]
struct Call {
    seq: u64,
    /// The time since the start.
    time: Duration,
    batch_size: usize,
    is_resumed: bool,
}

struct FakeTree {
    queue: EventQueueHandle,
    started_at: Instant,
    time_per_event: Duration,
    behaviour: fn(Call) -> Verdict,
    has_room: bool,
    /// The free copies of its nim, if it has any.
    copies: Option<Semaphore>,
    waiting: RefCell<BTreeSet<u64>>,
    calls: RefCell<Vec<Call>>,
    ended: RefCell<Vec<(u64, Ending)>>,
}

impl FakeTree {
    fn new(event_count: u64, behaviour: fn(Call) -> Verdict) -> Self {
        Self {
            queue: EventQueueHandle::default(),
            started_at: Instant::now(),
            time_per_event: Duration::from_millis(10),
            behaviour,
            has_room: true,
            copies: None,
            waiting: RefCell::new((1..=event_count).collect()),
            calls: RefCell::default(),
            ended: RefCell::default(),
        }
    }

    async fn feed_for(&self, duration: Duration) {
        let _ = timeout(duration, TreeFeeder::new(self, FILTER.to_owned(), self.queue.clone()).run()).await;
    }

    fn end(&self, event: &StoredEvent, ending: Ending) {
        assert!(self.waiting.borrow_mut().remove(&event.seq));
        self.ended.borrow_mut().push((event.seq, ending));
    }

    fn finished(&self) -> Vec<u64> {
        self.ended
            .borrow()
            .iter()
            .filter(|(_, ending)| *ending == Ending::Finished)
            .map(|(seq, _)| *seq)
            .collect()
    }

    fn parked(&self) -> Vec<(u64, ParkCause)> {
        let cause = |(seq, ending): &(u64, Ending)| match ending {
            Ending::Parked(failure) => Some((*seq, failure.cause)),
            _ => None,
        };
        self.ended.borrow().iter().filter_map(cause).collect()
    }
}

impl Tree for &FakeTree {
    fn max_batch_size(&self) -> usize {
        if self.copies.is_some() { 1 } else { 32 }
    }

    fn takes_concurrent_events(&self) -> bool {
        self.copies.is_some()
    }

    async fn read(&self, first_seq: u64, limit: usize) -> anyhow::Result<Vec<StoredEvent>> {
        let event = |seq: &u64| {
            let stored = serde_json::json!({"subject": FILTER, "seq": seq, "time": "2027-01-05T09:00:00Z"});
            serde_json::from_value(stored).unwrap()
        };
        Ok(self.waiting.borrow().range(first_seq..).take(limit).map(event).collect())
    }

    async fn wait_for_event(&self) {
        Poller::without_timeout(RESCAN_INTERVAL).pause().await;
    }

    async fn attempt(
        &self,
        batch: &[StoredEvent],
        leaves: &[Leaf],
        pace: Pace<'_>,
    ) -> anyhow::Result<Attempt> {
        assert!(self.queue.open_batch(FILTER, batch.iter().map(StoredEvent::id).collect()));
        let _copy = OptionFuture::from(self.copies.as_ref().map(Semaphore::acquire)).await;
        drop(pace.has_room);
        let mut attempt = Attempt::default();
        for event in batch {
            Poller::without_timeout(self.time_per_event).pause().await;
            let time = self.started_at.elapsed();
            let call = Call { seq: event.seq, time, batch_size: batch.len(), is_resumed: !leaves.is_empty() };
            self.calls.borrow_mut().push(call);

            let verdict = (self.behaviour)(call);
            attempt.results.entry(STAGE.to_owned()).or_default().succeeded +=
                u64::from(verdict == Verdict::Finished);
            if matches!(verdict, Verdict::Outage(..)) && batch.len() == 1 {
                attempt.unhandled_leaves =
                    vec![Leaf { subject: "song".to_owned(), payload: "".into(), nim: None }];
            }
            attempt.verdicts.push(Some(verdict));
            attempt.duration += self.time_per_event;
        }
        Ok(attempt)
    }

    async fn remove(&self, events: &[(&StoredEvent, Ending)]) {
        events.iter().for_each(|(event, ending)| self.end(event, ending.clone()));
    }

    async fn park(&self, event: &StoredEvent, failure: &EventFailure) -> anyhow::Result<()> {
        ensure!(self.has_room, "the stream is full");
        self.end(event, Ending::Parked(failure.clone()));
        Ok(())
    }
}

fn outage(kind: OutageKind) -> Verdict {
    Verdict::Outage(Outage { service: NeededService::Ai, kind, error: None }, STAGE.to_owned())
}

fn fails_if(condition: bool, verdict: Verdict) -> Verdict {
    if condition { verdict } else { Verdict::Finished }
}

#[tokio::test(start_paused = true)]
async fn outage_of_two_minutes_keeps_the_order_and_resumes_from_the_leaf() {
    let tree = FakeTree::new(40, |call| {
        fails_if(call.time < Duration::from_mins(2), outage(OutageKind::ServerError))
    });

    tree.feed_for(Duration::from_mins(3)).await;

    assert_eq!(tree.finished(), Vec::from_iter(1..=40));
    let calls = tree.calls.borrow();
    assert_eq!(calls.iter().filter(|call| !call.is_resumed).count(), 40);
    assert!(tree.queue.read(|ledger| ledger.pauses.is_empty() && ledger.totals.count == 40));
}

#[tokio::test(start_paused = true)]
async fn outage_of_a_day_parks_nothing_and_is_retried_every_minute() {
    let behaviours: [fn(Call) -> Verdict; 3] = [
        |_| outage(OutageKind::ServerError),
        |_| outage(OutageKind::Unavailable),
        |_| outage(OutageKind::KeyRefused),
    ];
    for behaviour in behaviours {
        let tree = FakeTree::new(5, behaviour);

        tree.feed_for(Duration::from_hours(24)).await;

        assert_eq!(tree.waiting.borrow().len(), 5);
        let times: Vec<_> =
            tree.calls.borrow().iter().filter(|call| call.seq == 1).map(|call| call.time).collect();
        assert!(
            times.len() > 24 * 60 && times.windows(2).all(|pair| pair[1] - pair[0] < Duration::from_mins(1))
        );
        assert!(tree.queue.read(|ledger| ledger.outage_for(FILTER).is_some()));
    }
}

#[tokio::test(start_paused = true)]
async fn events_that_alone_get_a_server_error_are_parked_once_others_succeed() {
    let tree = FakeTree::new(20, |call| fails_if(call.seq <= 2, outage(OutageKind::ServerError)));

    tree.feed_for(Duration::from_mins(10)).await;

    assert_eq!(tree.parked(), [(1, ParkCause::ServerErrors), (2, ParkCause::ServerErrors)]);
    assert_eq!(tree.finished().len(), 18);
}

#[tokio::test(start_paused = true)]
async fn failed_events_are_parked_without_repeating_any() {
    let tree =
        FakeTree::new(1000, |call| fails_if(call.seq % 50 == 0, Verdict::Failed("no amount".to_owned())));

    tree.feed_for(Duration::from_mins(1)).await;

    assert_eq!((tree.parked().len(), tree.finished().len(), tree.calls.borrow().len()), (20, 980, 1000));
    assert_eq!(tree.calls.borrow()[500].batch_size, 32);
}

#[tokio::test(start_paused = true)]
async fn event_whose_outcome_is_never_logged_is_parked_after_three_attempts() {
    let tree = FakeTree::new(10, |call| fails_if(call.seq == 3, Verdict::Missing));

    tree.feed_for(Duration::from_mins(1)).await;

    assert_eq!(tree.parked(), [(3, ParkCause::UnknownOutcome)]);
    assert_eq!((tree.finished().len(), tree.calls.borrow().len()), (9, 12));
}

#[tokio::test(start_paused = true)]
async fn event_that_cannot_be_parked_stays_and_is_neither_repeated_nor_in_the_way() {
    let failing = FakeTree::new(10, |call| fails_if(call.seq == 1, Verdict::Failed(String::new())));
    let tree = FakeTree { has_room: false, ..failing };

    tree.feed_for(Duration::from_mins(1)).await;

    assert_eq!((Vec::from_iter(tree.waiting.take()), tree.calls.borrow().len()), (vec![1], 10));
}

#[tokio::test(start_paused = true)]
async fn slow_tree_gets_single_events_and_is_never_stalled() {
    let tree =
        FakeTree { time_per_event: Duration::from_secs(10), ..FakeTree::new(40, |_| Verdict::Finished) };

    tree.feed_for(Duration::from_secs(395)).await;

    assert!(tree.calls.borrow().iter().all(|call| call.batch_size == 1));
    assert_eq!((tree.finished().len(), tree.queue.longest_stall()), (39, None));
}

fn with_eight_copies(tree: FakeTree) -> FakeTree {
    FakeTree { copies: Some(Semaphore::new(8)), time_per_event: Duration::from_secs(3), ..tree }
}

#[tokio::test(start_paused = true)]
async fn eight_copies_finish_eight_times_as_many_events_and_repeat_none() {
    let tree =
        with_eight_copies(FakeTree::new(200, |call| fails_if(call.seq == 7, Verdict::Failed(String::new()))));

    tree.feed_for(Duration::from_secs(61)).await;

    assert_eq!((tree.finished().len(), tree.parked().len(), tree.calls.borrow().len()), (159, 1, 160));
}

#[tokio::test(start_paused = true)]
async fn copies_try_only_one_event_during_an_outage_and_all_work_again_after_it() {
    let tree = with_eight_copies(FakeTree::new(80, |call| {
        fails_if(call.time < Duration::from_mins(2), outage(OutageKind::Unavailable))
    }));

    tree.feed_for(Duration::from_secs(200)).await;

    assert_eq!(tree.finished().len(), 80);
    let is_retry = |call: &&Call| (10..120).contains(&call.time.as_secs());
    assert!(tree.calls.borrow().iter().filter(is_retry).all(|call| call.seq == 1));
}
