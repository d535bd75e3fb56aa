//! The gate that a change to this node must pass before another node is changed. [`GateCheck`] makes the decision.
//!
//! ```text
//!  no record ──open──► open ──check──► failed ──healed or acknowledged──► no record
//!                        └────check, passed─────────────────────────────► no record
//! ```
//!
//! The record is on disk, so a repeated command and a restarted agent compare with the state before the first attempt.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::diagnosis::suggested_command::fill_placeholder;
use forest_core::health::{GateState, HealthCheckName};
use forest_core::signed_document::AcknowledgedLoss;
use forest_core::streams::{
    CopyProgress, DataSafetyPlan, GateBaseline, GateCheck, GateVerdict, LeaderCandidate, ReplicationState,
    StreamInventory, choose_leader, format_name_list,
};
use forest_jetstream::error::NatsResult;
use forest_jetstream::leadership::{GroupName, LeaderMover};
use jiff::{SignedDuration, Timestamp};
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;

use super::meta_leader;
use crate::agent_client::ForestHealthSource;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::host::state_file::AgentStateFile;
use crate::node::{GateFailure, GateRecord, PendingGate};
use crate::servers::engine::nimsforest::stream_names::HOLDER_MANAGED_STREAMS;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// A busy stream needs two readings, so the first ones follow each other closely.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Interval at which the agent checks a gate for which no command waits.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Time after which the agent checks an open gate itself, because the command that opened it must have been killed.
const ABANDONED_AFTER: SignedDuration = SignedDuration::from_mins(15);
/// Number of restarts of the engine during a check after which loading the store no longer counts as progress.
const MAX_RESTARTS_WHILE_LOADING: u64 = 2;

/// Opens and checks this node's gate. Clones share its record.
#[derive(Clone)]
pub struct NodeGate {
    context: NodeContext,
    streams: StreamInventoryGatherer,
    forest_health: Arc<dyn ForestHealthSource>,
    record: watch::Sender<PendingGate>,
    update_lock: Arc<Mutex<()>>,
}

impl NodeGate {
    /// Reads the record of an earlier agent from the disk, and publishes it and its successors on `record`.
    pub fn load(
        context: NodeContext,
        streams: StreamInventoryGatherer,
        forest_health: Arc<dyn ForestHealthSource>,
        record: watch::Sender<PendingGate>,
    ) -> Self {
        record.send_replace(AgentStateFile::new(&context.settings).read().map(Arc::new));
        Self { context, streams, forest_health, record, update_lock: Arc::default() }
    }

    fn pending(&self) -> PendingGate {
        self.record.borrow().clone()
    }

