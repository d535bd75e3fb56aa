//! Diagnoses why the engine is not running or is unhealthy, and whether the cause persists. These functions change
//! nothing, but they read `/proc` and the disk and must run off the async threads.

use std::path::Path;

use forest_core::reason::Reason;

use crate::engine::Engine;
use crate::engine::diagnose::{
    EngineExitEvidence, SpawnFailureKind, diagnose as diagnose_evidence, find_address_in_use,
};
use crate::engine::ports;
use crate::fault::Fault;
use crate::reconciler::watchdog::FreeDiskSpaceLevel;
use crate::supervisor::{ChildProcessPhase, ChildProcessStatus, SpawnError, SpawnErrorKind};

/// Returns why the engine is not running, based on its spawn error, exit status and log tail. Returns `None` unless it
/// is waiting to start after an exit or a failed spawn.
pub(super) fn diagnose(program: &dyn Engine, status: &ChildProcessStatus) -> Option<Fault> {
    let is_waiting = matches!(status.phase, ChildProcessPhase::Backoff { .. } | ChildProcessPhase::Starting);
    if !is_waiting || (status.last_exit.is_none() && status.spawn_error.is_none()) {
        return None;
    }
    if let Some(SpawnError { kind: SpawnErrorKind::Rejected(reason), message }) = &status.spawn_error {
        return Some(Fault::new(*reason, message.clone()));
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
        let kind = match err.kind {
            SpawnErrorKind::Missing => SpawnFailureKind::Missing,
            SpawnErrorKind::NotExecutable => SpawnFailureKind::NotExecutable,
            _ => SpawnFailureKind::Other,
        };
        (kind, err.message.as_str())
    });
    let exit = status.last_exit.as_ref();
    let fault = diagnose_evidence(&EngineExitEvidence {
        program,
        exit,
        log_tail: &status.log_tail,
        spawn_failure,
        port_owner: port_owner.as_ref(),
    });
    if status.crash_loop && fault.reason == Reason::EngineExited {
        let message = format!("the engine is crash-looping and restarts with backoff; {}", fault.message);
        let public = fault.public_override.unwrap_or(fault.message);
        let public = format!("the engine is crash-looping and restarts with backoff; {public}");
        return Some(Fault::new(Reason::EngineCrashLoop, message).with_public_message(public));
    }
    Some(fault)
}

/// Returns whether the port that prevented the engine from starting is now free.
pub(super) fn is_port_free(tail: &[String]) -> bool {
    find_address_in_use(tail).is_some_and(|address| ports::find_owner(address.ip, address.port).is_none())
}

/// Free bytes below which JetStream's next writes are likely to fail.
const DISK_FULL_THRESHOLD: u64 = 32 << 20;

/// Classifies the free space on the file system of `dir`.
pub(super) fn disk_space(dir: &Path) -> FreeDiskSpaceLevel {
    match rustix::fs::statvfs(dir).map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize)) {
        Ok(free) if free < DISK_FULL_THRESHOLD => FreeDiskSpaceLevel::Full,
        Ok(free) if free < 2 * DISK_FULL_THRESHOLD => FreeDiskSpaceLevel::Low,
        _ => FreeDiskSpaceLevel::Sufficient,
    }
}

/// Returns whether the file system of `dir` has no free blocks. A file system that does not report its size returns 0
/// for every count and is not considered full.
pub(super) fn has_no_free_blocks(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_blocks > 0 && stat.f_bavail == 0)
}
