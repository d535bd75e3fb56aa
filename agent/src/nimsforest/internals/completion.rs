//! Decides from samples whether NimsForest has finished the work that it had at some moment. This module does no I/O.
//!
//! Usually one sample shows that: the handlers in reach are idle, and have got no message meanwhile. Messages from other
//! senders can prevent such a sample for ever. So the samples are also grouped into rounds, each of which ends once every
//! handler has been seen idle. A round takes all earlier work past at least one more subscription.

use std::collections::BTreeSet;

use super::Sample;
use super::stacks::DispatcherState;
use super::wiring::Reach;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::nimsforest) enum WorkStatus {
    /// A handler has been busy in every sample since the last progress.
    Busy,
    /// The work may not be finished, but every handler has made progress.
    Advanced,
    Finished,
}

/// Follows the work that NimsForest had before the first sample.
#[derive(Debug)]
pub(in crate::nimsforest) struct CompletionTracker<'a> {
    reach: &'a Reach,
    /// The goroutines that have been busy in every sample of the current round, or `None` before its first.
    always_busy: Option<BTreeSet<u64>>,
    rounds: usize,
}

impl<'a> CompletionTracker<'a> {
    pub(in crate::nimsforest) fn new(reach: &'a Reach) -> Self {
        Self { reach, always_busy: None, rounds: 0 }
    }

    /// Takes the next `sample`, which was begun after the previous one had ended.
    pub(in crate::nimsforest) fn record(&mut self, sample: &Sample) -> WorkStatus {
        let reach = self.reach.given(sample.after.keys());
        let may_have_work = |state| match state {
            DispatcherState::Idle => false,
            DispatcherState::Busy(kind) => kind.is_none_or(|kind| reach.has_kind(kind)),
        };
        let busy = sample.dispatchers.iter().filter(|dispatcher| may_have_work(dispatcher.state));
        let mut busy: BTreeSet<_> = busy.map(|dispatcher| dispatcher.id).collect();

        let mut counters = sample.after.iter().filter(|(subject, _)| reach.has_subject(subject));
        if busy.is_empty() && counters.all(|(subject, count)| sample.before.get(subject) == Some(count)) {
            return WorkStatus::Finished;
        }

        if let Some(earlier) = self.always_busy.take() {
            busy.retain(|id| earlier.contains(id));
        }
        if !busy.is_empty() {
            self.always_busy = Some(busy);
            return WorkStatus::Busy;
        }

        // Unless the components form a loop, no work passes more subscriptions than there are.
        self.rounds += 1;
        if self.rounds > sample.dispatchers.len() { WorkStatus::Finished } else { WorkStatus::Advanced }
    }
}
