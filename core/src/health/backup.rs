//! The part of the health report that describes scheduled backups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::ReportedError;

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
