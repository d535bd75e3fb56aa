//! Computes the seven health checks from the reconciler's state. This module reads no clock and does no I/O.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::cluster_record::QuorumWitnessAssignment;
use forest_core::health::{HealthCheckName, ReconcileStepName};
use forest_core::nats::meta_voters::MetaVoters;
use forest_host::supervisor::{ChildProcessPhase, ChildProcessStatus, SpawnError, SpawnErrorKind};

use crate::config::AgentSettings;
use crate::membership::removal_marker;
use crate::node::nats_checks::{NatsHealthCheckResult, check_jetstream, check_server};
use crate::node::{
    CheckResults, HealthCheckMeasurement, HealthCheckResult, NodeHealthProbeResult, ObservedNodeState,
    ObservedShare, ProbedClusterState,
};
use crate::reconciler::state_machine::{ReconcileStateMachine, ReconcileStepState};
use crate::reconciler::steps::unprotected_start_fault;
use crate::servers::engine::{EngineProperties, configured_engine};

mod nimsforest;

/// Time that a newly started server gets to find a meta leader before quorum may be reported as lost.
const STARTUP_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Inputs of the health checks.
#[derive(Debug, Clone, Copy)]
pub struct HealthCheckInputs<'a> {
    /// The agent's configuration.
    pub settings: &'a AgentSettings,
    /// State of each reconcile step.
    pub machine: &'a ReconcileStateMachine,
    /// Observed state of the node and the forest.
    pub observed: &'a ObservedNodeState,
    /// Status of the engine process.
    pub engine: &'a ChildProcessStatus,
    /// Status of the witness process.
    pub witness: &'a ChildProcessStatus,
    /// Cause of the engine's last exit. The caller computes it, because that may involve looking up the owner of a
    /// port.
    pub diagnosis: Option<&'a Fault>,
    /// Current error from the running engine's log.
    pub log_error: Option<&'a Fault>,
    /// The warning that the engine has repeatedly been stopped for lack of space.
    pub disk_warning: Option<&'a Fault>,
    /// The store's file system if it is low on space. It affects no check.
    pub low_disk: Option<forest_core::health::LowDiskReport>,
    /// The streams that take the most space, while the store's disk is low on it.
    pub largest_streams: &'a [String],
    /// Latest probe result. Its engine data always refers to the running process.
    pub probe: Option<&'a NodeHealthProbeResult>,
    /// The current time.
    pub now: Instant,
}

/// Computes all health checks.
#[must_use]
pub fn compute_checks(inputs: &HealthCheckInputs<'_>) -> CheckResults {
    CheckResults::new(|name| match name {
        HealthCheckName::EngineProcess => check_engine_process(inputs),
        HealthCheckName::NatsServer => check_nats_server(inputs),
        HealthCheckName::NatsJetstream => check_nats_jetstream(inputs),
        HealthCheckName::PeersReachable => check_peers(inputs),
        HealthCheckName::RegistryEntry => check_registry(inputs),
        HealthCheckName::ShareMounted => check_share(inputs),
        HealthCheckName::FirewallRules => check_firewall(inputs),
    })
}

fn check_engine_process(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    let status = inputs.engine;
    let pid =
        status.pid().map_or(HealthCheckMeasurement::Absent, |pid| HealthCheckMeasurement::Count(pid.into()));

    if let Some(result) = nimsforest::check_not_ready(inputs) {
        return result;
    }
    if let Some((fault, other_warnings)) = rank_faults(engine_process_faults(inputs)) {
        let severity = if status.pid().is_some() { HealthStatus::Warn } else { HealthStatus::Fail };
        let result = HealthCheckResult {
            other_warnings,
            ..HealthCheckResult::from_fault(severity, &fault, pid, inputs.now)
        };
        return if is_pending_fault(inputs, &fault) { result.in_progress() } else { result };
    }

    match status.pid() {
        Some(pid) => {
            let detail =
                if status.adopted { "adopted from the previous agent" } else { "started by this agent" };
            let engine = EngineProperties::of(inputs.settings);
            let text = if inputs.observed.engine.is_held() {
                let is_two_node_standby = nimsforest::is_two_node_standby(inputs);
                let failover_note =
                    if is_two_node_standby { "; a two-node forest has no automatic failover" } else { "" };
                format!("NimsForest is held as a standby (pid {pid}, {detail}){failover_note}")
            } else {
                format!("{} is running (pid {pid}, {detail})", engine.name)
            };
            HealthCheckResult::pass(HealthCheckMeasurement::Count(pid.into()), text, inputs.now)
        }
        None if inputs
            .machine
            .record(ReconcileStepName::Engine)
            .is_none_or(|record| record.checked_at.is_none()) =>
        {
            HealthCheckResult::starting()
        }
        None => {
            let fault = Fault::new(Reason::EngineStarting, "the engine has not started yet");
            HealthCheckResult::fail(&fault, HealthCheckMeasurement::Absent, inputs.now).in_progress()
        }
    }
}

