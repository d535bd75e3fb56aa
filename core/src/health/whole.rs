//! Derives the status of a forest and the roles of its nodes from their health reports.

use super::{HealthReport, Role, Status};

/// Returns the forest's status. It is `pass` if all nodes pass, and `fail` if fewer than a majority work, because
/// JetStream then has no quorum.
///
/// A node works if its agent responds (the status is not `None`) and does not report `fail`.
#[must_use]
pub fn verdict(nodes: &[Option<Status>]) -> Status {
    let works = |status: &&Option<Status>| matches!(status, Some(Status::Pass | Status::Warn));
    let working = nodes.iter().filter(works).count();
    if working * 2 <= nodes.len() {
        Status::Fail
    } else if nodes.iter().all(|status| *status == Some(Status::Pass)) {
        Status::Pass
    } else {
        Status::Warn
    }
}

/// Returns a node's role labels. `is_leader` is separate from the report, because other nodes may name an unreachable node
/// as the leader.
#[must_use]
pub fn duties(report: Option<&HealthReport>, leads: bool) -> Vec<&'static str> {
    let role = report.map(|report| report.role).unwrap_or_default();
    let duties = [
        (leads, "leader"),
        (report.is_some_and(|report| report.founder), "founder"),
        (report.is_some_and(|report| report.witness), "witness"),
        (role != Role::None, role.as_str()),
    ];
    duties.into_iter().filter(|(has, _)| *has).map(|(_, duty)| duty).collect()
}
