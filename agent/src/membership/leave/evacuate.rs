//! Takes all streams and consumers off a leaving node, with their positions.
//!
//! ```text
//!   prerequisites ► no obstacle in the inventory ► move the streams that fit ► shorten the others ► complete
//!         │                     │                             │                        │
//!         └─────────────────────┴───────── timeout or refusals ──► roll back ► failure that names the streams
//! ```
//!
//! Each round reads the stream inventory once, however many streams there are, and the mover then sends what is due
//! concurrently. Nothing is changed before the inventory is free of obstacles, no stream is scaled down before the meta
//! leader has accepted every move, and every wait has a timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::nats::names::NODE_TAG_PREFIX;
use forest_core::streams::{
    CopyProgress, InventoryCompleteness, InventoryStream, StreamInventory, format_name_list,
};
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::mover::{
    MoveStatus, ReplicaCountGoal, ReplicaGoal, ReplicaGoals, ReplicaMover, ReplicaMoverOptions, format_causes,
};
use forest_jetstream::system;

use super::assess;
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest};
use crate::membership::meta_leader;
use crate::membership::plan::MIN_NODES_WITHOUT_WITNESS;
use crate::node::{ObservedClusterMember, SystemAccountEndpoint};
use crate::servers::engine::EngineProperties;
use crate::servers::engine::nimsforest::stream_names::{DECOMPOSER, HUMUS};
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which the evacuation reports its progress, and the reconciler checks the leave again.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two rounds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the engine to be ready for an evacuation, which includes the move of NimsForest to another node.
const PREREQUISITE_TIMEOUT: Duration = Duration::from_secs(300);
/// The same timeout for a forced leave.
const FORCED_PREREQUISITE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum wait for NimsForest to run again. A NimsForest that cannot start must not keep a node from leaving.
const NIMSFOREST_RESTART_TIMEOUT: Duration = Duration::from_secs(180);
/// Time for which obstacles may delay the first request. It covers several elections.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the inventory may be unreadable.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum wait for the local server to delete the replicas that have moved. It may keep one that is not assigned to it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The progress of moving all streams off a leaving node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamEvacuationProgress {
    /// No stream or consumer depends on this node any more.
    Complete,
    /// Moving the streams off this node is not finished, for the given reason.
    Pending(String),
    /// Some streams cannot be moved, for the reasons in `message`. Those in `lost` have no running replica elsewhere.
    Failed { message: String, lost: Vec<String> },
}

/// A stream that the evacuation has not finished with.
#[derive(Debug)]
struct PendingStream {
    /// The replica count before the move.
    original_count: usize,
    /// Whether the mover has been given the stream.
    is_started: bool,
    /// The time at which the stream became pending, or at which a copy last advanced.
    since: Instant,
}

/// The facts that hold for all rounds of one run.
struct EvacuationContext<'a> {
    settings: &'a AgentSettings,
    node: &'a NodeContext,
    gatherer: &'a StreamInventoryGatherer,
    /// Number of nodes that remain.
    remaining: usize,
}

impl EvacuationContext<'_> {
    /// Returns whether the node that runs NimsForest moves `stream`, so that the evacuation only waits for it.
    fn is_self_managed(&self, stream: &InventoryStream) -> bool {
        EngineProperties::of(self.settings).self_managed_streams.contains(&stream.name.as_str())
    }

    /// Returns whether `stream` must change before this node can leave, or may have to.
    fn is_affected(&self, stream: &InventoryStream) -> bool {
        // The location of an offline stream is unknown.
        stream.replication.replicas.is_empty()
            || assess::is_on(stream, self.settings.node.as_str())
            || (stream.replication.configured.count > self.remaining && !self.is_self_managed(stream))
    }

    fn goal(&self, stream: &InventoryStream) -> ReplicaGoal {
        if self.is_self_managed(stream) {
            return ReplicaGoal::default();
        }
        // Without tags, a second replica could land on the witness, and from there on the leaving node again.
        let is_witness_eligible = !EngineProperties::of(self.settings).has_placement_tags
            && self.remaining < MIN_NODES_WITHOUT_WITNESS;
        let limit = if is_witness_eligible { 1 } else { self.remaining };
        ReplicaGoal::with_count(ReplicaCountGoal::AtMost(limit))
            .avoiding([self.settings.node.as_str()])
            .avoiding(self.gatherer.eligible_witnesses())
    }
}