/// Returns the faults of the engine process, the most direct cause first.
fn engine_process_faults(inputs: &HealthCheckInputs<'_>) -> Vec<Fault> {
    let status = inputs.engine;
    if status.ignores_sigterm && matches!(status.phase, ChildProcessPhase::Stopping { .. }) {
        let message = "the engine is still running after SIGTERM";
        return vec![Fault::new(Reason::EngineIgnoresTerm, message)];
    }
    if status.pid().is_some() {
        running_engine_faults(inputs)
    } else {
        Vec::from_iter(stopped_engine_fault(inputs))
    }
}

fn running_engine_faults(inputs: &HealthCheckInputs<'_>) -> Vec<Fault> {
    let status = inputs.engine;
    let nimsforest = &inputs.observed.nimsforest;

    // The engine keeps running, but the steps that it depends on may have failed since it started.
    let steps = [
        ReconcileStepName::Address,
        ReconcileStepName::NodeInfo,
        ReconcileStepName::DataDir,
        ReconcileStepName::Binaries,
        ReconcileStepName::Engine,
    ];
    let dependency_fault = steps.into_iter().find_map(|step| failed_step_fault(inputs, step));

    let of_process = [
        // A vanished store also makes writes fail, which no restart would cure.
        inputs.observed.vanished_store.and_then(|_| failed_step_fault(inputs, ReconcileStepName::DataDir)),
        hang_fault(inputs),
        inputs.observed.engine.store_load.fault(),
        inputs.log_error.cloned(),
        dependency_fault,
        inputs.disk_warning.cloned(),
        inputs.observed.panic.clone(),
    ];
    let mut faults: Vec<_> = of_process.into_iter().flatten().collect();

    if nimsforest.runs.pid().is_some() {
        faults.extend(nimsforest.queue.faults());
    }
    faults.extend(configured_engine(inputs.settings).find_warnings(&status.run_log.lines));
    faults.extend(log_flood_fault(status));
    faults.extend(nimsforest.runs.unrecognized_version_fault());
    faults.extend(nimsforest.runs.startup().into_iter().flat_map(|startup| startup.faults.clone()));

    let of_services = [
        nimsforest::no_failover_fault(inputs),
        nimsforest.webhooks.listen_fault(),
        nimsforest.webhooks.stored_faults().refused,
        nimsforest.webhooks.stored_faults().waiting,
        nimsforest.webhooks.unfit_fault(inputs.now),
    ];
    faults.extend(of_services.into_iter().flatten());
    faults
}

/// Returns why the engine is not running.
fn stopped_engine_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    if let Some(fault) = admission_fault(inputs) {
        return Some(fault);
    }
    if let Some(removed_at) = &inputs.observed.share.removed_at {
        return Some(removal_marker::removed_fault(inputs.settings, removed_at));
    }
    if let Some(fault) = &inputs.observed.full_disk {
        return Some(fault.clone());
    }
    if let ChildProcessPhase::Stopping { reason } = &inputs.engine.phase {
        return Some(match reason {
            Some(reason) => {
                Fault::new(Reason::EngineStopped, format!("the engine is being stopped: {reason}"))
            }
            None => Fault::new(Reason::EngineStarting, "the engine is being restarted"),
        });
    }

    let fault_from_step = |step| step_fault(inputs, step);
    fault_from_step(ReconcileStepName::DataDir)
        .or_else(|| fault_from_step(ReconcileStepName::Binaries))
        .or_else(|| inputs.diagnosis.cloned())
        .or_else(|| fault_from_step(ReconcileStepName::Engine).map(|fault| underlying_fault(inputs, &fault)))
        .or_else(|| failed_step_fault(inputs, ReconcileStepName::NodeInfo))
        .or_else(|| fault_from_step(ReconcileStepName::Address))
}

