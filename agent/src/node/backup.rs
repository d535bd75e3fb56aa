//! What a node knows about the forest's scheduled backups.

use std::time::Duration;

use forest_core::health::BackupHealthReport;
use forest_core::output::ReportedError;
use jiff::Timestamp;

/// Time beyond two intervals after which a backup is overdue. It covers a takeover if the interval is short.
const OVERDUE_MARGIN: Duration = Duration::from_mins(1);

/// The state that the backup scheduler publishes.
#[derive(Debug, Clone)]
pub struct ScheduledBackupStatus {
    every: Duration,
    /// The time at which this agent began to follow the schedule.
    followed_since: Timestamp,
    last_good_at: Option<Timestamp>,
    /// The failure of this node's last attempt, unless there has been a good backup since.
    pub last_error: Option<ReportedError>,
}

impl ScheduledBackupStatus {
    #[must_use]
    pub fn new(every: Duration, now: Timestamp) -> Self {
        Self { every, followed_since: now, last_good_at: None, last_error: None }
    }

    /// Records the start time of the last good backup on the share.
    pub fn record_last_good(&mut self, started_at: Option<Timestamp>) {
        if started_at > self.last_good_at {
            self.last_error = None;
        }
        self.last_good_at = started_at;
    }

    /// Returns the report for `/health`. The age is computed here, so it grows even while the share hangs.
    #[must_use]
    pub fn report(&self, now: Timestamp) -> BackupHealthReport {
        let age = |time| Duration::try_from(now.duration_since(time)).unwrap_or_default();
        BackupHealthReport {
            interval_seconds: self.every.as_secs(),
            last_good_age_seconds: self.last_good_at.map(|time| age(time).as_secs()),
            overdue: age(self.last_good_at.unwrap_or(self.followed_since)) > self.every * 2 + OVERDUE_MARGIN,
            last_error: self.last_error.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_overdue_after_two_intervals_even_if_there_never_was_one() {
        let hour = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
        let mut status = ScheduledBackupStatus::new(Duration::from_hours(6), hour(0));
        assert_eq!([12, 13].map(|now| status.report(hour(now)).overdue), [false, true]);
        status.record_last_good(Some(hour(12)));
        assert_eq!([24, 25].map(|now| status.report(hour(now)).overdue), [false, true]);
        assert_eq!(status.report(hour(13)).last_good_age_seconds, Some(3600));
    }
}
