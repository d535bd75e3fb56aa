//! The clock abstraction of the update algorithm, which lets tests skip long timeouts.

use std::time::Duration;

use forest_basics::platform;
use forest_basics::time::doubling_delay;
use jiff::Timestamp;

/// The time operations that the registry's update algorithm needs.
pub trait Clock: Send + Sync {
    /// Returns the time since boot. It includes suspension, because a resumed host must notice that its lease has
    /// expired.
    fn boottime(&self) -> Duration;
    /// Returns the wall-clock time, for timestamps.
    fn now(&self) -> Timestamp;
    /// Blocks for `duration`.
    fn sleep(&self, duration: Duration);
}

/// The system clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn boottime(&self) -> Duration {
        platform::time_since_boot()
    }

    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    #[expect(clippy::disallowed_methods, reason = "all other code sleeps through this Clock")]
    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}

/// Exponential backoff from `min` to `max`. Each delay is multiplied by a random factor from 0.5 to 1.5, so that
/// waiters do not poll in lockstep.
pub(super) struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub(super) fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, max }
    }

    /// Sleeps for the next backoff delay.
    pub(super) fn wait(&mut self, clock: &dyn Clock) {
        clock.sleep(self.next.mul_f64(rand::random_range(0.5..1.5)));
        self.next = doubling_delay(self.next, 1, self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::VirtualClock;

    #[test]
    fn backoff_doubles_up_to_the_maximum_with_jitter() {
        let clock = VirtualClock::new(Timestamp::UNIX_EPOCH);
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(100));
        let mut last = Duration::ZERO;
        for limit in [1, 2, 4, 8, 16, 32, 64, 100, 100, 100] {
            backoff.wait(&clock);
            let delay = clock.boottime() - last;
            last = clock.boottime();
            assert!(delay * 2 >= Duration::from_secs(limit) && delay * 2 <= Duration::from_secs(3 * limit));
        }
        assert_eq!(clock.now(), Timestamp::UNIX_EPOCH + last);
    }

    #[test]
    fn system_clock_advances_during_sleep() {
        let before = SystemClock.boottime();
        SystemClock.sleep(Duration::from_millis(1));
        assert!(SystemClock.boottime() >= before + Duration::from_millis(1));
    }
}