/// Returns the main one of a check's `faults`, and the warnings that it would hide. Commands do not wait for an advisory
/// warning, so the main fault is the first that is not advisory. Other such faults of a server are its consequences.
fn rank_faults(mut faults: Vec<Fault>) -> Option<(Fault, Vec<Fault>)> {
    faults.sort_by_key(|fault| fault.reason.is_advisory());
    let mut faults = faults.into_iter();
    let main = faults.next()?;

    let has_own_cause =
        |fault: &Fault| fault.reason.is_advisory() || fault.reason.code().starts_with("nimsforest_");
    Some((main, faults.filter(has_own_cause).collect()))
}

fn log_flood_fault(engine: &ChildProcessStatus) -> Option<Fault> {
    if !engine.log_flood {
        return None;
    }
    Some(Fault::new(Reason::EngineLogFlood, "the engine is flooding its log; the oldest output is dropped"))
}

/// Returns the reason why the node is no member of its forest, unless that is only a problem of the share.
fn admission_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    use Reason::{
        DocumentForeign, DocumentMissing, DocumentOutdated, IdConflict, NotAdmitted, OperatorUnpinned,
        Removed, SecretsLost, StateDir, UnsignedChange,
    };
    let reasons = [
        NotAdmitted,
        OperatorUnpinned,
        Removed,
        IdConflict,
        StateDir,
        SecretsLost,
        UnsignedChange,
        DocumentMissing,
        DocumentOutdated,
        DocumentForeign,
    ];

    let fault = failed_step_fault(inputs, ReconcileStepName::Document)?;
    if inputs.observed.share.admitted().is_some() || !reasons.contains(&fault.reason) {
        return None;
    }
    Some(fault)
}

/// Returns the fault of a hung engine. If something prevents its restart, that is reported instead.
fn hang_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    let hang = inputs.observed.engine.process.hang?;
    let restart_blocker = failed_step_fault(inputs, ReconcileStepName::Engine)
        .filter(|fault| fault.reason == Reason::EngineHung);
    Some(restart_blocker.unwrap_or_else(|| hang.fault(inputs.settings.hung_after)))
}

/// Returns the fault of a reconcile step that is drifted or pending.
fn step_fault(inputs: &HealthCheckInputs<'_>, step: ReconcileStepName) -> Option<Fault> {
    match &inputs.machine.record(step)?.state {
        ReconcileStepState::Stalled(fault) | ReconcileStepState::Pending(fault) => Some(fault.clone()),
        _ => None,
    }
}

/// Returns whether `fault` belongs to a pending reconcile step, which the agent is about to fix.
fn is_pending_fault(inputs: &HealthCheckInputs<'_>, fault: &Fault) -> bool {
    let mut records = ReconcileStepName::ALL.iter().filter_map(|&step| inputs.machine.record(step));
    records.any(|record| matches!(&record.state, ReconcileStepState::Pending(pending) if pending == fault))
}

/// Returns the fault of a reconcile step that the agent cannot fix right now. Pending steps are excluded.
fn failed_step_fault(inputs: &HealthCheckInputs<'_>, step: ReconcileStepName) -> Option<Fault> {
    match &inputs.machine.record(step)?.state {
        ReconcileStepState::Stalled(fault) => Some(fault.clone()),
        _ => None,
    }
}

