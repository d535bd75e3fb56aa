//! The failover controller: follows the leader lease on each node of a forest that has or had three nodes, and
//! performs the actions that [`plan`](super::plan) chooses until NimsForest can be released. The engine step
//! does that, based on the [`DesiredNimsforestRole`].
//!
//! Lease renewal and port discovery run beside the controller's loop, so a slow action delays neither. They share its
//! task, so that a node whose controller has panicked lets its lease run out. The [`fence`] then stops NimsForest.

mod actions;
mod members;
mod meta_group;
mod promote_request;
mod role;
mod waits;

use std::sync::Arc;
use std::time::Duration;

use forest_jetstream::client::CachedNatsClient;
use forest_jetstream::mover::ReplicaMover;
use forest_shared_file::{Clock, SystemClock};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use self::members::ForestMembers;
use self::promote_request::PromoteRequests;
use self::role::{StatusPublisher, role_for_action, running_process};
use self::waits::Waits;
use super::down_nodes::DownNodeDetector;
use super::fence::{KILL_DELAY, nimsforest_pid, stop_nimsforest};
use super::lease::keeper::LeaderLeaseKeeper;
use super::lease::stream::{LeaderLeaseStreamClient, LeaseReleaseNotices};
use super::lease::{LEASE_TTL, LeaderLeaseState, LeaderLeaseTracker};
use super::pending_leaders::PendingMetaLeaderTransfers;
use super::plan::{
    FailoverInputs, FailoverWaitReason, MIN_NODES_FOR_FAILOVER, NimsforestFailoverAction,
    NimsforestStopReason, RunningEngineKind, next_failover_action, scale_up_before_start,
};
use super::shutdown::ShutdownHandover;
use super::stop_preparation::NimsforestStopPreparation;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::nimsforest::process::port_discovery::run_port_discovery;
use crate::nimsforest::process::watchdog::{run_watchdog, wait_for};
use crate::nimsforest::streams::{self, NimsforestStreamAndConsumerState};
use crate::node::nimsforest::role::{DesiredNimsforestRole, NimsforestFailoverStatus};
use crate::node::{DesiredRunSender, ObservedNodeState, ProbedClusterState};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval while another node holds the lease. The lease runs out that much later if a renewal is seen late.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Poll interval while this node prepares to start NimsForest, when the next failover action may be due immediately.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of one failover action. A slower one continues in the next iteration, with a new decision.
const ACTION_TIMEOUT: Duration = Duration::from_secs(3);

struct NimsforestFailoverController {
    supervisor_tx: DesiredRunSender,
    status: StatusPublisher,
    keeper: Arc<LeaderLeaseKeeper>,
    shutdown: ShutdownHandover,
    stop_preparation: NimsforestStopPreparation,
    cached_client: CachedNatsClient,
    release_notices: LeaseReleaseNotices,
    down_nodes: DownNodeDetector,
    promote_requests: PromoteRequests,
    /// Nodes that must become meta leader once, so that they snapshot the meta group's state.
    pending_leaders: PendingMetaLeaderTransfers,
    waits: Waits,
    context: NodeContext,
    gatherer: StreamInventoryGatherer,
    /// The mover, while there are replicas to move.
    mover: Option<ReplicaMover>,
    /// See [`FailoverInputs::has_scale_up_failed`].
    has_scale_up_failed: bool,
    last_action: Option<NimsforestFailoverAction>,
}

