//! Diagnoses why the engine is not running, and whether the cause persists. It changes nothing.

use std::time::Instant;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::supervisor::{ChildProcessPhase, ChildProcessStatus, SpawnError, SpawnErrorKind};
use tokio::task::JoinSet;

use crate::reconciler::crash_cause::LastEngineCrashCause;
use crate::servers::engine::diagnose::{
    EngineExitEvidence, explain_exit, explain_exit_after_start, find_address_in_use,
};
use crate::servers::engine::{Engine, ports};

/// Owner of the diagnosis of an engine that is not running. It may scan `/proc` for the owner of a port, which blocks,
/// so it works in the background.
#[derive(Default)]
pub(super) struct EngineExitDiagnoser {
    fault: Option<Fault>,
    crash_cause: LastEngineCrashCause,
    jobs: JoinSet<DiagnosisJobResult>,
}

/// The result of an [`EngineExitDiagnoser`]'s background job.
pub(super) enum DiagnosisJobResult {
    Diagnosed(Option<Fault>),
    PortChecked { is_free: bool },
}

impl EngineExitDiagnoser {
    /// Returns why the engine is not running, if that is known.
    pub(super) fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// Returns whether the engine is not running for one of `reasons`.
    pub(super) fn has_reason(&self, reasons: &[Reason]) -> bool {
        self.fault.as_ref().is_some_and(|fault| reasons.contains(&fault.reason))
    }

    /// Clears the diagnosis if the engine is running, and starts a new one if it has exited. `was_operational` is
    /// true if the last process was a NimsForest that had finished its start.
    pub(super) fn record_status(
        &mut self,
        program: &'static dyn Engine,
        status: ChildProcessStatus,
        was_operational: bool,
    ) {
        if status.pid().is_some() {
            self.fault = None;
        } else if status.phase != ChildProcessPhase::Starting {
            // A starting process is being replaced, or its exit was already diagnosed. One that cannot be restarted
            // enters backoff instead.
            self.jobs.spawn_blocking(move || {
                DiagnosisJobResult::Diagnosed(explain_downtime(program, &status, was_operational))
            });
        }
    }

    /// Starts to check whether the port that prevented the engine from starting is now free.
    pub(super) fn recheck_port_in_use(&mut self, status: &ChildProcessStatus) {
        if self.has_reason(&[Reason::EnginePortTaken]) {
            let tail = status.log_tail.clone();
            self.jobs
                .spawn_blocking(move || DiagnosisJobResult::PortChecked { is_free: is_port_free(&tail) });
        }
    }

    /// Waits for a background job to finish. Returns `None` if none is running. Cancel safe.
    pub(super) async fn next_finished(&mut self) -> Option<DiagnosisJobResult> {
        self.jobs.join_next().await?.ok()
    }

    /// Records the result of a background job. Returns whether the cause is gone, so that the engine can be retried.
    pub(super) fn record_result(&mut self, result: DiagnosisJobResult, is_crash_loop: bool) -> bool {
        match result {
            DiagnosisJobResult::Diagnosed(fault) => {
                self.fault =
                    fault.map(|fault| self.crash_cause.resolve(fault, is_crash_loop, Instant::now()));
                false
            }
            DiagnosisJobResult::PortChecked { is_free } => is_free,
        }
    }
}

/// Returns why the engine is not running, based on its spawn error, exit status and log tail. Returns `None` unless it
/// is waiting to start after an exit or a failed spawn.
fn explain_downtime(
    program: &dyn Engine,
    status: &ChildProcessStatus,
    was_operational: bool,
) -> Option<Fault> {
    let is_waiting = matches!(status.phase, ChildProcessPhase::Backoff | ChildProcessPhase::Starting);
    if !is_waiting || (status.last_exit.is_none() && status.spawn_error.is_none()) {
        return None;
    }

    if let Some(SpawnError { kind: SpawnErrorKind::Rejected(fault), .. }) = &status.spawn_error {
        return Some(Fault::clone(fault));
    }
    if status.ignores_sigterm && status.last_exit.as_ref().is_some_and(|exit| exit.signal == Some(9)) {
        let message = "the engine ignored SIGTERM and was killed";
        return Some(
            Fault::new(Reason::EngineIgnoresTerm, message)
                .with_remedy("wait for the agent to restart the engine")
                .mark_public(),
        );
    }

    let port_owner =
        find_address_in_use(&status.log_tail).and_then(|address| ports::find_owner(address.ip, address.port));
    let spawn_failure = status.spawn_error.as_ref().map(|err| {
        let reason = match err.kind {
            SpawnErrorKind::Missing => Reason::EngineMissing,
            SpawnErrorKind::NotExecutable => Reason::EngineNotExecutable,
            _ => Reason::EngineExited,
        };
        (reason, err.message.as_str())
    });
    let exit = status.last_exit.as_ref();
    let evidence = EngineExitEvidence {
        program,
        exit,
        log_tail: &status.log_tail,
        spawn_failure,
        port_owner: port_owner.as_ref(),
    };
    let fault = if was_operational { explain_exit_after_start(&evidence) } else { explain_exit(&evidence) };

    if status.crash_loop && fault.reason == Reason::EngineExited {
        let message = format!("the engine is crash-looping and restarts with backoff; {}", fault.message);
        let public = fault.public_message();
        let public = format!("the engine is crash-looping and restarts with backoff; {public}");
        return Some(Fault::new(Reason::EngineCrashLoop, message).with_public_message(public));
    }
    Some(fault)
}

/// Returns whether the port that prevented the engine from starting is now free.
fn is_port_free(tail: &[String]) -> bool {
    find_address_in_use(tail).is_some_and(|address| ports::find_owner(address.ip, address.port).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::servers::engine::nats_server::NatsServerEngine;

    #[test]
    fn refused_start_is_reported_with_its_own_remedy() {
        let refusal = Fault::new(Reason::StateDir, "the store is read-only").with_remedy("remount the store");
        let kind = SpawnErrorKind::Rejected(Box::new(refusal.clone()));
        let status = ChildProcessStatus {
            phase: ChildProcessPhase::Backoff,
            spawn_error: Some(SpawnError { kind, message: refusal.message.clone() }),
            ..ChildProcessStatus::default()
        };

        assert_eq!(explain_downtime(&NatsServerEngine, &status, false), Some(refusal));
    }
}
