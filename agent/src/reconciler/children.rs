//! The supervisors of the agent's child processes, and the channels on which they report their status.

use forest_host::supervisor::{ChildProcessStatus, ChildProcessSupervisorHandle};
use tokio::sync::watch;

use crate::node::ChildProcessName;

#[derive(Debug)]
pub struct ChildSupervisors {
    pub engine: ChildProcessSupervisorHandle,
    pub witness: ChildProcessSupervisorHandle,
    /// Supervisor of the ingress server, which accepts external clients.
    pub ingress: ChildProcessSupervisorHandle,
}

/// The latest status of each child process that is part of the observed state.
pub(super) struct ChildStatusReceivers {
    pub(super) engine: watch::Receiver<ChildProcessStatus>,
    pub(super) witness: watch::Receiver<ChildProcessStatus>,
    pub(super) ingress: watch::Receiver<ChildProcessStatus>,
}

impl ChildStatusReceivers {
    /// Waits until the status of a child changes, and returns that child. Returns `None` if no supervisor is left. Cancel safe.
    pub(super) async fn next_change(&mut self) -> Option<ChildProcessName> {
        tokio::select! {
            Ok(()) = self.engine.changed() => Some(ChildProcessName::Engine),
            Ok(()) = self.witness.changed() => Some(ChildProcessName::Witness),
            Ok(()) = self.ingress.changed() => Some(ChildProcessName::Ingress),
            else => None,
        }
    }
}

impl ChildSupervisors {
    pub(super) fn get(&self, child: ChildProcessName) -> &ChildProcessSupervisorHandle {
        match child {
            ChildProcessName::Engine => &self.engine,
            ChildProcessName::Witness => &self.witness,
            ChildProcessName::Ingress => &self.ingress,
        }
    }

    pub(super) fn subscribe(&self) -> ChildStatusReceivers {
        ChildStatusReceivers {
            engine: self.engine.status(),
            witness: self.witness.status(),
            ingress: self.ingress.status(),
        }
    }

    /// Ends supervision and leaves the child processes running for the next agent to adopt.
    pub(super) async fn detach(self) {
        let Self { engine, witness, ingress } = self;
        tokio::join!(engine.detach(), witness.detach(), ingress.detach());
    }

    /// Stops all child processes concurrently and logs the result for each.
    pub(super) async fn stop(self) {
        let Self { engine, witness, ingress } = self;
        let (engine, witness, ingress) =
            tokio::join!(engine.shutdown(), witness.shutdown(), ingress.shutdown());
        for (name, result) in [("engine", engine), ("witness", witness), ("external listener", ingress)] {
            match result {
                Ok(()) => tracing::info!("{name} stopped"),
                Err(fault) => {
                    tracing::error!(reason = fault.reason.code(), "failed to stop the {name}: {fault}");
                }
            }
        }
    }
}