/// Runs the failover controller, lease renewal and port discovery for the lifetime of the agent.
pub async fn run_failover_controller(
    keeper: Arc<LeaderLeaseKeeper>,
    supervisor_tx: DesiredRunSender,
    role_tx: watch::Sender<NimsforestFailoverStatus>,
    shutdown: ShutdownHandover,
    restarts: PlannedRestartCoordinator,
    events: mpsc::UnboundedSender<String>,
) {
    let NodeContext { settings, observed, .. } = restarts.context.clone();
    let renewal = keeper.run_renewal(&settings, observed.clone());
    let port_discovery = run_port_discovery(&settings, observed.clone(), role_tx.clone());
    let watchdog = run_watchdog(observed.clone(), supervisor_tx.clone(), restarts.clone(), events);
    let handover = shutdown.supervise(keeper.subscribe(), observed.clone());

    let mut controller = NimsforestFailoverController {
        supervisor_tx,
        status: StatusPublisher(role_tx),
        keeper: Arc::clone(&keeper),
        shutdown: shutdown.clone(),
        context: restarts.context.clone(),
        gatherer: restarts.streams.clone(),
        mover: None,
        has_scale_up_failed: false,
        stop_preparation: NimsforestStopPreparation::new(restarts),
        cached_client: CachedNatsClient::default(),
        release_notices: LeaseReleaseNotices::default(),
        down_nodes: DownNodeDetector::default(),
        promote_requests: PromoteRequests::default(),
        pending_leaders: PendingMetaLeaderTransfers::default(),
        waits: Waits::new(),
        last_action: None,
    };

    let control_loop = async {
        loop {
            tracing::trace!("checking the leader lease");
            let current = observed.borrow().clone();
            let pid = current.engine.pid();
            let mut updates = observed.clone();
            let previous_action = controller.last_action.clone();
            tokio::select! {
                () = controller.reconcile(&current, &observed) => {}
                // Abandon the iteration if the engine exits, because each remaining request would time out.
                () = wait_for(&mut updates, |latest| latest.engine.pid() != pid) => {}
            }

            // These actions lie between a lease's expiry and the start, and have taken effect when they return.
            let is_next_action_due = matches!(
                controller.last_action,
                Some(
                    NimsforestFailoverAction::AcquireLease
                        | NimsforestFailoverAction::DeleteOldConsumers
                        | NimsforestFailoverAction::MoveReplicas(_)
                )
            );
            if !is_next_action_due || controller.last_action == previous_action {
                controller.wait_for_event(&current, &mut updates).await;
            }

            if observed.borrow().engine.pid() != pid {
                // The next server has another client port.
                controller.mover = None;
                controller.waits.scale_up.end();
            }
        }
    };

    tokio::join!(renewal, port_discovery, watchdog, handover, control_loop);
}

/// After a panic, the agent runs without its controller until it reloads.
impl Drop for NimsforestFailoverController {
    fn drop(&mut self) {
        // A stop of the agent would wait for the handover forever.
        self.shutdown.finish();

        // A start that is still being prepared could take place after the lease has run out.
        let role = self.status.role();
        let is_running = nimsforest_pid(&self.context.observed.borrow()).is_some();
        if role != DesiredNimsforestRole::Founder && !is_running {
            self.status.publish_role(DesiredNimsforestRole::Standby);
        }
    }
}

impl NimsforestFailoverController {
    /// Waits until the lease has been released or the engine is no longer as in `previous`, but no longer than the poll
    /// interval.
    async fn wait_for_event(
        &mut self,
        previous: &ObservedNodeState,
        updates: &mut watch::Receiver<ObservedNodeState>,
    ) {
        let delay = self.poll_delay();
        let engine = |observed: &ObservedNodeState| (observed.engine.pid(), running_process(observed));

        let event = async {
            tokio::select! {
                () = self.release_notices.next() => {}
                () = wait_for(updates, |latest| engine(latest) != engine(previous)) => {}
            }
        };
        let _ = timeout(delay, event).await;
    }

    /// Returns the delay before the next iteration, which ends no later than another node's lease.
    fn poll_delay(&self) -> Duration {
        let is_preparing = match &self.last_action {
            Some(NimsforestFailoverAction::Wait(FailoverWaitReason::Suspended)) => false,
            Some(NimsforestFailoverAction::Wait(FailoverWaitReason::StandbyStarting)) => true,
            _ => self.status.role() == DesiredNimsforestRole::Preparing,
        };
        if is_preparing || self.shutdown.is_requested() {
            return FAST_POLL_INTERVAL;
        }
        let (tracker, now) = (self.keeper.tracker(), SystemClock.boottime());
        match tracker.state(now, false) {
            LeaderLeaseState::HeldByOther(_) => {
                STANDBY_POLL_INTERVAL.min(LEASE_TTL.saturating_sub(tracker.lease_age(now)))
            }
            _ => POLL_INTERVAL,
        }
    }

