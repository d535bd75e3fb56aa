//! The failover controller: maintains the leader lease on each node of a forest that has or had three nodes, and
//! performs the actions that [`plan`](super::plan) chooses until NimsForest can replace the standby server. The
//! engine step makes that swap, based on the [`DesiredNimsforestRole`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_core::cluster_record::{NodeLeaveStage, SharedClusterRecord};
use forest_core::nats_monitor::Jsz;
use forest_core::registry::{Clock, RegisteredNode, SystemClock};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::fence::{self, KILL_DELAY, nimsforest_pid, stop_nimsforest};
use super::lease::stream::LeaderLeaseStreamClient;
use super::lease::{
    HeldNimsforestLeaderLease, LEASE_RENEWAL_INTERVAL, LeaderLease, LeaderLeaseState, LeaderLeaseTracker,
};
use super::pending_leaders::PendingMetaLeaderTransfers;
use super::plan::{
    FailoverInputs, FailoverWaitReason, MIN_NODES_FOR_FAILOVER, NimsforestFailoverAction,
    NimsforestStopReason, RaftGroupId, RunningEngineKind, next_failover_action,
};
use super::streams::{self, NimsforestStreamAndConsumerState, StreamChange};
use crate::atomic_file;
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::nats::client::{CachedNatsClient, NatsClient};
use crate::nats::error::NatsServerRequestError;
use crate::nats::evacuation::StreamStatus;
use crate::nats::monitor::{MonitoringClient, check_all_caught_up};
use crate::nats::system::MetaGroup;
use crate::node::{
    DesiredNimsforestRole, DesiredRunSender, NimsforestFailoverStatus, ObservedNodeState, ProbedClusterState,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval while this node prepares to start NimsForest, when the next failover action may be due immediately.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of one failover action. A slower one continues in the next iteration, so that it does not delay lease
/// renewals.
const ACTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a server that is not current in the meta group is presumed down. A restart takes less.
const NODE_DOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between deleting NimsForest's consumers and a planned stop, in which it finishes the messages that it has
/// received.
const DRAIN_DELAY: Duration = Duration::from_secs(1);
/// Time that NimsForest gets to close its store if it will restart on this node.
const STORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for meta leadership to move off a server that is about to stop.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Age at which an operator's request to move NimsForest to another node expires. A waiting command repeats its
/// request, so an older one was left by a killed command.
const PROMOTE_REQUEST_TTL: Duration = Duration::from_secs(20);
/// File in `runtime_dir` that persists the NimsForest leader lease that this node holds, for a later run of the agent
/// during the same boot.
const HELD_LEASE_FILE_NAME: &str = "lease.json";

struct NimsforestFailoverController {
    settings: Arc<AgentSettings>,
    supervisor_tx: DesiredRunSender,
    role_tx: watch::Sender<NimsforestFailoverStatus>,
    /// Sends the leader lease's expiry time to the task that stops NimsForest if the lease is not renewed.
    lease_expiry_tx: watch::Sender<Option<Duration>>,
    tracker: LeaderLeaseTracker,
    cached_client: CachedNatsClient,
    cached_system_client: CachedNatsClient,
    last_renewal: Duration,
    /// Nodes that are down, each with the time since when and whether the local routes to it have been closed.
    down_nodes: BTreeMap<String, (Duration, bool)>,
    /// Sequence number of the last request to move NimsForest to another node, and the time at which it was first seen.
    last_promote_request: Option<(u64, Duration)>,
    /// Nodes that must become meta leader once, so that they snapshot the meta group's state. See
    /// [`LeaderLease::requested_meta_leader`].
    pending_leaders: PendingMetaLeaderTransfers,
    /// Whether every stream had three or more replicas at the last check.
    is_fully_replicated: bool,
    monitor: Option<MonitoringClient>,
    /// Time since which a planned stop of NimsForest has been waiting for meta leadership to move away.
    leader_transfer_since: Option<Duration>,
    last_action: Option<NimsforestFailoverAction>,
}

/// The forest's membership, as seen in one iteration of the NimsForest failover controller.
struct ForestMembers {
    /// All nodes of the forest except one that is leaving.
    remaining: BTreeSet<String>,
    /// The node that is leaving the forest, while it may still hold data that must be moved.
    leaving_node: Option<String>,
    /// Whether NimsForest failover from this node is disabled, because it is one of fewer than three remaining nodes.
    failover_disabled: bool,
    /// Whether the founder runs NimsForest as long as no leader lease exists.
    founder_runs_by_default: bool,
}

impl ForestMembers {
    fn new(
        settings: &AgentSettings,
        mut remaining: BTreeSet<String>,
        record: Option<&SharedClusterRecord>,
    ) -> Self {
        let has_founder =
            record.is_none_or(|record| remaining.is_empty() || remaining.contains(&record.founder));
        let leaving = record.and_then(|record| record.leaving.as_ref());
        if let Some(leaving) = leaving {
            remaining.remove(&leaving.node);
        }
        let too_few_nodes = remaining.len() < MIN_NODES_FOR_FAILOVER;
        Self {
            leaving_node: leaving
                .filter(|it| it.stage == NodeLeaveStage::Moving)
                .map(|leaving| leaving.node.clone()),
            failover_disabled: too_few_nodes && remaining.contains(settings.node.as_str()),
            founder_runs_by_default: too_few_nodes && leaving.is_none() && has_founder,
            remaining,
        }
    }
}

/// Runs the failover controller, and the task that stops NimsForest when its lease expires, for the lifetime of the
/// agent. Returns immediately unless the engine has a standby server.
#[expect(clippy::disallowed_methods, reason = "the controller is a periodic task")]
pub async fn run_failover_controller(
    settings: Arc<AgentSettings>,
    observed: watch::Receiver<ObservedNodeState>,
    supervisor_tx: DesiredRunSender,
    role_tx: watch::Sender<NimsforestFailoverStatus>,
) {
    if !EngineProperties::of(&settings).has_standby_server {
        return;
    }
    let held = std::fs::read(settings.runtime_dir.join(HELD_LEASE_FILE_NAME)).ok();
    let held: Option<(String, HeldNimsforestLeaderLease)> =
        held.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let held = held.filter(|(boot, _)| *boot == boot_id()).map(|(_, held)| held);
    let tracker = LeaderLeaseTracker::new(settings.node.as_str(), held);
    let monitor = MonitoringClient::new(CONNECT_TIMEOUT).ok();
    let (lease_expiry_tx, lease_expiry_rx) = watch::channel(None);
    let fence = fence::run_fence(lease_expiry_rx, observed.clone(), supervisor_tx.clone());
    let mut controller = NimsforestFailoverController {
        settings,
        supervisor_tx,
        role_tx,
        lease_expiry_tx,
        tracker,
        cached_client: CachedNatsClient::default(),
        cached_system_client: CachedNatsClient::default(),
        last_renewal: Duration::ZERO,
        down_nodes: BTreeMap::new(),
        last_promote_request: None,
        pending_leaders: PendingMetaLeaderTransfers::default(),
        is_fully_replicated: false,
        monitor,
        leader_transfer_since: None,
        last_action: None,
    };
    let control_loop = async {
        loop {
            controller.publish_lease_expiry();
            let current = observed.borrow().clone();
            tokio::select! {
                () = controller.reconcile(&current, &observed) => {}
                // Abandon the iteration if the engine exits, because each remaining request would time out.
                () = wait_for_engine_change(observed.clone(), current.engine.pid()) => {}
            }
            let is_preparing = controller.role_tx.borrow().role == DesiredNimsforestRole::Preparing;
            sleep(if is_preparing { FAST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
    };
    tokio::join!(fence, control_loop);
}

/// Waits until the engine's pid differs from `pid`.
async fn wait_for_engine_change(mut observed: watch::Receiver<ObservedNodeState>, pid: Option<u32>) {
    if observed.wait_for(|observed| observed.engine.pid() != pid).await.is_err() {
        // The agent is shutting down.
        std::future::pending::<()>().await;
    }
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn running_process(settings: &AgentSettings, observed: &ObservedNodeState) -> RunningEngineKind {
    match nimsforest_pid(observed) {
        Some(_) => RunningEngineKind::Nimsforest,
        None if observed.engine.runs_generated_config(settings)
            && observed.cluster.view.responding_pid == observed.engine.pid() =>
        {
            RunningEngineKind::Standby
        }
        None => RunningEngineKind::Nothing,
    }
}

impl NimsforestFailoverController {
    fn publish_lease_expiry(&self) {
        self.lease_expiry_tx.send_replace(
            self.tracker
                .held()
                .filter(|held| !held.failover_disabled)
                .map(HeldNimsforestLeaderLease::expires_at),
        );
    }

    async fn reconcile(&mut self, observed: &ObservedNodeState, latest: &watch::Receiver<ObservedNodeState>) {
        if observed.share.registry.is_none() {
            return;
        }
        let record = observed.share.cluster_record();
        let local_node = self.settings.node.to_string();
        let nodes = ForestMembers::new(&self.settings, observed.share.peers().node_ids(), record);
        let lease_exists = self.tracker.held().is_some() || self.tracker.last_lease().is_some();
        if nodes.remaining.len() < 2 && nodes.founder_runs_by_default && !lease_exists {
            return self.publish_role(DesiredNimsforestRole::Founder);
        }
        let Some(record) = record else { return };
        let Ok(nats) =
            self.cached_client.get_or_connect(self.settings.listen.client, None, CONNECT_TIMEOUT).await
        else {
            return self.decide_role(observed, &nodes, None, None);
        };
        let lease_stream = LeaderLeaseStreamClient::new(nats.clone());
        self.renew_lease(&lease_stream, nodes.failover_disabled).await;
        if let Ok(stored) = lease_stream.read_lease().await {
            self.tracker.record_read(stored, SystemClock.boottime());
        }
        let lease_state = self.tracker.state(SystemClock.boottime(), false);
        if nodes.founder_runs_by_default
            && self.tracker.last_lease().is_none()
            && lease_state == LeaderLeaseState::Available
        {
            return self.publish_role(DesiredNimsforestRole::Founder);
        }
        let nimsforest_running = nimsforest_pid(observed).is_some();
        let holds_lease =
            self.tracker.state(SystemClock.boottime(), nimsforest_running) == LeaderLeaseState::Held;
        let contents = match holds_lease {
            true => timeout(ACTION_TIMEOUT, streams::fetch_state(&nats, &streams::HOLDER_MANAGED_STREAMS))
                .await
                .ok()
                .and_then(Result::ok),
            false => None,
        };
        let is_fully_replicated = |contents: &NimsforestStreamAndConsumerState| {
            contents.streams.iter().all(|stream| stream.replicas >= MIN_NODES_FOR_FAILOVER)
        };
        self.is_fully_replicated = contents.as_ref().is_some_and(is_fully_replicated);
        // The first lease goes to the founder, which may already be running NimsForest.
        let no_lease_yet = self.tracker.last_lease().is_none() && self.tracker.held().is_none();
        let first_holder = no_lease_yet.then(|| record.founder.clone());
        let promote_target = match first_holder {
            Some(founder) => Some(founder),
            None => self.active_promote_request(&lease_stream, holds_lease).await,
        };
        if promote_target.as_deref() == Some(&local_node)
            && holds_lease
            && nimsforest_running
            && self.tracker.last_lease().is_some()
        {
            // The promote request is fulfilled, so withdraw it.
            let _ = lease_stream.publish_promote_request("").await;
        }
        self.close_routes_to_dead_holders(observed).await;
        match &contents {
            Some(contents) => self.publish_under_replicated(&nodes.remaining, contents),
            // Only the lease holder reports under-replicated streams.
            None if !holds_lease => {
                self.publish_under_replicated(&nodes.remaining, &NimsforestStreamAndConsumerState::default());
            }
            None => {}
        }
        // Refresh the observed state, because the requests above may have been slow.
        let mut observed = latest.borrow().clone();
        self.refresh_meta_leader(&mut observed).await;
        let observed = &observed;
        self.decide_role(observed, &nodes, contents.as_ref(), promote_target.as_deref());
        if let Some(action) = self.last_action.clone()
            && let Ok(Err(err)) = timeout(
                ACTION_TIMEOUT,
                self.apply_action(observed, &nats, &lease_stream, &action, nodes.failover_disabled),
            )
            .await
        {
            tracing::info!(?action, %err, "failover action failed; retrying");
        }
        self.persist_held_lease();
    }

    /// Returns the node named in an unexpired request to move NimsForest to another node. The lease holder withdraws an
    /// expired request.
    async fn active_promote_request(
        &mut self,
        lease_stream: &LeaderLeaseStreamClient,
        holds_lease: bool,
    ) -> Option<String> {
        let (node, sequence) = lease_stream.read_promote_request().await.ok().flatten()?;
        let now = SystemClock.boottime();
        let (_, since) = *self.last_promote_request.insert(
            self.last_promote_request
                .filter(|(known_sequence, _)| *known_sequence == sequence)
                .unwrap_or((sequence, now)),
        );
        if now.saturating_sub(since) < PROMOTE_REQUEST_TTL {
            return Some(node);
        }
        if holds_lease {
            tracing::info!(node, "withdrawing an expired request to move NimsForest");
            // A failed request is retried in the next iteration.
            let _ = lease_stream.publish_promote_request("").await;
        }
        None
    }

    /// Refreshes the meta leader in `observed` if the next failover decision depends on it. The observed value may be a
    /// poll interval old.
    async fn refresh_meta_leader(&self, observed: &mut ObservedNodeState) {
        let (Some(group), Some(monitor)) = (&observed.cluster.view.meta_group, &self.monitor) else { return };
        let lease = self.tracker.last_lease().map(|stored| &stored.lease);
        let depends_on_leader =
            |lease: &LeaderLease| lease.holder == group.leader || !lease.requested_meta_leader.is_empty();
        if (lease.is_some_and(depends_on_leader) || !self.pending_leaders.is_empty())
            && let Ok(Jsz { meta_cluster: Some(meta), .. }) = monitor.jsz(self.settings.listen.monitor).await
            && !meta.leader.is_empty()
        {
            let meta_group = Some(MetaGroup { leader: meta.leader, ..group.clone() });
            observed.cluster.view =
                Arc::new(ProbedClusterState { meta_group, ..(*observed.cluster.view).clone() });
        }
    }

    /// Decides the next failover action and signals to the reconciler whether to run NimsForest or the standby server. Also
    /// stops NimsForest if it has lost the lease.
    fn decide_role(
        &mut self,
        observed: &ObservedNodeState,
        nodes: &ForestMembers,
        contents: Option<&NimsforestStreamAndConsumerState>,
        promote_target: Option<&str>,
    ) {
        let process = running_process(&self.settings, observed);
        let nimsforest_running = process == RunningEngineKind::Nimsforest;
        let lease_state = self.tracker.state(SystemClock.boottime(), nimsforest_running);
        if let Some(group) = &observed.cluster.view.meta_group {
            self.pending_leaders.observe(group, &nodes.remaining);
        }
        let lease = self.tracker.last_lease().map(|stored| &stored.lease);
        if lease_state == LeaderLeaseState::Unknown && lease.is_none() && self.tracker.held().is_none() {
            // It is not known yet whether a lease exists.
            self.last_action = None;
            if process != RunningEngineKind::Nimsforest {
                self.publish_role(DesiredNimsforestRole::Standby);
            }
            return;
        }
        let action = next_failover_action(&FailoverInputs {
            local_node: self.settings.node.as_str(),
            nodes: &nodes.remaining,
            leaving_node: nodes.leaving_node.as_deref(),
            process,
            lease_state: &lease_state,
            lease,
            promote_target,
            group: observed.cluster.view.meta_group.as_ref(),
            contents,
            failed_starts: observed.nimsforest.runs.failures,
            previous_holder_disconnected: lease
                .and_then(|lease| self.down_nodes.get(&lease.previous_holder))
                .is_some_and(|(_, routes_closed)| *routes_closed),
            awaits_leader_transfer: self
                .leader_transfer_since
                .is_none_or(|since| SystemClock.boottime().saturating_sub(since) < LEADER_TRANSFER_TIMEOUT),
        });
        self.leader_transfer_since = match action {
            NimsforestFailoverAction::Wait(FailoverWaitReason::MetaLeaderTransfer) => {
                self.leader_transfer_since.or(Some(SystemClock.boottime()))
            }
            // Keep the timer if the streams could not be read, because the decision is then inconclusive.
            _ => self
                .leader_transfer_since
                .filter(|_| contents.is_none() || matches!(action, NimsforestFailoverAction::Stop(_))),
        };
        // Never remove replicas based on a registry that a previous run of the agent cached.
        let is_stale = action == NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaRemoval)
            && !observed.share.is_fresh(&self.settings);
        let action = if is_stale { NimsforestFailoverAction::Idle } else { action };
        let previous_role = self.role_tx.borrow().role;
        let pid = observed.engine.pid().unwrap_or_default();
        let role = match (&action, process) {
            (NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaRemoval), _) => {
                DesiredNimsforestRole::Preparing
            }
            (NimsforestFailoverAction::Stop(_) | NimsforestFailoverAction::ReleaseLease(_), _) => {
                DesiredNimsforestRole::Standby
            }
            (NimsforestFailoverAction::Start, _) => DesiredNimsforestRole::Active(pid),
            (_, RunningEngineKind::Nimsforest) if lease_state == LeaderLeaseState::Held => {
                DesiredNimsforestRole::Active(pid)
            }
            // Keep the role while one process replaces the other.
            (_, RunningEngineKind::Nothing) if lease_state == LeaderLeaseState::Held => previous_role,
            (
                NimsforestFailoverAction::AcquireLease | NimsforestFailoverAction::Wait(_),
                RunningEngineKind::Nimsforest,
            ) => previous_role,
            (_, RunningEngineKind::Standby) if lease_state == LeaderLeaseState::Held => {
                DesiredNimsforestRole::Preparing
            }
            _ => DesiredNimsforestRole::Standby,
        };
        self.publish_role(role);
        if self.last_action.as_ref() != Some(&action) {
            tracing::info!(?action, ?role, "next NimsForest failover action");
        }
        if let (NimsforestFailoverAction::Stop(cause), Some(pid)) = (&action, nimsforest_pid(observed))
            && !matches!(cause, NimsforestStopReason::Switchover(_) | NimsforestStopReason::ReplicaRemoval)
        {
            stop_nimsforest(&self.supervisor_tx, pid, KILL_DELAY);
        }
        self.last_action = Some(action);
    }

    fn publish_role(&self, role: DesiredNimsforestRole) {
        self.role_tx.send_if_modified(|published| std::mem::replace(&mut published.role, role) != role);
    }

    /// Publishes the streams that have a single replica although the forest has three or more nodes.
    fn publish_under_replicated(
        &self,
        nodes: &BTreeSet<String>,
        contents: &NimsforestStreamAndConsumerState,
    ) {
        let is_single = |stream: &&StreamStatus| nodes.len() >= MIN_NODES_FOR_FAILOVER && stream.replicas < 2;
        let under_replicated = contents.streams.iter().filter(is_single);
        let under_replicated: Vec<_> = under_replicated
            .map(|stream| (stream.name.clone(), stream.leader.clone().unwrap_or_default()))
            .collect();
        self.role_tx.send_if_modified(|published| {
            let changed = published.under_replicated != under_replicated;
            published.under_replicated = under_replicated;
            changed
        });
    }

    #[expect(clippy::disallowed_methods, reason = "the delay lets NimsForest finish its messages")]
    async fn apply_action(
        &mut self,
        observed: &ObservedNodeState,
        nats: &NatsClient,
        lease_stream: &LeaderLeaseStreamClient,
        action: &NimsforestFailoverAction,
        failover_disabled: bool,
    ) -> Result<(), NatsServerRequestError> {
        if let Some((stream, change)) = action.stream_change() {
            if matches!(change, StreamChange::ScaleUp(_)) {
                check_all_caught_up(observed.cluster.monitor_addresses(&self.settings, &observed.share))
                    .await?;
            }
            if matches!(change, StreamChange::ScaleUp(MIN_NODES_FOR_FAILOVER..)) {
                let single_replica_stream =
                    streams::fetch_stream(nats, stream).await?.filter(|stream| stream.replicas == 1);
                // Record this before the request, which may take effect even if it times out.
                single_replica_stream
                    .and_then(|stream| stream.leader)
                    .into_iter()
                    .for_each(|node| self.pending_leaders.add(node));
            }
            return streams::apply_change(nats, stream, change).await;
        }
        match action {
            NimsforestFailoverAction::AcquireLease => {
                if self.tracker.last_lease().is_none() {
                    lease_stream
                        .ensure_exists(if failover_disabled { 1 } else { MIN_NODES_FOR_FAILOVER })
                        .await?;
                }
                let lease_write = self.tracker.prepare_acquire(failover_disabled);
                self.write_lease(lease_stream, lease_write).await
            }
            NimsforestFailoverAction::ReleaseLease(successor) => {
                match self.tracker.prepare_release(successor) {
                    Some(lease_write) => self.write_lease(lease_stream, lease_write).await,
                    None => Ok(()),
                }
            }
            NimsforestFailoverAction::Stop(
                NimsforestStopReason::Switchover(_) | NimsforestStopReason::ReplicaRemoval,
            ) => {
                if let Some(pid) = nimsforest_pid(observed) {
                    // Stop NimsForest whatever the result, because without its consumers it would keep running but read
                    // nothing.
                    let _ = timeout(DRAIN_DELAY, streams::delete_observers(nats)).await;
                    sleep(DRAIN_DELAY).await;
                    // No other node is waiting for the lease, so the server gets more time to flush its state.
                    let restarts_here =
                        *action == NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaRemoval);
                    stop_nimsforest(
                        &self.supervisor_tx,
                        pid,
                        if restarts_here { STORE_CLOSE_TIMEOUT } else { KILL_DELAY },
                    );
                }
                Ok(())
            }
            NimsforestFailoverAction::CreateStreams(replicas) => {
                streams::create_streams(nats, *replicas).await
            }
            NimsforestFailoverAction::DeleteOldConsumers => streams::delete_observers(nats).await.map(drop),
            NimsforestFailoverAction::TransferLeader(RaftGroupId::Decomposer, target) => {
                streams::transfer_decomposer_leader(nats, target).await
            }
            NimsforestFailoverAction::TransferLeader(RaftGroupId::Meta, target) => {
                let Some(record) = observed.share.cluster_record() else {
                    return Ok(());
                };
                let addr = self.settings.listen.client;
                let sys = self
                    .cached_system_client
                    .get_or_connect(addr, Some(record.active_credentials().sys), CONNECT_TIMEOUT)
                    .await?;
                streams::transfer_meta_leader(&sys, target).await
            }
            _ => Ok(()),
        }
    }

    async fn renew_lease(&mut self, lease_stream: &LeaderLeaseStreamClient, failover_disabled: bool) {
        let now = SystemClock.boottime();
        // Do not request a leader change while preparing a start, when this server must not lead anything.
        let is_idle = self.is_fully_replicated && self.last_action == Some(NimsforestFailoverAction::Idle);
        let requested_meta_leader =
            self.pending_leaders.next_leader().filter(|_| is_idle).unwrap_or_default().to_owned();
        if self
            .tracker
            .last_lease()
            .is_some_and(|stored| stored.lease.requested_meta_leader != requested_meta_leader)
        {
            self.last_renewal = Duration::ZERO;
        }
        if self.tracker.state(now, true) == LeaderLeaseState::Held
            && now.saturating_sub(self.last_renewal) >= LEASE_RENEWAL_INTERVAL
            && let Some((lease, expected_sequence)) = self.tracker.prepare_renewal(failover_disabled, now)
        {
            // A failed renewal is retried in the next iteration.
            let _ = self
                .write_lease(
                    lease_stream,
                    (LeaderLease { requested_meta_leader, ..lease }, expected_sequence),
                )
                .await;
        }
    }

    async fn write_lease(
        &mut self,
        lease_stream: &LeaderLeaseStreamClient,
        (lease, expected_sequence): (LeaderLease, u64),
    ) -> Result<(), NatsServerRequestError> {
        let sent_at = SystemClock.boottime();
        let sequence = lease_stream.write_lease(&lease, expected_sequence).await?;
        self.tracker.record_write(&lease, sequence, sent_at);
        self.last_renewal = sent_at;
        self.publish_lease_expiry();
        Ok(())
    }

    /// Closes leftover routes to the current or previous holder of NimsForest's leader lease if that node is down. They
    /// would keep it from reconnecting, and would keep its consumer bound for more than a minute.
    async fn close_routes_to_dead_holders(&mut self, observed: &ObservedNodeState) {
        let (Some(stored), Some(group)) = (self.tracker.last_lease(), &observed.cluster.view.meta_group)
        else {
            return;
        };
        let lease = &stored.lease;
        let is_recent_holder = |node: &&RegisteredNode| {
            [&lease.holder, &lease.previous_holder].iter().any(|name| **name == node.id.as_str())
        };
        for node in observed.share.peers().peers.iter().filter(is_recent_holder) {
            if group.has_current_member(node.id.as_str()) {
                self.down_nodes.remove(node.id.as_str());
                continue;
            }
            let now = SystemClock.boottime();
            let (since, routes_closed) = self.down_nodes.entry(node.id.to_string()).or_insert((now, false));
            if !*routes_closed && now.saturating_sub(*since) >= NODE_DOWN_TIMEOUT {
                *routes_closed = true;
                close_routes(node, self.settings.listen.cluster.port()).await;
            }
        }
    }

    fn persist_held_lease(&self) {
        let path: PathBuf = self.settings.runtime_dir.join(HELD_LEASE_FILE_NAME);
        let Some(held) = self.tracker.held() else {
            let _ = std::fs::remove_file(&path);
            return;
        };
        let result = serde_json::to_vec(&(boot_id(), held))
            .map_err(anyhow::Error::from)
            .and_then(|text| Ok(atomic_file::write_atomic(&path, &text, 0o600)?));
        if let Err(err) = result {
            tracing::warn!(path = %path.display(), %err, "failed to persist the leader lease");
        }
    }
}

/// Closes the route connections between this host and the node `node` with `ss -K`. `local_port` is the local cluster
/// port.
async fn close_routes(node: &RegisteredNode, local_port: u16) {
    // Without brackets, `ss` takes the end of an IPv6 address for a port.
    let ip = node.address.ip();
    let remote_port = format!(":{}", node.ports.cluster);
    let remote_ip = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
    let local_port = format!(":{local_port}");
    let args = [
        "-K",
        "dst",
        &remote_ip,
        "and",
        "(",
        "dport",
        "=",
        &remote_port,
        "or",
        "sport",
        "=",
        &local_port,
        ")",
    ];
    let output = tokio::process::Command::new("ss").args(args).kill_on_drop(true).output();
    match timeout(ACTION_TIMEOUT, output).await {
        Ok(Ok(_)) => tracing::info!(node = %node.id, "closed stale routes to unreachable node"),
        Ok(Err(err)) => tracing::warn!(node = %node.id, %err, "failed to run ss to close stale routes"),
        Err(_) => tracing::warn!(node = %node.id, "timed out closing stale routes"),
    }
}
