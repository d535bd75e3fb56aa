//! Reports the clients that a server has disconnected because they read too slowly.
//!
//! The servers' counters are the source, because a client can put its own text into a log line.

use std::time::{Duration, Instant};

use forest_core::output::{EventStatus, EventSubject};
use forest_core::streams::format_count;

use super::{NodeEvent, NodeEventInputs};

/// Minimum time between two events. A slow client reconnects at once, and must not push other events out of the log.
const MIN_EVENT_INTERVAL: Duration = Duration::from_mins(5);

/// The last known counter of each server, and the increase that no event has reported yet.
#[derive(Debug, Default)]
pub(super) struct SlowConsumerTracker {
    counters: [Option<u64>; 2],
    unreported: u64,
    reported_at: Option<Instant>,
}

impl SlowConsumerTracker {
    pub(super) fn observe(&mut self, inputs: &NodeEventInputs<'_>, now: Instant) -> Option<NodeEvent> {
        for (known, current) in self.counters.iter_mut().zip(inputs.slow_consumers) {
            let Some(current) = current else { continue };
            // An earlier run of the agent has reported what precedes the first reading.
            let Some(previous) = known.replace(current) else { continue };
            let has_restarted = current < previous;
            self.unreported += if has_restarted { current } else { current - previous };
        }

        if self.unreported == 0 || self.reported_at.is_some_and(|time| now < time + MIN_EVENT_INTERVAL) {
            return None;
        }
        self.reported_at = Some(now);

        let clients = format_count(std::mem::take(&mut self.unreported), "slow consumer");
        let message = format!(
            "disconnected {clients}, so messages were dropped; look for \"Slow Consumer\" in `morpheus logs FOREST {}`",
            inputs.node
        );
        Some(NodeEvent { status: EventStatus::Warn, ..NodeEvent::info(EventSubject::SlowConsumer, message) })
    }
}
