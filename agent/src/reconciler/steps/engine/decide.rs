//! Decides the next action for the engine from the desired state, the actual state and the previous actions. Pure.
//!
//! A server is reloaded only after it has responded, because the signal kills a server that is still starting. It is
//! not reloaded if it is known to have the configuration already.

use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;

use super::action::EngineProcessAction;
use super::desired::{DesiredEngine, EngineRunSpec};
use super::release::ReleaseInputs;
use super::restart::PendingEngineRestart;
use crate::membership::join_marker::MetaGroupJoinPhase;
use crate::membership::restart_order;
use crate::node::{LaunchComparison, ObservedChildProcess};
use crate::reconciler::steps::ReconcileDecision;
use crate::servers::engine::launch_digest::EngineLaunchConfigHash;
use crate::servers::engine::launch_spec::ServerLaunchSpec;

/// Minimum delay before another reload for an unreachable JetStream API. It lets the next probes show whether the last
/// reload helped.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// In-memory record of what the reconciler last did to the engine: run requests, reloads and replacements.
#[derive(Clone, Default)]
pub(super) struct EngineReconcileState {
    pub(super) last_request: Option<EngineRunOrStopRequest>,
    /// Time of the last reload signal sent to the engine.
    pub(super) last_reload_at: Option<Instant>,
    /// Pid and time of the last request to release or replace a process.
    pub(super) last_request_for_pid: Option<(u32, Instant)>,
}

/// A request to the process supervisor to run or stop the engine.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum EngineRunOrStopRequest {
    /// Run the engine with this command with this validated configuration.
    Run(Box<ServerLaunchSpec>),
    /// Stop the engine.
    Stop,
}

impl EngineReconcileState {
    /// Returns the engine command and config last sent to the supervisor, unless the last request was to stop.
    pub(super) fn requested_spec(&self) -> Option<&ServerLaunchSpec> {
        match &self.last_request {
            Some(EngineRunOrStopRequest::Run(spec)) => Some(spec.as_ref()),
            _ => None,
        }
    }
}

pub(super) struct EngineReconcileInputs<'a> {
    pub(super) now: Instant,
    pub(super) child: ObservedChildProcess,
    /// The engine's pid, if it is a nats-server configured by the agent and it responds.
    pub(super) server_pid: Option<u32>,
    /// The NATS version of the responding engine process.
    pub(super) version: Option<NatsVersion>,
    /// Whether the server follows a meta leader but its JetStream API is unreachable.
    pub(super) is_api_unreachable: bool,
    /// Further observed state that matters only if the engine should run.
    pub(super) actual: ObservedEngineState<'a>,
}

impl EngineReconcileInputs<'_> {
    pub(super) fn launch_comparison(&self) -> Option<LaunchComparison> {
        let is_outdated = match self.actual.launch_match {
            LaunchOptionsMatch::Matches(_) => false,
            LaunchOptionsMatch::Differs => true,
            LaunchOptionsMatch::NoLaunchSpec => return None,
        };
        Some(LaunchComparison { pid: self.child.pid?, is_outdated })
    }
}

/// How the running engine's launch options (environment, arguments and files) compare with the current configuration.
#[derive(Default)]
pub(super) enum LaunchOptionsMatch {
    /// The engine was started with the currently configured launch options. Their hash is persisted.
    Matches(EngineLaunchConfigHash),
    /// The engine was started with launch options that differ from the configured ones.
    Differs,
    /// There are no desired launch options to compare with, as with a process that is not identified yet.
    #[default]
    NoLaunchSpec,
}

/// The observed state of the engine that matters when the engine should run.
#[derive(Default)]
pub(super) struct ObservedEngineState<'a> {
    /// The error if the system user that the engine runs as cannot be used.
    pub(super) service_user_error: Option<Fault>,
    /// Whether the engine would start with the desired configuration.
    pub(super) is_config_written: bool,
    /// Whether the latest nats-server process has loaded the desired configuration.
    pub(super) is_config_loaded: bool,
    pub(super) launch_match: LaunchOptionsMatch,
    /// Describes the operator's options that have changed and that only a restart can apply.
    pub(super) unreloadable_change: Option<Fault>,
    /// The reason why the engine must not start, because its binary is not allowed to use the JetStream store or the
    /// firewall does not protect it.
    pub(super) start_blocker: Option<Fault>,
    /// The reason to restart the engine process, if any.
    pub(super) restart: Option<PendingEngineRestart>,
    /// Whether an engine restart requested by the operator has completed.
    pub(super) is_restart_complete: bool,
    /// The state of the process, if that should be NimsForest.
    pub(super) release: Option<ReleaseInputs<'a>>,
}

