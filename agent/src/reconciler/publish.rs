//! Publishes the reconciler's state as the node status, events, systemd's status line and log messages.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::engine_exit::LastEngineExit;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::time::round_to_seconds;
use forest_core::health::{
    AgentStep, JetStreamUsageReport, MachineBootReport, NimsforestEventsReport, NimsforestRole,
    ReconcileStepName,
};
use forest_core::nats::jetstream_config::JetStreamSyncPolicy;
use forest_core::output::{EventStatus, EventSubject};
use forest_host::load_average;
use forest_host::supervisor::ChildProcessStatus;
use jiff::Timestamp;
use tokio::sync::watch;

use crate::firewall::policy::peer_addresses;
use crate::node::nimsforest::role::DesiredNimsforestRole;
use crate::node::{
    AgentEventLog, CheckResults, ClientProxyTarget, ClusterStatus, EngineStatus, NodeHealthProbeResult,
    NodeStatus, ObservedNodeState,
};
use crate::reconciler::checks::{HealthCheckInputs, compute_checks};
use crate::reconciler::events::{NodeEvent, NodeEventDetector, NodeEventInputs};
use crate::reconciler::systemd;
use crate::servers::engine::EngineProperties;

/// The channels on which the reconciler publishes its state.
pub struct ReconcilerOutputs {
    /// The observed state, from which the prober takes its targets. The reconciler starts from the channel's initial
    /// value, which holds what a previous run cached.
    pub observed: watch::Sender<ObservedNodeState>,
    /// The status that `/health` reports.
    pub status_updates: watch::Sender<Arc<NodeStatus>>,
    /// The engine's pid.
    pub engine_pid: watch::Sender<Option<u32>>,
}

/// Publisher of the reconciler's state. It emits events, log messages and status lines only for changes.
pub(super) struct NodeStatusPublisher {
    outputs: ReconcilerOutputs,
    systemd: systemd::SystemdNotifier,
    status_line: String,
    event_detector: NodeEventDetector,
    auxiliary_crashes: BTreeMap<&'static str, LastEngineExit>,
    /// Whether, at the previous publish, the founder was waiting for the nodes that were planted with it.
    was_awaiting_bootstrap_peers: bool,
}

impl NodeStatusPublisher {
    pub(super) fn new(outputs: ReconcilerOutputs, systemd: systemd::SystemdNotifier) -> Self {
        Self {
            outputs,
            systemd,
            status_line: String::new(),
            event_detector: NodeEventDetector::default(),
            auxiliary_crashes: BTreeMap::new(),
            was_awaiting_bootstrap_peers: false,
        }
    }

    pub(super) fn publish_observed(&self, observed: &ObservedNodeState) {
        self.outputs.observed.send_replace(observed.clone());
    }

    /// Publishes the time at which the share was confirmed to be unchanged. No task waits for that, so none is woken.
    pub(super) fn publish_share_confirmation(&self, confirmed_at: Instant) {
        self.outputs.observed.send_if_modified(|observed| {
            observed.share.confirmed_at = Some(confirmed_at);
            false
        });
    }

    /// Returns the age of the published status.
    pub(super) fn status_age(&self) -> Duration {
        self.outputs.status_updates.borrow().last_heartbeat.elapsed()
    }

    pub(super) fn publish_engine_pid(&self, pid: Option<u32>) {
        self.outputs.engine_pid.send_if_modified(|published| std::mem::replace(published, pid) != pid);
    }

