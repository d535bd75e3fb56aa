//! Derives the roles of the nodes from their health reports.

use super::{HealthReport, NimsforestRole};

/// Returns a node's role labels for display, such as leader. `is_leader` is separate from the report, because other
/// nodes may name an unreachable node as the leader.
#[must_use]
pub fn role_labels(report: Option<&HealthReport>, is_leader: bool) -> Vec<&'static str> {
    let role = report.map(|report| report.role).unwrap_or_default();
    let labels = [
        (is_leader, "leader"),
        (report.is_some_and(|report| report.witness), "witness"),
        (role != NimsforestRole::None, role.as_str()),
    ];
    labels.into_iter().filter(|(applies, _)| *applies).map(|(_, label)| label).collect()
}
