//! Rate limiting and flood detection for a log. The caller passes in the current time.

use std::time::{Duration, Instant};

const RATE_WINDOW: Duration = Duration::from_secs(1);

/// Rate limiter that passes a fixed number of log lines per second and counts the rest.
#[derive(Debug)]
pub(super) struct LineRateLimiter {
    lines_per_window: u32,
    window_start: Instant,
    lines_passed: u32,
    suppressed: SuppressedLogCounts,
}

/// Amount of log output that the rate limiter suppressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SuppressedLogCounts {
    pub(super) lines: u64,
    /// Log bytes that were skipped without being split into lines.
    pub(super) bytes: u64,
}

impl LineRateLimiter {
    /// Creates a limiter that passes the given number of log lines per second.
    pub(super) fn new(lines_per_window: u32, now: Instant) -> Self {
        Self {
            lines_per_window,
            window_start: now,
            lines_passed: 0,
            suppressed: SuppressedLogCounts::default(),
        }
    }

    pub(super) fn try_pass(&mut self) -> bool {
        let is_allowed = self.lines_passed < self.lines_per_window;
        if is_allowed {
            self.lines_passed += 1;
        } else {
            self.suppressed.lines += 1;
        }
        is_allowed
    }

    /// Counts log bytes that were skipped without being read.
    pub(super) fn record_skipped(&mut self, bytes: u64) {
        self.suppressed.bytes += bytes;
    }

    /// Starts the next rate limit window if the current one has elapsed, and returns what was suppressed in it, if
    /// anything.
    pub(super) fn advance_window(&mut self, now: Instant) -> Option<SuppressedLogCounts> {
        if now.duration_since(self.window_start) < RATE_WINDOW {
            return None;
        }
        self.window_start = now;
        self.lines_passed = 0;
        Some(std::mem::take(&mut self.suppressed))
            .filter(|suppressed| *suppressed != SuppressedLogCounts::default())
    }
}

/// Detects a log flood: output at a rate too high to be useful.
#[derive(Debug)]
pub(super) struct LogFloodDetector {
    bytes_per_window: u64,
    hold_time: Duration,
    window_start: Instant,
    bytes: u64,
    flooding_until: Option<Instant>,
}

impl LogFloodDetector {
    /// Creates a detector that reports a flood when more than the given number of bytes arrive within a second, and
    /// for the hold time afterwards.
    pub(super) fn new(bytes_per_window: u64, hold_time: Duration, now: Instant) -> Self {
        Self { bytes_per_window, hold_time, window_start: now, bytes: 0, flooding_until: None }
    }

    /// Records that `bytes` have arrived, and returns whether the log is flooding.
    pub(super) fn record(&mut self, bytes: u64, now: Instant) -> bool {
        if now.duration_since(self.window_start) >= RATE_WINDOW {
            self.window_start = now;
            self.bytes = 0;
        }
        self.bytes += bytes;
        if self.bytes > self.bytes_per_window {
            self.flooding_until = Some(now + self.hold_time);
        }
        self.flooding_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_over_the_rate_limit_are_suppressed_and_their_count_is_reported_once() {
        let start = Instant::now();
        let mut limiter = LineRateLimiter::new(2, start);
        assert_eq!([(); 5].map(|()| limiter.try_pass()), [true, true, false, false, false]);
        assert_eq!(limiter.advance_window(start), None);
        let suppressed = SuppressedLogCounts { lines: 3, bytes: 0 };
        assert_eq!(limiter.advance_window(start + RATE_WINDOW), Some(suppressed));
        assert!(limiter.try_pass());
        assert_eq!(limiter.advance_window(start + 2 * RATE_WINDOW), None);
    }

    #[test]
    fn log_flood_stays_flagged_for_a_fixed_time_after_the_output_rate_drops() {
        let start = Instant::now();
        let hold = Duration::from_secs(10);
        let mut detector = LogFloodDetector::new(100, hold, start);
        assert!(!detector.record(100, start));
        assert!(!detector.record(100, start + RATE_WINDOW));
        assert!(detector.record(1, start + RATE_WINDOW));
        assert!(detector.record(0, start + 5 * RATE_WINDOW));
        assert!(!detector.record(0, start + RATE_WINDOW + hold));
    }
}
