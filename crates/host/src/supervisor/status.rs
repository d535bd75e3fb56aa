//! The status that a supervisor publishes for its child.

use forest_basics::binary::Sha256;
use forest_basics::engine_exit::LastEngineExit;

use super::hold::HoldState;
use super::log::RetainedRunLog;
use super::spawn::SpawnError;

/// Status of a child process as observed by its supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ChildProcessStatus {
    /// Lifecycle phase of the child process.
    pub phase: ChildProcessPhase,
    /// Number of restarts of the child process since this agent started.
    pub restarts: u64,
    /// The most recent exit. For a child process adopted from a dead agent, only the time is known.
    pub last_exit: Option<LastEngineExit>,
    /// The most recent exit that was neither requested nor announced.
    pub last_crash: Option<LastEngineExit>,
    /// Pid of the process that exited last, if it had been released.
    pub last_released_pid: Option<u32>,
    /// The state of the running process's hold, if it was started with one.
    pub hold: Option<HoldState>,
    /// Whether the child process exited too often in a short time and is being restarted slowly. Cleared by a long
    /// healthy run.
    pub crash_loop: bool,
    /// Whether the child process ignored SIGTERM. Set a few seconds after the signal and cleared at the next start.
    pub ignores_sigterm: bool,
    /// Error of the last failed start of the child process, or `None` once a start succeeds.
    pub spawn_error: Option<SpawnError>,
    /// Whether the running process was started by a previous agent, and has not been released by this one.
    pub adopted: bool,
    /// The [digest](super::ChildCommand::digest) of the command that started the running process. It is unknown for an
    /// adopted process whose pid record was lost.
    pub command_digest: Option<Sha256>,
    /// The last log lines, oldest first, sanitized and truncated.
    pub log_tail: Vec<String>,
    /// The last log lines at the time of the child process's most recent exit.
    pub exit_log_tail: Vec<String>,
    /// Significant log lines of the current run. The log filter selects them.
    pub run_log: RetainedRunLog,
    /// Whether the child process's output exceeds the flood threshold.
    pub log_flood: bool,
}

impl ChildProcessStatus {
    /// Returns the pid if the child process is running and has not been asked to stop.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        match self.phase {
            ChildProcessPhase::Running { pid, .. } => Some(pid),
            _ => None,
        }
    }
}

/// Lifecycle phase of a child process.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum ChildProcessPhase {
    /// No desired state has been set, and no running child process was found.
    #[default]
    Idle,
    /// The child process is being started.
    Starting,
    /// The child process is running.
    Running {
        /// Process id.
        pid: u32,
    },
    /// The child process exited or failed to start, and will be retried.
    Backoff,
    /// The child process has been asked to stop.
    Stopping {
        /// Reason for stopping the child, or `None` if the process is being replaced.
        reason: Option<String>,
    },
    /// The child process was stopped on request, or was requested not to start.
    Stopped {
        /// Reason for stopping the child process.
        reason: String,
    },
}
