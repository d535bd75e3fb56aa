//! Protects streams and consumers during a planned restart of an engine.
//!
//! ```text
//!  prepare ──► the other replicas have caught up, and nothing is only in this server's memory
//!                 │
//!              restart, by the caller
//!                 │
//!  the gate ──► this server's replicas run and agree with the others, so that the next node may restart
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::cluster_record::NodeLeaveStage;
use forest_core::nats::monitor::RetentionPolicy;
use forest_core::streams::{
    AssignedStreams, CatchUpScope, CopyProgress, InventoryCompleteness, InventoryStream,
    ReplicaCatchUpTracker, StreamInventory, StreamServerResponses, StreamSettings, format_name_list,
};
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::mover::{
    ReplicaGoal, ReplicaGoals, ReplicaMoverOptions, format_causes, unfinished_moves,
};
use forest_jetstream::source_position::SourcePinOutcome;

use super::gate::{NodeGate, behind_fault};
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum wait for the first report of the server that is to restart. A server that gives none has nothing that could
/// be moved.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum wait for the sources of work queues to catch up. They reconnect about ten seconds after a leader change.
const SOURCE_PIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that the agent allows for moves before a restart that it decided on itself.
const UNATTENDED_MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same time while a running node leaves, when no failure makes the restart urgent.
const LEAVE_MOVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Prepares planned restarts and holds the gate that they must pass.
#[derive(Clone)]
pub struct PlannedRestartCoordinator {
    pub context: NodeContext,
    pub streams: StreamInventoryGatherer,
    pub gate: NodeGate,
}

impl PlannedRestartCoordinator {
    /// Makes it safe to restart the server of `node`: moves the streams and consumers that are only in its memory to
    /// other nodes, and waits until the replicas that will carry on have caught up. `note` receives the progress.
    /// The `timeout` starts again whenever a replica gets more of its messages.
    ///
    /// # Errors
    /// Fails with `memory_state_not_moved` or `replicas_behind`, or with `data_at_risk` if a work queue could be
    /// refilled from its sources. Each names the streams.
    pub async fn prepare(
        &self,
        node: &str,
        timeout: Duration,
        note: impl FnMut(String),
    ) -> Result<(), Fault> {
        let Some(inventory) = self.first_inventory(node).await else { return Ok(()) };
        self.prepare_streams(node, inventory, |_| true, ReplicaMoverOptions::default(), timeout, note).await
    }

    async fn prepare_streams(
        &self,
        node: &str,
        mut inventory: Arc<StreamInventory>,
        is_protected: fn(&InventoryStream) -> bool,
        options: ReplicaMoverOptions,
        timeout: Duration,
        mut note: impl FnMut(String),
    ) -> Result<(), Fault> {
        let mut poller = Poller::new(timeout, POLL_INTERVAL);
        let may_prolong = !options.is_urgent;
        let unpinned = self.pin_source_positions(&inventory, node).await;

        let mut unmoved = BTreeMap::new();
        // A single node has nowhere to move anything. The safety check announces that loss.
        if inventory.node_ids().count() > 1
            && inventory.streams.iter().any(|stream| stream.has_memory_state_on(node))
        {
            // A move would be what refills a stream whose sources are not pinned.
            let is_movable =
                |stream: &InventoryStream| is_protected(stream) && !unpinned.contains_key(&stream.name);
            let moved = self.move_memory_state(node, is_movable, options, &mut poller, &mut note).await;
            unmoved = moved.map_err(|err| Fault::new(Reason::MemoryStateNotMoved, err.to_string()))?;
            inventory = self.streams.gather_current().await;
        }

        // This also follows a failure, because the caller may accept that and restart the server.
        let mut tracker = ReplicaCatchUpTracker::new(CatchUpScope::PeersOf(node.to_owned()));
        let mut copies = CopyProgress::default();
        let lagging = loop {
            Arc::make_mut(&mut inventory).streams.retain(is_protected);
            let mut lagging = tracker.observe(&inventory);
            if lagging.is_empty() && !has_report_of(&inventory, node) {
                lagging.push(format!("all on {node} (its server does not respond)"));
            }

            let shared =
                inventory.streams.iter().filter(|stream| stream.replication.replica_on(node).is_some());
            if copies.observe_nodes(shared, |other| other != node) && may_prolong {
                poller.record_progress();
            }
            if lagging.is_empty() || !poller.pause().await {
                break lagging;
            }

            let detail = copies.describe(&format_name_list(&lagging));
            note(format!("waiting for replicas before the restart: {detail}"));
            self.streams.wait_for_local_replicas(inventory.streams.len()).await;
            inventory = self.streams.gather_current().await;
        };
        if !unpinned.is_empty() {
            Err(refill_fault(node, &unpinned))
        } else if !unmoved.is_empty() {
            Err(not_moved_fault(node, &unmoved))
        } else if !lagging.is_empty() {
            Err(behind_fault(&format!("{node} was not restarted"), timeout, &lagging))
        } else {
            Ok(())
        }
    }

