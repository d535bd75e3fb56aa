//! Decides which ticks of the poll timer start a reconcile pass, and whether that pass reads the share. Passes become
//! less frequent while the node is idle. This module does no I/O.

use std::time::{Duration, Instant};

use forest_host::aligned_timer::IDLE_RECHECK_INTERVAL;

use crate::poll_schedule::IdlePollingTracker;
use crate::reconciler::step_runner::ShareAccess;

/// Minimum number of passes within the lifetime of a certificate, whose renewal no event announces.
const PASSES_PER_CERTIFICATE: u32 = 100;

/// The work for one tick of the poll timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeriodicWork {
    Pass(ShareAccess),
    /// The results of the last pass still hold.
    Confirm,
}

/// The schedule of the reconcile passes that no event has triggered.
pub(super) struct PeriodicPassSchedule {
    pub(super) activity: IdlePollingTracker,
    /// Maximum time between two passes that check everything.
    recheck_interval: Duration,
    /// Start time of the last scheduled reconcile pass that read the share.
    last_share_read: Instant,
}

impl PeriodicPassSchedule {
    pub(super) fn new(certificate_lifetime: Duration, now: Instant) -> Self {
        let recheck_interval = IDLE_RECHECK_INTERVAL.min(certificate_lifetime / PASSES_PER_CERTIFICATE);
        Self { activity: IdlePollingTracker::new(now), recheck_interval, last_share_read: now }
    }

    /// Returns the work for a poll that is due. An idle node does only the `minimum`, which reads what may have changed,
    /// because a pass takes hundreds of system calls, and every read of the share is a network request.
    pub(super) fn next_work(&mut self, minimum: PeriodicWork, now: Instant) -> PeriodicWork {
        let full_pass = PeriodicWork::Pass(ShareAccess::Read);
        let may_skip = self.activity.is_idle(now) && now < self.last_share_read + self.recheck_interval;
        if may_skip && minimum != full_pass {
            return minimum;
        }
        self.last_share_read = now;
        full_pass
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL_PASS: PeriodicWork = PeriodicWork::Pass(ShareAccess::Read);

    fn schedule(certificate_lifetime: Duration) -> impl FnMut(u64, PeriodicWork) -> PeriodicWork {
        let start = Instant::now();
        let mut schedule = PeriodicPassSchedule::new(certificate_lifetime, start);
        move |seconds, minimum| schedule.next_work(minimum, start + Duration::from_secs(seconds))
    }

    #[test]
    fn unchanged_inputs_are_skipped_only_while_the_node_is_idle_and_they_were_read_recently() {
        let mut tick = schedule(Duration::from_hours(24));
        assert_eq!(tick(1, PeriodicWork::Confirm), FULL_PASS, "the node is not idle yet");
        assert_eq!(tick(40, PeriodicWork::Pass(ShareAccess::Skip)), PeriodicWork::Pass(ShareAccess::Skip));
        assert_eq!(tick(50, FULL_PASS), FULL_PASS);
        assert_eq!(tick(105, PeriodicWork::Confirm), PeriodicWork::Confirm);
        assert_eq!(tick(110, PeriodicWork::Confirm), FULL_PASS, "the last read was a minute ago");
    }

    #[test]
    fn no_pass_is_skipped_if_certificates_expire_within_minutes() {
        let mut tick = schedule(Duration::from_mins(2));
        assert_eq!([tick(40, PeriodicWork::Confirm), tick(45, PeriodicWork::Confirm)], [FULL_PASS; 2]);
    }
}
