//! Takes all streams and consumers off a leaving node, with their positions.
//!
//! ```text
//!   prerequisites ► no obstacle in the inventory ► move the streams that fit ► shorten the others ► complete
//!         │                     │                             │                        │
//!         └─────────────────────┴───────── timeout or refusals ──► roll back ► failure that names the streams
//! ```
//!
//! Each round reads the stream inventory once, however many streams there are, and [`requests`] then sends what is due
//! concurrently. Nothing is changed before the inventory is free of obstacles, no stream is scaled down before the meta
//! leader has accepted every move, and every wait has a timeout.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::cluster_record::Credentials;
use forest_core::reason::Reason;
use forest_core::streams::{InventoryCompleteness, InventoryStream, StreamInventory, format_name_list};
use forest_core::wait::Poller;

use super::assess::{self, StreamMoveProgress};
use crate::cluster::leave::request::{LeaveRequestFile, NodeLeaveRequest};
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::engine::nimsforest::stream_names::{DECOMPOSER, HUMUS};
use crate::fault::Fault;
use crate::nats::client::{CachedNatsClient, NatsClient};
use crate::nats::error::NatsServerRequestError;
use crate::nats::monitor::MonitoringClient;
use crate::nats::quirks::has_evacuation_api;
use crate::nats::system::{self, MetaGroup};
use crate::node::{ObservedClusterMember, SystemAccountEndpoint};
use crate::stream_inventory::StreamInventoryGatherer;
use requests::{EvacuationRequestSender, StreamRequestState};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which the evacuation reports its progress, and the reconciler checks the leave again.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between two rounds. An inventory is reused for this long, so a shorter one would show nothing new.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the engine to be ready for an evacuation, which includes the move of NimsForest to another node.
const PREREQUISITE_TIMEOUT: Duration = Duration::from_secs(300);
/// The same timeout for a forced leave.
const FORCED_PREREQUISITE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum wait for NimsForest to run again. A NimsForest that cannot start must not keep a node from leaving.
const NIMSFOREST_RESTART_TIMEOUT: Duration = Duration::from_secs(180);
/// Time for which obstacles may delay the first request. It covers several elections.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without progress after which a stream counts as unmovable, or the inventory as unreadable.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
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
    progress: StreamMoveProgress,
    requests: StreamRequestState,
    /// Whether the leaving node had the only replica.
    is_single: bool,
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
    /// The streams that cannot be moved, with the reasons.
    unmovable: BTreeMap<String, String>,
    /// Time of the last accepted `SERVER.EVACUATE` request.
    server_evacuated_at: Option<Instant>,
    /// Whether the previous round found nothing to do.
    was_idle: bool,
    /// The time at which the inventory first showed no replica on this node.
    emptied_at: Option<Instant>,
}

/// Moves streams off a leaving node, and keeps its progress between reconciler runs.
#[derive(Debug)]
pub struct StreamEvacuator {
    gatherer: Option<StreamInventoryGatherer>,
    cached_client: CachedNatsClient,
    attempt: EvacuationAttempt,
}