    /// Moves what is only in the memory of `node`. Returns the streams for which that failed, each with the cause.
    async fn move_memory_state(
        &self,
        node: &str,
        is_movable: impl Fn(&InventoryStream) -> bool,
        options: ReplicaMoverOptions,
        poller: &mut Poller,
        note: &mut impl FnMut(String),
    ) -> NatsResult<BTreeMap<String, String>> {
        let may_prolong = !options.is_urgent;
        let mut copies = CopyProgress::default();
        let mut mover = None;
        let mover = self.streams.ensure_mover(&mut mover, options).await?;
        let mut goals = ReplicaGoals::new();

        loop {
            let inventory = self.streams.gather_with_witness().await;
            let witnesses = self.streams.eligible_witnesses();
            for stream in inventory.streams.iter().filter(|stream| is_movable(stream)) {
                update_memory_goal(&mut goals, stream, node, &witnesses);
            }

            if copies.observe(inventory.streams.iter().filter(|stream| goals.contains_key(&stream.name)))
                && may_prolong
            {
                poller.record_progress();
            }

            let unfinished = unfinished_moves(mover.advance(&inventory, &goals).await);
            let is_pending = unfinished.is_pending || !has_report_of(&inventory, node);
            if !is_pending || !poller.pause().await {
                if !unfinished.causes.is_empty() {
                    mover.roll_back().await;
                }
                return Ok(unfinished.causes);
            }
            let streams: Vec<_> = unfinished.causes.into_keys().collect();
            let detail = copies.describe(&format_name_list(&streams));
            note(format!("moving memory streams and consumers off {node}: {detail}"));
        }
    }

