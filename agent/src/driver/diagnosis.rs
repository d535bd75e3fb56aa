//! Diagnoses why the engine is not running or is unhealthy, and whether the cause persists. These functions change
//! nothing, but they read `/proc` and the disk and must run off the async threads.

use std::path::Path;

use forest_core::reason::Reason;

use crate::child::{ChildPhase, ChildStatus, SpawnError, SpawnErrorKind};
use crate::driver::vigil::Room;
use crate::engine::diagnose::{Evidence, SpawnKind, diagnose as explain, taken_port};
use crate::engine::ports;
use crate::fault::Fault;
use crate::settings::EngineKind;

/// Returns why the engine is not running, based on its spawn error, exit status and log tail. Returns `None` unless it
/// is waiting to start after an exit or a failed spawn.
pub(super) fn diagnose(kind: EngineKind, status: &ChildStatus) -> Option<Fault> {
    let waits = matches!(status.phase, ChildPhase::Backoff { .. } | ChildPhase::Starting);
    if !waits || (status.last_exit.is_none() && status.spawn_error.is_none()) {
        return None;
    }
    if let Some(SpawnError { kind: SpawnErrorKind::Withheld(reason), message }) = &status.spawn_error {
        return Some(Fault::new(*reason, message.clone()));
    }
    if status.ignores_term && status.last_exit.as_ref().is_some_and(|exit| exit.signal == Some(9)) {
        let message = "the engine ignored SIGTERM and was killed";
        return Some(
            Fault::new(Reason::EngineIgnoresTerm, message).advise("wait for the agent to restart it").open(),
        );
    }
    let holder = taken_port(&status.log_tail).and_then(|taken| ports::holder(taken.ip, taken.port));
    let spawn = status.spawn_error.as_ref().map(|err| {
        let kind = match err.kind {
            SpawnErrorKind::Missing => SpawnKind::Missing,
            SpawnErrorKind::NotExecutable => SpawnKind::NotExecutable,
            _ => SpawnKind::Other,
        };
        (kind, err.message.as_str())
    });
    let exit = status.last_exit.as_ref();
    let fault = explain(&Evidence { kind, exit, tail: &status.log_tail, spawn, holder: holder.as_ref() });
    if status.crash_loop && fault.reason == Reason::EngineExited {
        let message = format!("the engine is crash-looping and restarts with backoff; {}", fault.message);
        let public = fault.public.unwrap_or(fault.message);
        let public = format!("the engine is crash-looping and restarts with backoff; {public}");
        return Some(Fault::new(Reason::EngineCrashLoop, message).withhold(public));
    }
    Some(fault)
}

/// Returns whether the port that prevented the engine from starting is now free.
pub(super) fn port_is_free(tail: &[String]) -> bool {
    taken_port(tail).is_some_and(|taken| ports::holder(taken.ip, taken.port).is_none())
}

/// Free bytes below which JetStream's next writes are likely to fail.
const NEARLY_FULL: u64 = 32 << 20;

/// Classifies the free space on the file system of `dir`.
pub(super) fn room(dir: &Path) -> Room {
    match rustix::fs::statvfs(dir).map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize)) {
        Ok(free) if free < NEARLY_FULL => Room::Full,
        Ok(free) if free < 2 * NEARLY_FULL => Room::Little,
        _ => Room::Enough,
    }
}

/// Returns whether the file system of `dir` has no free blocks. A file system that does not report its size returns 0
/// for every count and is not considered full.
pub(super) fn is_used_up(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_blocks > 0 && stat.f_bavail == 0)
}
