//! Says in one line what is wrong in a node's health report. This module does no I/O.

use forest_core::health::{
    AgentStep, HealthCheckName, HealthReport, HealthStatus, ReconcileStepName, ReportedHealthCheckResult,
};
use forest_core::reason::Reason;

use crate::sanitize;

/// Explains why a node is unhealthy. The health check of the agent's current reconcile step comes first, because the
/// other failures follow from it. Otherwise the worst check is used.
pub fn describe_root_cause(report: &HealthReport) -> String {
    failing_check_of_step(report)
        .map_or_else(|| describe_worst_check(report), |(check_name, check)| describe_check(check_name, check))
}

/// Returns the health check that belongs to the agent's current reconcile step, if that check reports a problem.
fn failing_check_of_step(report: &HealthReport) -> Option<(HealthCheckName, &ReportedHealthCheckResult)> {
    let AgentStep::Reconciling(step) = report.step else { return None };
    let name = match step {
        ReconcileStepName::Share => HealthCheckName::ShareMounted,
        ReconcileStepName::Registry | ReconcileStepName::Secrets => HealthCheckName::RegistryEntry,
        ReconcileStepName::Firewall => HealthCheckName::FirewallRules,
        _ => return None,
    };
    let check = &report.checks[name];
    (check.status != HealthStatus::Pass && !check.has_reason(Reason::Starting)).then_some((name, check))
}

/// Describes the worst health check that does not pass: its name, output and reason code. A wrong clock comes first,
/// because the checks that fail with it do not name it.
pub fn describe_worst_check(report: &HealthReport) -> String {
    if let Some(check) = clock_skew_check(report) {
        return describe_check(HealthCheckName::PeersReachable, check);
    }
    let checks = report.checks.iter();
    // Take the first of equally bad checks, because the later ones are its consequences.
    let failing = checks.iter().rev().filter(|(_, check)| check.status != HealthStatus::Pass);
    failing.max_by_key(|(_, check)| check.status).map_or_else(
        || "all checks pass".to_owned(),
        |(check_name, check)| describe_check(*check_name, check),
    )
}

/// Describes a health check that does not pass: its name, output and reason code.
pub(crate) fn describe_check(check_name: HealthCheckName, check: &ReportedHealthCheckResult) -> String {
    let reason = check.reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
    let output = if check.output.is_empty() { "unhealthy" } else { &check.output };
    sanitize::line(&format!("{check_name}: {output}{reason}"))
}

/// Describes the first health check whose problem is no normal part of a start or of a change to the forest.
pub(crate) fn describe_fault(report: &HealthReport) -> Option<String> {
    // A report does not say whether a setup step is pending or has failed, so those count as normal until they last.
    let is_normal = |reason: Reason| reason.is_transient() || reason.may_await_setup();
    let is_fault = |check: &ReportedHealthCheckResult| {
        !check.is_settled() && check.reason.as_ref().is_some_and(|code| !code.known().is_some_and(is_normal))
    };
    let fault = report.checks.iter().into_iter().find(|(_, check)| is_fault(check));
    fault.map(|(name, check)| describe_check(name, check))
}

/// Returns the check that reports a wrong clock, if there is one.
pub fn clock_skew_check(report: &HealthReport) -> Option<&ReportedHealthCheckResult> {
    Some(&report.checks[HealthCheckName::PeersReachable]).filter(|check| check.has_reason(Reason::ClockSkew))
}
