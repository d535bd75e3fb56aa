//! Poll schedule: polls less often once the node has been idle for a while. Changes to child processes, the registry,
//! the secrets and operator requests all trigger a pass directly, so polling only has to find changes that produce no
//! event.

use std::time::{Duration, Instant};

/// Time without activity after which the node counts as idle.
const SETTLED: Duration = Duration::from_secs(30);
/// Factor by which an idle node stretches `poll_interval`. The constant below caps the stretched interval.
const TIMES: u32 = 5;
const AT_REST: Duration = Duration::from_secs(5);

/// Tracks the time of the last activity and of the last poll.
#[derive(Debug, Clone, Copy)]
pub struct Calm {
    since: Instant,
    looked: Option<Instant>,
}

impl Calm {
    /// Creates a tracker whose last activity is `now`.
    pub fn new(now: Instant) -> Self {
        Self { since: now, looked: None }
    }

    /// Records activity at `now`, which ends the idle period.
    pub fn ends(&mut self, now: Instant) {
        self.since = now;
    }

    /// Returns whether there has been no activity for long enough to count as idle.
    pub fn is_settled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= SETTLED
    }

    /// Returns whether a poll is due at `now` and, if so, records it as done. Call it once per normal interval.
    pub fn is_due(&mut self, usual: Duration, now: Instant) -> bool {
        let interval = if self.is_settled(now) { at_rest(usual) } else { usual };
        // Allow half an interval of slack, because timer ticks are not exact.
        let is_due = self.looked.is_none_or(|looked| now + usual / 2 >= looked + interval);
        self.looked = if is_due { Some(now) } else { self.looked };
        is_due
    }
}

/// Returns the poll interval of an idle node for the given normal interval. It is never shorter than that.
pub fn at_rest(usual: Duration) -> Duration {
    usual.max(AT_REST.min(usual.saturating_mul(TIMES)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn idle_interval_is_capped_but_never_shorter_than_the_configured_one() {
        assert_eq!(at_rest(SECOND), AT_REST);
        assert_eq!(at_rest(SECOND / 2), SECOND * 5 / 2);
        assert_eq!(at_rest(SECOND * 5), SECOND * 5);
        assert_eq!(at_rest(SECOND * 20), SECOND * 20);
    }

    #[test]
    fn idle_node_skips_most_polls_until_there_is_activity() {
        let begun = Instant::now();
        let mut calm = Calm::new(begun);
        let due: Vec<u32> = (0..60)
            .filter(|second| {
                let now = begun + SECOND * *second;
                if *second == 47 {
                    calm.ends(now);
                }
                calm.is_due(SECOND, now)
            })
            .collect();
        assert_eq!(due, (0..30).chain([34, 39, 44]).chain(47..60).collect::<Vec<_>>());
    }
}
