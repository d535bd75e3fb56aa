//! The reconciler's two timers. On an idle node they tick less often, and at the same instants as the prober's.

use std::time::Duration;

use forest_host::aligned_timer::aligned_interval;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::poll_schedule::idle_poll_interval;

/// Interval at which the reconciler signals liveness and checks the disks, unless `poll_interval` is shorter.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The timers of the periodic passes and of the heartbeat.
pub(super) struct ReconcilerTimers {
    pub(super) poll: Interval,
    pub(super) heartbeat: Interval,
    pub(super) is_slow: bool,
}

impl ReconcilerTimers {
    /// Returns timers at the normal rate, which first tick immediately.
    pub(super) fn normal(poll_interval: Duration) -> Self {
        let [poll, heartbeat] = [poll_interval, HEARTBEAT_INTERVAL.min(poll_interval)].map(|period| {
            let mut timer = interval(period);
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            timer
        });
        Self { poll, heartbeat, is_slow: false }
    }

    /// Returns the timers of an idle node. The heartbeat still comes three times within systemd's `watchdog_timeout`.
    pub(super) fn slow(poll_interval: Duration, watchdog_timeout: Option<Duration>) -> Self {
        let heartbeat = idle_poll_interval(HEARTBEAT_INTERVAL.min(poll_interval));
        let limit = watchdog_timeout.map_or(heartbeat, |timeout| HEARTBEAT_INTERVAL.max(timeout / 3));
        Self {
            poll: aligned_interval(idle_poll_interval(poll_interval)),
            heartbeat: aligned_interval(heartbeat.min(limit)),
            is_slow: true,
        }
    }
}
