//! Polls for conditions, with a timeout that is meant to detect hangs and not slowness.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Timeout for every wait in the tests. It is far longer than any machine needs, so reaching it means a hang.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The base poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum multiple of the base poll interval, reached after a wait has lasted this many seconds.
const MAX_BACKOFF_FACTOR: u64 = 5;
/// Maximum pause after a slow poll.
const MAX_PAUSE: Duration = Duration::from_secs(1);

static BACKOFF_DISABLED: AtomicBool = AtomicBool::new(false);

/// Disables the poll backoff in this process, so that waits can be used to measure durations. They then poll every 20
/// ms.
pub fn disable_backoff() {
    BACKOFF_DISABLED.store(true, Ordering::Relaxed);
}

/// Polls `condition` until it returns `Some`, and returns the value.
///
/// # Panics
/// Panics after [`WAIT_TIMEOUT`], with `description` and the caller's location.
#[track_caller]
pub fn wait_until<T>(description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let polled_at = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        assert!(
            start.elapsed() < WAIT_TIMEOUT,
            "timed out after {} s waiting until {description}",
            WAIT_TIMEOUT.as_secs()
        );
        sleep_with_backoff(start, polled_at.elapsed());
    }
}

/// Calls `poll` until its value satisfies `condition`, and returns that value.
///
/// # Panics
/// Panics after [`WAIT_TIMEOUT`], with the last value.
#[track_caller]
pub fn wait_for_value<T: Debug>(
    description: &str,
    mut poll: impl FnMut() -> T,
    condition: impl Fn(&T) -> bool,
) -> T {
    let start = Instant::now();
    loop {
        let polled_at = Instant::now();
        let value = poll();
        if condition(&value) {
            return value;
        }
        let seconds = WAIT_TIMEOUT.as_secs();
        assert!(
            start.elapsed() < WAIT_TIMEOUT,
            "timed out after {seconds} s waiting until {description}; last value: {value:#?}"
        );
        sleep_with_backoff(start, polled_at.elapsed());
    }
}

/// Sleeps longer as the wait goes on and after a slow poll, because each poll takes CPU time from the processes under
/// test. A poll that runs morpheus would otherwise occupy most of a core.
fn sleep_with_backoff(start: Instant, poll_duration: Duration) {
    let for_long_wait = start.elapsed().as_secs().clamp(1, MAX_BACKOFF_FACTOR);
    let for_slow_poll = (poll_duration * 3).min(MAX_PAUSE).as_millis() / POLL_INTERVAL.as_millis();
    sleep_poll_intervals(for_long_wait.max(for_slow_poll.try_into().unwrap_or_default()));
}

/// Sleeps for `count` poll intervals, or for only one if [`disable_backoff`] was called.
pub fn sleep_poll_intervals(count: u64) {
    let count = if BACKOFF_DISABLED.load(Ordering::Relaxed) { 1 } else { count };
    (0..count).for_each(|_| sleep_poll_interval());
}

/// Sleeps for one poll interval. All polling loops in the tests sleep through this function.
#[expect(clippy::disallowed_methods, reason = "callers poll a condition with a timeout")]
pub fn sleep_poll_interval() {
    std::thread::sleep(POLL_INTERVAL);
}

/// Sleeps for a random time of at most `max_delay`, in order to kill a process at a random moment.
pub fn sleep_random(max_delay: Duration) {
    sleep_before_fault(max_delay.mul_f64(rand::random::<f64>()));
}

/// Sleeps for `delay`, in order to inject a fault at a specific moment.
#[expect(clippy::disallowed_methods, reason = "the delay times a fault and does not wait for a condition")]
pub fn sleep_before_fault(delay: Duration) {
    std::thread::sleep(delay);
}

/// Returns the number of rounds for a randomized test: `short` by default, `long` if `FOREST_ROUNDS` is `long`, or the
/// number in that variable.
#[must_use]
pub fn round_count(short: u64, long: u64) -> u64 {
    match std::env::var("FOREST_ROUNDS").as_deref() {
        Ok("long") => long,
        requested => requested.ok().and_then(|requested| requested.parse().ok()).unwrap_or(short),
    }
}