/// Checks the server, and whether clients can reach it on the ports that they use.
fn check_nats_server(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    let base_result = check_from_probe(inputs, check_server);
    let base_result = nimsforest::check_monitor_port(inputs, &base_result).unwrap_or(base_result);
    if base_result.status != HealthStatus::Pass {
        return base_result;
    }
    let Some(probe) = inputs.probe else { return base_result };

    let observed_value = base_result.observed_value;
    let warn = |fault: &Fault| HealthCheckResult::warn(fault, observed_value, probe.finished_at);
    if let Some(cause) = &probe.proxy_error {
        let fault = Fault::new(Reason::EnginePortTaken, format!("cannot listen for clients on {cause}"));
        return HealthCheckResult::fail(&fault, observed_value, probe.finished_at);
    }
    if inputs
        .observed
        .engine
        .application_pid()
        .is_some_and(|pid| !inputs.observed.nimsforest.admits_clients(pid))
    {
        let message = "the server admits clients once it has caught up with the meta group";
        return warn(&Fault::new(Reason::NatsNoRoundTrip, message).mark_public()).in_progress();
    }
    // The server may have an outdated certificate or outdated pins.
    if let Some(fault) = lasting_step_fault(inputs, ReconcileStepName::Certificates) {
        return HealthCheckResult::warn(&fault, observed_value, inputs.now);
    }

    let ingress_fault = match inputs.observed.ingress.pid {
        // The ingress server keeps serving while it reloads, as it does whenever a node joins.
        Some(_) => lasting_step_fault(inputs, ReconcileStepName::Ingress),
        None => step_fault(inputs, ReconcileStepName::Ingress),
    };
    let tls_port_fault = match inputs.observed.network.tls_ports_digest {
        // The ports stay open while they get a new certificate.
        Some(_) => lasting_step_fault(inputs, ReconcileStepName::TlsPorts),
        None => step_fault(inputs, ReconcileStepName::TlsPorts),
    };
    let private_port_fault = match inputs.observed.network.private_port {
        Some(_) => lasting_step_fault(inputs, ReconcileStepName::PrivatePort),
        None => step_fault(inputs, ReconcileStepName::PrivatePort),
    };
    match ingress_fault.or(tls_port_fault).or(private_port_fault) {
        Some(fault) if is_pending_fault(inputs, &fault) => warn(&fault).in_progress(),
        Some(fault) => warn(&fault),
        None if probe.is_server_slow => {
            let message = "the server keeps taking over a second to respond, which delays its clients and the streams that it leads";
            warn(&Fault::new(Reason::ServerSlow, message).mark_public())
        }
        None => base_result,
    }
}

/// Returns the fault of a reconcile step, unless its first apply may still fix it.
fn lasting_step_fault(inputs: &HealthCheckInputs<'_>, step: ReconcileStepName) -> Option<Fault> {
    if inputs.machine.record(step)?.is_converging() { None } else { step_fault(inputs, step) }
}

/// Checks JetStream and the state of the meta group.
fn check_nats_jetstream(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    if inputs.engine.pid().is_some() && inputs.probe.is_some_and(|probe| probe.engine.is_none()) {
        let fault = Fault::new(Reason::EngineStarting, "the engine has started but has not been probed yet");
        return HealthCheckResult::warn(&fault, HealthCheckMeasurement::Absent, inputs.now).in_progress();
    }

    let mut base_result = check_from_probe(inputs, check_jetstream);
    // Only two health checks may fail. The exception is startup, when all checks fail until they have run.
    if base_result.reason != Some(Reason::Starting) {
        base_result.status = base_result.status.min(HealthStatus::Warn);
    }

    let faults = match base_result.reason {
        // Without a leader, a fault that keeps the witness from running is the more direct cause.
        Some(Reason::JetstreamNoLeader) => vec![
            witness_fault(inputs)
                .filter(|fault| fault.reason != Reason::WitnessDown)
                .or_else(|| quorum_lost_fault(inputs)),
        ],
        None => vec![
            step_fault(inputs, ReconcileStepName::Leave),
            inputs.observed.nimsforest.store_sync.fault(inputs.now),
            nimsforest::under_replicated_fault(&inputs.observed.nimsforest),
            not_member_fault(inputs),
            lagging_members_fault(&inputs.observed.cluster.view),
            witness_fault(inputs),
            inputs.observed.nimsforest.store_sync.mode_fault(),
        ],
        Some(_) => Vec::new(),
    };

    // Use the leader's member count, because a stale follower may still count removed members.
    let members = match &inputs.observed.cluster.view.meta_group {
        Some(group) if base_result.status != HealthStatus::Fail => u64::try_from(group.members.len()).ok(),
        _ => None,
    };
    let observed_value = members.map_or(base_result.observed_value, HealthCheckMeasurement::Count);

    let Some((fault, other_warnings)) = rank_faults(faults.into_iter().flatten().collect()) else {
        return HealthCheckResult { observed_value, ..base_result };
    };
    let mut result =
        HealthCheckResult::warn(&fault, observed_value, base_result.checked_at.unwrap_or(inputs.now));
    result.other_warnings = other_warnings;
    if fault.reason == Reason::MemberNotCurrent {
        result.not_current = members_not_current(&inputs.observed.cluster.view);
    }
    result
}

