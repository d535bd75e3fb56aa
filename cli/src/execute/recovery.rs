//! The waits for nodes that recover. After those at the end of a plan, the forest is ready for the next failure.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::{describe_cause, describe_fault};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::signed_document::MemberState;

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::observe::node_progress::NodeProgressWatch;
use crate::observe::state::is_working_member;
use crate::transport::probe::{NodeProbeResult, describe_unhealthy_node};
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Default wait for a forest to become healthy after a repair.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum wait for the other nodes to notice that a node has started or left. `status` shows a warning that lasts.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Waits until all members respond and none fails, and then until their replicas have caught up.
pub(super) async fn await_recovery(
    executor: &Executor<'_>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    let id = &forest.record.id;
    let mut nodes = forest.record.members.clone();
    nodes.retain(|node| executor.document.membership.state_of(node) == Some(MemberState::Active));
    if let Some((_, error)) = executor.inputs.unrepairable.iter().find(|(node, _)| nodes.contains(node)) {
        return Err(error.clone());
    }

    let watch = NodeProgressWatch::default();
    let check =
        async |node: &NodeId| match forest.provider.http().health(&forest.target_or_machine(node)?).await {
            Ok(health) if is_working_member(&health.report) => Ok(()),
            Ok(health) => Err(recovery_gap(&health.report).unless_slow(&watch, &health.report)),
            // An agent whose new key was just admitted has no certificate yet.
            Err(cause) if cause.is_unauthenticated_response() => Err(MemberGap::pending(cause.to_string())),
            Err(cause) => Err(CliError::new(Reason::AgentUnreachable, cause.to_string()).into()),
        };

    // An operator who sets a timeout may know that a machine is booting.
    let absence =
        if executor.options.timeout.limit.is_some() { Absence::Expected } else { Absence::Unexpected };
    let wait = MemberWait { members: &nodes, timeout: executor.options.timeout.unwrap_or(RECOVERY_TIMEOUT) };
    let gaps = wait.until_each(absence, "recovering", progress, check).await;

    // A node that is down may be the reason why the others are unhealthy.
    if let Some((node, gap)) = gaps.iter().min_by_key(|(_, gap)| gap.is_pending()) {
        let (state, next) = match gap.is_pending() {
            true => (
                "unhealthy although its machine and agent are running",
                format!("run `morpheus logs {id} {node}`"),
            ),
            false => ("unreachable", format!("run `morpheus doctor {id}`")),
        };
        let message = format!("{node} is still {state}: {gap}");
        return Err(CliError::new(Reason::NotHealthy, message).or_next(next));
    }
    for node in &nodes {
        progress.finish_if_shown(node.as_str(), "recovered");
    }

    match forest.wait_for_replicas(&nodes, executor.restart_timeout(), progress).await {
        // The streams cannot be read without ssh access, which starting a cloud server does not need.
        Err(error) if matches!(error.reason, Reason::SshFailed | Reason::BinaryMissing) => {
            executor
                .cx
                .ui
                .print_warning(&format!("could not check that the replicas have caught up: {error}"));
            Ok(())
        }
        Err(error) if error.reason != Reason::ReplicasBehind => {
            let error = error
                .context("the nodes are running, but their streams cannot be read")
                .or_next(format!("run `morpheus doctor {id}`"));
            Err(CliError { reason: Reason::NotHealthy, ..error })
        }
        result => result,
    }
}

/// Returns whether the node's server does not serve yet, for no other reason than that it is starting.
pub(super) fn is_server_starting(report: &HealthReport) -> bool {
    let process = &report.checks[HealthCheckName::EngineProcess];
    let is_on_its_way = match process.known_reason() {
        Some(Reason::EngineHung) => false,
        Some(reason) if process.status == HealthStatus::Fail => reason.is_transient(),
        _ => true,
    };
    let server = &report.checks[HealthCheckName::NatsServer];
    is_on_its_way
        && server.status == HealthStatus::Fail
        && server.known_reason().is_some_and(Reason::is_transient)
}