    /// Publishes the current state. `step_override` replaces the reconcile step name during shutdown.
    pub(super) fn publish(&mut self, inputs: &HealthCheckInputs<'_>, step_override: Option<AgentStep>) {
        let mut checks = compute_checks(inputs);
        let previous = Arc::clone(&self.outputs.status_updates.borrow());
        for (check, (_, earlier)) in checks.iter_mut().zip(previous.checks.iter()) {
            check.since =
                check.reason.map(|_| earlier.since.unwrap_or_else(|| round_to_seconds(Timestamp::now())));
        }

        let mut events = previous.events.clone();
        log_check_changes(&previous.checks, &checks);
        self.report_witness_fallback(inputs, &mut events);
        let step = step_override.unwrap_or_else(|| current_step(inputs, &checks));
        // It is no news that the checks fail while the agent stops the servers.
        if step != AgentStep::Stopping {
            let event_inputs = NodeEventInputs::collect(inputs, &checks, &step);
            for event in self.event_detector.observe(&event_inputs, &checks, inputs.now) {
                log_and_record(&event, &mut events);
            }
        }

        let status = systemd::status_text(&step, &checks);
        if status != self.status_line {
            self.systemd.set_status(&status);
            self.status_line = status;
        }

        let engine = inputs.engine;
        let version = inputs.probe.and_then(NodeHealthProbeResult::version);
        let mut load = inputs.probe.map(NodeHealthProbeResult::load).unwrap_or_default();
        load.load_average_percent = load_average::read_percent();
        let mut cpu_history = previous.engine.cpu_history.clone();
        cpu_history.record(load.cpu_percent, inputs.now);
        let unreachable_since = previous.cluster.next_unreachable_since(&checks, inputs.now);

        let node_status = NodeStatus {
            last_heartbeat: inputs.now,
            boot: read_boot(previous.boot.as_ref()),
            network: inputs.observed.network.clone(),
            step,
            engine: EngineStatus {
                properties: EngineProperties::of(inputs.settings),
                version: version.or_else(|| previous.engine.version.clone()),
                pid: engine.pid(),
                restarts: engine.restarts,
                last_exit: engine.last_exit.clone(),
                last_crash: engine.last_crash.clone(),
                auxiliary_crashes: self.auxiliary_crashes.clone(),
                log_tail: engine.log_tail.iter().cloned().collect(),
                load,
                cpu_history,
            },
            role: nimsforest_role(inputs),
            proxy_target: proxy_target(inputs),
            checks,
            cluster: ClusterStatus {
                peer_ips: peer_addresses(&inputs.observed.share.peers()).into_iter().collect(),
                operator_keys: match &inputs.observed.share.document {
                    Some(document) if document.is_open() => document.content().operators.clone(),
                    _ => inputs.settings.operator.keys.clone(),
                },
                unreachable_since,
                leader: inputs.observed.cluster.view.reported_leader.clone(),
                is_founder: is_founder(inputs),
                runs_witness: inputs.observed.witness.pid.is_some(),
                users_with_denied_inbox: inputs
                    .probe
                    .map(|probe| probe.users_with_denied_inbox.clone())
                    .unwrap_or_default(),
                jetstream: jetstream_usage(inputs),
                applied_document: inputs.observed.applied_document(),
                server_config: inputs.observed.server_config_progress(),
                nimsforest_start: inputs.observed.nimsforest.start_result(),
                nimsforest_events: nimsforest_events(inputs),
                oldest_open_event: inputs.observed.nimsforest.queue.oldest_open_event(),
                signed_document: inputs.observed.share.document.clone(),
                has_interrupted_operation: inputs
                    .observed
                    .share
                    .trusted
                    .as_ref()
                    .is_some_and(|read| read.has_interrupted_operation),
            },
            events,
            ..(*previous).clone()
        };
        self.outputs.status_updates.send_replace(Arc::new(node_status));
    }

    /// Records the last crash of the server that `step` manages, and an event once it has been restarted.
    pub(super) fn record_server_status(&mut self, step: ReconcileStepName, status: &ChildProcessStatus) {
        if step != ReconcileStepName::Engine
            && let Some(crash) = &status.last_crash
        {
            self.auxiliary_crashes.insert(step.as_str(), crash.clone());
        }

        if let Some(event) = self.event_detector.observe_server(step, status) {
            self.outputs
                .status_updates
                .send_modify(|node_status| log_and_record(&event, &mut Arc::make_mut(node_status).events));
        }
    }

    fn report_witness_fallback(&mut self, inputs: &HealthCheckInputs<'_>, events: &mut AgentEventLog) {
        let Some(record) = inputs.observed.share.cluster_record() else { return };
        if std::mem::replace(&mut self.was_awaiting_bootstrap_peers, record.is_pair_bootstrap)
            && record.witness.is_some()
        {
            let message = format!(
                "timed out waiting for the other initial nodes; {} bootstraps the meta group with a witness",
                record.founder
            );
            events.push(EventSubject::Step(ReconcileStepName::Witness), EventStatus::Info, None, &message);
        }
    }

    /// Records the outcome and duration of applying a reconcile step in the statistics.
    pub(super) fn record_apply(&self, step: ReconcileStepName, succeeded: bool, duration: Duration) {
        self.outputs.status_updates.send_modify(|node_status| {
            Arc::make_mut(node_status).step_stats.record(step.as_str(), succeeded, duration);
        });
    }

    /// Records an event for an action of the agent itself.
    pub(super) fn record_event(&self, subject: EventSubject, reason: Option<Reason>, message: &str) {
        self.outputs.status_updates.send_modify(|node_status| {
            Arc::make_mut(node_status).events.push(subject, EventStatus::Info, reason, message);
        });
    }
}

