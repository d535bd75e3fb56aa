//! Derives the runs of NimsForest from the status of the engine process. A run lasts from the release to the exit.

use std::time::Instant;

use forest_basics::fault::Fault;
use forest_host::supervisor::{ChildProcessPhase, ChildProcessStatus};

use crate::node::ObservedEngine;
use crate::node::nimsforest::runs::NimsforestRunHistory;
use crate::node::nimsforest::startup::NimsforestStartupState;
use crate::servers::engine::Engine;
use crate::servers::engine::diagnose::{EngineExitEvidence, explain_exit, explain_exit_after_start};

/// Records the starts and exits of the `configured` engine's application in `runs`. `status` must already be merged
/// into `engine`. Returns whether the current run has changed.
pub fn track_runs(
    runs: &mut NimsforestRunHistory,
    configured: &dyn Engine,
    engine: &ObservedEngine,
    status: &ChildProcessStatus,
) -> bool {
    if !configured.properties().has_standby_server {
        return false;
    }

    let now = Instant::now();
    let nimsforest_pid = engine.application_pid().filter(|_| !engine.is_held());
    if let Some(exited_pid) = status.last_released_pid.filter(|exited_pid| !runs.has_pid(*exited_pid)) {
        // A process that exits immediately can be released and exit between two status updates.
        runs.record_running(exited_pid, NimsforestStartupState::default(), now);
    }

    let previous = runs.clone();
    let is_stopping = matches!(status.phase, ChildProcessPhase::Stopping { .. });
    if previous.pid().is_some() && previous.pid() != nimsforest_pid && !is_stopping {
        runs.record_exit(status.last_exit.as_ref(), diagnose_last_exit(&previous, configured, status), now);
    }

    if let Some(pid) = nimsforest_pid {
        let startup = NimsforestStartupState::from_log(&status.run_log, status.adopted);
        let may_have_served = status.adopted && startup.operational && previous.pid() != Some(pid);
        runs.record_running(pid, startup, now);
        if may_have_served {
            runs.keep_partial_start();
        }
    }
    *runs != previous
}

/// Diagnoses the exit of the current run in `runs` from its exit status and final log lines.
fn diagnose_last_exit(
    runs: &NimsforestRunHistory,
    program: &dyn Engine,
    status: &ChildProcessStatus,
) -> Fault {
    let evidence = EngineExitEvidence {
        program,
        exit: status.last_exit.as_ref(),
        log_tail: &status.exit_log_tail,
        spawn_failure: None,
        port_owner: None,
    };
    if runs.startup().is_some_and(|startup| startup.operational) {
        return explain_exit_after_start(&evidence);
    }
    explain_exit(&evidence)
}
