//! The queue's calls that hold events back for a stop, and that judge the open ones after an exit.

use std::time::Duration;

use forest_core::health::{NimsforestExitReport, NimsforestFailure, ParkCause};
use tokio::time::{Instant, timeout_at};

use super::{EventQueueHandle, OpenBatch, QueueState};
use crate::node::nimsforest::event_life::EventObservation;

/// Maximum time for which a planned stop waits for NimsForest's work. With the supervisor's grace period, it stays below
/// `TimeoutStopSec` of the agent's unit.
pub const STOP_WAIT_LIMIT: Duration = Duration::from_secs(60);
const MAX_REPORTED_EXITS: usize = 8;

/// The reason why a run of NimsForest has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunEnd {
    /// The agent has stopped it.
    Stopped,
    /// It has exited by itself, or was killed.
    Exited,
}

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

    /// Reports an unplanned exit.
    pub fn record_exit(&self, exit: NimsforestExitReport) {
        tracing::warn!("{}", exit.describe());
        self.0.send_modify(|state| {
            state.ledger.last_failure = Some(NimsforestFailure { time: exit.time, message: exit.describe() });
            state.exits.push(exit);
            state.exits.drain(..state.exits.len().saturating_sub(MAX_REPORTED_EXITS));
        });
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