/// A fact about the engine to persist for later runs of the agent.
pub(super) enum EngineFactToPersist {
    /// Persist the id of the forest's bootstrap and how far this node has got in joining the meta group.
    JoinPhase(String, MetaGroupJoinPhase),
    /// Persist the engine's pid and a hash of the launch options that it was started with.
    LaunchDigest(u32, EngineLaunchConfigHash),
    /// Persist the version of the server that writes to the store.
    Version(NatsVersion),
    /// Persist that the engine restart which the operator requested has completed.
    RestartCompleted,
}

pub(super) fn decide(
    inputs: &EngineReconcileInputs<'_>,
    desired: &DesiredEngine,
    state: &EngineReconcileState,
) -> (ReconcileDecision<EngineProcessAction>, Vec<EngineFactToPersist>) {
    let child = inputs.child;
    let drifted = |reason, message: &str| {
        ReconcileDecision::Pending(Fault::new(reason, message), EngineProcessAction::FollowDesiredState)
    };

    // Persist the version as early as possible, because it keeps older servers off the store.
    let mut updates = Vec::from_iter(inputs.version.map(EngineFactToPersist::Version));

    let is_stopped = state.last_request == Some(EngineRunOrStopRequest::Stop);
    let decision = match desired {
        DesiredEngine::Stop(cause) | DesiredEngine::LameDuckStop(cause) if is_stopped => {
            ReconcileDecision::InSync(format!("stopped: {cause}"))
        }
        DesiredEngine::Stop(cause) | DesiredEngine::LameDuckStop(cause) => {
            drifted(Reason::EngineStopped, cause)
        }
        DesiredEngine::StopWithFault(fault) if is_stopped || child.is_unsupervised() => {
            ReconcileDecision::Waiting(fault.clone())
        }
        DesiredEngine::StopWithFault(fault) => {
            ReconcileDecision::Pending(fault.clone(), EngineProcessAction::FollowDesiredState)
        }
        // Send an explicit stop, because the supervisor would otherwise restart the engine.
        DesiredEngine::DoNotStart(fault) if state.requested_spec().is_some() && child.pid.is_none() => {
            ReconcileDecision::Pending(fault.clone(), EngineProcessAction::FollowDesiredState)
        }
        DesiredEngine::DoNotStart(fault) => ReconcileDecision::Waiting(fault.clone()),
        DesiredEngine::AcquireJoinSlot(..) | DesiredEngine::BecomeBootstrapPeer => {
            drifted(Reason::WaitsForFounder, "the engine is waiting for its slot to join the meta group")
        }
        DesiredEngine::Run(run) => decide_run(inputs, run, state, &mut updates),
    };
    (decision, updates)
}

fn decide_run(
    inputs: &EngineReconcileInputs<'_>,
    run: &EngineRunSpec,
    state: &EngineReconcileState,
    updates: &mut Vec<EngineFactToPersist>,
) -> ReconcileDecision<EngineProcessAction> {
    let actual = &inputs.actual;
    let spec = &run.spec;
    let process_decision = decide_process(inputs, run, state, updates);

    let is_requested = state.requested_spec() == Some(spec);
    let drift = if run.releases_join_slot {
        "the engine has joined the meta group but has not released its join slot yet"
    } else if let Some(fault) = &actual.service_user_error {
        // Report this for a running engine too, so that it is not stopped in favour of one that cannot start.
        return ReconcileDecision::Waiting(fault.clone());
    } else if !is_requested || !actual.is_config_written || inputs.child.stopped {
        // `stopped` means that the reconciler stopped the engine while the node was marked as removed or its disk was full.
        "the engine is not running with the current configuration yet"
    } else if matches!(
        run.join_marker,
        Some((_, MetaGroupJoinPhase::Bootstrapping | MetaGroupJoinPhase::Joining))
    ) {
        "the engine must join the meta group again"
    } else if !run.expired_grants.is_empty() {
        "the join slots of nodes that have not joined must be withdrawn"
    } else {
        // Persist this again in case its file was lost.
        if let Some((bootstrap_id, phase)) = &run.join_marker {
            updates.push(EngineFactToPersist::JoinPhase(bootstrap_id.clone(), *phase));
        }
        return process_decision;
    };

    let action = if let ReconcileDecision::Pending(_, action) = process_decision {
        action
    } else {
        EngineProcessAction::FollowDesiredState
    };
    ReconcileDecision::Pending(Fault::new(Reason::EngineStarting, drift), action)
}

