//! What a node knows about the forest's scheduled backups.

use std::time::Duration;

use forest_basics::error::ReportedError;
use forest_basics::time::rfc3339;
use forest_core::backup::LatestBackups;
use forest_core::health::BackupHealthReport;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::host::state_file::{AgentStateFileContents, StateFileKind};

/// Time beyond two intervals after which a backup is overdue. It covers a takeover if the interval is short.
const OVERDUE_MARGIN: Duration = Duration::from_mins(1);

/// A node's record of the backups. It is on disk, so that a restart hides neither their age nor their loss.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BackupHistory {
    /// The instance of the forest to which the backups belong, followed by the URL of their bucket if they have one.
    instance: String,
    /// The time at which this node began to follow a schedule.
    followed_since: Timestamp,
    last_good_at: Option<Timestamp>,
    /// The start time of a last good backup that has disappeared.
    lost: Option<Timestamp>,
    /// The counter of the last acknowledgement that was applied.
    acknowledgement: u64,
}

impl AgentStateFileContents for BackupHistory {
    const KIND: StateFileKind = StateFileKind::BackupHistory;
}

impl BackupHistory {
    /// Starts over, unless this is the history of `instance`.
    pub fn follow(&mut self, instance: &str, now: Timestamp) {
        if self.instance != instance {
            *self = Self { instance: instance.to_owned(), followed_since: now, ..Self::default() };
        }
    }

    /// Returns the start time of the last good backup.
    #[must_use]
    pub fn last_good_at(&self) -> Option<Timestamp> {
        self.last_good_at
    }

    /// Records a good backup that this node has started at `time`.
    pub fn note_good(&mut self, time: Timestamp) {
        self.last_good_at = self.last_good_at.max(Some(time));
    }

    /// Records what is in the target, which must have been read after the counter `acknowledgement`. Returns the start time
    /// of the last good backup if that has just turned out to be lost.
    pub fn record(&mut self, latest: LatestBackups, acknowledgement: u64) -> Option<Timestamp> {
        if acknowledgement > self.acknowledgement {
            self.acknowledgement = acknowledgement;
            self.lost = None;
            self.last_good_at = None;
        }
        let missing = self.last_good_at.filter(|time| latest.good < Some(*time));
        if missing.is_some() && latest.is_uncertain {
            return None;
        }
        self.last_good_at = latest.good;
        self.lost = missing.or(self.lost);
        missing
    }
}

/// The state that the backup scheduler publishes.
#[derive(Debug, Clone)]
pub struct ScheduledBackupStatus {
    pub every: Duration,
    pub history: BackupHistory,
    /// The failure of this node's last attempt, unless there has been a good backup since.
    pub last_error: Option<ReportedError>,
}

impl ScheduledBackupStatus {
    /// Returns the report for `/health`. The age is computed here, so it grows even while the share hangs.
    #[must_use]
    pub fn report(&self, now: Timestamp) -> BackupHealthReport {
        let age = |time| Duration::try_from(now.duration_since(time)).unwrap_or_default();
        let BackupHistory { followed_since, last_good_at, lost, .. } = self.history;
        BackupHealthReport {
            interval_seconds: self.every.as_secs(),
            last_good_age_seconds: last_good_at.map(|time| age(time).as_secs()),
            overdue: age(last_good_at.unwrap_or(followed_since)) > self.every * 2 + OVERDUE_MARGIN,
            lost: lost.map(rfc3339),
            last_error: self.last_error.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(hours: i64) -> Timestamp {
        Timestamp::from_second(hours * 3600).unwrap()
    }

    fn good_at(hours: i64) -> LatestBackups {
        LatestBackups { good: Some(hour(hours)), ..LatestBackups::default() }
    }

    #[test]
    fn backup_is_overdue_after_two_intervals_even_if_there_never_was_one_and_the_agent_restarts() {
        let mut history = BackupHistory::default();
        history.follow("grove", hour(0));
        history.follow("grove", hour(11));
        let mut status = ScheduledBackupStatus { every: Duration::from_hours(6), history, last_error: None };
        assert_eq!([12, 13].map(|now| status.report(hour(now)).overdue), [false, true]);
        status.history.record(good_at(12), 0);
        assert_eq!([24, 25].map(|now| status.report(hour(now)).overdue), [false, true]);
        assert_eq!(status.report(hour(13)).last_good_age_seconds, Some(3600));
    }

    #[test]
    fn backup_that_has_certainly_disappeared_is_lost_until_that_is_acknowledged() {
        let mut history = BackupHistory::default();
        let unreadable = LatestBackups { is_uncertain: true, ..good_at(6) };
        let readings =
            [(good_at(12), 0), (unreadable, 0), (good_at(6), 0), (good_at(13), 0), (good_at(6), 1)];
        let lost = readings.map(|(latest, acknowledgement)| {
            history.record(latest, acknowledgement);
            history.lost
        });
        assert_eq!(lost, [None, None, Some(hour(12)), Some(hour(12)), None]);
    }
}
