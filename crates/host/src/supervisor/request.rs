//! The requests that a handle sends to its supervisor task.

use std::time::Duration;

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
    /// Let this process continue, if it is held. However it exits, the next one starts immediately, and is held again.
    Release {
        /// Pid of the held child. The request is ignored if a different process is running by now.
        pid: u32,
        /// Time since boot from which the request is ignored, because the agent may have been frozen since it was made.
        expires_at: Option<Duration>,
        /// Human-readable reason for the release.
        reason: String,
    },
}

pub(super) enum SupervisorMessage {
    SetDesired(ChildProcessControlRequest),
    Event(SupervisorEvent),
    Shutdown(oneshot::Sender<()>),
    Detach(oneshot::Sender<()>),
}
