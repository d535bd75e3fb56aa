//! Decides which changes of a node become events. This module reads no clock and does no I/O.
//!
//! `/health` shows every state at once. The events, which are also logged, hold only what an operator would want to know
//! afterwards: [`milestones`], [`slow_consumers`], and [`problems`] that are abnormal or that last. How long a problem may
//! last depends on the forest's [`activity`].

mod activity;
mod milestones;
mod problems;
mod slow_consumers;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Instant;

use forest_basics::reason::Reason;
use forest_core::cluster_record::LeavingNode;
use forest_core::health::{AgentStep, HealthCheckName, ReconcileStepName};
use forest_core::output::{EventStatus, EventSubject};
use forest_host::supervisor::ChildProcessStatus;

use self::activity::ForestActivityTracker;
use self::milestones::MilestoneTracker;
use self::problems::ProblemTracker;
use self::slow_consumers::SlowConsumerTracker;
use crate::node::{CheckResults, NodeHealthProbeResult};
use crate::reconciler::checks::HealthCheckInputs;
use crate::reconciler::state_machine::ReconcileStepState;

/// An event that is to be recorded and logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeEvent {
    /// The milestone, reconcile step or health check. It must make sense alone, because untrusted callers get no message.
    pub(super) subject: EventSubject,
    pub(super) status: EventStatus,
    pub(super) reason: Option<Reason>,
    pub(super) message: String,
}

impl NodeEvent {
    fn info(subject: EventSubject, message: impl Into<String>) -> Self {
        Self { subject, status: EventStatus::Info, reason: None, message: message.into() }
    }
}

/// The state from which events are derived, apart from the health checks.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeEventInputs<'a> {
    node: &'a str,
    /// Whether all steps are in sync, and the server responds and has a meta leader if it needs one.
    is_ready: bool,
    is_meta_leader: bool,
    is_removed: bool,
    /// Whether the `leave` step is at work, as opposed to waiting or failing.
    is_leave_advancing: bool,
    engine_pid: Option<u32>,
    /// The pid of NimsForest, once it is operational.
    nimsforest_pid: Option<u32>,
    /// The other nodes in the registry.
    peers: BTreeSet<&'a str>,
    /// The nodes that hold a join slot.
    joining: Vec<&'a str>,
    leaving: Option<&'a LeavingNode>,
    /// The counter of the signed document, which every change by an operator increases.
    document_counter: Option<u64>,
    /// The counters of slow consumers of the engine and of the ingress server, as far as they were read.
    slow_consumers: [Option<u64>; 2],
}

impl<'a> NodeEventInputs<'a> {
    /// Collects the inputs of a node whose current reconcile step is `step`.
    pub(super) fn collect(inputs: &HealthCheckInputs<'a>, checks: &CheckResults, step: &AgentStep) -> Self {
        let observed = inputs.observed;
        let share = &observed.share;
        let node = inputs.settings.node.as_str();
        let leader = observed.cluster.view.reported_leader.as_deref();

        let has_jetstream = leader.is_some() || checks[HealthCheckName::NatsJetstream].reason.is_none();
        let leave_step = inputs.machine.record(ReconcileStepName::Leave);
        Self {
            node,
            is_ready: *step == AgentStep::Ready && has_jetstream,
            is_meta_leader: leader == Some(node),
            is_removed: share.removed_at.is_some(),
            is_leave_advancing: leave_step
                .is_some_and(|step| matches!(step.state, ReconcileStepState::Pending(_))),
            engine_pid: inputs.engine.pid(),
            nimsforest_pid: observed.nimsforest.runs.serving_pid(),
            peers: share.peer_ids().collect(),
            joining: share.join_slots().iter().map(|slot| slot.node.as_str()).collect(),
            leaving: share.cluster_record().and_then(|record| record.leaving.as_ref()),
            document_counter: share.trusted.as_ref().and_then(|read| Some(read.version.as_ref()?.counter)),
            slow_consumers: inputs.probe.map(NodeHealthProbeResult::slow_consumers).unwrap_or_default(),
        }
    }
}

/// Derives events from the successive states of a node.
#[derive(Debug, Default)]
pub(super) struct NodeEventDetector {
    activity: ForestActivityTracker,
    problems: ProblemTracker,
    milestones: MilestoneTracker,
    slow_consumers: SlowConsumerTracker,
}

impl NodeEventDetector {
    /// Returns the events that are due at `now`. It must also be called while nothing changes, because a problem becomes
    /// an event by lasting.
    pub(super) fn observe(
        &mut self,
        inputs: &NodeEventInputs<'_>,
        checks: &CheckResults,
        now: Instant,
    ) -> Vec<NodeEvent> {
        let peers = checks[HealthCheckName::PeersReachable].peers.as_deref().unwrap_or_default();
        self.activity.observe(inputs, peers, now);
        let mut events = self.problems.observe(inputs, checks, &self.activity, now);
        events.extend(self.milestones.observe(inputs));
        events.extend(self.slow_consumers.observe(inputs, now));
        events
    }

    /// Returns an event if the server that `step` manages runs again after a crash that no event has covered. A quick
    /// restart looks like a normal start to the health checks.
    pub(super) fn observe_server(
        &mut self,
        step: ReconcileStepName,
        status: &ChildProcessStatus,
    ) -> Option<NodeEvent> {
        self.problems.observe_server(step, status)
    }
}
