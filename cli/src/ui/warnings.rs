//! Warnings, which stand out in colour and are repeated when a long command ends.
//!
//! Their state is global, as stderr is, because code without a [`super::Ui`] prints warnings too.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use forest_basics::build::link_docs;

use super::{colour, print_stderr};

/// Time after which the operator is assumed to have looked away, or a warning to have scrolled out of sight.
const REPEAT_DELAY: Duration = Duration::from_secs(10);

static IS_COLOURED: AtomicBool = AtomicBool::new(false);
static PRINTED: Mutex<Vec<(Instant, String)>> = Mutex::new(Vec::new());

pub(super) fn set_coloured(is_coloured: bool) {
    IS_COLOURED.store(is_coloured, Ordering::Relaxed);
}

/// Colours the warnings in sanitized `text`, if stderr supports that.
pub(super) fn highlight(text: &str) -> String {
    if IS_COLOURED.load(Ordering::Relaxed) { colour::colourize_warnings(text) } else { text.to_owned() }
}

/// Returns `message` with the label of a warning.
pub(crate) fn label(message: &str) -> String {
    format!("warning:  {message}")
}

/// Prints a warning to stderr, whatever the output format is.
pub(crate) fn print(message: &str) {
    print_stderr(&label(&link_docs(message)), "\n");
    remember(message);
}

/// Records that the warning `message` has just been shown.
pub(crate) fn remember(message: &str) {
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    printed.retain(|(_, earlier)| earlier != message);
    printed.push((Instant::now(), message.to_owned()));
}

/// Removes and returns the warnings that were shown long before `now`.
pub(super) fn take_old(now: Instant) -> Vec<String> {
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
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