/// The state of one attempt to leave. After a restart of the agent, it is derived from the servers again.
#[derive(Debug, Default)]
struct EvacuationAttempt {
    /// The time since which the prerequisites have been unmet or the inventory unreadable.
    waiting_since: Option<Instant>,
    /// The time at which the wait for the restart of NimsForest began.
    nimsforest_awaited_since: Option<Instant>,
    /// The time at which the check for obstacles began.
    checking_since: Option<Instant>,
    has_passed_check: bool,
    pending: BTreeMap<String, PendingStream>,
    copies: CopyProgress,
    /// The streams that cannot be moved, with the reasons.
    unmovable: BTreeMap<String, String>,
    mover: Option<ReplicaMover>,
    /// Whether the leave was forced when `mover` was created.
    is_forced: bool,
    /// Whether the previous round found nothing to do.
    was_idle: bool,
    /// The time at which the inventory first showed no replica on this node.
    emptied_at: Option<Instant>,
}

/// Moves streams off a leaving node, and keeps its progress between reconciler runs.
#[derive(Debug)]
pub struct StreamEvacuator {
    daemon: Option<(NodeContext, StreamInventoryGatherer)>,
    cached_client: CachedNatsClient,
    attempt: EvacuationAttempt,
}

impl StreamEvacuator {
    /// Creates an evacuator. Without the services of a `daemon`, as in a command that only checks, it cannot run.
    pub fn new(daemon: Option<(NodeContext, StreamInventoryGatherer)>) -> Self {
        Self { daemon, cached_client: CachedNatsClient::default(), attempt: EvacuationAttempt::default() }
    }

    /// Forgets the failures and timers of an earlier attempt to leave.
    pub fn reset(&mut self) {
        self.attempt = EvacuationAttempt::default();
    }

    /// Continues moving streams off this node for about 20 seconds and returns its progress. `remaining` holds the
    /// remaining nodes.
    ///
    /// # Errors
    /// Fails if `state_dir` cannot be written.
    pub async fn run(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
        remaining: &BTreeSet<String>,
    ) -> Result<StreamEvacuationProgress, Fault> {
        if observed.engine.pid().is_none() && request.force {
            return Ok(StreamEvacuationProgress::Complete);
        }

        let (node_context, gatherer) =
            self.daemon.clone().ok_or_else(|| leave_fault("only the daemon can evacuate a node"))?;
        let node = settings.node.as_str();
        if let Err(fault) = self.check_prerequisites(settings, observed, remaining).await {
            self.attempt.mover = None;
            let timeout = if request.force { FORCED_PREREQUISITE_TIMEOUT } else { PREREQUISITE_TIMEOUT };
            let waited = self.attempt.record_wait();
            if waited < timeout {
                return Ok(StreamEvacuationProgress::Pending(fault.message));
            }
            return Ok(total_failure(
                &*gatherer.gather().await,
                node,
                &format!("timed out {}", fault.message),
            ));
        }

        let context = EvacuationContext {
            settings,
            node: &node_context,
            gatherer: &gatherer,
            remaining: remaining.len(),
        };
        let poller = Poller::new(APPLY_TIMEOUT, POLL_INTERVAL);
        loop {
            let inventory = gatherer.gather_with_witness().await;
            let is_readable = inventory.completeness != InventoryCompleteness::Unknown
                && inventory.unread_nodes.iter().all(|unread| unread.node_id != node);
            let progress = if remaining.is_empty() && is_readable && inventory.streams.is_empty() {
                StreamEvacuationProgress::Complete
            } else if remaining.is_empty() && is_readable {
                total_failure(&inventory, node, "this is the last node")
            } else if is_readable {
                self.attempt.waiting_since = None;
                self.attempt.advance(&context, &inventory, file, request).await?
            } else {
                let cause =
                    format!("the streams cannot be read: {}", inventory.describe_gaps().unwrap_or_default());
                let waited = self.attempt.record_wait();
                if waited >= INVENTORY_TIMEOUT {
                    total_failure(&inventory, node, &cause)
                } else {
                    StreamEvacuationProgress::Pending(cause)
                }
            };

            match progress {
                StreamEvacuationProgress::Pending(_) if poller.pause().await => {}
                StreamEvacuationProgress::Pending(_) => return Ok(progress),
                StreamEvacuationProgress::Complete | StreamEvacuationProgress::Failed { .. } => {
                    if let Some(mut mover) = self.attempt.mover.take() {
                        mover.roll_back().await;
                    }
                    return Ok(progress);
                }
            }
        }
    }