impl StreamEvacuator {
    /// Creates an evacuator. Without a `gatherer`, as in a command that only checks, it cannot run.
    pub fn new(gatherer: Option<StreamInventoryGatherer>) -> Self {
        Self { gatherer, cached_client: CachedNatsClient::default(), attempt: EvacuationAttempt::default() }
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
        let gatherer =
            self.gatherer.clone().ok_or_else(|| leave_fault("only the daemon can evacuate a node"))?;
        let node = settings.node.as_str();
        let sender = match self.prepare(settings, observed, remaining).await {
            Ok(sender) => sender,
            Err(fault) => {
                let timeout = if request.force { FORCED_PREREQUISITE_TIMEOUT } else { PREREQUISITE_TIMEOUT };
                if !self.attempt.has_waited(timeout) {
                    return Ok(StreamEvacuationProgress::Pending(fault.message));
                }
                return Ok(total_failure(
                    &*gatherer.gather().await,
                    node,
                    &format!("timed out {}", fault.message),
                ));
            }
        };
        let poller = Poller::new(APPLY_TIMEOUT, POLL_INTERVAL);
        loop {
            let inventory = gatherer.gather().await;
            let is_readable = inventory.completeness != InventoryCompleteness::Unknown
                && inventory.unread_nodes.iter().all(|unread| unread.node_id != node);
            let progress = if remaining.is_empty() && is_readable && inventory.streams.is_empty() {
                StreamEvacuationProgress::Complete
            } else if remaining.is_empty() && is_readable {
                total_failure(&inventory, node, "this is the last node")
            } else if is_readable {
                self.attempt.waiting_since = None;
                self.attempt.advance(&sender, &inventory, file, request).await?
            } else {
                let cause =
                    format!("the streams cannot be read: {}", inventory.describe_gaps().unwrap_or_default());
                if self.attempt.has_waited(STALL_TIMEOUT) {
                    total_failure(&inventory, node, &cause)
                } else {
                    StreamEvacuationProgress::Pending(cause)
                }
            };
            match progress {
                StreamEvacuationProgress::Pending(_) if poller.pause().await => {}
                StreamEvacuationProgress::Failed { mut message, lost } => {
                    sender.roll_back(&mut request.pinned).await;
                    if !request.pinned.is_empty() {
                        let streams = format_list(request.pinned.keys().cloned());
                        message = format!(
                            "{message}; the replica counts of these streams or their consumers are still raised: {streams}"
                        );
                    }
                    return Ok(StreamEvacuationProgress::Failed { message, lost });
                }
                progress => return Ok(progress),
            }
        }
    }

