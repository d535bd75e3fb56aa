//! Hands batches to a tree of the running NimsForest, and follows their work in its log and its goroutines.

mod relayed_work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Context as _;
use async_nats::{Request, Subscriber};
use forest_basics::wait::Poller;
use futures::future::try_join_all;
use futures::{FutureExt as _, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::batch_log::BatchLog;
use super::fed_process::Completion;
use super::fed_process::FedProcess;
use super::leaf::Leaf;
use super::nim_relay::NimRelay;
use super::store::{EventStore, StoredEvent};
use super::tree::{Attempt, Pace, RESCAN_INTERVAL, Tree};
use super::{NOTICE_PREFIX, QUEUED_PREFIX, history, parked};
use crate::nimsforest::internals::completion::{CompletionTracker, WorkStatus};
use crate::nimsforest::internals::trail::{Trail, Verdict};
use crate::nimsforest::internals::wiring::{MAX_BATCH_SIZE, Reach};
use crate::nimsforest::internals::{self, ConnectionLost, Sampler};
use crate::node::nimsforest::event_life::{Ending, EventFailure};
use crate::node::nimsforest::ledger::EventId;
use crate::node::nimsforest::outage::{NeededService, Outage, OutageKind};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Limits of the time between two reads of the log.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between samples while the log lacks outcomes. Each one stops NimsForest for some milliseconds.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Age from which an event counts as having waited for the nims that it reaches.
const BUSY_NIM_DELAY: SignedDuration = SignedDuration::from_secs(10);
/// The free space without which the log counts as full.
const MIN_LOG_ROOM_BYTES: u64 = 1 << 20;

pub(super) struct RunningTree<'a> {
    pub(super) process: &'a FedProcess<'a>,
    /// The nims that have copies, by their labels.
    pub(super) relays: &'a BTreeMap<String, NimRelay>,
    pub(super) reach: Reach,
    /// The subjects that the tree watches.
    pub(super) filter: String,
    /// The subject on which it takes events.
    pub(super) inbox: String,
    /// The subscription to the notices of its new events. It has none while it works off a backlog.
    pub(super) notices: Mutex<Option<Subscriber>>,
}