    /// Checks that the engine is ready for an evacuation. The message of the fault says what to wait for.
    async fn check_prerequisites(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
        remaining: &BTreeSet<String>,
    ) -> Result<(), Fault> {
        let engine = EngineProperties::of(settings);
        if observed.engine.pid().is_none() {
            return Err(leave_fault("waiting for the engine to start"));
        }
        if engine.has_standby_server
            && !remaining.is_empty()
            && (observed.nimsforest.is_active_node(settings, &observed.share)
                || observed.nimsforest.runs.pid().is_some())
        {
            return Err(leave_fault("waiting for NimsForest to move to another node"));
        }

        let unreachable =
            |err: NatsServerRequestError| leave_fault(format!("waiting for the servers ({err})"));
        NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await.map_err(unreachable)?;
        if !engine.has_placement_tags {
            return Ok(());
        }

        let system = self.system_client(settings, observed).await?;
        let local = system::fetch_server_info(&system, settings.node.as_str(), OPERATION_REQUEST_TIMEOUT)
            .await
            .map_err(unreachable)?;
        if local.tags.iter().any(|tag| tag.starts_with(NODE_TAG_PREFIX)) {
            return Err(leave_fault("waiting for the engine to drop its placement tag"));
        }
        if observed.cluster.view.meta_group.is_none() {
            return Err(leave_fault("waiting for a meta leader"));
        }
        Ok(())
    }

