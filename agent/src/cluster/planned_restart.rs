//! Protects streams and consumers during a planned restart of an engine.
//!
//! ```text
//!  prepare ──► the other replicas have caught up, and nothing is only in this server's memory
//!                 │
//!              restart, by the caller
//!                 │
//!  wait_for_replicas ──► this server's replicas have caught up, so that the next node may restart
//! ```
//!
//! [`plan`] decides how a stream or consumer moves. A move raises its replica count for a few seconds, and [`scale_up`]
//! guarantees that the count is restored, even if the move fails or is cancelled at any `await`.

mod plan;
mod scale_up;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::cluster_record::NodeLeaveStage;
use forest_core::reason::Reason;
use forest_core::streams::{
    AssignedStreams, CatchUpScope, ReplicaCatchUpTracker, StreamInventory, StreamServerResponses,
    format_name_list,
};
use forest_core::wait::Poller;
use serde_json::json;
use tokio::sync::{Mutex, Notify, watch};

use crate::cluster::leader_transfer;
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::nats::monitor::MonitoringClient;
use crate::nats::source_position::SourcePinOutcome;
use crate::node::{ObservedNodeState, SystemAccountEndpoint};
use crate::stream_inventory::StreamInventoryGatherer;
use plan::{MemoryMoveInputs, MemoryMoveStep};
use scale_up::ScaleUpJournal;
#[cfg(test)]
pub(crate) use scale_up::TemporaryScaleUps;

const POLL_INTERVAL: Duration = Duration::from_millis(400);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for the first report of the server that is to restart. A server that gives none has nothing that could
/// be moved.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum wait for the sources of work queues to catch up. They reconnect about ten seconds after a leader change.
const SOURCE_PIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before the same request for a stream or consumer is repeated. It is longer than a leader transfer.
const REPEAT_REQUEST_DELAY: Duration = Duration::from_secs(3);
/// Number of consecutive failed attempts after which a stream counts as unmovable.
const MAX_FAILED_ATTEMPTS: u32 = 5;
/// Time that the agent allows for moves before a restart that it decided on itself.
const UNATTENDED_MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same time while a running node leaves, when no failure makes the restart urgent.
const LEAVE_MOVE_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between attempts to restore replica counts.
const RESTORE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Prepares planned restarts and waits for their replicas. Clones share the record of temporary replica counts.
#[derive(Debug, Clone)]
pub struct PlannedRestartCoordinator {
    settings: Arc<AgentSettings>,
    observed: watch::Receiver<ObservedNodeState>,
    streams: StreamInventoryGatherer,
    /// Locked for the whole of a preparation, so that no replica count is restored in the middle of a move.
    journal: Arc<Mutex<ScaleUpJournal>>,
    /// Tells [`Self::restore_replica_counts`] that a preparation has started, which may leave work for it.
    preparations: Arc<Notify>,
}

/// The progress of one preparation.
#[derive(Default)]
struct MemoryMoveAttempts {
    /// The steps that were requested recently, by stream.
    recent: Vec<(String, MemoryMoveStep, Instant)>,
    /// The number of consecutive failed attempts and the last cause, by stream.
    failures: BTreeMap<String, (u32, String)>,
    /// The connection for the requests, once the cluster has been made ready for them.
    client: Option<NatsClient>,
}

impl MemoryMoveAttempts {
    /// Returns whether `step` may be requested now, and if so records that it is.
    fn start(&mut self, stream: &str, step: &MemoryMoveStep) -> bool {
        self.recent.retain(|(_, _, requested_at)| requested_at.elapsed() < REPEAT_REQUEST_DELAY);
        let is_due = !self.recent.iter().any(|(name, recent, _)| name == stream && recent == step);
        if is_due {
            self.recent.push((stream.to_owned(), step.clone(), Instant::now()));
        }
        is_due
    }

    fn is_unmovable(&self, stream: &str) -> bool {
        self.failures.get(stream).is_some_and(|(count, _)| *count >= MAX_FAILED_ATTEMPTS)
    }

    fn describe(&self, stream: &str) -> String {
        let cause = self.failures.get(stream).map_or("the move has not finished", |(_, cause)| cause);
        format!("{stream} ({cause})")
    }
}

