//! The fence: stops NimsForest if its lease was not renewed in time, even while the [`super::keeper`] is waiting on a
//! request.

use std::time::Duration;

use forest_core::registry::{Clock, SystemClock};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::child::Want;
use crate::node::{ChildName, Seen, Wants};

/// Poll interval, far shorter than the lease's safety margin. The boot-time clock is polled because timers do not
/// advance while the host is suspended.
const PAUSE: Duration = Duration::from_millis(250);
/// Delay between SIGTERM and SIGKILL, shorter than the lease's safety margin.
pub(super) const GRACE: Duration = Duration::from_secs(2);

/// Runs the fence indefinitely. `lease_expiry` carries the time since boot at which NimsForest must stop, if there is
/// one.
pub(super) async fn stand(
    lapses: watch::Receiver<Option<Duration>>,
    seen: watch::Receiver<Seen>,
    wants: Wants,
) {
    let mut ended = None;
    loop {
        let is_over = lapses.borrow().is_some_and(|at| SystemClock.boottime() >= at);
        let pid = nimsforest(&seen.borrow()).filter(|pid| is_over && ended != Some(*pid));
        if let Some(pid) = pid {
            tracing::warn!(pid, "leader lease was not renewed in time; stopping NimsForest");
            end(&wants, pid, GRACE);
            ended = Some(pid);
        }
        sleep(PAUSE).await;
    }
}

/// Returns the engine's pid if that process is NimsForest.
pub(super) fn nimsforest(seen: &Seen) -> Option<u32> {
    seen.lives.pid().filter(|pid| seen.engine.pid == Some(*pid))
}

/// Asks the supervisor to replace the process `pid` with the standby server, and kills it if it still runs after
/// `kill_delay`.
pub(super) fn end(wants: &Wants, pid: u32, grace: Duration) {
    // Open a pidfd before the process exits, because its pid may be reused by the time of the SIGKILL.
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let process = process.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    // Sending fails only while the agent shuts down.
    let _ = wants.send((ChildName::Engine, Want::Replace { pid }));
    tokio::spawn(async move {
        sleep(grace).await;
        if let Some(process) = process {
            // An error means that the process has already exited.
            let _ = pidfd_send_signal(&process, Signal::KILL);
        }
    });
}