    async fn system_client(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<NatsClient, Fault> {
        let SystemAccountEndpoint { address, key, .. } = observed
            .system_account_endpoint(settings)
            .ok_or_else(|| Fault::new(Reason::SecretsMissing, "no local server accepts system requests"))?;
        self.cached_client
            .get_or_connect(address, Some(&key), OPERATION_REQUEST_TIMEOUT)
            .await
            .map_err(|err| leave_fault(err.to_string()))
    }

    /// Makes this node's server step down if it is still the meta leader. The leader is queried again first, because
    /// the observed state may be stale and a new leader must not step down too.
    ///
    /// # Errors
    /// Fails if a request times out or is refused.
    pub async fn step_down_if_meta_leader(
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<(), Fault> {
        let to_fault = |err: NatsServerRequestError| leave_fault(err.to_string());
        let leader = meta_leader::connect(settings, observed).await.map_err(to_fault)?;
        let group = leader.fetch_group(OPERATION_REQUEST_TIMEOUT).await.map_err(to_fault)?;
        let group = group.ok_or_else(|| leave_fault("the meta group currently has no leader"))?;
        if group.leader != settings.node.as_str() {
            return Ok(());
        }
        leader.step_down(OPERATION_REQUEST_TIMEOUT).await.map_err(to_fault)
    }

    /// Returns the names of all streams, or `None` if the server cannot be queried.
    pub async fn stream_names(&self) -> Option<Vec<String>> {
        let (context, _) = self.daemon.as_ref()?;
        context.connect().await.ok()?.stream_names().await.ok()
    }
}

impl EvacuationAttempt {
    /// Records that the attempt is waiting, and returns the time since the wait began.
    fn record_wait(&mut self) -> Duration {
        self.waiting_since.get_or_insert_with(Instant::now).elapsed()
    }

    /// Performs one round on a readable `inventory`.
    async fn advance(
        &mut self,
        context: &EvacuationContext<'_>,
        inventory: &StreamInventory,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
    ) -> Result<StreamEvacuationProgress, Fault> {
        let node = context.settings.node.as_str();
        if self.awaits_nimsforest(context, inventory).await {
            return Ok(StreamEvacuationProgress::Pending(
                "waiting for NimsForest to run without this node".to_owned(),
            ));
        }
        if let Some(progress) = self.check_obstacles(context, inventory, request.force) {
            return Ok(progress);
        }

        let saved = request.clone();
        let goals = self.update_pending(context, inventory, request);
        if let Err(err) = self.move_streams(context, inventory, &goals, request).await {
            return Ok(StreamEvacuationProgress::Pending(format!("waiting for the servers ({err})")));
        }
        if *request != saved {
            file.save(request)?;
        }

        if !self.unmovable.is_empty() && (!request.force || self.pending.is_empty()) {
            return Ok(failure(inventory, node, &self.unmovable));
        }

        // A stream that was created just before the tag was dropped may not have been listed yet, so look twice.
        let was_idle = std::mem::replace(&mut self.was_idle, self.pending.is_empty());
        let awaited = if !self.pending.is_empty() {
            let names: Vec<_> = self.pending.keys().cloned().collect();
            format!("streams still to be moved: {}", self.copies.describe(&format_name_list(&names)))
        } else if !was_idle {
            "confirming that no stream is left".to_owned()
        } else if self.awaits_release(context.settings).await {
            "waiting for the server to delete the replicas that have moved".to_owned()
        } else {
            return Ok(StreamEvacuationProgress::Complete);
        };
        Ok(StreamEvacuationProgress::Pending(awaited))
    }

    /// Returns whether NimsForest has yet to restart on a remaining node, in a forest that has state in memory. That
    /// server's agent moves such state away first, possibly to this node, so the evacuation must come afterwards.
    async fn awaits_nimsforest(
        &mut self,
        context: &EvacuationContext<'_>,
        inventory: &StreamInventory,
    ) -> bool {
        if self.checking_since.is_some()
            || self.has_passed_check
            || inventory.nimsforest_node.is_none()
            || self.nimsforest_awaited_since.get_or_insert_with(Instant::now).elapsed()
                >= NIMSFOREST_RESTART_TIMEOUT
        {
            return false;
        }

        // The settings of a stream or consumer are unknown while its only server restarts.
        let may_have_memory_state = |stream: &InventoryStream| {
            stream.has_memory_state()
                || stream.settings.is_none()
                || stream.consumers.iter().any(|consumer| consumer.settings.is_none())
        };
        if !inventory.streams.iter().any(may_have_memory_state) {
            return false;
        }

        if inventory
            .streams
            .iter()
            .any(|stream| context.is_self_managed(stream) && context.is_affected(stream))
        {
            return true;
        }

        // NimsForest's streams lose replicas only while it is stopped, so a subscriber now belongs to its next run.
        let Ok(nats) = context.node.connect().await else { return true };
        !nats.consumer_info(HUMUS, DECOMPOSER).await.is_ok_and(|info| info.push_bound)
    }

    /// Returns whether the local server still has replicas that the meta group may not have reassigned yet.
    ///
    /// A stream's leader stops listing a peer before the meta group has recorded the move. A peer-remove in between would
    /// reassign the stream's consumers once more, without their state.
    async fn awaits_release(&mut self, settings: &AgentSettings) -> bool {
        if self.emptied_at.get_or_insert_with(Instant::now).elapsed() >= RELEASE_TIMEOUT {
            return false;
        }
        let Ok(monitor) = MonitoringClient::new(OPERATION_REQUEST_TIMEOUT) else { return true };
        !monitor.jsz(settings.listen.monitor).await.is_ok_and(|jsz| jsz.streams == 0)
    }

    /// Returns the progress to report if obstacles still prevent the first request.
    fn check_obstacles(
        &mut self,
        context: &EvacuationContext<'_>,
        inventory: &StreamInventory,
        force: bool,
    ) -> Option<StreamEvacuationProgress> {
        if self.has_passed_check {
            return None;
        }

        let node = context.settings.node.as_str();
        let affected = inventory
            .streams
            .iter()
            .filter(|stream| context.is_affected(stream) && !context.is_self_managed(stream));
        let mut obstacles: BTreeMap<_, _> = affected
            .filter_map(|stream| Some((stream.name.clone(), assess::find_obstacle(stream, node)?)))
            .collect();

        if !obstacles.is_empty()
            && self.checking_since.get_or_insert_with(Instant::now).elapsed() < OBSTACLE_TIMEOUT
        {
            return Some(StreamEvacuationProgress::Pending(format!(
                "waiting for streams: {}",
                format_causes(&obstacles)
            )));
        }
        if !obstacles.is_empty() && !force {
            return Some(failure(inventory, node, &obstacles));
        }

        // A forced leave still tries to move whatever has a leader, which is better than dropping it.
        obstacles.retain(|name, _| {
            inventory.stream(name).is_some_and(|stream| stream.replication.leader.is_none())
        });
        self.unmovable = obstacles;
        self.has_passed_check = true;
        None
    }

    /// Adds the streams that need work, and returns the goals of those whose turn has come.
    fn update_pending(
        &mut self,
        context: &EvacuationContext<'_>,
        inventory: &StreamInventory,
        request: &mut NodeLeaveRequest,
    ) -> ReplicaGoals {
        let node = context.settings.node.as_str();
        let is_movable = |stream: &&InventoryStream| !self.unmovable.contains_key(&stream.name);
        let streams: Vec<_> = inventory.streams.iter().filter(is_movable).collect();
        let fits = |stream: &InventoryStream| stream.replication.configured.count <= context.remaining;
        // Streams that are too wide wait for this, so that a refused move leaves them as they were.
        let have_moves_started = !streams.iter().any(|stream| {
            fits(stream) && !context.is_self_managed(stream) && assess::is_at_rest_on(stream, node)
        });

        let mut previous = std::mem::take(&mut self.pending);
        let mut goals = ReplicaGoals::new();
        for stream in streams {
            let configured = stream.replication.configured;
            let is_self_managed = context.is_self_managed(stream);
            let mut pending = match previous.remove(&stream.name) {
                Some(pending) => pending,
                None if context.is_affected(stream) => PendingStream {
                    original_count: configured.count.min(configured.desired_for_stream()),
                    is_started: false,
                    since: Instant::now(),
                },
                None => continue,
            };

            if self.copies.observe([stream]) {
                pending.since = Instant::now();
            }
            if !is_self_managed && (1..pending.original_count).contains(&configured.count) {
                insert_sorted(&mut request.scaled_down, &stream.name);
            }

            pending.is_started = if is_self_managed {
                !context.is_affected(stream)
            } else {
                pending.is_started || fits(stream) || have_moves_started
            };
            if pending.is_started {
                goals.insert(stream.name.clone(), context.goal(stream));
            } else if is_self_managed && pending.since.elapsed() >= PREREQUISITE_TIMEOUT {
                let cause = "the node that runs NimsForest has not moved it".to_owned();
                self.unmovable.insert(stream.name.clone(), cause);
                continue;
            }
            self.pending.insert(stream.name.clone(), pending);
        }
        goals
    }

    /// Performs a round of the mover, and takes the streams that are finished or unmovable off the pending ones.
    async fn move_streams(
        &mut self,
        context: &EvacuationContext<'_>,
        inventory: &StreamInventory,
        goals: &ReplicaGoals,
        request: &mut NodeLeaveRequest,
    ) -> NatsResult<()> {
        let node = context.settings.node.as_str();
        // A mover keeps the options with which it was created.
        if self.is_forced != request.force {
            self.is_forced = request.force;
            self.mover = None;
        }
        let options = ReplicaMoverOptions {
            leaving_server: Some(node.to_owned()),
            force: request.force,
            ..Default::default()
        };
        let mover = context.gatherer.ensure_mover(&mut self.mover, options).await?;

        for (name, status) in mover.advance(inventory, goals).await {
            let Some(stream) = inventory.stream(&name) else { continue };
            match status {
                MoveStatus::Pending(_) => {}
                MoveStatus::Reached => {
                    let was_single =
                        self.pending.remove(&name).is_some_and(|pending| pending.original_count == 1);
                    if was_single && !context.is_self_managed(stream) {
                        insert_sorted(&mut request.moved, &name);
                    }
                }
                MoveStatus::Failed(cause) => {
                    self.pending.remove(&name);
                    self.unmovable.insert(name, assess::find_obstacle(stream, node).unwrap_or(cause));
                }
            }
        }
        Ok(())
    }
}

/// Returns the failure for the streams in `causes`.
fn failure(
    inventory: &StreamInventory,
    node: &str,
    causes: &BTreeMap<String, String>,
) -> StreamEvacuationProgress {
    let lost = causes
        .keys()
        .filter(|name| inventory.stream(name).is_some_and(|stream| !assess::runs_elsewhere(stream, node)));
    let message = format!("these streams cannot be moved to a remaining node: {}", format_causes(causes));
    StreamEvacuationProgress::Failed { message, lost: lost.cloned().collect() }
}

/// Returns the failure for a `cause` that stops all streams.
fn total_failure(inventory: &StreamInventory, node: &str, cause: &str) -> StreamEvacuationProgress {
    let lost = inventory.streams.iter().filter(|stream| !assess::runs_elsewhere(stream, node));
    let lost: Vec<_> = lost.map(|stream| stream.name.clone()).collect();
    let message = if lost.is_empty() {
        format!("no stream can be moved: {cause}")
    } else {
        format!("no stream can be moved: {cause}; no other node runs {}", format_name_list(&lost))
    };
    StreamEvacuationProgress::Failed { message, lost }
}

fn insert_sorted(list: &mut Vec<String>, name: &String) {
    if let Err(index) = list.binary_search(name) {
        list.insert(index, name.clone());
    }
}

fn leave_fault(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Leaving, message)
}