    async fn reconcile(&mut self, observed: &ObservedNodeState, latest: &watch::Receiver<ObservedNodeState>) {
        if observed.share.registry.is_none() {
            return;
        }

        let record = observed.share.cluster_record();
        let local_node = self.context.settings.node.to_string();
        let nodes = ForestMembers::new(&self.context.settings, observed.share.peers().node_ids(), record);
        let tracker = self.keeper.tracker();
        let lease_exists = tracker.held().is_some() || tracker.last_lease().is_some();
        if nodes.remaining.len() < 2 && nodes.founder_runs_by_default && !lease_exists {
            return self.status.publish_role(DesiredNimsforestRole::Founder);
        }

        let Some(record) = record else { return };
        self.keeper.set_failover_disabled(nodes.failover_disabled);
        self.down_nodes
            .update(&self.context.settings, observed, &tracker, self.shutdown.is_requested())
            .await;

        let nats = match observed.nimsforest.client_address(&self.context.settings, &observed.engine) {
            Some(address) => self.cached_client.get_or_connect(address, None, CONNECT_TIMEOUT).await.ok(),
            None => None,
        };
        let Some(nats) = nats else {
            return self.decide_role(observed, &self.keeper.tracker(), &nodes, None, None);
        };

        self.release_notices.follow(&nats).await;
        let lease_stream = LeaderLeaseStreamClient::new(nats.clone());
        self.keeper.read(&lease_stream).await;
        let tracker = self.keeper.tracker();
        self.down_nodes.note_release(&local_node, &tracker);
        self.status.publish_lease_holder(&tracker);

        let nimsforest_running = nimsforest_pid(observed).is_some();
        let lease_state = tracker.state(SystemClock.boottime(), nimsforest_running);
        if nodes.founder_runs_by_default
            && tracker.last_lease().is_none()
            && tracker.state(SystemClock.boottime(), false) == LeaderLeaseState::Available
        {
            return self.status.publish_role(DesiredNimsforestRole::Founder);
        }

        let holds_lease = lease_state == LeaderLeaseState::Held;
        // With three nodes, each has every replica and is as good a successor as the other.
        let chooses_successor =
            lease_state == LeaderLeaseState::Available && nodes.remaining.len() > MIN_NODES_FOR_FAILOVER;
        let contents = if holds_lease || nimsforest_running || chooses_successor {
            timeout(ACTION_TIMEOUT, streams::fetch_state(&nats, &streams::HOLDER_MANAGED_STREAMS))
                .await
                .ok()
                .and_then(Result::ok)
        } else {
            None
        };

        // The first lease goes to the founder, which may already be running NimsForest.
        let no_lease_yet = tracker.last_lease().is_none() && tracker.held().is_none();
        let promote_target = if no_lease_yet {
            Some(record.founder.clone())
        } else {
            self.promote_requests.active_target(&lease_stream, holds_lease).await
        };
        if promote_target.as_deref() == Some(&local_node)
            && holds_lease
            && nimsforest_running
            && tracker.last_lease().is_some()
        {
            // The promote request is fulfilled, so withdraw it.
            let _ = lease_stream.publish_promote_request("").await;
        }

        // Only the active node reports under-replicated streams, also before it has acquired the first lease.
        let is_active = holds_lease || nimsforest_running;
        if !is_active || observed.share.suspends_nimsforest() {
            self.status
                .publish_under_replicated(&nodes.remaining, &NimsforestStreamAndConsumerState::default());
        } else if let Some(contents) = &contents {
            self.status.publish_under_replicated(&nodes.remaining, contents);
        }

        // Refresh the observed state and the lease, because the requests above may have been slow.
        let mut observed = latest.borrow().clone();
        self.refresh_meta_group(&mut observed, &tracker).await;
        let observed = &observed;
        let tracker = self.keeper.tracker();
        self.decide_role(observed, &tracker, &nodes, contents.as_ref(), promote_target.as_deref());

        let Some(action) = self.last_action.clone() else { return };
        let may_be_moving =
            matches!(action, NimsforestFailoverAction::MoveReplicas(_) | NimsforestFailoverAction::Wait(_));
        if !holds_lease || (contents.is_some() && !may_be_moving) {
            self.mover = None;
        }

        self.perform(&action, observed, &nats, &tracker, &nodes).await;
    }

    /// Refreshes the meta group in `observed` if the next failover decision depends on it. The observed value may be a
    /// poll interval old, and older while the probes wait for a node that is down.
    async fn refresh_meta_group(&self, observed: &mut ObservedNodeState, tracker: &LeaderLeaseTracker) {
        let down_nodes = self.down_nodes.names();
        let is_due = if running_process(observed) == RunningEngineKind::Nimsforest {
            let leader = observed.cluster.view.reported_leader.as_deref();
            leader == Some(self.context.settings.node.as_str()) || !self.pending_leaders.is_empty()
        } else {
            tracker.held().is_some() || !down_nodes.is_empty()
        };
        if !is_due {
            return;
        }

        let meta_group = meta_group::fetch(&self.context.settings, &observed.share, &down_nodes).await;
        if meta_group.is_some() {
            observed.cluster.view =
                Arc::new(ProbedClusterState { meta_group, ..(*observed.cluster.view).clone() });
        }
    }