impl Tree for RunningTree<'_> {
    fn max_batch_size(&self) -> usize {
        self.reach.max_batch_size()
    }

    fn takes_concurrent_events(&self) -> bool {
        self.reach.subscribers().iter().any(|stage| stage.is_relayed)
    }

    async fn read(&self, first_seq: u64, limit: usize) -> anyhow::Result<Vec<StoredEvent>> {
        let mut notices = self.notices.lock().await;
        if let Some(notices) = &mut *notices {
            // The read covers every event that has been announced so far.
            while notices.next().now_or_never().flatten().is_some() {}
        }
        let events = self.store().read(&format!("{QUEUED_PREFIX}{}", self.filter), first_seq, limit).await?;
        if events.len() == MAX_BATCH_SIZE {
            *notices = None;
        }
        Ok(events)
    }

    async fn wait_for_event(&self) {
        let mut notices = self.notices.lock().await;
        let Some(subscriber) = &mut *notices else {
            // The caller reads again, and so finds the events that have arrived before the subscription.
            *notices =
                self.process.nats.client().subscribe(format!("{NOTICE_PREFIX}{}", self.filter)).await.ok();
            if notices.is_none() {
                Poller::without_timeout(RETRY_INTERVAL).pause().await;
            }
            return;
        };
        if let Ok(None) = timeout(RESCAN_INTERVAL, subscriber.next()).await {
            *notices = None;
        }
    }

    async fn attempt(
        &self,
        batch: &[StoredEvent],
        leaves: &[Leaf],
        pace: Pace<'_>,
    ) -> anyhow::Result<Attempt> {
        if !self.has_log_room() {
            return Ok(Attempt { verdicts: vec![Some(full_log()); batch.len()], ..Attempt::default() });
        }

        let sampler = match self.process.wait_for_completion().await? {
            Completion::Observed(sampler) => Some(sampler),
            Completion::Unknown | Completion::Logged => None,
        };
        let reach = match &sampler {
            Some(sampler) => {
                sampler.confirm(&self.reach).await.inspect_err(|err| self.process.check_connection(err))?
            }
            None => &self.reach,
        };

        let FedProcess { queue, turns, .. } = self.process;
        let first = batch[0].id();
        let suspicions = queue.life(first).suspicions();
        let _entry = turns.enter(reach, suspicions).await;
        // The open events may need the same stages before a pause can end.
        let turn = loop {
            queue.wait_until_unpaused().await;
            let turn = turns.take(reach).await;
            if queue.open_batch(&self.filter, batch.iter().map(StoredEvent::id).collect()) {
                break turn;
            }
        };
        if suspicions.count > 0 {
            // The attempt must count even if the event takes the agent down too.
            queue.flush().await;
        } else if Timestamp::now().duration_since(batch[0].time) >= BUSY_NIM_DELAY {
            reach.nims().for_each(|nim| queue.record_busy_nim(nim));
        }

        let work = Work { tree: self, first, reach, sampler: sampler.as_ref() };
        if self.takes_concurrent_events() && !leaves.is_empty() {
            drop(turn);
            let resumed = Attempt { verdicts: vec![Some(Verdict::Finished)], ..Attempt::default() };
            return relayed_work::finish(
                work,
                Attempt { unhandled_leaves: leaves.to_vec(), ..resumed },
                pace,
            )
            .await;
        }
        if batch.len() <= reach.max_batch_size() {
            let attempt = work.run(batch, leaves).await?;
            drop(turn);
            return relayed_work::finish(work, attempt, pace).await;
        }

        let mut attempt = Attempt::default();
        for event in batch.chunks(1) {
            let pace = Pace { is_halted: &AtomicBool::new(false), has_room: None };
            let single = relayed_work::finish(work, work.run(event, &[]).await?, pace).await?;
            attempt.verdicts.extend(single.verdicts);
            attempt.duration += single.duration;
        }
        Ok(attempt)
    }

    async fn remove(&self, events: &[(&StoredEvent, Ending)]) {
        let deleted: Vec<_> = events.iter().map(|(event, _)| *event).collect();
        let _ = Poller::without_timeout(RETRY_INTERVAL).until(|| self.store().delete(&deleted)).await;
        if self.process.keeps_history() {
            for (event, ending) in events {
                history::record(&self.process.nats, event, ending).await;
            }
        }
    }

    async fn park(&self, event: &StoredEvent, failure: &EventFailure) -> anyhow::Result<()> {
        Ok(parked::park(self.store(), event, failure).await?)
    }
}

impl RunningTree<'_> {
    fn store(&self) -> EventStore<'_> {
        EventStore::river(&self.process.nats)
    }

    fn has_log_room(&self) -> bool {
        let disk = rustix::fs::statvfs(&self.process.context.settings.state_dir);
        // If the disk cannot be examined, a missing outcome still keeps its event.
        disk.map_or(true, |disk| {
            disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= MIN_LOG_ROOM_BYTES
        })
    }
}

/// The work on an open batch in one part of NimsForest.
#[derive(Clone, Copy)]
pub(super) struct Work<'a> {
    pub(super) tree: &'a RunningTree<'a>,
    /// The first event of the batch.
    pub(super) first: EventId,
    pub(super) reach: &'a Reach,
    sampler: Option<&'a Arc<Sampler>>,
}

impl<'a> Work<'a> {
    pub(super) fn with_reach(self, reach: &'a Reach) -> Self {
        Self { reach, ..self }
    }

