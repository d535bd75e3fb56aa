//! Warnings, which are repeated when a long command ends.
//!
//! Their state is global, as stderr is, because code without a [`super::Ui`] prints warnings too.

use std::time::{Duration, Instant};

use forest_basics::build::link_docs;
use parking_lot::Mutex;

use super::print_stderr;
use super::text::Text;

/// Time after which the operator is assumed to have looked away, or a warning to have scrolled out of sight.
const REPEAT_DELAY: Duration = Duration::from_secs(10);

static PRINTED: Mutex<Vec<(Instant, String)>> = Mutex::new(Vec::new());

/// Prints a warning to stderr, whatever the output format is.
pub(crate) fn print(message: &str) {
    print_stderr(Text::warning(link_docs(message)), "\n");
    remember(message);
}

/// Records that the warning `message` has just been shown.
pub(crate) fn remember(message: &str) {
    let mut printed = PRINTED.lock();
    printed.retain(|(_, earlier)| earlier != message);
    printed.push((Instant::now(), message.to_owned()));
}

/// Removes and returns the warnings that were shown long before `now`.
pub(super) fn take_old(now: Instant) -> Vec<String> {
    let mut printed = PRINTED.lock();
    printed.extract_if(.., |(at, _)| *at + REPEAT_DELAY <= now).map(|(_, message)| message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_repeated_once_and_only_after_a_long_run() {
        let count = |now| take_old(now).iter().filter(|message| *message == "twice").count();
        let start = Instant::now();
        remember("twice");
        remember("twice");
        let late = Instant::now() + REPEAT_DELAY;
        assert_eq!([start, late, late].map(count), [0, 1, 0]);
    }
}