/// Decides what to do with the running engine process, assuming that everything else is in sync.
fn decide_process(
    inputs: &EngineReconcileInputs<'_>,
    run: &EngineRunSpec,
    state: &EngineReconcileState,
    updates: &mut Vec<EngineFactToPersist>,
) -> ReconcileDecision<EngineProcessAction> {
    let actual = &inputs.actual;
    let spec = &run.spec;
    if actual.is_restart_complete {
        updates.push(EngineFactToPersist::RestartCompleted);
    }

    // Never stop a process that could not be started again.
    if let Some(restart) = &actual.restart
        && !matches!(restart.action, restart_order::RollingRestartAction::Wait(_))
        && actual.start_blocker.is_none()
    {
        return ReconcileDecision::Pending(
            restart.fault.clone(),
            EngineProcessAction::Restart(restart.clone()),
        );
    }

    if let (Some(pid), LaunchOptionsMatch::Matches(digest)) = (inputs.child.pid, &actual.launch_match) {
        updates.push(EngineFactToPersist::LaunchDigest(pid, digest.clone()));
    }
    if actual.start_blocker.is_none()
        && actual.restart.is_none()
        && let Some(decision) = actual.release.and_then(|it| it.next_action(state.last_request_for_pid))
    {
        return decision;
    }

    if let Some(pid) = inputs.child.pid {
        if matches!(actual.launch_match, LaunchOptionsMatch::Differs) {
            return ReconcileDecision::Waiting(restart_needed_fault(pid));
        }
        // The server would reject the whole reload, and log the option's value, which may be a secret.
        if let Some(fault) = &actual.unreloadable_change {
            // A restart is bad advice while the engine could not start again.
            let blocker = actual.start_blocker.as_ref().map(|blocker| unrestartable_fault(pid, blocker));
            return ReconcileDecision::Waiting(blocker.unwrap_or_else(|| fault.clone()));
        }
    }
    if let Some(reload_decision) = inputs.server_pid.and_then(|pid| decide_reload(inputs, pid, state)) {
        return reload_decision;
    }

    if let (Some(pid), Some(fault)) = (inputs.child.pid, &actual.start_blocker) {
        return ReconcileDecision::Waiting(unrestartable_fault(pid, fault));
    }
    // This comes after the reload check, so a server that is waiting to restart still learns about new peers.
    if let Some(restart) = &actual.restart {
        return ReconcileDecision::Waiting(restart.fault.clone());
    }

    let binary = spec.command.binary.display();
    let file = spec.config_path.display();
    ReconcileDecision::InSync(format!("set to run {binary} with config {file}"))
}

fn unrestartable_fault(pid: u32, blocker: &Fault) -> Fault {
    let message = format!(
        "{}; the engine (pid {pid}) keeps running, but cannot be restarted if it stops",
        blocker.message
    );
    Fault { message, ..blocker.clone() }
}

fn restart_needed_fault(pid: u32) -> Fault {
    let message = format!(
        "the engine (pid {pid}) needs a restart: node_id, listen or engine (including its command, environment \
         variables and files) changed since it started"
    );
    Fault::new(Reason::EngineRestartNeeded, message)
}

/// Returns a reload decision if the server `pid` needs one.
fn decide_reload(
    inputs: &EngineReconcileInputs<'_>,
    pid: u32,
    state: &EngineReconcileState,
) -> Option<ReconcileDecision<EngineProcessAction>> {
    let fault = if !inputs.actual.is_config_loaded {
        Fault::new(Reason::EngineReloadUnconfirmed, "the engine has not reloaded its new configuration yet")
    } else if needs_reload_for_api(inputs, state) {
        let message = "the JetStream API is unreachable from the engine although there is a meta leader; the engine \
             needs a reload";
        Fault::new(Reason::JetstreamApiUnreachable, message)
    } else {
        return None;
    };
    Some(ReconcileDecision::Pending(fault, EngineProcessAction::Reload(pid)))
}

/// Returns whether the server needs a reload because its JetStream API cannot reach the meta leader that it follows.
fn needs_reload_for_api(inputs: &EngineReconcileInputs<'_>, state: &EngineReconcileState) -> bool {
    let reloaded_recently =
        state.last_reload_at.is_some_and(|at| inputs.now.saturating_duration_since(at) < MIN_RELOAD_INTERVAL);
    inputs.is_api_unreachable && !reloaded_recently
}

#[cfg(test)]
mod tests;
