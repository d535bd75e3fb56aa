//! Derives the status of a forest and the roles of its nodes from their health reports.

use super::{HealthReport, HealthStatus, NimsforestRole};

/// Returns the forest's status. It is `pass` if all nodes pass, and `fail` if fewer than a majority work, because
/// JetStream then has no quorum.
///
/// A node works if its agent responds (the status is not `None`) and does not report `fail`.
#[must_use]
pub fn forest_status(nodes: &[Option<HealthStatus>]) -> HealthStatus {
    let is_working =
        |status: &&Option<HealthStatus>| matches!(status, Some(HealthStatus::Pass | HealthStatus::Warn));
    let working = nodes.iter().filter(is_working).count();
    if working * 2 <= nodes.len() {
        HealthStatus::Fail
    } else if nodes.iter().all(|status| *status == Some(HealthStatus::Pass)) {
        HealthStatus::Pass
    } else {
        HealthStatus::Warn
    }
}

/// Returns `warn` if every node reports that it is a NimsForest standby, and otherwise `pass`. `None` stands for a node
/// without a report, which may be the active one.
///
/// A standby node is healthy on its own, so only the reports of all nodes show that the application is not running.
pub fn nimsforest_status<'a>(nodes: impl IntoIterator<Item = Option<&'a HealthReport>>) -> HealthStatus {
    let status = |report: Option<&HealthReport>| match report.map(|report| report.role) {
        Some(NimsforestRole::Standby) => HealthStatus::Warn,
        _ => HealthStatus::Pass,
    };
    nodes.into_iter().map(status).min().unwrap_or(HealthStatus::Pass)
}

/// Returns a node's role labels for display, such as leader. `is_leader` is separate from the report, because other
/// nodes may name an unreachable node as the leader.
#[must_use]
pub fn role_labels(report: Option<&HealthReport>, is_leader: bool) -> Vec<&'static str> {
    let role = report.map(|report| report.role).unwrap_or_default();
    let labels = [
        (is_leader, "leader"),
        (report.is_some_and(|report| report.founder), "founder"),
        (report.is_some_and(|report| report.witness), "witness"),
        (role != NimsforestRole::None, role.as_str()),
    ];
    labels.into_iter().filter(|(applies, _)| *applies).map(|(_, label)| label).collect()
}