/// Returns a fault if too few members are reachable to elect a meta leader. Call this only when there is no leader.
fn quorum_lost_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    let view = &inputs.observed.cluster.view;
    let probe = inputs.probe?;
    if let Some((_, since)) = inputs.observed.cluster.leaderless_since
        && inputs.now.saturating_duration_since(since) < STARTUP_ELECTION_TIMEOUT
    {
        return None;
    }

    let reachable: Vec<&str> =
        probe.peers.iter().filter(|peer| peer.reachable).map(|peer| peer.node.as_str()).collect();
    let own_id = inputs.settings.node.as_str();
    let is_witness_reachable = match witness_assignment(&inputs.observed.share) {
        Some(assignment) if assignment.node == own_id => inputs.witness.pid().is_some(),
        Some(assignment) => reachable.contains(&assignment.node.as_str()),
        None => false,
    };
    let reachable_count = 1 + reachable.len() + usize::from(is_witness_reachable);
    let voters = MetaVoters::of_reported_size(reachable_count, view.meta_group_size);
    if voters.total == 0 || voters.has_quorum() {
        return None;
    }

    let message = format!(
        "no quorum: only {reachable_count} of {} meta group members are reachable",
        view.meta_group_size
    );
    Some(Fault::new(Reason::QuorumLost, message).mark_public())
}

/// Returns a fault if the server appears healthy but is not a member of the meta group. A leader does not readmit a
/// server within five minutes of its peer-remove. A server has not finished joining until it can be given replicas.
fn not_member_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    let view = &inputs.observed.cluster.view;
    let leader = view.meta_leader()?;
    let own_id = inputs.settings.node.as_str();
    let is_member =
        !view.is_unannounced && view.meta_group.as_ref().is_none_or(|group| group.has_member(own_id));
    // Only a generated configuration guarantees that the server is named after the node.
    if !EngineProperties::of(inputs.settings).reads_generated_config || is_member {
        return None;
    }

    let message = format!("this node is not yet a member of the meta group led by {leader}");
    Some(Fault::new(Reason::NotMember, message).mark_public())
}

/// Returns a fault if the meta leader reports members as not current, which is the first reliable sign of a dead node.
fn lagging_members_fault(view: &ProbedClusterState) -> Option<Fault> {
    let group = view.meta_group.as_ref()?;
    let lagging = members_not_current(view).join(", ");
    if lagging.is_empty() {
        return None;
    }

    let message = format!("meta leader {} reports these members as not current: {lagging}", group.leader);
    Some(Fault::new(Reason::MemberNotCurrent, message).mark_public())
}

fn members_not_current(view: &ProbedClusterState) -> Vec<String> {
    let members = view.meta_group.iter().flat_map(|group| &group.members);
    members
        .filter(|member| !member.current && !view.briefly_behind.contains(&member.name))
        .map(|member| member.name.clone())
        .collect()
}

