//! Polls for conditions, with a timeout that is meant to detect hangs and not slowness.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Timeout for every wait. It is far longer than any machine needs, so reaching it means a hang.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// The base poll interval.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum multiple of the base poll interval, reached after a wait has lasted this many seconds.
const MOST_PAUSES: u64 = 5;

static IS_TIMED: AtomicBool = AtomicBool::new(false);

/// Disables the poll backoff in this process, so that waits can be used to measure durations. They then poll every 20
/// ms.
pub fn timed() {
    IS_TIMED.store(true, Ordering::Relaxed);
}

/// Polls `condition` until it returns `Some`, and returns the value.
///
/// # Panics
/// Panics after [`PATIENCE`], with `description` and the caller's location.
#[track_caller]
pub fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < PATIENCE, "timed out after {} s waiting until {what}", PATIENCE.as_secs());
        pause_since(start);
    }
}

/// Calls `poll` until its value satisfies `condition`, and returns that value.
///
/// # Panics
/// Panics after [`PATIENCE`], with the last value.
#[track_caller]
pub fn until_value<T: Debug>(what: &str, mut look: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> T {
    let start = Instant::now();
    loop {
        let value = look();
        if condition(&value) {
            return value;
        }
        let seconds = PATIENCE.as_secs();
        assert!(start.elapsed() < PATIENCE, "timed out after {seconds} s waiting until {what}; last value: {value:#?}");
        pause_since(start);
    }
}

/// Sleeps longer as the wait goes on, because each poll takes CPU time from the process under test.
fn pause_since(start: Instant) {
    pauses(start.elapsed().as_secs().clamp(1, MOST_PAUSES));
}

/// Sleeps for `count` poll intervals, or for only one if [`timed`] was called.
pub fn pauses(count: u64) {
    let count = if IS_TIMED.load(Ordering::Relaxed) { 1 } else { count };
    (0..count).for_each(|_| pause());
}

/// Sleeps for one poll interval. All polling loops in the tests sleep through this function.
#[expect(clippy::disallowed_methods, reason = "callers poll a condition with a timeout")]
pub fn pause() {
    std::thread::sleep(PAUSE);
}

/// Sleeps for a random time of at most `max_delay`, in order to kill a process at a random moment.
pub fn random_moment(longest: Duration) {
    moment(longest.mul_f64(rand::random::<f64>()));
}

/// Sleeps for `delay`, in order to inject a fault at a specific moment.
#[expect(clippy::disallowed_methods, reason = "the delay times a fault and does not wait for a condition")]
pub fn moment(after: Duration) {
    std::thread::sleep(after);
}

/// Returns the number of rounds for a randomized test: `short` by default, `long` if `FOREST_CHAOS` is `long`, or the
/// number in that variable.
#[must_use]
pub fn rounds(short: u64, long: u64) -> u64 {
    match std::env::var("FOREST_CHAOS").as_deref() {
        Ok("long") => long,
        asked => asked.ok().and_then(|asked| asked.parse().ok()).unwrap_or(short),
    }
}
