//! Timers that tick together, so that an idle agent wakes up as seldom as possible.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// Interval at which an idle node checks everything, even if no change was reported.
pub const IDLE_RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the first tick after `now` of a timer with the given `period`. All such timers count from the same instant,
/// so that an idle agent wakes up once for all of them. Waking up costs more than most of its periodic work.
pub fn next_aligned_tick(period: Duration, now: Instant) -> Instant {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let now = now.max(*EPOCH);
    let phase = now.duration_since(*EPOCH).as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos(u64::try_from(phase).unwrap_or_default()))
}

/// Returns a timer that ticks at each [`next_aligned_tick`].
pub fn aligned_interval(period: Duration) -> Interval {
    let mut timer = interval_at(next_aligned_tick(period, Instant::now()).into(), period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    timer
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn aligned_timers_tick_together_whenever_they_were_started() {
        let tick = next_aligned_tick(SECOND * 10, Instant::now());
        assert_eq!(next_aligned_tick(SECOND * 5, tick), tick + SECOND * 5);
        assert_eq!(next_aligned_tick(SECOND * 5, tick + SECOND * 7), tick + SECOND * 10);
    }
}