/// Returns the fault of the witness assigned to this node: it is not running, or it holds a stream replica.
fn witness_fault(inputs: &HealthCheckInputs<'_>) -> Option<Fault> {
    let assignment = witness_assignment(&inputs.observed.share)
        .filter(|assignment| assignment.node == inputs.settings.node.as_str())?;
    let fault_from_step = step_fault(inputs, ReconcileStepName::Witness);
    if inputs.witness.pid().is_some() {
        return fault_from_step.filter(|fault| fault.reason == Reason::StreamOnWitness);
    }

    let should_run = inputs.machine.is_in_sync(ReconcileStepName::Witness);
    if let Some(SpawnError { kind: SpawnErrorKind::Rejected(fault), .. }) = &inputs.witness.spawn_error {
        let message = format!("cannot start witness {}: {fault}", assignment.name);
        return Some(Fault { message, ..Fault::clone(fault) });
    }

    if let Some(fault) = fault_from_step
        && fault.reason != Reason::WitnessDown
    {
        return Some(fault);
    }
    if !should_run {
        return None;
    }

    let exit = inputs.witness.last_exit.as_ref();
    let detail = exit.map_or(String::new(), |exit| format!(" (exited at {})", exit.time));
    Some(Fault::new(Reason::WitnessDown, format!("witness {} is not running{detail}", assignment.name)))
}

fn witness_assignment(share: &ObservedShare) -> Option<&QuorumWitnessAssignment> {
    share.cluster_record()?.witness.as_ref()
}

fn check_from_probe(
    inputs: &HealthCheckInputs<'_>,
    evaluate: fn(&crate::node::EngineProbeResult) -> NatsHealthCheckResult,
) -> HealthCheckResult {
    let engine_probe = inputs.probe.and_then(|probe| Some((probe.engine.as_ref()?, probe.finished_at)));
    match engine_probe {
        Some((engine, at)) => match evaluate(engine) {
            Ok(passed) => HealthCheckResult::pass(passed.value, passed.message, at),
            Err(fault) => HealthCheckResult::fail(&fault, HealthCheckMeasurement::Absent, at),
        },
        None if inputs.engine.pid().is_none() => {
            let fault = Fault::new(Reason::NatsUnreachable, "the engine is not running");
            HealthCheckResult::fail(&fault, HealthCheckMeasurement::Absent, inputs.now)
        }
        None => HealthCheckResult::starting(),
    }
}

fn check_peers(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    let Some(probe) = inputs.probe else {
        return HealthCheckResult::starting();
    };
    let peers = &probe.peers;
    let reachable = peers.iter().filter(|peer| peer.reachable).count();
    let observed_value = HealthCheckMeasurement::Count(u64::try_from(reachable).unwrap_or(u64::MAX));

    let list = |predicate: fn(&crate::node::PeerReachabilityResult) -> bool| {
        let names: Vec<_> =
            peers.iter().filter(|peer| predicate(peer)).map(|peer| peer.node.as_str()).collect();
        names.join(", ")
    };
    let unreachable = list(|peer| !peer.reachable && peer.unlisted_source.is_none());
    let unrouted = list(|peer| peer.reachable && !peer.has_route);
    let ignored = describe_ignored_entries(&inputs.observed.share);
    let ignored_note = ignored.as_ref().map_or(String::new(), |ignored| format!("; {ignored}"));
    let warn = |reason, message| {
        HealthCheckResult::warn(&Fault::new(reason, message).mark_public(), observed_value, probe.finished_at)
    };

    let describe_skew = |peer: &crate::node::PeerReachabilityResult| {
        Some(format!("no route to {}, whose clock is {} this node's", peer.node, peer.clock_skew?))
    };
    let skewed: Vec<_> = peers.iter().filter_map(describe_skew).collect();
    let describe_mtu = |peer: &crate::node::PeerReachabilityResult| {
        Some(format!("packets of more than {} bytes do not reach {}", peer.max_packet_bytes?, peer.node))
    };
    let narrow_paths: Vec<_> = peers.iter().filter_map(describe_mtu).collect();
    let foreign_route_fault = inputs.observed.cluster.foreign_routes_since.and_then(|since| {
        probe.view.foreign_routes.fault(probe.finished_at.saturating_duration_since(since))
    });

    let result = if let Some(fault) = foreign_route_fault {
        HealthCheckResult::warn(&fault, observed_value, probe.finished_at)
    } else if !skewed.is_empty() {
        warn(Reason::ClockSkew, skewed.join("; "))
    } else if !narrow_paths.is_empty() {
        warn(Reason::PathMtu, narrow_paths.join("; "))
    } else if !unreachable.is_empty() {
        warn(Reason::PeerUnreachable, format!("unreachable peers: {unreachable}{ignored_note}"))
    } else if let Some(fault) = source_mismatch_fault(peers) {
        HealthCheckResult::warn(&fault, observed_value, probe.finished_at)
    } else if !unrouted.is_empty() {
        warn(Reason::PeerNoRoute, format!("no route to {unrouted}{ignored_note}"))
    } else if let Some(ignored) = ignored {
        warn(Reason::PeersIgnored, ignored)
    } else {
        let text = match peers.len() {
            0 => "no other nodes in this forest".to_owned(),
            1 => "the only peer is reachable".to_owned(),
            count => format!("all {count} peers are reachable"),
        };
        HealthCheckResult::pass(observed_value, text, probe.finished_at)
    };
    HealthCheckResult { peers: Some(peers.clone()), ..result }
}