impl PlannedRestartCoordinator {
    pub fn new(
        settings: Arc<AgentSettings>,
        observed: watch::Receiver<ObservedNodeState>,
        streams: StreamInventoryGatherer,
    ) -> Self {
        let journal = Arc::new(Mutex::new(ScaleUpJournal::new(&settings)));
        Self { settings, observed, streams, journal, preparations: Arc::default() }
    }

    /// Makes it safe to restart the server of `node`: moves the streams and consumers that are only in its memory to
    /// other nodes, and waits until the replicas that will carry on have caught up. `note` receives the progress.
    ///
    /// # Errors
    /// Fails with `memory_state_not_moved` or `replicas_behind`, or with `data_at_risk` if a work queue could be
    /// refilled from its sources. Each names the streams.
    pub async fn prepare(
        &self,
        node: &str,
        timeout: Duration,
        mut note: impl FnMut(String),
    ) -> Result<(), Fault> {
        let poller = Poller::new(timeout, POLL_INTERVAL);
        let mut journal = self.journal.lock().await;
        self.preparations.notify_one();
        let Some(mut inventory) = self.first_inventory(node).await else { return Ok(()) };
        let mut tracker = ReplicaCatchUpTracker::new(CatchUpScope::PeersOf(node.to_owned()));
        let mut attempts = MemoryMoveAttempts::default();
        let unpinned = self.pin_source_positions(&inventory, node).await;
        // A move would be what refills these streams.
        for (stream, cause) in &unpinned {
            attempts.failures.insert(stream.clone(), (MAX_FAILED_ATTEMPTS, cause.clone()));
        }
        let mut was_moving = false;
        loop {
            let mut lagging = tracker.observe(&inventory);
            let scaled_up = journal.streams();
            let inputs =
                MemoryMoveInputs { node, inventory: &inventory, tracker: &tracker, scaled_up: &scaled_up };
            let steps = plan::next_steps(&inputs);
            for (stream, steps) in &steps {
                for step in steps {
                    if !attempts.is_unmovable(stream) && attempts.start(stream, step) {
                        self.attempt(&mut attempts, &mut journal, stream, step).await;
                    }
                }
            }
            let (unmovable, moving): (Vec<_>, Vec<_>) =
                steps.into_keys().partition(|stream| attempts.is_unmovable(stream));
            // A stream that is changing its leader can be missing from one inventory.
            let is_settled = moving.is_empty() && !was_moving && has_report_of(&inventory, node);
            was_moving = !moving.is_empty();
            if was_moving {
                note(format!(
                    "moving memory streams and consumers off {node}: {}",
                    format_name_list(&moving)
                ));
            } else if !lagging.is_empty() {
                note(format!("waiting for replicas before the restart: {}", format_name_list(&lagging)));
            }
            if (is_settled && lagging.is_empty()) || !poller.pause().await {
                if !unpinned.is_empty() {
                    let streams: Vec<_> = unpinned.keys().map(|name| attempts.describe(name)).collect();
                    return Err(refill_fault(node, &streams));
                }
                let unmoved: Vec<_> =
                    unmovable.iter().chain(&moving).map(|name| attempts.describe(name)).collect();
                if !unmoved.is_empty() {
                    return Err(not_moved_fault(node, &unmoved));
                }
                if lagging.is_empty() && !has_report_of(&inventory, node) {
                    lagging.push(format!("all on {node} (its server does not respond)"));
                }
                let outcome = format!("{node} was not restarted");
                return if lagging.is_empty() {
                    Ok(())
                } else {
                    Err(behind_fault(&outcome, timeout, &lagging))
                };
            }
            inventory = self.streams.gather_current().await;
        }
    }

