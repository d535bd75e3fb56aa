//! Takes an event through the nims that have copies, and through what follows them.
//!
//! ```text
//!   its tree ──► its line ──► a free copy ──► the components that get the answer
//!   in turn      by its key   several at once  in turn
//! ```
//!
//! The other components still have one event at a time, so their log lines keep a known owner.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use forest_core::health::ComponentResults;
use tokio::time::timeout;

use super::Work;
use crate::nimsforest::internals::trail::Verdict;
use crate::nimsforest::internals::wiring::Reach;
use crate::nimsforest::queue::lanes::Ticket;
use crate::nimsforest::queue::leaf::Leaf;
use crate::nimsforest::queue::nim_relay::NimRelay;
use crate::nimsforest::queue::tree::{Attempt, Pace};
use crate::node::nimsforest::queue::BatchProgress;

/// Number of events that may be ahead of one in its line before its tree gets no more. A planned stop waits for them all.
const MAX_EVENTS_AHEAD: usize = 3;
/// Interval at which an event that waits for others records that it is not stalled itself.
const WAIT_INTERVAL: Duration = Duration::from_secs(10);

/// Goes on with the unhandled leaves of `attempt`, unless that must be repeated anyway.
pub(super) async fn finish(work: Work<'_>, mut attempt: Attempt, pace: Pace<'_>) -> anyhow::Result<Attempt> {
    let is_halted = pace.is_halted;
    let mut event = RelayedEvent { work, pace, ticket: None, results: Vec::new() };
    let result = match attempt.verdicts.as_slice() {
        [Some(verdict)] if !verdict.needs_retry() => event.handle_leaves(&mut attempt).await,
        _ => Ok(()),
    };

    // This precedes the end of its ticket, so that the next in line cannot overtake it.
    if result.is_err() || attempt.verdicts.iter().flatten().any(Verdict::needs_retry) {
        is_halted.store(true, Ordering::Relaxed);
    }
    for (label, results) in event.results {
        attempt.results.entry(label).or_default().add(results);
    }
    result.map(|()| attempt)
}

struct RelayedEvent<'a> {
    work: Work<'a>,
    pace: Pace<'a>,
    /// Its place in the line of the first nim that has one.
    ticket: Option<Ticket<'a>>,
    results: Vec<(String, ComponentResults)>,
}

impl<'a> RelayedEvent<'a> {
    async fn handle_leaves(&mut self, attempt: &mut Attempt) -> anyhow::Result<()> {
        let relays = self.work.tree.relays;
        let mut leaves = VecDeque::from(std::mem::take(&mut attempt.unhandled_leaves));
        while let Some(leaf) = leaves.pop_front() {
            let (verdict, next) = match &leaf.nim {
                Some(label) => {
                    self.call_nim(relays.get(label).context("a nim is gone")?, &leaf, attempt).await?
                }
                None => self.publish(&leaf).await?,
            };

            // Another branch may have ignored the event.
            let earlier = attempt.verdicts[0].take().filter(|earlier| *earlier != Verdict::Ignored);
            let overall = earlier.unwrap_or(Verdict::Finished).max(verdict.clone());
            attempt.verdicts[0] = Some(overall.clone());
            if verdict.needs_retry() {
                if overall.needs_retry() {
                    leaves.extend(if next.is_empty() { vec![leaf] } else { next });
                    attempt.unhandled_leaves = leaves.into();
                }
                return Ok(());
            }
            leaves.extend(next);
        }
        Ok(())
    }

    /// Returns the verdict of a copy on `leaf`, and its answer. The copy stays reserved until the event has left the queue, so
    /// a kill repeats only one answer for each copy.
    async fn call_nim(
        &mut self,
        relay: &'a NimRelay,
        leaf: &Leaf,
        attempt: &mut Attempt,
    ) -> anyhow::Result<(Verdict, Vec<Leaf>)> {
        let Work { tree, first, .. } = self.work;
        // With one copy, the scripts around a nim can rely on getting no other event meanwhile.
        let has_copies = relay.nim.spec.count() > 1;
        attempt.held_copy = None;

        if self.ticket.is_none() {
            self.ticket = relay.join_line(leaf);
        }
        if let Some(ticket) = self.ticket.as_ref().filter(|ticket| !ticket.is_first()) {
            wait_for_others(self.work, ticket.wait_until_behind(MAX_EVENTS_AHEAD)).await;
            self.pace.has_room.take_if(|_| has_copies);
            wait_for_others(self.work, ticket.wait_until_behind(0)).await;
        }
        let copy = attempt.held_copy.insert(wait_for_others(self.work, relay.reserve_copy()).await?);
        if self.pace.is_halted.load(Ordering::Relaxed) {
            return Ok((Verdict::Deferred, Vec::new()));
        }
        self.pace.has_room.take_if(|_| has_copies);

        tree.process.queue.record_progress(first, BatchProgress::Incomplete);
        let (verdict, answer) = relay.call(tree.process, copy, leaf).await?;
        let mut results = ComponentResults::default();
        verdict.count_in(&mut results);
        self.results.push((relay.nim.label(), results));
        let next = Vec::from_iter(answer.filter(|_| !verdict.needs_retry()));
        Ok((verdict, next))
    }

    /// Returns the verdict of the components that get `leaf`, and the leaves that remain.
    async fn publish(&mut self, leaf: &Leaf) -> anyhow::Result<(Verdict, Vec<Leaf>)> {
        let process = self.work.tree.process;
        let is_known = !self.work.reach.stages().is_empty();
        let reach = if is_known { process.wiring.reach_of_leaf(&leaf.subject) } else { Reach::AllNims };

        let _turn = wait_for_others(self.work, process.turns.take(&reach)).await;
        process.queue.record_progress(self.work.first, BatchProgress::Incomplete);
        let attempt = self.work.with_reach(&reach).run(&[], std::slice::from_ref(leaf)).await?;
        self.results.extend(attempt.results);
        Ok((
            attempt.verdicts.into_iter().flatten().next().unwrap_or(Verdict::Missing),
            attempt.unhandled_leaves,
        ))
    }
}

/// Awaits `wait`, which depends on the work on other events. If that hangs, the stall is theirs.
async fn wait_for_others<T>(work: Work<'_>, wait: impl Future<Output = T>) -> T {
    let mut wait = std::pin::pin!(wait);
    loop {
        work.tree.process.queue.record_progress(work.first, BatchProgress::Logged);
        if let Ok(result) = timeout(WAIT_INTERVAL, &mut wait).await {
            return result;
        }
    }
}