    /// Decides the next failover action and signals to the reconciler whether to release NimsForest. Also
    /// stops NimsForest if it has lost the lease.
    fn decide_role(
        &mut self,
        observed: &ObservedNodeState,
        tracker: &LeaderLeaseTracker,
        nodes: &ForestMembers,
        contents: Option<&NimsforestStreamAndConsumerState>,
        promote_target: Option<&str>,
    ) {
        let process = running_process(observed);
        let nimsforest_running = process == RunningEngineKind::Nimsforest;
        let lease_state = tracker.state(SystemClock.boottime(), nimsforest_running);
        if let Some(group) = &observed.cluster.view.meta_group {
            self.pending_leaders.observe(group, &nodes.remaining);
        }

        let lease = tracker.last_lease().map(|stored| &stored.lease);
        if lease_state == LeaderLeaseState::Unknown && lease.is_none() && tracker.held().is_none() {
            // It is not known yet whether a lease exists.
            self.last_action = None;
            if process != RunningEngineKind::Nimsforest {
                self.status.publish_role(DesiredNimsforestRole::Standby);
            }
            return;
        }

        let inputs = FailoverInputs {
            local_node: self.context.settings.node.as_str(),
            nodes: &nodes.remaining,
            leaving_node: nodes.leaving_node.as_deref(),
            process,
            lease_state: &lease_state,
            lease,
            lease_age: tracker.lease_age(SystemClock.boottime()),
            promote_target,
            group: observed.cluster.view.meta_group.as_ref(),
            down_nodes: &self.down_nodes.names(),
            contents,
            has_started: observed.nimsforest.runs.serving_pid().is_some(),
            pending_meta_leader: self.pending_leaders.next_leader(),
            failed_starts: observed.nimsforest.runs.failures,
            awaits_leader_transfer: self.waits.leader_transfer.has_time(),
            awaits_scale_up: self.waits.scale_up.has_time(),
            has_scale_up_failed: self.has_scale_up_failed,
            is_suspended: observed.share.suspends_nimsforest(),
            is_shutting_down: self.shutdown.is_requested(),
        };
        let action = next_failover_action(&inputs);

        match action {
            NimsforestFailoverAction::FinishShutdown => self.shutdown.finish(),
            // An expired timeout does not mean that a scale-up has failed, because it also runs during a scale-down.
            NimsforestFailoverAction::Start => {
                self.has_scale_up_failed = scale_up_before_start(&inputs).is_some();
            }
            _ => {}
        }
        self.waits.record(&action, contents.is_some());

        // Never remove replicas based on a registry that a previous run of the agent cached.
        let is_stale = action == NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange)
            && !observed.share.is_fresh(&self.context.settings);
        let action = if is_stale { NimsforestFailoverAction::Idle } else { action };

        let previous_role = self.status.role();
        let pid = observed.engine.pid().unwrap_or_default();
        if contents.is_some() && action == NimsforestFailoverAction::Idle {
            self.stop_preparation.reset();
        }
        let action = self.defer_unprepared_stop(action, nodes, pid);
        let action = self.waits.defer_start_for_witness(action, observed.share.cluster_record());

        let role = role_for_action(&action, process, &lease_state, previous_role, pid);
        self.status.publish_release_conditions(tracker, self.down_nodes.names());
        self.status.publish_role(role);

        if self.last_action.as_ref() != Some(&action) {
            tracing::info!(?action, ?role, "next NimsForest failover action");
        }
        if let (NimsforestFailoverAction::Stop(cause), Some(pid)) = (&action, nimsforest_pid(observed))
            && !matches!(cause, NimsforestStopReason::Switchover(_) | NimsforestStopReason::ReplicaChange)
        {
            stop_nimsforest(&self.supervisor_tx, pid, KILL_DELAY);
        }
        self.last_action = Some(action);
    }

    /// Turns a stop for a change of nodes into a wait until the memory state has moved. The commands that request a
    /// switchover move it themselves, and a shutdown has no time for it.
    fn defer_unprepared_stop(
        &mut self,
        action: NimsforestFailoverAction,
        nodes: &ForestMembers,
        pid: u32,
    ) -> NimsforestFailoverAction {
        let is_for_membership = match &action {
            NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange) => true,
            NimsforestFailoverAction::Stop(NimsforestStopReason::Switchover(_)) => {
                !nodes.remaining.contains(self.context.settings.node.as_str())
            }
            _ => false,
        };
        if is_for_membership && !self.shutdown.is_requested() && !self.stop_preparation.poll(pid) {
            return NimsforestFailoverAction::Wait(FailoverWaitReason::MemoryStateMove);
        }
        action
    }
}
