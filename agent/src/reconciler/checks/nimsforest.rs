//! NimsForest's part of the health checks. On the active node, `engine:process` passes only if the application works. A
//! running server is not enough.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::ReconcileStepName;

use super::{HealthCheckInputs, failed_step_fault};
use crate::node::nimsforest::ObservedNimsforest;
use crate::node::{HealthCheckMeasurement, HealthCheckResult};

/// NimsForest's fixed monitoring port, on which it listens on all addresses.
const NIMSFOREST_MONITOR_PORT: u16 = 8222;
/// Number of consecutive failed NimsForest runs after which their cause is reported.
const REPEATED_FAILURE_THRESHOLD: u32 = 2;

/// Returns why NimsForest is not working although an engine process is running. Returns `None` if it works or another
/// node is active.
pub(super) fn check_not_ready(inputs: &HealthCheckInputs<'_>) -> Option<HealthCheckResult> {
    let observed = inputs.observed;
    let now = inputs.now;
    let pid = inputs.engine.pid()?;
    if !observed.nimsforest.is_active_node(inputs.settings, &observed.share) {
        return None;
    }

    let observed_value = HealthCheckMeasurement::Count(pid.into());
    if observed.nimsforest.runs.pid() == Some(pid) {
        // A failure of the part configured in `forest.yaml` is reported as a separate warning.
        if observed.nimsforest.runs.is_partial_start() {
            return None;
        }
        let fault = observed.nimsforest.runs.not_ready_fault(now)?;
        return Some(HealthCheckResult::fail(&fault, observed_value, now).in_progress());
    }

    if is_suspended(inputs, pid) {
        let fault =
            Fault::new(Reason::NimsforestSuspended, "NimsForest is stopped while its streams are changed");
        return Some(HealthCheckResult::warn(&fault.mark_public(), observed_value, now));
    }
    let engine_fault = failed_step_fault(inputs, ReconcileStepName::Engine)
        .filter(|fault| fault.reason != Reason::NimsforestPreparingStore);
    let no_witness = failed_step_fault(inputs, ReconcileStepName::Witness)
        .filter(|fault| fault.reason == Reason::NimsforestNoServer);
    let fault = observed.engine.store_load.fault().or(engine_fault).or(no_witness);
    if let Some(fault) = fault.or_else(|| repeated_failure_fault(&inputs.observed.nimsforest)) {
        return Some(HealthCheckResult::fail(&fault, observed_value, now));
    }

    let last_exit_note = observed
        .nimsforest
        .runs
        .last_exit
        .as_ref()
        .map_or(String::new(), |(_, fault)| format!("; previous run: {}", fault.message));
    let message = format!("NimsForest (pid {pid}) is held while its streams are prepared{last_exit_note}");
    let fault =
        Fault::new(Reason::NimsforestPreparingStore, message).with_public_message("NimsForest is starting");
    Some(HealthCheckResult::fail(&fault, observed_value, now).in_progress())
}

/// Returns whether an operation may change NimsForest's streams: the held process `pid` serves this node's replicas,
/// and no start of NimsForest is under way that began before the suspension.
fn is_suspended(inputs: &HealthCheckInputs<'_>, pid: u32) -> bool {
    inputs.observed.share.suspends_nimsforest()
        && inputs.observed.cluster.view.responding_pid == Some(pid)
        && inputs.machine.record(ReconcileStepName::Engine).is_some_and(|step| !step.is_applying)
}

/// Explains an unreachable server if `listen.monitor` differs from NimsForest's fixed monitoring port.
pub(super) fn check_monitor_port(
    inputs: &HealthCheckInputs<'_>,
    base_result: &HealthCheckResult,
) -> Option<HealthCheckResult> {
    let port = inputs.settings.listen.monitor.port();
    let is_running = inputs.observed.engine.application_pid().is_some();
    let is_unreachable = base_result.reason == Some(Reason::NatsUnreachable);
    if !is_running || !is_unreachable || port == NIMSFOREST_MONITOR_PORT {
        return None;
    }

    let message = format!(
        "NimsForest always uses monitoring port {NIMSFOREST_MONITOR_PORT}, but listen.monitor is {port}"
    );
    let fault =
        Fault::new(Reason::NatsUnreachable, message).with_remedy("remove listen.monitor from agent.yaml");
    let checked_at = base_result.checked_at.unwrap_or(inputs.now);
    Some(HealthCheckResult::fail(&fault, base_result.observed_value, checked_at))
}

/// Returns a fault on the standby node of a two-node forest whose peer is unreachable. There is no automatic failover
/// with two nodes, because a dead peer cannot be distinguished from a network partition.
pub(super) fn no_failover_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    let unreachable_peer = inputs.probe?.peers.iter().find(|peer| !peer.reachable)?;
    if !is_two_node_standby(inputs) {
        return None;
    }

    let message = format!(
        "active NimsForest node {} is unreachable, and a two-node forest has no automatic failover",
        unreachable_peer.node
    );
    Some(Fault::new(Reason::NimsforestNoFailover, message).mark_public())
}

/// Returns whether this node is the standby in a two-node forest.
pub(super) fn is_two_node_standby(inputs: &HealthCheckInputs<'_>) -> bool {
    inputs.observed.nimsforest.is_standby_node(inputs.settings, &inputs.observed.share)
        && inputs.observed.share.peers().node_ids().len() == 2
}

/// Returns a fault on the active node if streams have a single replica and would be lost with the node that holds it.
pub(super) fn under_replicated_fault(nimsforest: &ObservedNimsforest) -> Option<Fault> {
    let under_replicated = nimsforest.failover_status.under_replicated();
    if under_replicated.is_empty() {
        return None;
    }

    let descriptions: Vec<_> =
        under_replicated.iter().map(|(stream, node)| format!("{stream} on {node}")).collect();
    let message = format!(
        "streams with only one replica: {}; they scale back up to three once three nodes are available",
        descriptions.join(", ")
    );
    let fault = Fault::new(Reason::NimsforestUnderReplicated, message);
    Some(fault.with_public_message("some streams have only one replica"))
}

fn repeated_failure_fault(nimsforest: &ObservedNimsforest) -> Option<Fault> {
    let runs = &nimsforest.runs;
    if runs.failures < REPEATED_FAILURE_THRESHOLD {
        return None;
    }
    let (_, fault) = runs.last_exit.as_ref()?;

    let message = format!(
        "NimsForest failed {} times in a row and restarts with backoff; its server runs in the meantime; {}",
        runs.failures, fault.message
    );
    Some(Fault { message, ..fault.clone() })
}
