//! Timeouts and size limits of supervision, grouped so that tests can reduce them.

use std::time::Duration;

use forest_basics::time::doubling_delay;
use rustix::process::Signal;

/// Timeouts and thresholds for supervising one child process.
#[derive(Debug, Clone, PartialEq)]
pub struct SupervisorLimits {
    /// Initial backoff before a restart.
    pub backoff_initial: Duration,
    /// Maximum backoff, and the approximate restart interval in a crash loop.
    pub backoff_max: Duration,
    /// Duration of uninterrupted health after which a child process's restart backoff and the exit history are reset.
    pub stable_after: Duration,
    /// Number of exits within [`SupervisorLimits::crash_loop_window`] that counts as a crash loop.
    pub crash_loop_threshold: usize,
    /// Time window in which [`SupervisorLimits::crash_loop_threshold`] exits count as a crash loop.
    pub crash_loop_window: Duration,
    /// The signal that asks the child process to exit, which is SIGTERM by default.
    pub stop_signal: Signal,
    /// Grace period between that signal and SIGKILL.
    pub stop_grace_period: Duration,
    /// Time after which a child process that has not exited on SIGTERM is reported as ignoring it.
    pub sigterm_warn_after: Duration,
    /// Maximum time that a shutdown waits for a killed child process to exit.
    pub kill_timeout: Duration,
    /// Limits of the child process's log.
    pub log: ChildLogLimits,
}

impl SupervisorLimits {
    /// Returns the delay before the next start, after `attempt` earlier failures. It doubles with each, and `jitter`, from
    /// 0 to 1, scales it by a factor of 0.5 to 1.5, so that the nodes of a forest do not restart in lockstep. A crash loop
    /// goes straight to the maximum, with jitter.
    #[must_use]
    pub fn backoff_delay(&self, attempt: u32, is_crash_loop: bool, jitter: f64) -> Duration {
        let base = doubling_delay(self.backoff_initial, attempt, self.backoff_max);
        let base = if is_crash_loop { self.backoff_max } else { base };
        base.mul_f64(0.5 + jitter.clamp(0.0, 1.0)).clamp(self.backoff_initial, self.backoff_max)
    }

    /// Returns the backoff for a child process that exits after being healthy for [`SupervisorLimits::stable_after`].
    /// It is just long enough to determine the cause of the exit.
    pub(super) fn backoff_after_stable_run(&self) -> Duration {
        self.backoff_initial / 20
    }
}

impl Default for SupervisorLimits {
    fn default() -> Self {
        Self {
            backoff_initial: Duration::from_secs(1),
            backoff_max: Duration::from_secs(60),
            stable_after: Duration::from_secs(60),
            crash_loop_threshold: 5,
            crash_loop_window: Duration::from_secs(60),
            stop_signal: Signal::TERM,
            stop_grace_period: Duration::from_secs(10),
            sigterm_warn_after: Duration::from_secs(3),
            kill_timeout: Duration::from_secs(5),
            log: ChildLogLimits::default(),
        }
    }
}

/// Size and rate limits of a child process's log.
#[derive(Debug, Clone, PartialEq)]
pub struct ChildLogLimits {
    /// Size in bytes above which the live log file is rotated. A rotated file is at most 25 % larger.
    pub max_file_bytes: u64,
    /// Total number of log files kept, including the live one.
    pub max_files: u32,
    /// Poll interval of the live log file. It is divided by ten under heavy output, and multiplied by five after a long
    /// time without output.
    pub poll_interval: Duration,
    /// Maximum log line length in bytes. Longer lines are truncated.
    pub max_line_bytes: usize,
    /// Number of log lines kept for the health report.
    pub tail_lines: usize,
    /// Maximum length of each log line in the health report, in characters.
    pub tail_chars: usize,
    /// Maximum number of log lines forwarded per second. Further lines are only counted.
    pub lines_per_second: u32,
    /// Bytes per second above which a child process's log output counts as a flood.
    pub flood_bytes_per_second: u64,
    /// How long a log flood or a recurring log line stays reported in the health report.
    pub flood_hold_time: Duration,
    /// Maximum backlog of unread log output in bytes. A larger backlog is skipped, except for its end.
    pub max_backlog_bytes: u64,
}

impl Default for ChildLogLimits {
    fn default() -> Self {
        Self {
            max_file_bytes: 8 << 20,
            max_files: 3,
            poll_interval: Duration::from_millis(200),
            max_line_bytes: 4096,
            tail_lines: 20,
            tail_chars: 400,
            lines_per_second: 200,
            flood_bytes_per_second: 2 << 20,
            flood_hold_time: Duration::from_secs(60),
            max_backlog_bytes: 4 << 20,
        }
    }
}
