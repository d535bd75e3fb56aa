//! Waiting on a condition: with a bound that only says "it hangs", never "it is slow".

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The bound of every wait: far beyond what any machine needs, so that reaching it means a hang.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(20);
/// So many of those at most, in a wait of as many seconds and more.
const MOST_PAUSES: u64 = 5;

static IS_TIMED: AtomicBool = AtomicBool::new(false);

/// From now on this process takes times by its waits: they look every 20 ms, however long they last.
pub fn timed() {
    IS_TIMED.store(true, Ordering::Relaxed);
}

/// Looks until `condition` gives something.
///
/// # Panics
/// After [`PATIENCE`], naming `what` and the caller.
#[track_caller]
pub fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < PATIENCE, "waited {} s in vain until {what}", PATIENCE.as_secs());
        pause_since(start);
    }
}

/// Looks until `look` gives a value that satisfies `condition`; the panic shows the last one.
///
/// # Panics
/// After [`PATIENCE`].
#[track_caller]
pub fn until_value<T: Debug>(what: &str, mut look: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> T {
    let start = Instant::now();
    loop {
        let value = look();
        if condition(&value) {
            return value;
        }
        let seconds = PATIENCE.as_secs();
        assert!(start.elapsed() < PATIENCE, "waited {seconds} s in vain until {what}; it is {value:#?}");
        pause_since(start);
    }
}

/// Longer, the longer the wait has lasted: every look takes time from what is waited for.
fn pause_since(start: Instant) {
    pauses(start.elapsed().as_secs().clamp(1, MOST_PAUSES));
}

/// So many pauses; one, where waits are [`timed`].
pub fn pauses(count: u64) {
    let count = if IS_TIMED.load(Ordering::Relaxed) { 1 } else { count };
    (0..count).for_each(|_| pause());
}

/// The pause of a poll, in one place: nothing else in the tests sleeps.
#[expect(clippy::disallowed_methods, reason = "polling a condition, with a bound")]
pub fn pause() {
    std::thread::sleep(PAUSE);
}

/// Lets a random time of at most `longest` pass: for killing something at a moment nobody chose.
pub fn random_moment(longest: Duration) {
    moment(longest.mul_f64(rand::random::<f64>()));
}

/// Lets this much time pass: for a fault at a certain moment.
#[expect(clippy::disallowed_methods, reason = "the moment of a fault is the point; nothing is waited for")]
pub fn moment(after: Duration) {
    std::thread::sleep(after);
}

/// How often a flow plays what chance decides: `short` times, `long` times where `FOREST_CHAOS` is `long`, or as often as it
/// says.
#[must_use]
pub fn rounds(short: u64, long: u64) -> u64 {
    match std::env::var("FOREST_CHAOS").as_deref() {
        Ok("long") => long,
        asked => asked.ok().and_then(|asked| asked.parse().ok()).unwrap_or(short),
    }
}
