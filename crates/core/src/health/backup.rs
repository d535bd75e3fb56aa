//! The part of the health report that describes scheduled backups.

use forest_basics::error::ReportedError;
use forest_basics::time::format_duration;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HealthReport;

/// Seconds by which the nodes' clocks may make the age of one backup differ.
const AGE_TOLERANCE_SECONDS: u64 = 60;

/// The state of a forest's scheduled backups, as one node sees it. It does not affect the node's status, because a late
/// backup must not block the operations that repair a forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupHealthReport {
    /// The value of `backup.every`, in seconds.
    pub interval_seconds: u64,
    /// Seconds since the start of the last backup that holds every stream, or `null` if none is known.
    pub last_good_age_seconds: Option<u64>,
    /// Whether there has been no good backup for two intervals plus a minute.
    pub overdue: bool,
    /// The start time of a last good backup that has disappeared, RFC 3339. It is `null` if there is none,
    /// and after the operator has acknowledged it.
    pub lost: Option<String>,
    /// Why this node's last attempt failed, or `null` if there has been a good backup since. The message is empty for
    /// untrusted callers.
    pub last_error: Option<ReportedError>,
}

impl BackupHealthReport {
    /// Combines the nodes' reports. Nodes that have not seen the newest backup yet are disregarded.
    pub fn combine<'a>(reports: impl Iterator<Item = &'a HealthReport> + Clone) -> Option<Self> {
        let reports = reports.filter_map(|report| report.backup.as_ref());
        let age = |report: &&Self| report.last_good_age_seconds.unwrap_or(u64::MAX);
        let newest = reports.clone().min_by_key(age)?;
        let lost = reports.clone().filter_map(|report| report.lost.clone()).max();
        let mut current = reports.filter(|report| age(report) - age(&newest) <= AGE_TOLERANCE_SECONDS);
        Some(Self {
            overdue: current.clone().any(|report| report.overdue),
            last_error: current.find_map(|report| report.last_error.clone()),
            lost,
            ..newest.clone()
        })
    }

    /// Says how old the last good backup is.
    #[must_use]
    pub fn describe_age(&self) -> String {
        match self.last_good_age_seconds {
            Some(age) => format!("the last good backup is {} old", format_duration(age)),
            None => "there is no good backup yet".to_owned(),
        }
    }
}
