//! The state that the relay of held messages shares with the rest of the agent: requests to drain NimsForest before a
//! planned stop, and the time of the oldest held message.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use tokio::sync::watch;

/// Maximum time that a planned stop waits for NimsForest to become idle. Together with the supervisor's grace period,
/// it stays below `TimeoutStopSec` of the agent's unit.
pub const NIMSFOREST_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Further time in which the task that drains NimsForest reports that it has reached that limit.
const DRAIN_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the node warns about a stop that has interrupted NimsForest's work. It outlasts the five minutes for
/// which notifications are held back during a change.
const INTERRUPTED_WORK_WARNING_DURATION: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
struct HeldMessageRelayState {
    /// Pid of the last NimsForest process whose drain was requested.
    drain_requested: Option<u32>,
    /// Pid of the last NimsForest process whose drain has ended.
    drained: Option<u32>,
    /// When the last drain ended that left NimsForest still working.
    work_interrupted_at: Option<Instant>,
    oldest_held_at: Option<Instant>,
    has_seen_stream: bool,
}

impl HeldMessageRelayState {
    fn pending_drain(&self) -> Option<u32> {
        self.drain_requested.filter(|pid| self.drained != Some(*pid))
    }
}

/// Handle of the task that releases held messages to NimsForest. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct HeldMessageRelayHandle(watch::Sender<HeldMessageRelayState>);

impl HeldMessageRelayHandle {
    /// Stops the flow of messages to the NimsForest process `pid` permanently, so the caller must stop that process
    /// afterwards. Returns `false` if this was requested before.
    pub fn request_drain(&self, pid: u32) -> bool {
        self.0.send_if_modified(|state| state.drain_requested.replace(pid) != Some(pid))
    }

    /// Requests a drain like [`Self::request_drain`], and waits until the process is idle, has exited, or has reached
    /// [`NIMSFOREST_DRAIN_TIMEOUT`].
    pub async fn drain(&self, pid: u32) {
        self.request_drain(pid);

        // If the relay has panicked, a stop of the agent must still stop NimsForest before systemd gives up.
        let drained = self.wait_until(|state| state.pending_drain() != Some(pid));
        if tokio::time::timeout(NIMSFOREST_DRAIN_TIMEOUT + DRAIN_REPORT_TIMEOUT, drained).await.is_err() {
            self.complete_drain(pid);
        }
    }

    /// Returns whether a drain of the process `pid` has been requested, even if it has ended.
    pub fn is_drain_requested(&self, pid: u32) -> bool {
        self.0.borrow().drain_requested == Some(pid)
    }

    /// Returns the pid of the process whose drain has been requested and has not ended.
    pub fn pending_drain(&self) -> Option<u32> {
        self.0.borrow().pending_drain()
    }

    /// Waits until [`Self::pending_drain`] returns a pid.
    pub async fn wait_for_pending_drain(&self) {
        self.wait_until(|state| state.pending_drain().is_some()).await;
    }

    /// Waits until [`Self::is_drain_requested`] holds for the process `pid`.
    pub async fn wait_for_drain_request(&self, pid: u32) {
        self.wait_until(|state| state.drain_requested == Some(pid)).await;
    }

    /// Records that the drain of the process `pid` has ended.
    pub fn complete_drain(&self, pid: u32) {
        self.0.send_modify(|state| state.drained = Some(pid));
    }

    /// Records that a drain has reached [`NIMSFOREST_DRAIN_TIMEOUT`] at `now`, while NimsForest was still working.
    pub fn record_interrupted_work(&self, now: Instant) {
        self.0.send_modify(|state| state.work_interrupted_at = Some(now));
    }

    /// Returns a warning if [`Self::record_interrupted_work`] was called in the ten minutes before `now`.
    pub fn interrupted_work_fault(&self, now: Instant) -> Option<Fault> {
        let interrupted_at = self.0.borrow().work_interrupted_at?;
        if now >= interrupted_at + INTERRUPTED_WORK_WARNING_DURATION {
            return None;
        }

        let message = format!(
            "NimsForest was still working when a stop had waited for {} s, so queued tasks may be lost",
            NIMSFOREST_DRAIN_TIMEOUT.as_secs()
        );
        Some(Fault::new(Reason::NimsforestWorkLost, message))
    }

    /// Returns when the oldest held message was stored, or `None` if there is none or the stream cannot be read.
    pub fn oldest_held_at(&self) -> Option<Instant> {
        self.0.borrow().oldest_held_at
    }

    /// Sets the result of [`Self::oldest_held_at`].
    pub fn set_oldest_held_at(&self, stored_at: Option<Instant>) {
        self.0.send_modify(|state| state.oldest_held_at = stored_at);
    }

    /// Returns whether the holding stream has responded since the agent started.
    pub fn has_seen_stream(&self) -> bool {
        self.0.borrow().has_seen_stream
    }

    /// Records that the holding stream has responded.
    pub fn record_stream_seen(&self) {
        self.0.send_if_modified(|state| !std::mem::replace(&mut state.has_seen_stream, true));
    }

    async fn wait_until(&self, condition: impl FnMut(&HeldMessageRelayState) -> bool) {
        // The wait cannot fail, because this handle keeps the channel open.
        let _ = self.0.subscribe().wait_for(condition).await.map(drop);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drain_ends_even_if_no_task_performs_it() {
        let relay = HeldMessageRelayHandle::default();

        tokio::time::timeout(2 * NIMSFOREST_DRAIN_TIMEOUT, relay.drain(7)).await.unwrap();

        assert_eq!(relay.pending_drain(), None);
    }

    #[test]
    fn warning_about_interrupted_work_ends_after_ten_minutes() {
        let relay = HeldMessageRelayHandle::default();
        let start = Instant::now();
        let warns_after =
            |minutes| relay.interrupted_work_fault(start + Duration::from_mins(minutes)).is_some();
        assert!(!warns_after(0));

        relay.record_interrupted_work(start);

        assert_eq!([0, 9, 10].map(warns_after), [true, true, false]);
    }
}