    /// Prepares a restart of the local server that the agent decided on itself, and that must not wait for long. It
    /// takes no time unless a stream or consumer is only in the server's memory, or the server leads a work queue with
    /// sources while a node is being removed. A failure is logged.
    pub async fn prepare_unattended(&self) {
        let node = self.settings.node.as_str();
        let Ok(monitor) = MonitoringClient::new(REQUEST_TIMEOUT) else { return };
        let Ok(jsz) = monitor.jsz_with_consumers(self.settings.listen.monitor).await else { return };
        let responses = StreamServerResponses {
            servers: [(node.to_owned(), jsz)].into(),
            ..StreamServerResponses::default()
        };
        let local = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));
        let leaving = self.observed.borrow().share.cluster_record().and_then(|record| record.leaving.clone());
        let could_refill = leaving.is_some() && !plan::queues_with_sources(&local, node).is_empty();
        let timeout = match leaving.map(|leaving| leaving.stage) {
            Some(NodeLeaveStage::Moving) => LEAVE_MOVE_TIMEOUT,
            _ => UNATTENDED_MOVE_TIMEOUT,
        };
        if (could_refill || local.streams.iter().any(|stream| stream.has_memory_state_on(node)))
            && let Err(fault) = self.prepare(node, timeout, drop).await
        {
            tracing::warn!(cause = fault.message, "restarting the engine although its preparation failed");
        }
    }

    /// Waits until the replicas on this node have caught up. `note` receives the progress.
    ///
    /// # Errors
    /// Fails with `replicas_behind`, naming the streams and consumers.
    pub async fn wait_for_replicas(
        &self,
        timeout: Duration,
        mut note: impl FnMut(String),
    ) -> Result<(), Fault> {
        let node = self.settings.node.as_str();
        let mut tracker = ReplicaCatchUpTracker::new(CatchUpScope::OnNodes(vec![node.to_owned()]));
        let poller = Poller::new(timeout, POLL_INTERVAL);
        // The first inventory may come from a reading that began before the restart.
        self.streams.gather_current().await;
        loop {
            let lagging = tracker.observe(&*self.streams.gather_current().await);
            if lagging.is_empty() {
                return Ok(());
            }
            note(format!("waiting for replicas to catch up: {}", format_name_list(&lagging)));
            let outcome = format!("the engine of {node} is running, but do not restart another node yet");
            poller.pause_or(behind_fault(&outcome, timeout, &lagging)).await?;
        }
    }

    /// Restores the replica counts that an earlier agent, or a failed or cancelled preparation, left raised.
    pub async fn restore_replica_counts(self) -> Infallible {
        let retries = Poller::without_timeout(RESTORE_RETRY_INTERVAL);
        loop {
            match self.restore_all().await {
                Ok(()) => self.preparations.notified().await,
                Err(fault) => {
                    tracing::debug!(cause = fault.message, "failed to restore a replica count; retrying");
                    retries.pause().await;
                }
            }
        }
    }

    async fn restore_all(&self) -> Result<(), Fault> {
        let mut journal = self.journal.lock().await;
        let streams = journal.streams();
        let mut result = Ok(());
        if !streams.is_empty() {
            let nats = self.streams.connect().await.map_err(|err| request_fault(&err))?;
            for stream in streams.keys() {
                result = journal.restore(&nats, stream).await.and(result);
            }
        }
        result
    }

    /// Returns the first inventory that covers `node`, or `None` if its server does not respond or has no JetStream.
    async fn first_inventory(&self, node: &str) -> Option<Arc<StreamInventory>> {
        let poller = Poller::new(FIRST_REPORT_TIMEOUT, POLL_INTERVAL);
        loop {
            let inventory = self.streams.gather_current().await;
            let Some(unread) = inventory.unread_nodes.iter().find(|unread| unread.node_id == node) else {
                return Some(inventory);
            };
            if !unread.may_be_running || !poller.pause().await {
                return None;
            }
        }
    }

    /// Keeps the work queues that may get a new leader from reading their sources again. Returns those for which that
    /// failed, each with the cause.
    async fn pin_source_positions(
        &self,
        inventory: &StreamInventory,
        node: &str,
    ) -> BTreeMap<String, String> {
        let poller = Poller::new(SOURCE_PIN_TIMEOUT, POLL_INTERVAL);
        let mut unpinned = BTreeMap::new();
        for stream in plan::queues_with_sources(inventory, node) {
            let pin = || async {
                match self.streams.connect().await?.pin_source_positions(&stream).await? {
                    SourcePinOutcome::SourcesBehind => {
                        Err(NatsServerRequestError::new(&stream, "a source lags or is disconnected"))
                    }
                    SourcePinOutcome::NotNeeded | SourcePinOutcome::Pinned => Ok(()),
                }
            };
            if let Err(err) = poller.until(pin).await {
                unpinned.insert(stream, err.cause.to_string());
            }
        }
        unpinned
    }

    /// Requests one step of a stream's move, and counts a failure.
    async fn attempt(
        &self,
        attempts: &mut MemoryMoveAttempts,
        journal: &mut ScaleUpJournal,
        stream: &str,
        step: &MemoryMoveStep,
    ) {
        match self.request_step(attempts, journal, stream, step).await {
            Ok(()) => _ = attempts.failures.remove(stream),
            Err(fault) => {
                tracing::info!(
                    stream,
                    ?step,
                    cause = fault.message,
                    "a step of a move before a restart failed"
                );
                let (count, cause) = attempts.failures.entry(stream.to_owned()).or_default();
                *count += 1;
                *cause = fault.message;
            }
        }
    }

    async fn request_step(
        &self,
        attempts: &mut MemoryMoveAttempts,
        journal: &mut ScaleUpJournal,
        stream: &str,
        step: &MemoryMoveStep,
    ) -> Result<(), Fault> {
        tracing::info!(stream, ?step, "moving a stream or consumer before a restart");
        match step {
            MemoryMoveStep::Blocked(cause) => Err(Fault::new(Reason::MemoryStateNotMoved, cause)),
            MemoryMoveStep::ScaleUp { consumer, count } => {
                journal
                    .scale_up(&self.move_client(attempts).await?, stream, consumer.as_deref(), *count)
                    .await
            }
            MemoryMoveStep::TransferLeader { consumer, to } => {
                let subject = match consumer {
                    Some(consumer) => format!("CONSUMER.LEADER.STEPDOWN.{stream}.{consumer}"),
                    None => format!("STREAM.LEADER.STEPDOWN.{stream}"),
                };
                let request = json!({"placement": {"preferred": to}});
                let nats = self.move_client(attempts).await?;
                nats.jetstream_request(&subject, &request).await.map(drop).map_err(|err| request_fault(&err))
            }
            MemoryMoveStep::Restore => journal.restore(&self.move_client(attempts).await?, stream).await,
        }
    }

    /// Returns the connection for the requests of a move. The first call gives meta leadership to the oldest server.
    async fn move_client(&self, attempts: &mut MemoryMoveAttempts) -> Result<NatsClient, Fault> {
        if let Some(client) = &attempts.client {
            return Ok(client.clone());
        }
        let endpoint =
            SystemAccountEndpoint::select(&self.settings, &self.observed.borrow().cluster_member());
        let connect = async {
            if let Some(endpoint) = endpoint.filter(|_| EngineProperties::of(&self.settings).has_system_user)
            {
                let system =
                    NatsClient::connect_as(endpoint.address, Some(&endpoint.credentials), REQUEST_TIMEOUT)
                        .await?;
                leader_transfer::transfer_to_oldest_server(&system).await?;
            }
            self.streams.connect().await
        };
        let client = connect.await.map_err(|err| request_fault(&err))?;
        Ok(attempts.client.insert(client).clone())
    }
}

fn has_report_of(inventory: &StreamInventory, node: &str) -> bool {
    inventory.unread_nodes.iter().all(|unread| unread.node_id != node)
}

fn behind_fault(outcome: &str, timeout: Duration, lagging: &[String]) -> Fault {
    let message = format!(
        "these replicas did not catch up within {} s: {}; {outcome}",
        timeout.as_secs(),
        format_name_list(lagging)
    );
    Fault::new(Reason::ReplicasBehind, message)
}

fn not_moved_fault(node: &str, streams: &[String]) -> Fault {
    let message = format!(
        "{node} was not restarted, because these streams have messages or consumers that are only in its memory \
         and could not be moved: {}",
        format_name_list(streams)
    );
    Fault::new(Reason::MemoryStateNotMoved, message)
}

fn refill_fault(node: &str, streams: &[String]) -> Fault {
    let message = format!(
        "{node} was not restarted, because these streams could read finished messages from their sources again: {}",
        format_name_list(streams)
    );
    Fault::new(Reason::DataAtRisk, message)
}

fn request_fault(err: &NatsServerRequestError) -> Fault {
    Fault::new(Reason::MemoryStateNotMoved, err.cause.to_string())
}