/// Waits until the servers of `nodes` have started, or have failed to.
pub(super) async fn await_server_starts(executor: &Executor<'_>, nodes: &[NodeId]) -> Result<(), CliError> {
    let watch = NodeProgressWatch::default();
    let check = async |node: &NodeId| {
        let report = executor.forest.member_health(node).await?;
        if is_server_starting(&report) {
            return Err(recovery_gap(&report).unless_slow(&watch, &report));
        }
        Ok(())
    };

    let wait = MemberWait { members: nodes, timeout: executor.options.timeout.unwrap_or(RECOVERY_TIMEOUT) };
    let progress = &mut executor.cx.ui.progress();
    let gaps = wait.until_each(Absence::Unexpected, "waiting for its server to start", progress, check).await;
    for node in nodes.iter().filter(|node| !gaps.contains_key(node)) {
        progress.finish_if_shown(node.as_str(), "no longer starting");
    }

    let Some((node, gap)) = gaps.iter().find(|(_, gap)| gap.is_pending()) else { return Ok(()) };
    let message =
        format!("the effects on the streams are unknown while the server of {node} is starting: {gap}");
    let next = format!(
        "run the command again once `morpheus status {}` shows that node as up",
        executor.document.forest
    );
    Err(CliError::new(Reason::NotHealthy, message).or_next(next))
}

/// Lets the warnings about a change clear. They cannot while a node is down.
pub(super) async fn settle(executor: &Executor<'_>) {
    let require_settled = |probes: &[NodeProbeResult]| {
        let is_settled =
            probes.iter().any(|probe| probe.health.is_err()) || !probes.iter().any(reports_transient_problem);
        if is_settled { Ok(()) } else { Err(()) }
    };
    let timeout = executor.options.timeout.unwrap_or(SETTLE_TIMEOUT).min(SETTLE_TIMEOUT);
    _ = executor.forest.await_probes(&executor.forest.nodes.targets, timeout, require_settled).await;
}

pub(super) async fn print_remaining_warnings(executor: &Executor<'_>) {
    let probes = executor.forest.probe_all().await;
    for warning in probes.iter().filter_map(describe_unhealthy_node) {
        executor.cx.ui.print_info(warning);
    }
}

/// Returns why the node of `report` has not recovered. A fault, such as a full disk, is shown without the usual delay.
fn recovery_gap(report: &HealthReport) -> MemberGap {
    let kind = if describe_fault(report).is_some() { WaitKind::Fault } else { WaitKind::Normal };
    MemberGap::Pending(kind, describe_cause(report))
}

/// Returns whether the node reports a problem that is normal for a few seconds after another has started or left.
fn reports_transient_problem(probe: &NodeProbeResult) -> bool {
    let Ok(health) = &probe.health else { return false };
    let unsettled = health.report.checks.iter().into_iter().filter(|(_, check)| !check.is_settled());
    unsettled.filter_map(|(_, check)| check.reason.as_ref()?.known()).any(Reason::is_transient)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::probe::samples::{fail_engine, healthy_probe, report_mut, set_check};

    #[test]
    fn server_is_awaited_while_it_starts_but_not_after_a_fault() {
        for (reason, expected) in [
            (Reason::EngineStarting, true),
            (Reason::EngineWaitsForRegistry, true),
            (Reason::EngineCrashLoop, false),
            (Reason::StoreMissing, false),
        ] {
            let mut probes = [healthy_probe(1)];
            fail_engine(&mut probes, 0, reason);
            assert_eq!(is_server_starting(report_mut(&mut probes[0])), expected, "{reason}");
        }

        let mut probe = healthy_probe(1);
        assert!(!is_server_starting(report_mut(&mut probe)));
        set_check(&mut probe, HealthCheckName::NatsServer, HealthStatus::Fail, Reason::StoreLoading);
        assert!(is_server_starting(report_mut(&mut probe)));
    }

    #[test]
    fn recovery_shows_a_full_disk_as_a_fault() {
        let mut probes = [healthy_probe(1)];
        fail_engine(&mut probes, 0, Reason::DiskFull);

        let gap = recovery_gap(report_mut(&mut probes[0]));

        assert!(matches!(gap, MemberGap::Pending(WaitKind::Fault, _)), "{gap:?}");
        assert!(gap.to_string().contains("disk_full"), "{gap}");
    }
}