/// Returns a fault if peers see this node connect from an address that is not in its registry entry.
fn source_mismatch_fault(peers: &[crate::node::PeerReachabilityResult]) -> Option<Fault> {
    let rejecting =
        peers.iter().filter_map(|peer| Some((peer.node.as_str(), peer.unlisted_source?.to_string())));
    let (names, source_ips): (Vec<_>, BTreeSet<_>) = rejecting.unzip();
    if names.is_empty() {
        return None;
    }
    let names = names.join(", ");
    let source_ips = source_ips.into_iter().collect::<Vec<_>>().join(", ");
    let message = format!(
        "this node is blocked by {names}: its source address {source_ips} is not in its registry entry"
    );
    let public = format!("this node connects to {names} from an address that is not in its registry entry");
    Some(Fault::new(Reason::PeerSourceMismatch, message).with_public_message(public))
}

/// Describes the registry entries of this forest that are not used as peers.
fn describe_ignored_entries(share: &ObservedShare) -> Option<String> {
    let ignored = &share.peers().skipped;
    if ignored.count == 0 {
        return None;
    }
    Some(format!("some registry entries are ignored: {ignored}"))
}

fn check_registry(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    let last_read = inputs.observed.share.registry.as_ref().and_then(|read| read.read_at);
    let last_read = last_read.map(|read_at| inputs.observed.share.known_current_at(read_at));
    let observed_value = last_read.map_or(HealthCheckMeasurement::Absent, HealthCheckMeasurement::Since);
    let Some(record) = inputs.machine.record(ReconcileStepName::Registry) else {
        return HealthCheckResult::starting();
    };
    let at = record.checked_at.unwrap_or(inputs.now);

    if let Some(fault) = admission_fault(inputs) {
        return HealthCheckResult::warn(&fault, observed_value, at);
    }
    // It is reported first, because whoever made the change could also cause the other faults in order to hide it.
    let ignored_document =
        inputs.observed.share.trusted.as_ref().and_then(|read| read.ignored_change.as_ref());
    if let Some(fault) = ignored_document.or(inputs.observed.share.tampering.as_ref()) {
        return HealthCheckResult::warn(fault, observed_value, at);
    }

    match &record.state {
        ReconcileStepState::Unknown => HealthCheckResult::starting(),
        ReconcileStepState::InSync(detail) => match failed_step_fault(inputs, ReconcileStepName::Document)
            .or_else(|| step_fault(inputs, ReconcileStepName::ClusterRecord))
            .or_else(|| quarantine_fault(&inputs.observed.share))
        {
            Some(fault) => HealthCheckResult::warn(&fault, observed_value, at),
            None => HealthCheckResult::pass(observed_value, detail.clone(), at),
        },
        ReconcileStepState::Pending(fault) => {
            HealthCheckResult::warn(fault, observed_value, at).in_progress()
        }
        ReconcileStepState::Stalled(fault) => {
            HealthCheckResult::warn(&underlying_fault(inputs, fault), observed_value, at)
        }
        ReconcileStepState::Blocked(blocker) => match blocking_step_fault(inputs, *blocker) {
            Some(fault) => HealthCheckResult::warn(&fault, observed_value, at),
            None => HealthCheckResult::starting(),
        },
    }
}

