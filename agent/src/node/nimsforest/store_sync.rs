//! The progress of the task that syncs NimsForest's store, and the faults that follow from it.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use tokio::sync::watch;

/// The duration from which a sync counts as slow.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_secs(5);
/// Time for which a finished sync is reported. The kernel returns a write error only once, so the success of the next
/// sync must not hide it.
const REPORT_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct StoreSyncHistory {
    running_since: Option<Instant>,
    /// The end and the duration of the last sync.
    last_sync: Option<(Instant, Duration)>,
    last_failure: Option<(Instant, Fault)>,
    mode: StoreSyncMode,
}

/// How the writes to NimsForest's store reach the disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StoreSyncMode {
    /// The agent syncs them at an interval.
    #[default]
    Interval,
    /// The file system syncs each one.
    EveryWrite,
    /// The agent syncs them at an interval, because the file system cannot sync each one.
    Unsupported,
}

/// The status of the task that syncs NimsForest's store. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct StoreSyncStatus(watch::Sender<StoreSyncHistory>);

impl StoreSyncStatus {
    pub fn record_mode(&self, mode: StoreSyncMode) {
        self.0.send_modify(|history| history.mode = mode);
    }

    pub fn syncs_every_write(&self) -> bool {
        self.0.borrow().mode == StoreSyncMode::EveryWrite
    }

    /// Returns a warning if the store is less durable than it should be.
    pub fn mode_fault(&self) -> Option<Fault> {
        if self.0.borrow().mode != StoreSyncMode::Unsupported {
            return None;
        }
        let message = "the file system of NimsForest's store cannot sync every write, so the agent syncs it every second";
        Some(Fault::new(Reason::StoreSyncUnsupported, message).mark_public())
    }

    /// Records that a sync has started at `now`.
    pub fn record_start(&self, now: Instant) {
        self.0.send_modify(|history| history.running_since = Some(now));
    }

    /// Records that the running sync has ended at `now`.
    pub fn record_end(&self, result: Result<(), Fault>, now: Instant) {
        self.0.send_modify(|history| {
            history.last_sync = history.running_since.take().map(|start| (now, now.duration_since(start)));
            if let Err(fault) = result {
                history.last_failure = Some((now, fault));
            }
        });
    }

    /// Returns a fault if a recent sync has failed, or if the running or the last one is slow.
    pub fn fault(&self, now: Instant) -> Option<Fault> {
        let history = self.0.borrow();
        let is_recent = |end: Instant| now.duration_since(end) < REPORT_PERIOD;
        if let Some((_, fault)) = history.last_failure.as_ref().filter(|(end, _)| is_recent(*end)) {
            return Some(fault.clone());
        }
        let running = history.running_since.map(|start| now.duration_since(start));
        let finished = history.last_sync.filter(|(end, _)| is_recent(*end)).map(|(_, duration)| duration);
        let duration = running.max(finished).filter(|duration| *duration > SLOW_SYNC_THRESHOLD)?;
        let message = format!("a sync of NimsForest's store has taken {} s", duration.as_secs());
        Some(Fault::new(Reason::StoreSyncSlow, message).mark_public())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_sync_is_reported_while_it_hangs_and_until_one_is_fast() {
        let status = StoreSyncStatus::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let reason_at = |seconds| status.fault(at(seconds)).map(|fault| fault.reason);
        status.record_start(start);
        assert_eq!([5, 600].map(reason_at), [None, Some(Reason::StoreSyncSlow)]);
        status.record_end(Ok(()), at(600));
        status.record_start(at(600));
        assert_eq!(reason_at(601), Some(Reason::StoreSyncSlow));
        status.record_end(Ok(()), at(601));
        assert_eq!(reason_at(601), None);
    }

    #[test]
    fn failed_sync_is_reported_for_a_minute_although_the_next_one_succeeds() {
        let status = StoreSyncStatus::default();
        let now = Instant::now();
        for result in [Err(Fault::new(Reason::StoreSyncFailed, "I/O error")), Ok(())] {
            status.record_start(now);
            status.record_end(result, now);
        }
        assert_eq!(status.fault(now).unwrap().reason, Reason::StoreSyncFailed);
        assert_eq!(status.fault(now + REPORT_PERIOD), None);
    }
}
