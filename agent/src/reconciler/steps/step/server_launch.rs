//! The part of starting a server that the steps share: validating its configuration, and instructing its supervisor.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_host::supervisor::{ChildCommand, ChildProcessControlRequest};
use parking_lot::Mutex;

use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::node::{ChildProcessName, DesiredRunSender, ObservedShare};
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_server;

/// Stages the configuration in `spec` for the server's next start or reload, if its binary accepts it.
///
/// # Errors
/// Fails like [`nats_server::check_config`], with the secrets of the operator's options masked.
pub(in crate::reconciler::steps) async fn validate_and_stage(
    spec: &ServerLaunchSpec,
    settings: &AgentSettings,
    share: &ObservedShare,
) -> Result<(), Fault> {
    let spec_to_write = spec.clone();
    let draft = run_blocking(move || spec_to_write.write_draft()).await?;
    nats_server::check_config(&spec.command, &draft)
        .await
        .map_err(|fault| share.server_options(settings).unwrap_or_default().redact(fault))?;
    let spec_to_write = spec.clone();
    run_blocking(move || {
        drop(draft);
        spec_to_write.stage()
    })
    .await
}

/// Sends requests to the supervisor of the witness or the ingress server, and remembers whether the server should run.
#[derive(Clone)]
pub(in crate::reconciler::steps) struct AuxiliaryServerControl {
    child: ChildProcessName,
    supervisor_tx: DesiredRunSender,
    desired: Arc<Mutex<Option<ChildProcessControlRequest>>>,
}

impl AuxiliaryServerControl {
    pub(in crate::reconciler::steps) fn new(
        child: ChildProcessName,
        supervisor_tx: DesiredRunSender,
    ) -> Self {
        Self { child, supervisor_tx, desired: Arc::default() }
    }

    pub(in crate::reconciler::steps) fn request_run(&self, command: &ChildCommand) {
        self.set_desired(ChildProcessControlRequest::Run(command.clone()));
    }

    pub(in crate::reconciler::steps) fn request_stop(&self, reason: &str) {
        self.set_desired(ChildProcessControlRequest::Stop { reason: reason.to_owned() });
    }

    pub(in crate::reconciler::steps) fn is_run_requested(&self, command: &ChildCommand) -> bool {
        matches!(&*self.desired.lock(), Some(ChildProcessControlRequest::Run(requested)) if requested == command)
    }

    pub(in crate::reconciler::steps) fn is_stop_requested(&self) -> bool {
        matches!(*self.desired.lock(), Some(ChildProcessControlRequest::Stop { .. }))
    }

    /// Sends a request, such as a restart, without remembering it as the desired state.
    pub(in crate::reconciler::steps) fn send(&self, request: ChildProcessControlRequest) {
        // Sending fails only while the agent is shutting down.
        let _ = self.supervisor_tx.send((self.child, request));
    }

    fn set_desired(&self, request: ChildProcessControlRequest) {
        *self.desired.lock() = Some(request.clone());
        self.send(request);
    }
}