/// Returns a fault while the share holds the corrupt files of a registry that has been repaired.
fn quarantine_fault(share: &ObservedShare) -> Option<Fault> {
    let last = share.quarantined_files.last()?;
    let others = match share.quarantined_files.len() - 1 {
        0 => String::new(),
        count => format!(" ({count} older corrupt registry files are in the same directory)"),
    };

    let message = format!(
        "the registry was corrupt and has been repaired; the corrupt file was saved as {last}{others}"
    );
    Some(Fault::new(Reason::RegistryQuarantined, message))
}

/// If `fault` only reports a missing cluster record or firewall rules, returns the fault that explains why they are missing.
/// Otherwise returns `fault`.
fn underlying_fault(inputs: &HealthCheckInputs<'_>, fault: &Fault) -> Fault {
    let cause = match fault.reason {
        Reason::SecretsMissing => failed_step_fault(inputs, ReconcileStepName::Document)
            .or_else(|| failed_step_fault(inputs, ReconcileStepName::ClusterRecord)),
        Reason::FirewallDrifted => {
            failed_step_fault(inputs, ReconcileStepName::Firewall).as_ref().map(unprotected_start_fault)
        }
        _ => None,
    };
    cause.unwrap_or_else(|| fault.clone())
}

/// Returns the fault of the reconcile step `blocker`, which blocks another step. Returns `None` if it has not been
/// checked yet.
fn blocking_step_fault(inputs: &HealthCheckInputs<'_>, blocker: ReconcileStepName) -> Option<Fault> {
    let fault = step_fault(inputs, blocker)?;
    let message = format!("blocked by step {}: {}", blocker.as_str(), fault.message);
    Some(Fault { message, public_override: None, ..fault })
}

fn check_share(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    if inputs.settings.share.is_none() && !inputs.settings.has_built_in_share {
        // The registry check covers a plain directory. There is no share that could fail.
        return HealthCheckResult::pass(HealthCheckMeasurement::Absent, "no share configured", inputs.now);
    }

    let step = ReconcileStepName::Share;
    let latency = if inputs.machine.is_in_sync(step) { inputs.observed.share.latency } else { None };
    check_from_step(
        inputs,
        step,
        latency.map(|time| HealthCheckMeasurement::Millis(time.as_secs_f64() * 1e3)),
    )
}

fn check_firewall(inputs: &HealthCheckInputs<'_>) -> HealthCheckResult {
    let rules = inputs.observed.network.firewall_rules.map(HealthCheckMeasurement::Count);
    check_from_step(inputs, ReconcileStepName::Firewall, rules)
}

/// Reports the state of a reconcile step as a health check that has measured `value`.
fn check_from_step(
    inputs: &HealthCheckInputs<'_>,
    step: ReconcileStepName,
    value: Option<HealthCheckMeasurement>,
) -> HealthCheckResult {
    let Some(record) = inputs.machine.record(step) else { return HealthCheckResult::starting() };
    let at = record.checked_at.unwrap_or(inputs.now);
    let value = value.unwrap_or(HealthCheckMeasurement::Absent);
    match &record.state {
        ReconcileStepState::Unknown | ReconcileStepState::Blocked(_) => HealthCheckResult::starting(),
        ReconcileStepState::InSync(detail) => HealthCheckResult::pass(value, detail.clone(), at),
        ReconcileStepState::Pending(fault) => HealthCheckResult::warn(fault, value, at).in_progress(),
        ReconcileStepState::Stalled(fault) => HealthCheckResult::warn(fault, value, at),
    }
}

#[cfg(test)]
mod tests;