    /// Prepares a restart of the local server that the agent decided on itself, and that must not wait for long. It
    /// takes no time unless a stream or consumer is only in the server's memory, or the server leads a work queue with
    /// sources while a node is being removed. A failure is logged.
    pub async fn prepare_unattended(&self) {
        let node = self.context.settings.node.as_str();
        let Ok(monitor) = MonitoringClient::new(OPERATION_REQUEST_TIMEOUT) else { return };
        let Ok(jsz) = monitor.jsz_with_consumers(self.context.settings.listen.monitor).await else { return };

        let responses = StreamServerResponses {
            servers: [(node.to_owned(), jsz)].into(),
            ..StreamServerResponses::default()
        };
        let local = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));

        let leaving =
            self.context.observed.borrow().share.cluster_record().and_then(|record| record.leaving.clone());
        let could_refill = leaving.is_some() && !queues_with_sources(&local, node).is_empty();
        let timeout = match leaving.map(|leaving| leaving.stage) {
            Some(NodeLeaveStage::Moving) => LEAVE_MOVE_TIMEOUT,
            _ => UNATTENDED_MOVE_TIMEOUT,
        };

        let has_memory_state = local.streams.iter().any(|stream| stream.has_memory_state_on(node));
        if !could_refill && !has_memory_state {
            return;
        }

        let Some(inventory) = self.first_inventory(node).await else { return };
        let result = self.prepare_streams(node, inventory, |_| true, urgent_moves(), timeout, drop).await;
        if let Err(fault) = result {
            tracing::warn!(cause = fault.message, "restarting the engine although its preparation failed");
        }
    }

    /// Prepares a restart of the local server that undoes a change. It preserves the memory state that still works, and
    /// waits for nothing else, because the change may have broken it.
    pub async fn prepare_rollback(&self, note: impl FnMut(String)) -> Result<(), Fault> {
        let node = self.context.settings.node.as_str();
        let inventory = self.streams.gather_current().await;
        if !inventory.has_read(node) || inventory.completeness == InventoryCompleteness::Unknown {
            return Ok(());
        }
        let is_protected = |stream: &InventoryStream| {
            stream.replication.leader.is_some() && (stream.has_memory_state() || stream.has_sources())
        };
        self.prepare_streams(node, inventory, is_protected, urgent_moves(), UNATTENDED_MOVE_TIMEOUT, note)
            .await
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
        for stream in queues_with_sources(inventory, node) {
            let pin = || async {
                match self.context.connect().await?.pin_source_positions(&stream).await? {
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
}

/// Returns the options for the moves before a restart that takes place even if they fail.
fn urgent_moves() -> ReplicaMoverOptions {
    ReplicaMoverOptions { is_urgent: true, ..ReplicaMoverOptions::default() }
}

/// Adds to `goals` what takes the memory state of `stream` off `node`. A goal stays while its move changes the counts.
fn update_memory_goal(goals: &mut ReplicaGoals, stream: &InventoryStream, node: &str, witnesses: &[String]) {
    let group = &stream.replication;
    if stream.must_move_before_restart_of(node) {
        goals.insert(stream.name.clone(), ReplicaGoal::default().avoiding([node]).avoiding(witnesses));
        return;
    }

    if let Some(goal) = goals.get_mut(&stream.name)
        && group.configured.count > 1
        && group.configured.journal.is_none()
    {
        // If the stream was moving, its application has since given it more replicas.
        goal.avoid.clear();
    }

    let mut others = group
        .replicas
        .iter()
        .filter(|replica| replica.node_id != node && !witnesses.contains(&replica.node_id));
    let successor = others.clone().find(|replica| replica.is_running()).or_else(|| others.next());
    for consumer in stream.memory_consumers_on(node) {
        let goal = goals.entry(stream.name.clone()).or_default();
        match successor {
            Some(successor) if goal.avoid.is_empty() => {
                goal.consumer_leaders.insert(consumer.name.clone(), successor.node_id.clone());
            }
            _ => *goal = ReplicaGoal::default().avoiding([node]).avoiding(witnesses),
        }
    }
}

/// Returns the work queue and interest streams with sources that a restart of `node` may give a new leader.
fn queues_with_sources(inventory: &StreamInventory, node: &str) -> Vec<String> {
    let is_affected = |stream: &&InventoryStream| {
        let group = &stream.replication;
        let is_queue = |settings: &StreamSettings| {
            settings.retention != RetentionPolicy::Limits && !settings.sources.is_empty()
        };
        stream.settings.as_ref().is_some_and(is_queue)
            && stream.contents.is_some_and(|contents| contents.messages != contents.last_seq)
            && group.leader.is_some()
            && group.replica_on(node).is_some()
            && (group.replicas.len() > 1 || stream.must_move_before_restart_of(node))
    };
    inventory.streams.iter().filter(is_affected).map(|stream| stream.name.clone()).collect()
}

fn has_report_of(inventory: &StreamInventory, node: &str) -> bool {
    inventory.unread_nodes.iter().all(|unread| unread.node_id != node)
}

fn not_moved_fault(node: &str, streams: &BTreeMap<String, String>) -> Fault {
    let message = format!(
        "{node} was not restarted, because these streams have messages or consumers that are only in its memory \
         and could not be moved: {}",
        format_causes(streams)
    );
    Fault::new(Reason::MemoryStateNotMoved, message)
}

fn refill_fault(node: &str, streams: &BTreeMap<String, String>) -> Fault {
    let message = format!(
        "{node} was not restarted, because these streams could read finished messages from their sources again: {}",
        format_causes(streams)
    );
    Fault::new(Reason::DataAtRisk, message)
}
