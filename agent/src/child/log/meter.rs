//! Rate limiting and flood detection for a log. The caller passes in the current time.

use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(1);

/// Rate limiter that passes a fixed number of lines per second and counts the rest.
#[derive(Debug)]
pub(super) struct Gate {
    per_window: u32,
    since: Instant,
    passed: u32,
    hidden: Hidden,
}

/// Amount of output that was suppressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Hidden {
    pub(super) lines: u64,
    /// Bytes that were skipped without being split into lines.
    pub(super) bytes: u64,
}

impl Gate {
    /// Creates a limiter that passes the given number of lines per second.
    pub(super) fn new(per_window: u32, now: Instant) -> Self {
        Self { per_window, since: now, passed: 0, hidden: Hidden::default() }
    }

    pub(super) fn pass(&mut self) -> bool {
        let open = self.passed < self.per_window;
        if open {
            self.passed += 1;
        } else {
            self.hidden.lines += 1;
        }
        open
    }

    /// Counts bytes that were skipped without being read.
    pub(super) fn skipped(&mut self, bytes: u64) {
        self.hidden.bytes += bytes;
    }

    /// Starts the next window if the current one has elapsed, and returns what was suppressed in it, if anything.
    pub(super) fn turn(&mut self, now: Instant) -> Option<Hidden> {
        if now.duration_since(self.since) < WINDOW {
            return None;
        }
        self.since = now;
        self.passed = 0;
        Some(std::mem::take(&mut self.hidden)).filter(|hidden| *hidden != Hidden::default())
    }
}

/// Detects a log flood: output at a rate too high to be useful.
#[derive(Debug)]
pub(super) struct FloodMeter {
    limit: u64,
    hold: Duration,
    since: Instant,
    bytes: u64,
    until: Option<Instant>,
}

impl FloodMeter {
    /// Creates a meter that reports a flood when more than the given number of bytes arrive within a second, and
    /// for the hold time afterwards.
    pub(super) fn new(limit: u64, hold: Duration, now: Instant) -> Self {
        Self { limit, hold, since: now, bytes: 0, until: None }
    }

    /// Records that `bytes` have arrived, and returns whether the log is flooding.
    pub(super) fn note(&mut self, bytes: u64, now: Instant) -> bool {
        if now.duration_since(self.since) >= WINDOW {
            self.since = now;
            self.bytes = 0;
        }
        self.bytes += bytes;
        if self.bytes > self.limit {
            self.until = Some(now + self.hold);
        }
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_over_the_rate_limit_are_counted_and_reported_once() {
        let start = Instant::now();
        let mut gate = Gate::new(2, start);
        assert_eq!([(); 5].map(|()| gate.pass()), [true, true, false, false, false]);
        assert_eq!(gate.turn(start), None);
        let hidden = Hidden { lines: 3, bytes: 0 };
        assert_eq!(gate.turn(start + WINDOW), Some(hidden));
        assert!(gate.pass());
        assert_eq!(gate.turn(start + 2 * WINDOW), None);
    }

    #[test]
    fn flood_stays_reported_for_the_hold_time() {
        let start = Instant::now();
        let hold = Duration::from_secs(10);
        let mut meter = FloodMeter::new(100, hold, start);
        assert!(!meter.note(100, start));
        assert!(!meter.note(100, start + WINDOW));
        assert!(meter.note(1, start + WINDOW));
        assert!(meter.note(0, start + 5 * WINDOW));
        assert!(!meter.note(0, start + WINDOW + hold));
    }
}
