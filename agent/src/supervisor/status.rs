//! The status that a supervisor publishes for its child.

use forest_core::health::LastExit;
use jiff::Timestamp;

use super::spawn::SpawnError;

/// Status of a child as observed by its supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ChildStatus {
    /// Lifecycle phase.
    pub phase: ChildPhase,
    /// Number of restarts since this agent started.
    pub restarts: u64,
    /// The most recent exit. For a child adopted from a dead agent, only the time is known.
    pub last_exit: Option<LastExit>,
    /// Pid of the most recent one-off run that has exited (see [`super::DesiredRun::RunOnce`]).
    pub last_one_off_pid: Option<u32>,
    /// Whether the child exited too often in a short time and is being restarted slowly. Cleared by a long healthy run.
    pub crash_loop: bool,
    /// Whether the child ignored SIGTERM. Set a few seconds after the signal and cleared at the next start.
    pub ignores_sigterm: bool,
    /// Error of the last failed start, or `None` once a start succeeds.
    pub spawn_error: Option<SpawnError>,
    /// Whether the running process was started by a previous agent.
    pub adopted: bool,
    /// Whether the running command is unknown or differs from the desired one. The next start uses the desired command.
    pub pending_change: bool,
    /// The last log lines, oldest first, sanitized and truncated.
    pub log_tail: Vec<String>,
    /// The log tail at the time of the most recent exit.
    pub exit_log_tail: Vec<String>,
    /// Significant log lines of the current or most recent run, beginning with its start line. The log filter selects
    /// them.
    pub significant_lines: Vec<String>,
    /// Whether the child's output exceeds the flood threshold.
    pub log_flood: bool,
}

impl ChildStatus {
    /// Returns the pid if the child is running and has not been asked to stop.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        match self.phase {
            ChildPhase::Running { pid, .. } => Some(pid),
            _ => None,
        }
    }
}

/// Lifecycle phase of a child. Timestamps are the wall-clock time at which the supervisor started plus the monotonic
/// time since.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ChildPhase {
    /// No desired state has been set, and no running child was found.
    #[default]
    Idle,
    /// The child is being started.
    Starting,
    /// The child is running.
    Running {
        /// Process id.
        pid: u32,
        /// Time at which this agent started or adopted the child.
        since: Timestamp,
    },
    /// The child exited or failed to start, and will be retried.
    Backoff {
        /// Time of the next attempt.
        until: Timestamp,
        /// Number of consecutive failures.
        attempt: u32,
    },
    /// The child has been asked to stop.
    Stopping {
        /// Time at which SIGTERM was sent.
        since: Timestamp,
        /// Reason for the stop, or `None` if the process is being replaced.
        reason: Option<String>,
    },
    /// The child was stopped on request, or was requested not to start.
    Stopped {
        /// Reason for the stop.
        reason: String,
    },
}
