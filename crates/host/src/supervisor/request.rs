//! The requests that a handle sends to its supervisor task.

use tokio::sync::oneshot;

use super::command::ChildCommand;
use super::state_machine::SupervisorEvent;

/// What a supervisor should do with its child process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChildProcessControlRequest {
    /// Keep the child process running with this command. A running child is not restarted when the command changes.
    Run(ChildCommand),
    /// Stop the child process, and do not start it again.
    Stop {
        /// Human-readable reason for stopping the child process.
        reason: String,
    },
    /// Restart this process: SIGTERM, SIGKILL after the grace period, then a start with the normal backoff.
    Replace {
        /// Pid of the child to restart. The request is ignored if a different process is running by now.
        pid: u32,
    },
    /// Announces that the caller is about to stop this process for a planned restart. The replacement starts
    /// immediately.
    ExpectExit {
        /// Pid of the child that will be stopped for a planned restart. The request is ignored if a different process
        /// is running by now.
        pid: u32,
    },
    /// Run a different command once, without restarting it. However it exits, the regular command starts again
    /// immediately.
    RunOnce {
        /// Pid of the child process to stop so that the one-off command can run.
        replace_pid: u32,
        /// The one-off command.
        command: ChildCommand,
        /// Human-readable reason for running the one-off command.
        reason: String,
    },
}

pub(super) enum SupervisorMessage {
    SetDesired(ChildProcessControlRequest),
    Event(SupervisorEvent),
    Shutdown(oneshot::Sender<()>),
    Detach(oneshot::Sender<()>),
}
