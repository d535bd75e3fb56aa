//! The handle of one child's supervisor.
//!
//! The child outlives its supervisor unless [`ChildProcessSupervisorHandle::shutdown`] is called. If the agent is killed, the child
//! keeps running and the next agent adopts it.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use tokio::sync::{mpsc, oneshot, watch};

use super::limits::SupervisorLimits;
use super::request::{ChildProcessControlRequest, SupervisorMessage};
use super::state_machine::SupervisorEvent;
use super::status::ChildProcessStatus;
use super::task::{SupervisorDeps, SupervisorTask};

/// Handle of one child process's supervisor. Dropping it ends supervision and leaves the child running.
#[derive(Debug)]
pub struct ChildProcessSupervisorHandle {
    inbox: mpsc::UnboundedSender<SupervisorMessage>,
    status: watch::Receiver<ChildProcessStatus>,
    limits: SupervisorLimits,
}

impl ChildProcessSupervisorHandle {
    /// Starts the supervisor task, which first adopts the child process if it is running. Must be called within a tokio
    /// runtime.
    pub(super) fn start(deps: SupervisorDeps) -> Self {
        let (inbox, messages) = mpsc::unbounded_channel();
        let (sender, status) = watch::channel(ChildProcessStatus::default());
        let limits = deps.limits.clone();
        tokio::spawn(SupervisorTask::new(deps, sender).run(messages));
        Self { inbox, status, limits }
    }

    /// Sets the desired state of the child process. The latest request wins, and repeating a request changes nothing.
    pub fn set_desired(&self, desired: ChildProcessControlRequest) {
        // The send cannot fail, because only methods that consume the handle stop the task.
        let _ = self.inbox.send(SupervisorMessage::SetDesired(desired));
    }

    /// Reports the result of a health probe. A long healthy run resets the child process's failure history.
    pub fn report_health(&self, healthy: bool) {
        let event = if healthy { SupervisorEvent::Healthy } else { SupervisorEvent::Unhealthy };
        let _ = self.inbox.send(SupervisorMessage::Event(event));
    }

    /// Ends the child process's restart backoff, because the cause of the failure is gone.
    pub fn retry_now(&self) {
        let _ = self.inbox.send(SupervisorMessage::Event(SupervisorEvent::Retry));
    }

    /// Returns a receiver that is notified of every status change.
    pub fn status(&self) -> watch::Receiver<ChildProcessStatus> {
        self.status.clone()
    }

    /// Stops the child with SIGTERM, and kills its process group after the grace period. Then reaps it and removes its
    /// pid record.
    ///
    /// # Errors
    /// Fails with `engine_ignores_term` if the child is still alive several seconds after SIGKILL, which means that it
    /// is stuck in the kernel. It stays recorded, and the next agent adopts it.
    pub async fn shutdown(self) -> Result<(), Fault> {
        let (done_tx, done_rx) = oneshot::channel();
        let _ = self.inbox.send(SupervisorMessage::Shutdown(done_tx));
        let timeout = self.limits.stop_grace_period + self.limits.kill_timeout;
        let result = tokio::time::timeout(timeout, done_rx).await;
        result.map(drop).map_err(|_| {
            let phase = &self.status.borrow().phase;
            let message = format!("child process did not exit within {timeout:?} (phase: {phase:?})");
            Fault::new(Reason::EngineIgnoresTerm, message)
        })
    }

    /// Ends supervision and leaves the child process running, for an agent that is about to exec its successor. Waits
    /// until no spawn is pending and the pid record and log position are saved.
    pub async fn detach(self) {
        let (done_tx, done_rx) = oneshot::channel();
        let _ = self.inbox.send(SupervisorMessage::Detach(done_tx));
        // A timeout is needed because a spawn hangs if the binary's file system does.
        let _ = tokio::time::timeout(self.limits.kill_timeout, done_rx).await;
    }
}
