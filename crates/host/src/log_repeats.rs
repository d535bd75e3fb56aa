//! Keeps routine messages from being logged again and again. Each node that joins makes every other node reload its
//! server and open routes, so without this a node's log would grow with the size of the forest.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Time after which a routine message is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);

/// The kinds of message that were logged recently.
#[derive(Debug, Default)]
pub struct RepeatedLogFilter(BTreeMap<String, Instant>);

impl RepeatedLogFilter {
    /// Returns whether a message of this `kind` should be logged, and if so counts it as logged at `now`.
    pub fn admits(&mut self, kind: &str, now: Instant) -> bool {
        self.0.retain(|_, logged_at| now.saturating_duration_since(*logged_at) < REPEAT_INTERVAL);
        let is_new = !self.0.contains_key(kind);
        if is_new {
            self.0.insert(kind.to_owned(), now);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_that_keeps_repeating_is_logged_once_per_interval() {
        let mut filter = RepeatedLogFilter::default();
        let start = Instant::now();
        let admitted = [0, 1, 2, 3].map(|half| filter.admits("reloaded", start + REPEAT_INTERVAL / 2 * half));
        assert_eq!(admitted, [true, false, true, false]);
        assert!(filter.admits("started", start + REPEAT_INTERVAL));
    }
}
