//! Tracks which program the engine process runs on a node that alternates between NimsForest and a standby server.

use std::time::Instant;

use super::Reconciler;
use crate::engine::diagnose::{EngineExitEvidence, diagnose};
use crate::engine::{Engine, configured_engine};
use crate::fault::Fault;
use crate::node::{NimsforestStartupState, NodeHealthProbeResult};
use crate::supervisor::{ChildProcessPhase, ChildProcessStatus};

impl Reconciler {
    /// Returns the program of the running engine process, or of the last one that ran.
    pub(super) fn last_program(&self) -> &'static dyn Engine {
        self.observed.engine.program.map_or(configured_engine(&self.settings), |(_, program)| program)
    }

    /// Returns the engine's pid if it is not yet known whether the process is NimsForest or the standby server.
    pub(super) fn unidentified_engine_pid(&self) -> Option<u32> {
        self.observed
            .engine
            .pid()
            .filter(|pid| self.observed.engine.program.is_none_or(|(known_pid, _)| known_pid != *pid))
    }

    pub(super) fn track_nimsforest_runs(&mut self, status: &ChildProcessStatus) {
        let pid = status.pid();
        let now = Instant::now();
        let engine = configured_engine(&self.settings);
        if let Some(pid) = self.unidentified_engine_pid() {
            self.observed.engine.program =
                engine.identify_process(&self.settings, pid).map(|program| (pid, program));
        }
        if !engine.properties().has_standby_server {
            return;
        }
        let nimsforest_pid = pid.filter(|pid| self.observed.engine.is_application_process(*pid));
        if let Some(exited_pid) =
            status.last_one_off_pid.filter(|exited_pid| !self.observed.nimsforest.runs.has_pid(*exited_pid))
        {
            // A process that exits immediately can start and exit between two status updates.
            self.observed.nimsforest.runs.record_running(exited_pid, NimsforestStartupState::default(), now);
        }
        let previous = self.observed.nimsforest.runs.clone();
        let is_stopping = matches!(status.phase, ChildProcessPhase::Stopping { .. });
        if previous.pid().is_some() && previous.pid() != nimsforest_pid && !is_stopping {
            self.observed.nimsforest.runs.record_exit(
                status.last_exit.as_ref(),
                diagnose_last_exit(engine, status),
                now,
            );
        }
        if let Some(pid) = nimsforest_pid {
            self.observed.nimsforest.runs.record_running(
                pid,
                NimsforestStartupState::from_log(&status.significant_lines, status.adopted),
                now,
            );
        }
        if self.observed.nimsforest.runs != previous {
            // The prober takes the process to probe from the observed state.
            self.observed_tx.send_replace(self.observed.clone());
        }
    }

    /// Records the result of the NimsForest API probe. Returns whether the engine is healthy and, on the active node,
    /// NimsForest works too.
    pub(super) fn record_nimsforest_health(&mut self, probe: &NodeHealthProbeResult) -> bool {
        let now = Instant::now();
        if let Some((pid, result)) = probe.pid.zip(probe.nimsforest_health.clone()) {
            self.observed.nimsforest.runs.record_health(pid, result, now);
        }
        probe.is_engine_healthy()
            && self.observed.nimsforest.is_ready_if_active(&self.settings, &self.observed.share, now)
    }
}

/// Diagnoses the last exit of `program` from its exit status and final log lines.
fn diagnose_last_exit(program: &dyn Engine, status: &ChildProcessStatus) -> Fault {
    diagnose(&EngineExitEvidence {
        program,
        exit: status.last_exit.as_ref(),
        log_tail: &status.exit_log_tail,
        spawn_failure: None,
        port_owner: None,
    })
}
