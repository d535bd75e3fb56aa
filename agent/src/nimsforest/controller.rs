//! The failover controller: follows the leader lease on each node of a forest that has or had three nodes, and
//! performs the actions that [`plan`](super::plan) chooses until NimsForest can replace the standby server. The
//! engine step makes that swap, based on the [`DesiredNimsforestRole`].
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

use forest_core::streams::StreamInventory;
use forest_jetstream::client::CachedNatsClient;
use forest_jetstream::leadership::LeaderMover;
use forest_jetstream::mover::ReplicaMover;
use forest_jetstream::system::MetaGroup;
use forest_shared_file::{Clock, SystemClock};
use futures::future::OptionFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use self::members::ForestMembers;
use self::meta_group::MetaGroupClient;
use self::promote_request::PromoteRequests;
use self::role::{StatusPublisher, role_for_action, running_process};
use self::waits::Waits;
use super::down_nodes::{DownNodeDetector, OVERDUE_LEASE_AGE};
use super::fence::{KILL_DELAY, nimsforest_pid, stop_nimsforest};
use super::leader_announcement::run_leader_announcement;
use super::lease::keeper::LeaderLeaseKeeper;
use super::lease::stream::{LeaderLeaseStreamClient, LeaseReleaseNotices};
use super::lease::{LEASE_TTL, LeaderLease, LeaderLeaseState, LeaderLeaseTracker};
use super::pending_leaders::PendingMetaLeaderTransfers;
use super::plan::{
    FailoverInputs, FailoverWaitReason, MIN_NODES_FOR_FAILOVER, NimsforestFailoverAction,
    NimsforestStopReason, RaftGroupId, RunningEngineKind, depends_on_replicas, describe_kept_leaderships,
    next_failover_action, scale_up_before_start,
};
use super::port_discovery::run_port_discovery;
use super::shutdown::ShutdownHandover;
use super::stop_preparation::NimsforestStopPreparation;
use super::streams::{self, NimsforestStreamAndConsumerState};
use super::watchdog::{run_watchdog, wait_for};
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::membership::planned_restart::PlannedRestartCoordinator;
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
    meta_group: MetaGroupClient,
    release_notices: LeaseReleaseNotices,
    down_nodes: DownNodeDetector,
    promote_requests: PromoteRequests,
    /// Nodes that must become meta leader once, so that they snapshot the meta group's state. See
    /// [`LeaderLease::requested_meta_leader`].
    pending_leaders: PendingMetaLeaderTransfers,
    leaders: LeaderMover,
    waits: Waits,
    context: NodeContext,
    gatherer: StreamInventoryGatherer,
    /// The mover, while there are replicas to move.
    mover: Option<ReplicaMover>,
    /// See [`FailoverInputs::replicas`].
    replicas: Option<StreamInventory>,
    /// See [`FailoverInputs::has_scale_up_failed`].
    has_scale_up_failed: bool,
    /// Whether this node has been promoted, and another one still holds the lease.
    awaits_handover: bool,
    last_action: Option<NimsforestFailoverAction>,
    events: mpsc::UnboundedSender<String>,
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
    let announcement = run_leader_announcement(&settings, keeper.subscribe());
    let watchdog =
        run_watchdog(&settings, observed.clone(), supervisor_tx.clone(), restarts.clone(), events.clone());
    let handover = shutdown.supervise(keeper.subscribe(), observed.clone());

    let mut controller = NimsforestFailoverController {
        supervisor_tx,
        status: StatusPublisher(role_tx),
        keeper: Arc::clone(&keeper),
        shutdown: shutdown.clone(),
        context: restarts.context.clone(),
        gatherer: restarts.streams.clone(),
        mover: None,
        replicas: None,
        has_scale_up_failed: false,
        stop_preparation: NimsforestStopPreparation::new(restarts),
        cached_client: CachedNatsClient::default(),
        meta_group: MetaGroupClient::new(Arc::clone(&settings)),
        release_notices: LeaseReleaseNotices::default(),
        down_nodes: DownNodeDetector::default(),
        promote_requests: PromoteRequests::default(),
        pending_leaders: PendingMetaLeaderTransfers::default(),
        leaders: LeaderMover::default(),
        waits: Waits::new(),
        awaits_handover: false,
        last_action: None,
        events,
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
                        | NimsforestFailoverAction::TransferLeader(
                            RaftGroupId::Stream(_) | RaftGroupId::Decomposer,
                            _
                        )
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

    tokio::join!(renewal, port_discovery, announcement, watchdog, handover, control_loop);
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
    /// interval. A successor meanwhile helps the holder's standby server to catch up, which the release needs.
    async fn wait_for_event(
        &mut self,
        previous: &ObservedNodeState,
        updates: &mut watch::Receiver<ObservedNodeState>,
    ) {
        let delay = self.poll_delay();
        let engine = |observed: &ObservedNodeState| {
            (observed.engine.pid(), running_process(&self.context.settings, observed))
        };

        let is_holder_overdue = self.keeper.tracker().lease_age(SystemClock.boottime()) >= OVERDUE_LEASE_AGE;
        let prompting_client =
            self.cached_client.connected().filter(|_| self.awaits_handover && !is_holder_overdue);

        let event = async {
            tokio::select! {
                Some(never) = OptionFuture::from(prompting_client.map(streams::prompt_meta_leader)) => match never {},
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
        let is_holder_down = match &lease_state {
            LeaderLeaseState::HeldByOther(holder) => self.down_nodes.names().contains(holder),
            _ => false,
        };
        let contents = if holds_lease || nimsforest_running || is_holder_down {
            timeout(ACTION_TIMEOUT, streams::fetch_state(&nats, &streams::HOLDER_MANAGED_STREAMS))
                .await
                .ok()
                .and_then(Result::ok)
        } else {
            None
        };

        self.read_replicas(observed, contents.as_ref()).await;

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
        self.refresh_meta_group(&mut observed, &tracker, promote_target.is_some()).await;
        let observed = &observed;
        let tracker = self.keeper.tracker();
        self.decide_role(observed, &tracker, &nodes, contents.as_ref(), promote_target.as_deref());
        self.request_meta_leader(observed, contents.as_ref());

        let Some(action) = self.last_action.clone() else { return };
        let may_be_moving =
            matches!(action, NimsforestFailoverAction::MoveReplicas(_) | NimsforestFailoverAction::Wait(_));
        if !holds_lease || (contents.is_some() && !may_be_moving) {
            self.mover = None;
        }

        self.perform(&action, observed, &nats, &tracker, &nodes).await;
    }

    /// Asks the servers about their own replicas, if this standby server may have to choose a leader among them.
    async fn read_replicas(
        &mut self,
        observed: &ObservedNodeState,
        contents: Option<&NimsforestStreamAndConsumerState>,
    ) {
        self.replicas = None;
        let Some(contents) = contents else { return };

        let down_nodes = self.down_nodes.names();
        if running_process(&self.context.settings, observed) == RunningEngineKind::Standby
            && depends_on_replicas(self.context.settings.node.as_str(), contents, &down_nodes)
        {
            self.replicas =
                Some(self.gatherer.gather_replicas(&streams::HOLDER_MANAGED_STREAMS, &down_nodes).await);
        } else {
            self.waits.copy.end();
        }
    }

    /// Names in the lease the node that should become meta leader next. None is named while a start is being prepared,
    /// when this server must not lead anything, or until it has ended, because an election makes NimsForest's trees fail.
    fn request_meta_leader(
        &self,
        observed: &ObservedNodeState,
        contents: Option<&NimsforestStreamAndConsumerState>,
    ) {
        let is_fully_replicated = contents.is_some_and(|contents| {
            contents.streams.iter().all(|stream| stream.replicas >= MIN_NODES_FOR_FAILOVER)
        });
        let is_idle = is_fully_replicated && self.last_action == Some(NimsforestFailoverAction::Idle);
        let has_started = observed.nimsforest.runs.serving_pid().is_some();
        let requested = if is_idle && has_started { self.pending_leaders.next_leader() } else { None };
        self.keeper.set_requested_meta_leader(requested.unwrap_or_default());
    }

    /// Refreshes the meta group in `observed` if the next failover decision depends on it. The observed value may be a
    /// poll interval old, and older while the probes wait for a node that is down.
    async fn refresh_meta_group(
        &mut self,
        observed: &mut ObservedNodeState,
        tracker: &LeaderLeaseTracker,
        has_promote_request: bool,
    ) {
        let is_standby = running_process(&self.context.settings, observed) == RunningEngineKind::Standby;
        let meta_group = if is_standby && (tracker.held().is_some() || !self.down_nodes.names().is_empty()) {
            self.meta_group.fetch_group(observed).await
        } else {
            self.fetch_meta_leader(observed, tracker, has_promote_request).await
        };
        if meta_group.is_some() {
            observed.cluster.view =
                Arc::new(ProbedClusterState { meta_group, ..(*observed.cluster.view).clone() });
        }
    }

    /// Returns the observed meta group with the leader that the local server reports now, if the leader matters.
    async fn fetch_meta_leader(
        &self,
        observed: &ObservedNodeState,
        tracker: &LeaderLeaseTracker,
        has_promote_request: bool,
    ) -> Option<MetaGroup> {
        let group = observed.cluster.view.meta_group.as_ref()?;
        let lease = tracker.last_lease().map(|stored| &stored.lease);
        let depends_on_leader =
            |lease: &LeaderLease| lease.holder == group.leader || !lease.requested_meta_leader.is_empty();
        if !lease.is_some_and(depends_on_leader) && self.pending_leaders.is_empty() && !has_promote_request {
            return None;
        }

        self.meta_group.fetch_leader(group).await
    }

    /// Decides the next failover action and signals to the reconciler whether to run NimsForest or the standby server. Also
    /// stops NimsForest if it has lost the lease.
    fn decide_role(
        &mut self,
        observed: &ObservedNodeState,
        tracker: &LeaderLeaseTracker,
        nodes: &ForestMembers,
        contents: Option<&NimsforestStreamAndConsumerState>,
        promote_target: Option<&str>,
    ) {
        let process = running_process(&self.context.settings, observed);
        let nimsforest_running = process == RunningEngineKind::Nimsforest;
        let lease_state = tracker.state(SystemClock.boottime(), nimsforest_running);
        if let Some(group) = &observed.cluster.view.meta_group {
            self.pending_leaders.observe(group, &nodes.remaining);
        }

        self.awaits_handover = promote_target == Some(self.context.settings.node.as_str())
            && matches!(lease_state, LeaderLeaseState::HeldByOther(_));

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
            replicas: self.replicas.as_ref(),
            awaits_copies: self.waits.copy.has_time(),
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
                if self.last_action != Some(NimsforestFailoverAction::Start) {
                    self.report_kept_leaderships(&inputs);
                }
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
        let is_operational = observed.nimsforest.runs.startup().is_some_and(|startup| startup.operational);
        self.keeper.set_starting(matches!(role, DesiredNimsforestRole::Active(_)) && !is_operational);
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

    fn report_kept_leaderships(&self, inputs: &FailoverInputs<'_>) {
        for description in describe_kept_leaderships(inputs) {
            let forest = &self.context.settings.forest;
            let message = format!("NimsForest starts although {description}; run `morpheus doctor {forest}`");
            tracing::warn!("{message}");
            // Sending fails only while the agent shuts down.
            let _ = self.events.send(message);
        }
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
