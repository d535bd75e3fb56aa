//! The fence: stops NimsForest if its lease was not renewed in time, even while the [`super::controller`] is waiting on
//! a request or has panicked. The controller and the watchdog also use this module for their own stops.

use std::os::fd::OwnedFd;
use std::time::Duration;

use forest_host::own_thread::run_on_own_thread;
use forest_host::supervisor::ChildProcessControlRequest;
use forest_shared_file::{Clock, SystemClock};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::sync::watch;
use tokio::time::sleep;

use super::lease::LeaderLeaseTracker;
use crate::node::{ChildProcessName, DesiredRunSender, ObservedNodeState};

/// Interval for checking whether NimsForest's leader lease has expired, far shorter than the lease's safety margin. The
/// boot-time clock is polled because timers do not advance while the host is suspended.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay between SIGTERM and SIGKILL when NimsForest has lost its leader lease, shorter than the lease's safety margin.
pub(super) const KILL_DELAY: Duration = Duration::from_secs(2);
/// Time that NimsForest gets to close its store if it will restart on this node.
pub(crate) const STORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a re-executed agent is given to adopt NimsForest and to start its own fence.
const RELOAD_ALLOWANCE: Duration = Duration::from_secs(5);

/// Stops NimsForest whenever its leader lease expires.
pub struct LeaseFence {
    tracker: watch::Receiver<LeaderLeaseTracker>,
    observed: watch::Receiver<ObservedNodeState>,
}

impl LeaseFence {
    /// Starts the fence, which runs until the runtime shuts down.
    ///
    /// It has its own thread, because whatever stalls the main thread also stops the renewal of the lease.
    pub fn start(
        tracker: watch::Receiver<LeaderLeaseTracker>,
        observed: watch::Receiver<ObservedNodeState>,
        supervisor_tx: DesiredRunSender,
    ) -> Self {
        let fence = Self { tracker: tracker.clone(), observed: observed.clone() };
        tokio::spawn(run_on_own_thread("fence", move || {
            enforce_lease_expiry(tracker.clone(), observed.clone(), supervisor_tx.clone())
        }));
        fence
    }

    /// Stops NimsForest if its lease could expire during the exec, when no agent has a fence. That happens only if the
    /// renewals have ceased, as they do when one agent after another panics.
    #[expect(clippy::disallowed_methods, reason = "the delay is a grace period")]
    pub async fn prepare_reload(self) {
        let Some(deadline) = self.tracker.borrow().fence_deadline() else { return };
        if SystemClock.boottime() + RELOAD_ALLOWANCE < deadline {
            return;
        }

        // This includes a process that is being stopped, whose pending SIGKILL the exec would cancel.
        let Some(pid) = self.observed.borrow().nimsforest.runs.pid() else { return };
        let Some(process) = open_process(pid) else { return };
        tracing::warn!(pid, "leader lease could expire during the reload; stopping NimsForest");

        // The supervisor has detached by now. An error means that the process has already exited.
        let _ = pidfd_send_signal(&process, Signal::TERM);
        sleep(KILL_DELAY).await;
        let _ = pidfd_send_signal(&process, Signal::KILL);
    }
}

fn open_process(pid: u32) -> Option<OwnedFd> {
    let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    pidfd_open(pid, PidfdFlags::empty()).ok()
}

#[expect(clippy::disallowed_methods, reason = "the fence is a periodic task")]
async fn enforce_lease_expiry(
    tracker: watch::Receiver<LeaderLeaseTracker>,
    observed: watch::Receiver<ObservedNodeState>,
    supervisor_tx: DesiredRunSender,
) {
    let mut stopped_pid = None;
    loop {
        let is_expired =
            tracker.borrow().fence_deadline().is_some_and(|expiry| SystemClock.boottime() >= expiry);
        let pid = nimsforest_pid(&observed.borrow()).filter(|pid| is_expired && stopped_pid != Some(*pid));
        if let Some(pid) = pid {
            tracing::warn!(pid, "leader lease was not renewed in time; stopping NimsForest");
            stop_nimsforest(&supervisor_tx, pid, KILL_DELAY);
            stopped_pid = Some(pid);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the engine's pid if that process is a released NimsForest.
pub(crate) fn nimsforest_pid(observed: &ObservedNodeState) -> Option<u32> {
    observed.nimsforest.runs.pid().filter(|pid| observed.engine.pid() == Some(*pid))
}

/// Asks the supervisor to replace the NimsForest process `pid` with a held one, and kills it if it still
/// runs after `kill_delay`.
#[expect(clippy::disallowed_methods, reason = "the delay is a grace period")]
pub(crate) fn stop_nimsforest(supervisor_tx: &DesiredRunSender, pid: u32, kill_delay: Duration) {
    // Open a pidfd before the process exits, because its pid may be reused by the time of the SIGKILL.
    let process = open_process(pid);
    // Sending fails only while the agent shuts down.
    let _ = supervisor_tx.send((ChildProcessName::Engine, ChildProcessControlRequest::Replace { pid }));
    tokio::spawn(async move {
        sleep(kill_delay).await;
        if let Some(process) = process {
            // An error means that the process has already exited.
            let _ = pidfd_send_signal(&process, Signal::KILL);
        }
    });
}