    /// Records the state before a change, unless that of an earlier change has not passed yet.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub async fn open(&self, announced: &DataSafetyPlan, is_rollback: bool) -> Result<(), Fault> {
        let _lock = self.update_lock.lock().await;
        let now = Timestamp::now();
        let mut record = match self.pending() {
            Some(record) => Arc::unwrap_or_clone(record),
            None => {
                let inventory = self.streams.gather_current().await;
                let baseline = GateBaseline::new(self.context.settings.node.as_str(), &inventory, now);
                GateRecord { baseline, ..GateRecord::default() }
            }
        };
        record.baseline.announced.merge(announced);
        record.baseline.is_rollback = is_rollback;
        record.opened_at = Some(now);
        self.store(Some(record)).await
    }

    /// Waits until the replicas on this node run and agree with the others, if the gate was opened. `note` receives the
    /// progress.
    ///
    /// # Errors
    /// Fails with `gate_failed`, or with `replicas_behind` after `timeout` without progress. Both name the streams and consumers.
    pub async fn check(&self, timeout: Duration, mut note: impl FnMut(String)) -> Result<(), Fault> {
        let Some(record) = self.pending() else { return Ok(()) };
        let node = self.context.settings.node.as_str();
        let mut check = GateCheck::new(node, &record.baseline, Instant::now());
        let mut poller = Poller::new(timeout, MAX_POLL_INTERVAL);
        let mut copies = CopyProgress::default();
        let initial_restarts = self.context.status_updates.borrow().engine.restarts;

        let fault = loop {
            self.streams.wait_for_local_replicas(record.baseline.streams.len()).await;
            let inventory = self.streams.gather_current().await;
            let lagging = match check.observe(&inventory, Instant::now()) {
                GateVerdict::Passed => return self.update(|_| None).await,
                GateVerdict::Failed(damage) => break self.damage_fault(&damage),
                GateVerdict::Waiting(lagging) => lagging,
            };

            poller.record_remaining(lagging.len());
            if copies.observe_nodes(&inventory.streams, |other| other == node) {
                poller.record_progress();
            }
            if let Some(activity) = self.describe_store_load(initial_restarts) {
                poller.record_progress();
                note(activity);
            } else if poller.elapsed() >= MAX_POLL_INTERVAL {
                note(format!(
                    "waiting for replicas to catch up: {}",
                    copies.describe(&format_name_list(&lagging))
                ));
            }

            let interval = (poller.elapsed() / 2).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
            if !poller.with_interval(interval).pause().await {
                let outcome = format!("the engine of {node} is running, but do not restart another node yet");
                break behind_fault(&outcome, timeout, &lagging);
            }
        };
        self.update(|record| Some(self.unpassed(record, &fault))).await?;
        Err(fault)
    }

    /// Says how far the engine has got if it is still loading its store, as it may be after a reboot.
    fn describe_store_load(&self, initial_restarts: u64) -> Option<String> {
        let node_status = self.context.status_updates.borrow();
        let server = &node_status.checks[HealthCheckName::NatsServer];
        let restarts = node_status.engine.restarts.saturating_sub(initial_restarts);
        if server.reason != Some(Reason::StoreLoading) || restarts > MAX_RESTARTS_WHILE_LOADING {
            return None;
        }
        Some(format!("waiting for replicas to catch up: {}", server.cause()))
    }

    /// Returns the nodes whose agents respond and report a failed gate, including this one.
    pub async fn failed_nodes(&self) -> Vec<String> {
        let reports = self.forest_health.query_all_nodes().await.into_values().flatten();
        let failed = reports.filter(|health| health.report.gate == Some(GateState::Failed));
        failed.map(|health| health.report.node_id.into()).collect()
    }

    /// Refuses a planned restart while another node's gate has failed, because it could damage another replica in the same
    /// way. A node that has failed itself may restart, which can heal it.
    pub async fn require_intact_peers(&self) -> Result<(), Fault> {
        let node = self.context.settings.node.to_string();
        let failed = self.failed_nodes().await;
        if failed.is_empty() || failed.contains(&node) {
            return Ok(());
        }
        let message = format!(
            "{node} was not restarted, because an earlier change has damaged replicas on {}",
            format_name_list(&failed)
        );
        let remedy = format!("run `morpheus doctor {}`", self.context.settings.forest);
        Err(Fault::new(Reason::GateFailed, message).with_remedy(remedy))
    }

    /// Follows every gate that has not passed, until the task is aborted.
    pub async fn run(self) {
        let mut records = self.record.subscribe();
        while records.wait_for(Option::is_some).await.is_ok() {
            if let Some(record) = self.pending()
                && let Err(fault) = self.follow(&record).await
            {
                tracing::warn!("failed to update the record of the gate: {}", fault.message);
            }
        }
    }

    /// Checks `record` periodically, and returns when it has been replaced.
    async fn follow(&self, record: &Arc<GateRecord>) -> Result<(), Fault> {
        let mut check = GateCheck::new(self.context.settings.node.as_str(), &record.baseline, Instant::now());
        let leaders = LeaderMover::default();
        let poller = Poller::without_timeout(RECHECK_INTERVAL);
        let next = loop {
            poller.pause().await;
            if self.pending().as_ref() != Some(record) {
                return Ok(());
            }

            let is_changing = record
                .opened_at
                .is_some_and(|time| Timestamp::now().duration_since(time).abs() < ABANDONED_AFTER);
            match &record.failure {
                None if is_changing => continue,
                Some(failure) if self.acknowledgement() > failure.acknowledgement => break None,
                _ => {}
            }

            let inventory = self.streams.gather_current().await;
            match check.observe(&inventory, Instant::now()) {
                // A change in progress still needs the baseline.
                GateVerdict::Passed if is_changing => {
                    break Some(GateRecord { failure: None, ..GateRecord::clone(record) });
                }
                GateVerdict::Passed => break None,
                GateVerdict::Failed(_) | GateVerdict::Waiting(_) if record.failure.is_some() => {
                    if let Err(err) = self.give_up_leadership(&leaders, &inventory).await {
                        tracing::debug!("failed to move leadership off this node: {err}");
                    }
                }
                GateVerdict::Failed(damage) => {
                    break Some(self.unpassed(GateRecord::clone(record), &self.damage_fault(&damage)));
                }
                GateVerdict::Waiting(_) => {}
            }
        };

        // A record that has been replaced during the check is left alone.
        self.update(|current| if current == **record { next } else { Some(current) }).await
    }

    /// Hands every group that this node leads to an intact replica, because readers and new replicas get the leader's data.
    async fn give_up_leadership(&self, leaders: &LeaderMover, earlier: &StreamInventory) -> NatsResult<()> {
        let node = Some(self.context.settings.node.as_str());
        let failed = self.failed_nodes().await;
        // Under traffic, a follower can only be expected to have what the stream had in an earlier reading.
        let inventory = self.streams.gather_current().await;
        let successor = |group, required_seq| {
            let successor = choose_successor(group, &failed, required_seq);
            successor.filter(|_| group.leader.as_deref() == node)
        };

        let nats = self.context.connect().await?;
        let mut result = Ok(());
        for stream in &inventory.streams {
            // NimsForest's failover places its own leaders.
            let name = stream.name.as_str();
            if inventory.nimsforest_node.is_some() && HOLDER_MANAGED_STREAMS.contains(&name) {
                continue;
            }

            let contents = earlier.stream(name).and_then(|earlier| earlier.contents).unwrap_or_default();
            if let Some(successor) = successor(&stream.replication, contents.last_seq) {
                result = result.and(leaders.transfer_with_sources(&nats, name, successor).await.map(drop));
            }
            for consumer in &stream.consumers {
                if let Some(successor) = successor(&consumer.replication, 0) {
                    let group = GroupName::consumer(name, &consumer.name);
                    result = result.and(leaders.transfer(&nats, group, successor).await.map(drop));
                }
            }
        }

        let leads_meta_group = self.context.status_updates.borrow().cluster.leader.as_deref() == node;
        let successor = inventory
            .node_ids()
            .find(|other| inventory.has_read(other) && failed.iter().all(|failed| failed != other));
        if leads_meta_group && let Some(successor) = successor {
            let observed = self.context.observed.borrow().cluster_member();
            let leader = meta_leader::connect(&self.context.settings, &observed).await?;
            leader.transfer_to(successor, OPERATION_REQUEST_TIMEOUT).await?;
        }
        result
    }

    fn acknowledgement(&self) -> u64 {
        self.context.acknowledgement(AcknowledgedLoss::Replicas)
    }

    fn damage_fault(&self, damage: &[String]) -> Fault {
        let message = format!(
            "a change has damaged replicas on {}: {}",
            self.context.settings.node,
            format_name_list(damage)
        );
        let remedy =
            fill_placeholder(Reason::GateFailed.remedy(), "FOREST", self.context.settings.forest.as_str());
        Fault::new(Reason::GateFailed, message).with_remedy(remedy)
    }

    /// Returns `record` after a check that ended with `fault`. The agent continues that check by itself.
    fn unpassed(&self, mut record: GateRecord, fault: &Fault) -> GateRecord {
        record.opened_at = None;
        if fault.reason == Reason::GateFailed {
            tracing::warn!("{}", fault.message);
            record.failure =
                Some(GateFailure { message: fault.message.clone(), acknowledgement: self.acknowledgement() });
        }
        record
    }

    /// Replaces the record, if there still is one.
    async fn update(&self, change: impl FnOnce(GateRecord) -> Option<GateRecord>) -> Result<(), Fault> {
        let _lock = self.update_lock.lock().await;
        self.store(self.pending().map(Arc::unwrap_or_clone).and_then(change)).await
    }

    /// Publishes `record` before writing it, so that a full disk cannot hide a failure.
    async fn store(&self, record: Option<GateRecord>) -> Result<(), Fault> {
        let record = record.map(Arc::new);
        self.record.send_replace(record.clone());
        let file = AgentStateFile::<GateRecord>::new(&self.context.settings);
        let writing =
            spawn_blocking(move || record.map_or_else(|| file.remove(), |record| file.write(&record)));
        writing
            .await
            .map_err(|err| Fault::new(Reason::StateDir, format!("failed to record the gate: {err}")))?
    }
}

pub(super) fn behind_fault(outcome: &str, timeout: Duration, lagging: &[String]) -> Fault {
    let message = format!(
        "these replicas are behind, and have made no progress for {} s: {}; {outcome}",
        timeout.as_secs(),
        format_name_list(lagging)
    );
    Fault::new(Reason::ReplicasBehind, message)
}

/// Returns the follower that should take over from a node whose gate has failed. The gates of the `failed_nodes` have
/// failed too.
pub(crate) fn choose_successor<'a>(
    group: &'a ReplicationState,
    failed_nodes: &[String],
    required_seq: u64,
) -> Option<&'a str> {
    let followers = group.followers().filter(|follower| !failed_nodes.contains(&follower.node_id));
    choose_leader(followers.map(LeaderCandidate::from), required_seq).ok()
}
