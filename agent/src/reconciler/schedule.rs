//! Decides which ticks of the poll timer start a reconcile pass, and whether that pass reads the share. Passes become
//! less frequent while the node is idle. This module does no I/O.

use std::time::{Duration, Instant};

use crate::poll_schedule::IdlePollingTracker;
use crate::reconciler::step_runner::ShareAccess;

/// Maximum time between reads of the share, even if no change is detected.
const SHARE_REREAD_INTERVAL: Duration = Duration::from_secs(60);

/// The schedule of the reconcile passes that no event has triggered.
pub(super) struct PeriodicPassSchedule {
    poll_interval: Duration,
    pub(super) activity: IdlePollingTracker,
    /// Start time of the last scheduled reconcile pass that read the share.
    last_share_read: Instant,
}

impl PeriodicPassSchedule {
    pub(super) fn new(poll_interval: Duration, now: Instant) -> Self {
        Self { poll_interval, activity: IdlePollingTracker::new(now), last_share_read: now }
    }

    /// Handles a tick of the poll timer. If a pass is due, returns whether it reads the share.
    ///
    /// Every read is a network request, made by every node for as long as it runs. An idle node therefore skips most of
    /// them while `is_share_watched`, which means that something else detects changes and an unresponsive share.
    pub(super) fn try_start_pass(&mut self, is_share_watched: bool, now: Instant) -> Option<ShareAccess> {
        if !self.activity.try_start_poll(self.poll_interval, now) {
            return None;
        }
        if is_share_watched
            && self.activity.is_idle(now)
            && now < self.last_share_read + SHARE_REREAD_INTERVAL
        {
            return Some(ShareAccess::Skip);
        }
        self.last_share_read = now;
        Some(ShareAccess::Read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_skips_the_share_only_while_the_node_is_idle_and_the_share_is_watched_and_was_read_recently() {
        let start = Instant::now();
        let mut schedule = PeriodicPassSchedule::new(Duration::from_secs(1), start);
        let mut tick = |seconds, is_share_watched| {
            schedule.try_start_pass(is_share_watched, start + Duration::from_secs(seconds))
        };
        assert_eq!(tick(1, true), Some(ShareAccess::Read), "the node is not idle yet");
        assert_eq!(tick(40, true), Some(ShareAccess::Skip));
        assert_eq!(tick(41, true), None, "an idle node polls less often");
        assert_eq!(tick(50, false), Some(ShareAccess::Read));
        assert_eq!(tick(105, true), Some(ShareAccess::Skip));
        assert_eq!(tick(110, true), Some(ShareAccess::Read), "the last read was a minute ago");
    }
}