    /// Connects to the servers and chooses the kind of requests. The message of the fault says what to wait for.
    async fn prepare<'a>(
        &mut self,
        settings: &'a AgentSettings,
        observed: &'a ObservedClusterMember,
        remaining: &'a BTreeSet<String>,
    ) -> Result<EvacuationRequestSender<'a>, Fault> {
        let engine = EngineProperties::of(settings);
        if observed.engine.pid().is_none() {
            return Err(leave_fault("waiting for the engine to start"));
        }
        if engine.has_standby_server
            && !remaining.is_empty()
            && (observed.nimsforest.is_active_node(settings, &observed.share)
                || !observed.engine.runs_generated_config(settings))
        {
            return Err(leave_fault("waiting for NimsForest to move to another node"));
        }
        let unreachable =
            |err: NatsServerRequestError| leave_fault(format!("waiting for the servers ({err})"));
        let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await.map_err(unreachable)?;
        let mut sender = EvacuationRequestSender {
            settings,
            observed,
            remaining,
            nats,
            system: None,
            has_evacuation_api: false,
        };
        // Without tags, the meta leader could move a replica to the witness or back to this node.
        if !engine.has_placement_tags {
            return Ok(sender);
        }
        let system = self.system_client(settings, observed).await?;
        let local = system::fetch_server_info(&system, settings.node.as_str(), REQUEST_TIMEOUT)
            .await
            .map_err(unreachable)?;
        if !local.tags.is_empty() {
            return Err(leave_fault("waiting for the engine to drop its placement tag"));
        }
        let group = observed
            .cluster
            .view
            .meta_group
            .as_ref()
            .ok_or_else(|| leave_fault("waiting for a meta leader"))?;
        sender.has_evacuation_api = true;
        for member in &group.members {
            match system::fetch_server_info(&system, &member.name, REQUEST_TIMEOUT).await {
                Ok(info) => sender.has_evacuation_api &= info.ver.parse().is_ok_and(has_evacuation_api),
                Err(err) if member.current => return Err(unreachable(err)),
                // The version of a dead server does not matter.
                Err(_) => {}
            }
        }
        sender.system = Some(system);
        Ok(sender)
    }

    /// Drops the cached NATS connection if its credentials are outdated. See
    /// [`CachedNatsClient::drop_if_credentials_differ`].
    pub fn drop_if_credentials_differ(&mut self, sys: &Credentials) {
        self.cached_client.drop_if_credentials_differ(sys);
    }

    async fn meta_group(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<MetaGroup, Fault> {
        let nats = self.system_client(settings, observed).await?;
        let group = system::fetch_meta_group(&nats, REQUEST_TIMEOUT)
            .await
            .map_err(|err| leave_fault(err.to_string()))?;
        group.ok_or_else(|| Fault::new(Reason::Leaving, "the meta group currently has no leader"))
    }

    async fn system_client(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<NatsClient, Fault> {
        let SystemAccountEndpoint { address, credentials, .. } =
            SystemAccountEndpoint::select(settings, observed).ok_or_else(|| {
                Fault::new(Reason::SecretsMissing, "no local server accepts system requests")
            })?;
        self.cached_client
            .get_or_connect(address, Some(&credentials), REQUEST_TIMEOUT)
            .await
            .map_err(|err| leave_fault(err.to_string()))
    }

    /// Makes this node's server step down if it is still the meta leader. The leader is queried again first, because
    /// the observed state may be stale and a new leader must not step down too.
    ///
    /// # Errors
    /// Fails if a request times out or is refused.
    pub async fn step_down_if_meta_leader(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<(), Fault> {
        let group = self.meta_group(settings, observed).await?;
        if group.leader != settings.node.as_str() {
            return Ok(());
        }
        let nats = self.system_client(settings, observed).await?;
        system::step_down_meta_leader(&nats, REQUEST_TIMEOUT)
            .await
            .map_err(|err| leave_fault(err.to_string()))
    }

    /// Returns the names of all streams, or an empty list if the server cannot be queried.
    pub async fn stream_names(settings: &AgentSettings) -> Vec<String> {
        let Ok(nats) = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await else {
            return Vec::new();
        };
        nats.stream_names().await.unwrap_or_default()
    }
}

impl EvacuationAttempt {
    fn has_waited(&mut self, timeout: Duration) -> bool {
        self.waiting_since.get_or_insert_with(Instant::now).elapsed() >= timeout
    }

    /// Performs one round on a readable `inventory`.
    async fn advance(
        &mut self,
        sender: &EvacuationRequestSender<'_>,
        inventory: &StreamInventory,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
    ) -> Result<StreamEvacuationProgress, Fault> {
        let node = sender.settings.node.as_str();
        if self.awaits_nimsforest(sender, inventory).await {
            return Ok(StreamEvacuationProgress::Pending(
                "waiting for NimsForest to run without this node".to_owned(),
            ));
        }
        if let Some(progress) = self.check_obstacles(sender, inventory, request.force) {
            return Ok(progress);
        }
        let saved = request.clone();
        self.update_pending(sender, inventory, request);
        if request.force || self.unmovable.is_empty() {
            sender.send_due_requests(self, inventory, file, request).await?;
        }
        if *request != saved {
            file.save(request)?;
        }
        if !self.unmovable.is_empty() && (!request.force || self.pending.is_empty()) {
            return Ok(failure(inventory, node, &self.unmovable));
        }
        // A stream that was created just before the tag was dropped may not have been listed yet, so look twice.
        let was_idle = std::mem::replace(&mut self.was_idle, self.pending.is_empty());
        Ok(match (self.pending.is_empty(), was_idle) {
            (true, true) if self.awaits_release(sender.settings).await => StreamEvacuationProgress::Pending(
                "waiting for the server to delete the replicas that have moved".to_owned(),
            ),
            (true, true) => StreamEvacuationProgress::Complete,
            (true, false) => {
                StreamEvacuationProgress::Pending("confirming that no stream is left".to_owned())
            }
            (false, _) => StreamEvacuationProgress::Pending(format!(
                "streams still to be moved: {}",
                format_list(self.pending.keys().cloned())
            )),
        })
    }

    /// Returns whether NimsForest has yet to restart a remaining server, in a forest that has state in memory. That
    /// server's agent moves such state away first, possibly to this node, so the evacuation must come afterwards.
    async fn awaits_nimsforest(
        &mut self,
        sender: &EvacuationRequestSender<'_>,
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
        if inventory.streams.iter().any(|stream| sender.is_self_managed(stream) && sender.is_affected(stream))
        {
            return true;
        }
        // NimsForest's streams lose replicas only while it is stopped, so a subscriber now belongs to its next run.
        !sender.nats.fetch_info(HUMUS, Some(DECOMPOSER)).await.is_ok_and(|info| info["push_bound"] == true)
    }

    /// Returns whether the local server still has replicas that the meta group may not have reassigned yet.
    ///
    /// A stream's leader stops listing a peer before the meta group has recorded the move. A peer-remove in between would
    /// reassign the stream's consumers once more, without their state.
    async fn awaits_release(&mut self, settings: &AgentSettings) -> bool {
        if self.emptied_at.get_or_insert_with(Instant::now).elapsed() >= RELEASE_TIMEOUT {
            return false;
        }
        let Ok(monitor) = MonitoringClient::new(REQUEST_TIMEOUT) else { return false };
        !monitor.jsz(settings.listen.monitor).await.is_ok_and(|jsz| jsz.streams == 0)
    }

    /// Returns the progress to report if obstacles still prevent the first request.
    fn check_obstacles(
        &mut self,
        sender: &EvacuationRequestSender<'_>,
        inventory: &StreamInventory,
        force: bool,
    ) -> Option<StreamEvacuationProgress> {
        if self.has_passed_check {
            return None;
        }
        let node = sender.settings.node.as_str();
        let affected = inventory
            .streams
            .iter()
            .filter(|stream| sender.is_affected(stream) && !sender.is_self_managed(stream));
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
        (self.unmovable, self.has_passed_check) = (obstacles, true);
        None
    }

    /// Adds the streams that need work, and removes those that are finished, deleted or unmovable.
    fn update_pending(
        &mut self,
        sender: &EvacuationRequestSender<'_>,
        inventory: &StreamInventory,
        request: &mut NodeLeaveRequest,
    ) {
        let node = sender.settings.node.as_str();
        let now = Instant::now();
        let mut previous = std::mem::take(&mut self.pending);
        request.pinned.retain(|name, _| inventory.stream(name).is_some());
        for stream in &inventory.streams {
            let needs_requests = sender.is_affected(stream) || request.pinned.contains_key(&stream.name);
            let mut pending = match previous.remove(&stream.name) {
                Some(pending) => pending,
                None if needs_requests && !self.unmovable.contains_key(&stream.name) => PendingStream {
                    progress: StreamMoveProgress::new(stream, node, now),
                    requests: StreamRequestState::default(),
                    is_single: stream.replication.desired_replicas == Some(1)
                        && !sender.is_self_managed(stream),
                },
                None => continue,
            };
            let stalled_for = pending.progress.observe(stream, node, now);
            if !needs_requests && pending.progress.has_settled(stream) {
                if pending.is_single {
                    push_unique(&mut request.moved, &stream.name);
                }
            } else if pending.requests.is_refused() || stalled_for >= STALL_TIMEOUT {
                let cause = assess::find_obstacle(stream, node).or(pending.requests.last_error);
                let stall = || format!("its move made no progress for {} s", STALL_TIMEOUT.as_secs());
                self.unmovable.insert(stream.name.clone(), cause.unwrap_or_else(stall));
            } else {
                self.pending.insert(stream.name.clone(), pending);
            }
        }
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
        format!("no stream can be moved: {cause}; no other node runs {}", format_list(lost.iter().cloned()))
    };
    StreamEvacuationProgress::Failed { message, lost }
}

fn format_causes(causes: &BTreeMap<String, String>) -> String {
    format_list(causes.iter().map(|(stream, cause)| format!("{stream} ({cause})")))
}

fn format_list(items: impl Iterator<Item = String>) -> String {
    format_name_list(&items.collect::<Vec<_>>())
}

fn push_unique(list: &mut Vec<String>, name: &str) {
    if !list.iter().any(|existing| existing == name) {
        list.push(name.to_owned());
    }
}

fn leave_fault(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Leaving, message)
}