    /// Hands `batch` over, or else the `leaves` of its only event, and judges the events once their work has ended. The
    /// caller must have the turn. The leaves for relayed nims count as unhandled.
    pub(super) async fn run(self, batch: &[StoredEvent], leaves: &[Leaf]) -> anyhow::Result<Attempt> {
        let Self { tree: RunningTree { process, .. }, first, reach, .. } = self;
        let mut tap = LeafTap::open(process, reach).await?;
        let mut log = BatchLog::open(process).await;
        let started_at = Instant::now();

        let mut is_decoded: Vec<_> = match leaves {
            [] => batch.iter().map(|event| internals::has_usable_payload(&event.data)).collect(),
            _ => vec![true],
        };
        let mut trail = if leaves.is_empty() {
            Trail::new(reach, batch.len())
        } else {
            Trail::resume(reach, leaves.iter().map(|leaf| leaf.subject.clone()).collect())
        };
        let follow = async {
            loop {
                Poller::without_timeout(MAX_POLL_INTERVAL).pause().await;
                log.read_into(&mut trail, first).await;
            }
        };
        tokio::select! {
            () = follow => {}
            result = self.hand_over(batch, leaves, &mut is_decoded) => result?,
        }
        trail.expect(is_decoded.iter().filter(|is_decoded| **is_decoded).count());
        self.wait_for_end(&mut log, &mut trail).await?;
        let relayed = self.take_relayed_leaves(&mut trail).await?;

        let mut verdicts = trail.judge();
        if verdicts.contains(&Verdict::Missing) && !self.tree.has_log_room() {
            verdicts
                .iter_mut()
                .filter(|verdict| **verdict == Verdict::Missing)
                .for_each(|it| *it = full_log());
        }
        let unhandled_leaves = match verdicts[..] {
            [Verdict::Outage(..)] => match tap.take_unhandled(&trail).filter(|leaves| !leaves.is_empty()) {
                Some(leaves) => [leaves, relayed].concat(),
                None => Vec::new(),
            },
            [Verdict::Unclear(_) | Verdict::Missing] => Vec::new(),
            _ => relayed,
        };
        let mut verdicts = verdicts.into_iter();
        Ok(Attempt {
            verdicts: is_decoded
                .into_iter()
                .map(|is_decoded| if is_decoded { verdicts.next() } else { None })
                .collect(),
            results: trail.results(),
            unhandled_leaves,
            duration: started_at.elapsed(),
            held_copy: None,
        })
    }

    /// Returns the leaves that the finished work has published for relayed nims, and adds them to `trail`.
    async fn take_relayed_leaves(self, trail: &mut Trail<'_>) -> anyhow::Result<Vec<Leaf>> {
        let relays = self.tree.relays;
        let nats = &self.tree.process.nats;
        let is_reached = |label: &str| {
            self.reach.stages().is_empty()
                || self.reach.subscribers().iter().any(|stage| stage.label == label)
        };

        let mut leaves = Vec::new();
        for (label, relay) in relays {
            if !is_reached(label) {
                continue;
            }
            if self.sampler.is_none() {
                // Only a sample shows that NimsForest has sent what it has logged.
                Poller::without_timeout(MAX_POLL_INTERVAL).pause().await;
                nats.round_trip(RESCAN_INTERVAL).await?;
            }
            for leaf in relay.take_leaves() {
                trail.add_relayed(label);
                leaves.push(leaf);
            }
        }
        Ok(leaves)
    }

