//! Timeouts and size limits of supervision, grouped so that tests can reduce them.

use std::time::Duration;

/// Timeouts and thresholds for supervising one child.
#[derive(Debug, Clone, PartialEq)]
pub struct Limits {
    /// Initial backoff before a restart.
    pub backoff_first: Duration,
    /// Maximum backoff, and the approximate restart interval in a crash loop.
    pub backoff_max: Duration,
    /// Duration of uninterrupted health after which the backoff and the exit history are reset.
    pub healthy_reset: Duration,
    /// Number of exits within [`Limits::crash_window`] that counts as a crash loop.
    pub crash_exits: usize,
    /// See [`Limits::crash_exits`].
    pub crash_window: Duration,
    /// Grace period between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// Time after which a child that has not exited on SIGTERM is reported as ignoring it.
    pub term_patience: Duration,
    /// Maximum time that a shutdown waits for a killed child to exit.
    pub kill_wait: Duration,
    pub log: LogLimits,
}

impl Limits {
    /// Returns the backoff for a child that exits after being healthy for [`Limits::healthy_reset`]. It is just long
    /// enough to determine the cause of the exit.
    pub fn backoff_proven(&self) -> Duration {
        self.backoff_first / 20
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            backoff_first: Duration::from_secs(1),
            backoff_max: Duration::from_secs(60),
            healthy_reset: Duration::from_secs(60),
            crash_exits: 5,
            crash_window: Duration::from_secs(60),
            grace: Duration::from_secs(10),
            term_patience: Duration::from_secs(3),
            kill_wait: Duration::from_secs(5),
            log: LogLimits::default(),
        }
    }
}

/// Size and rate limits of a child's log.
#[derive(Debug, Clone, PartialEq)]
pub struct LogLimits {
    /// Size in bytes above which the live file is rotated. A rotated file is at most 25 % larger.
    pub file_bytes: u64,
    /// Total number of files kept, including the live one.
    pub files: u32,
    /// Poll interval of the live file. It is divided by ten under heavy output, and multiplied by five after a long
    /// time without output.
    pub poll: Duration,
    /// Maximum line length in bytes. Longer lines are truncated.
    pub line_bytes: usize,
    /// Number of lines kept for the health report.
    pub tail_lines: usize,
    /// Maximum length of each of those lines, in characters.
    pub tail_chars: usize,
    /// Maximum number of lines forwarded per second. Further lines are only counted.
    pub lines_per_second: u32,
    /// Bytes per second above which the output counts as a flood.
    pub flood_bytes: u64,
    /// How long a flood stays reported.
    pub flood_hold: Duration,
    /// Maximum backlog in bytes. A larger backlog is skipped, except for its end.
    pub unread_max: u64,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self {
            file_bytes: 8 << 20,
            files: 3,
            poll: Duration::from_millis(200),
            line_bytes: 4096,
            tail_lines: 20,
            tail_chars: 400,
            lines_per_second: 200,
            flood_bytes: 2 << 20,
            flood_hold: Duration::from_secs(60),
            unread_max: 4 << 20,
        }
    }
}