/// Returns the name of the node's current reconcile step. It is `ready` only if all steps are in sync and no fatal
/// check fails.
fn current_step(inputs: &HealthCheckInputs<'_>, checks: &CheckResults) -> AgentStep {
    let is_serving =
        checks.iter().iter().all(|(name, check)| !name.is_fatal() || check.status != HealthStatus::Fail);
    match inputs.machine.first_out_of_sync() {
        Some(step) => AgentStep::Reconciling(step),
        None if is_serving => AgentStep::Ready,
        None => AgentStep::Reconciling(ReconcileStepName::Engine),
    }
}

/// Returns the proxy target: the random client port of NimsForest, once that may have clients.
fn proxy_target(inputs: &HealthCheckInputs<'_>) -> Option<ClientProxyTarget> {
    let nimsforest = &inputs.observed.nimsforest;
    let target = nimsforest.failover_status.client_target();
    target.filter(|target| inputs.engine.pid() == Some(target.pid) && nimsforest.admits_clients(target.pid))
}

fn nimsforest_events(inputs: &HealthCheckInputs<'_>) -> Option<NimsforestEventsReport> {
    if !EngineProperties::of(inputs.settings).has_standby_server {
        return None;
    }

    let is_active = nimsforest_role(inputs) == NimsforestRole::Active;
    Some(inputs.observed.nimsforest.queue.report(is_active))
}

/// Returns this node's NimsForest role. Until a newly started agent has read the leader lease, only a node that has
/// released NimsForest is active. The founder may be a standby by then, and a restart would wait for NimsForest to return to it.
fn nimsforest_role(inputs: &HealthCheckInputs<'_>) -> NimsforestRole {
    if !EngineProperties::of(inputs.settings).has_standby_server {
        return NimsforestRole::None;
    }

    let observed = inputs.observed;
    let is_chosen = observed.nimsforest.failover_status.desired_role() != DesiredNimsforestRole::Unknown
        && observed.nimsforest.is_active_node(inputs.settings, &observed.share);
    match inputs.engine.pid() {
        Some(pid) if observed.nimsforest.runs.pid() == Some(pid) || is_chosen => NimsforestRole::Active,
        Some(_) => NimsforestRole::Standby,
        None => NimsforestRole::None,
    }
}

/// Returns the server's report about its store. The agent's sync policy replaces that of an embedded server.
fn jetstream_usage(inputs: &HealthCheckInputs<'_>) -> Option<Arc<JetStreamUsageReport>> {
    let mut usage = inputs.probe?.jetstream.clone()?;
    if inputs.observed.engine.application_pid().is_some() {
        let interval = inputs.observed.store_sync_interval(inputs.settings);
        let policy = interval.map_or(JetStreamSyncPolicy::Always, JetStreamSyncPolicy::Interval);
        Arc::make_mut(&mut usage).sync = Some(policy.to_string());
    }
    if inputs.low_disk.is_some() {
        let usage = Arc::make_mut(&mut usage);
        usage.low_disk = inputs.low_disk;
        usage.largest_streams = inputs.largest_streams.to_vec();
    }
    Some(usage)
}

/// Returns whether this node bootstrapped its cluster.
fn is_founder(inputs: &HealthCheckInputs<'_>) -> bool {
    let record = inputs.observed.share.cluster_record();
    record.is_some_and(|record| record.founder == inputs.settings.node.as_str())
}

/// Logs every change of a health check at debug level, including those that do not become events.
fn log_check_changes(previous: &CheckResults, checks: &CheckResults) {
    for (name, check) in checks.iter() {
        if (previous[name].status, previous[name].reason) != (check.status, check.reason) {
            tracing::debug!(reason = check.reason.map(Reason::code), "{name}: {}", check.output);
        }
    }
}

fn log_and_record(event: &NodeEvent, events: &mut AgentEventLog) {
    let NodeEvent { subject, status, reason, message } = event;
    match reason {
        Some(reason) => tracing::warn!(reason = reason.code(), "{subject}: {message}"),
        None => tracing::info!("{subject}: {message}"),
    }
    events.push(subject.clone(), *status, *reason, message);
}

/// Returns the machine's current boot. It does not block, because both files are in memory.
fn read_boot(previous: Option<&MachineBootReport>) -> Option<MachineBootReport> {
    Some(MachineBootReport {
        id: previous.map(|boot| boot.id.clone()).or_else(|| forest_basics::platform::proc::boot_id().ok())?,
        reboot_required: Path::new("/run/reboot-required").exists(),
    })
}