    /// Publishes the `leaves`, or else sends the events that count as `is_decoded` to the tree as its consumer would. It clears
    /// that flag for those that the tree rejects.
    async fn hand_over(
        self,
        batch: &[StoredEvent],
        leaves: &[Leaf],
        is_decoded: &mut [bool],
    ) -> anyhow::Result<()> {
        let nats = &self.tree.process.nats;
        let client = nats.client();
        for Leaf { subject, payload, .. } in leaves {
            client.publish(subject.clone(), payload.clone()).await?;
        }
        if !leaves.is_empty() {
            // The first sample must count them.
            nats.round_trip(RESCAN_INTERVAL).await?;
            return Ok(());
        }

        // A tree that hangs is reported as a stall. Sending its events again would only repeat them.
        let send = async |(event, is_decoded): (&StoredEvent, &mut bool)| {
            let reply = client
                .send_request(self.tree.inbox.clone(), Request::new().payload(event.data.clone()))
                .await;
            reply.map(|reply| *is_decoded = !internals::is_rejection(&reply.payload))
        };
        let usable: Vec<_> = batch.iter().zip(is_decoded).filter(|(_, is_decoded)| **is_decoded).collect();
        let mut requests = Vec::new();
        for event in usable {
            requests.push(send(event));
        }
        try_join_all(requests).await.context("the tree has not taken an event").map(drop)
    }

    /// Waits until the components in `reach` are idle, and then reads the rest of their lines. The log alone cannot show the
    /// end, because a sender can imitate its lines.
    async fn wait_for_end(self, log: &mut BatchLog<'_>, trail: &mut Trail<'_>) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let mut tracker = CompletionTracker::new(self.reach);
        let mut sampled_at = started_at;

        loop {
            log.read_into(trail, self.first).await;
            let mut delay = (started_at.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            match self.sampler {
                None if trail.is_complete() => return Ok(()),
                Some(sampler) if trail.is_complete() || sampled_at.elapsed() >= SAMPLE_INTERVAL => {
                    match sampler.next(sampled_at, &self.tree.inbox).await {
                        Ok(sample) => match tracker.record(&sample) {
                            WorkStatus::Finished => break,
                            WorkStatus::Advanced => log.record_progress(trail, self.first),
                            WorkStatus::Busy => {}
                        },
                        Err(err) if err.is::<ConnectionLost>() => {
                            self.tree.process.check_connection(&err);
                            return Err(err);
                        }
                        Err(err) => {
                            tracing::debug!("failed to see whether NimsForest is busy; retrying: {err:#}");
                            delay = RETRY_INTERVAL;
                        }
                    }
                    sampled_at = Instant::now();
                }
                _ => {}
            }
            Poller::without_timeout(delay).pause().await;
        }
        log.read_into(trail, self.first).await;
        Ok(())
    }
}

fn full_log() -> Verdict {
    Verdict::Outage(
        Outage { service: NeededService::Log, kind: OutageKind::Unavailable, error: None },
        String::new(),
    )
}

/// Copies of the leaves with which the work could resume after an outage.
struct LeafTap(Vec<Option<Subscriber>>);

impl LeafTap {
    async fn open(process: &FedProcess<'_>, reach: &Reach) -> anyhow::Result<Self> {
        let mut subscribers = Vec::new();
        for stage in reach.stages() {
            let subscriber = if reach.can_resume_at(stage) {
                Some(process.nats.client().subscribe(stage.input.clone()).await?)
            } else {
                None
            };
            subscribers.push(subscriber);
        }
        Ok(Self(subscribers))
    }

    /// Returns the leaves on which the stages of `trail` have failed, or `None` unless all of them are known.
    fn take_unhandled(&mut self, trail: &Trail<'_>) -> Option<Vec<Leaf>> {
        let mut unhandled = Vec::new();
        for (subscriber, failures) in self.0.iter_mut().zip(trail.failures()) {
            if !failures.contains(&true) {
                continue;
            }
            let subscriber = subscriber.as_mut()?;
            let messages: Vec<_> =
                std::iter::from_fn(|| subscriber.next().now_or_never().flatten()).collect();
            if messages.len() != failures.len() {
                return None;
            }

            for (message, has_failed) in messages.into_iter().zip(failures) {
                let leaf = Leaf { subject: message.subject.to_string(), payload: message.payload, nim: None };
                if has_failed && !unhandled.contains(&leaf) {
                    unhandled.push(leaf);
                }
            }
        }
        Some(unhandled)
    }
}
