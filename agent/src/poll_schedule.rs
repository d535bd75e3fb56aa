//! Poll schedule: polls less often once the node has been idle for a while. Changes to child processes, the registry,
//! the cluster record and operator requests all trigger a pass directly, so polling only has to find changes that produce no
//! event.

use std::time::{Duration, Instant};

/// Time without activity after which the node counts as idle.
const IDLE_DELAY: Duration = Duration::from_secs(30);
/// Factor by which an idle node stretches `poll_interval`.
const IDLE_INTERVAL_FACTOR: u32 = 5;
/// Cap on the stretched poll interval of an idle node.
const MAX_IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks the time of the last activity and of the last poll, so that an idle node polls less often.
#[derive(Debug, Clone, Copy)]
pub struct IdlePollingTracker {
    last_activity: Instant,
    last_poll: Option<Instant>,
}

impl IdlePollingTracker {
    /// Creates an idle tracker whose last activity is `now`.
    pub fn new(now: Instant) -> Self {
        Self { last_activity: now, last_poll: None }
    }

    /// Records activity at `now`, which ends the idle period.
    pub fn record_activity(&mut self, now: Instant) {
        self.last_activity = now;
    }

    /// Returns whether there has been no activity for long enough to count as idle.
    pub fn is_idle(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_activity) >= IDLE_DELAY
    }

    /// Returns whether a poll is due at `now` and, if so, records it as done. Call it once per normal interval.
    pub fn try_start_poll(&mut self, normal_interval: Duration, now: Instant) -> bool {
        let interval = if self.is_idle(now) { idle_poll_interval(normal_interval) } else { normal_interval };
        // Allow half an interval of slack, because timer ticks are not exact.
        let should_poll =
            self.last_poll.is_none_or(|last_poll| now + normal_interval / 2 >= last_poll + interval);
        self.last_poll = if should_poll { Some(now) } else { self.last_poll };
        should_poll
    }
}

/// Returns the poll interval of an idle node for the given normal interval. It is never shorter than that.
pub fn idle_poll_interval(normal_interval: Duration) -> Duration {
    normal_interval.max(MAX_IDLE_POLL_INTERVAL.min(normal_interval.saturating_mul(IDLE_INTERVAL_FACTOR)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn poll_interval_of_an_idle_node_is_capped_but_never_shorter_than_the_configured_one() {
        assert_eq!(idle_poll_interval(SECOND), MAX_IDLE_POLL_INTERVAL);
        assert_eq!(idle_poll_interval(SECOND / 2), SECOND * 5 / 2);
        assert_eq!(idle_poll_interval(SECOND * 5), SECOND * 5);
        assert_eq!(idle_poll_interval(SECOND * 20), SECOND * 20);
    }

    #[test]
    fn idle_node_skips_most_polls_until_there_is_activity() {
        let start = Instant::now();
        let mut tracker = IdlePollingTracker::new(start);
        let poll_seconds: Vec<u32> = (0..60)
            .filter(|second| {
                let now = start + SECOND * *second;
                if *second == 47 {
                    tracker.record_activity(now);
                }
                tracker.try_start_poll(SECOND, now)
            })
            .collect();
        assert_eq!(poll_seconds, (0..30).chain([34, 39, 44]).chain(47..60).collect::<Vec<_>>());
    }
}
