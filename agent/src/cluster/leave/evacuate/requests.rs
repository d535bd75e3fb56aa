//! Sends the requests of one round of an evacuation.
//!
//! If all servers run 2.15 and have placement tags, they move the data themselves:
//!
//! 1. `STREAM.PEER.EVACUATE` moves each stream that fits the remaining nodes. It is refused if no node has room.
//! 2. One `SERVER.EVACUATE` drops this node's replica of all other streams. It is never refused, so it comes second.
//! 3. Each of those is then scaled down to the replicas that it has left. A scale-down alone could drop another node's
//!    replica, which would then have to be copied back.
//!
//! Otherwise, a [`StreamMover`] takes each stream through its steps. It also does so if one node remains and a stream
//! has sources or is a mirror, because step 3 can make a stream with a single replica left stop reading permanently (2.15.1,
//! see `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::streams::{InventoryStream, StreamInventory};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::{EvacuationAttempt, PendingStream, REQUEST_TIMEOUT, push_unique};
use crate::cluster::leave::assess;
use crate::cluster::leave::request::{LeaveRequestFile, NodeLeaveRequest};
use crate::cluster::membership::MIN_NODES_WITHOUT_WITNESS;
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsRequestErrorCause, NatsServerRequestError};
use crate::nats::evacuation::mover::{PlannedStreamStep, StreamMover};
use crate::nats::evacuation::plan::{
    NextStreamEvacuationAction, OriginalReplicaCounts, ReplicaReplacementMethod, StreamEvacuationContext,
};
use crate::nats::monitor::check_all_caught_up;
use crate::nats::source_position::SourcePinOutcome;
use crate::nats::system;
use crate::node::ObservedClusterMember;
use crate::stream_inventory::stalled_origins::origins;

/// Number of streams for which requests are in flight at once.
const MAX_CONCURRENT_STREAMS: usize = 32;
/// Time after which a round starts no more requests, so that servers that do not respond cannot prolong it.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before an accepted request that has had no visible effect is repeated.
const REPEAT_REQUEST_DELAY: Duration = Duration::from_secs(30);
/// Number of consecutively refused requests after which a stream counts as unmovable.
const REFUSAL_THRESHOLD: usize = 15;

/// The history of the requests for one stream.
#[derive(Debug, Default)]
pub(super) struct StreamRequestState {
    mover: StreamMover,
    /// Whether a new replica would find the position of the stream's sources.
    knows_source_positions: bool,
    accepted_at: Option<Instant>,
    refusals: usize,
    /// The reason why the last request failed or was not sent.
    pub(super) last_error: Option<String>,
}

impl StreamRequestState {
    /// Returns whether the servers keep refusing to move the stream.
    pub(super) fn is_refused(&self) -> bool {
        self.refusals >= REFUSAL_THRESHOLD
    }

    fn needs_source_pin(&self, stream: &InventoryStream) -> bool {
        !self.knows_source_positions
            && stream.settings.as_ref().is_some_and(|settings| !settings.sources.is_empty())
    }

    /// Records the `result` of a request that changes the stream, and returns whether it was accepted.
    fn record(&mut self, stream: &str, result: Result<(), NatsServerRequestError>) -> bool {
        let Err(err) = result else {
            (self.accepted_at, self.refusals, self.last_error) = (Some(Instant::now()), 0, None);
            return true;
        };
        tracing::info!(stream, %err, "a request to evacuate a stream failed");
        // A busy server may apply a request that it fails to answer in time.
        self.refusals += usize::from(matches!(err.cause, NatsRequestErrorCause::Api(_)));
        self.last_error = Some(err.cause.to_string());
        false
    }
}

/// A pending stream and its entry in the inventory.
type StreamWithState<'a> = (&'a InventoryStream, &'a mut PendingStream);

/// The connections and facts with which the requests of an evacuation are sent.
pub(super) struct EvacuationRequestSender<'a> {
    pub(super) settings: &'a AgentSettings,
    pub(super) observed: &'a ObservedClusterMember,
    /// The nodes that remain.
    pub(super) remaining: &'a BTreeSet<String>,
    pub(super) nats: NatsClient,
    /// A client of the system account, if the servers have placement tags.
    pub(super) system: Option<NatsClient>,
    pub(super) has_evacuation_api: bool,
}

impl EvacuationRequestSender<'_> {
    /// Returns whether the node that runs NimsForest moves `stream`, so that the evacuation only waits for it.
    pub(super) fn is_self_managed(&self, stream: &InventoryStream) -> bool {
        EngineProperties::of(self.settings).self_managed_streams.contains(&stream.name.as_str())
    }

    /// Returns whether `stream` must change before this node can leave, or may have to.
    pub(super) fn is_affected(&self, stream: &InventoryStream) -> bool {
        // The location of an offline stream is unknown.
        stream.replication.replicas.is_empty()
            || assess::count_replicas_on(stream, self.settings.node.as_str()) > 0
            || (self.is_too_wide(stream) && !self.is_self_managed(stream))
    }

    fn is_too_wide(&self, stream: &InventoryStream) -> bool {
        stream.replication.desired_replicas > Some(self.remaining.len())
    }

    /// Sends the next request for each pending stream that is ready for one, and notes lasting changes in `request`.
    pub(super) async fn send_due_requests(
        &self,
        attempt: &mut EvacuationAttempt,
        inventory: &StreamInventory,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
    ) -> Result<(), Fault> {
        let pending =
            attempt.pending.iter_mut().filter_map(|(name, state)| Some((inventory.stream(name)?, state)));
        let mut streams: Vec<StreamWithState<'_>> =
            pending.filter(|(stream, _)| !self.is_self_managed(stream)).collect();
        let pins =
            streams.iter_mut().map(|(stream, state)| self.pin_sources(stream, &mut state.requests)).collect();
        run_concurrently(pins).await;
        if !request.force && streams.iter().any(|(stream, state)| state.requests.needs_source_pin(stream)) {
            return Ok(());
        }
        let node = self.settings.node.as_str();
        let awaits_move = |(stream, state): &StreamWithState<'_>| {
            !self.is_too_wide(stream)
                && assess::is_at_rest_on(stream, node)
                && state.requests.accepted_at.is_none()
        };
        // Streams that are too wide wait for this, so that a refused move leaves them as they were.
        let are_moves_accepted = !streams.iter().any(awaits_move);
        streams.retain(|(stream, state)| {
            stream.replication.leader.is_some()
                && (are_moves_accepted || !self.is_too_wide(stream) || state.requests.accepted_at.is_some())
        });
        let could_stall_origins = self.remaining.len() == 1
            && inventory.streams.iter().any(|stream| origins(stream).next().is_some());
        // Temporary changes may date from before the last server was upgraded, and only the mover undoes them.
        let Some(system) = self
            .system
            .as_ref()
            .filter(|_| self.has_evacuation_api && request.pinned.is_empty() && !could_stall_origins)
        else {
            return self.send_mover_steps(streams, inventory, file, request).await;
        };
        let needs_shortening = streams
            .iter()
            .any(|(stream, _)| self.is_too_wide(stream) && assess::count_replicas_on(stream, node) > 0);
        if are_moves_accepted && needs_shortening && is_due(attempt.server_evacuated_at) {
            let result = system::evacuate_server(system, node, REQUEST_TIMEOUT).await;
            tracing::info!(?result, "requested the evacuation of this server");
            attempt.server_evacuated_at = result.is_ok().then(Instant::now);
        }
        let requests =
            streams.into_iter().map(|(stream, state)| self.evacuate(stream, &mut state.requests)).collect();
        for name in run_concurrently(requests).await.into_iter().flatten() {
            push_unique(&mut request.scaled_down, &name);
        }
        request.scaled_down.sort();
        Ok(())
    }

    async fn pin_sources(&self, stream: &InventoryStream, state: &mut StreamRequestState) {
        if !state.needs_source_pin(stream) {
            return;
        }
        state.last_error = match self.nats.pin_source_positions(&stream.name).await {
            Ok(SourcePinOutcome::NotNeeded | SourcePinOutcome::Pinned) => None,
            Ok(SourcePinOutcome::SourcesBehind) => {
                // This holds up all streams, so it must fail before the others count as stalled.
                state.refusals += 1;
                Some(
                    "a source is disconnected or behind, so a new replica would read it again from the start"
                        .to_owned(),
                )
            }
            Err(err) => Some(err.cause.to_string()),
        };
        state.knows_source_positions = state.last_error.is_none();
    }

    /// Sends the request that the evacuation API needs for `stream` now. Returns its name if it was scaled down.
    async fn evacuate(&self, stream: &InventoryStream, state: &mut StreamRequestState) -> Option<String> {
        let name = stream.name.as_str();
        let node = self.settings.node.as_str();
        if !is_due(state.accepted_at) {
            return None;
        }
        if !self.is_too_wide(stream) && assess::is_at_rest_on(stream, node) {
            state.record(name, self.nats.evacuate_replica(name, node).await);
        } else if self.is_too_wide(stream) && assess::count_replicas_on(stream, node) == 0 {
            let result = match self.nats.fetch_config(name, None).await {
                Ok(config) => self.nats.scale_down_stream(&config, self.remaining.len()).await,
                Err(err) => Err(err),
            };
            // Without an answer the change may still apply, and the stream would then finish without being reported.
            let is_unanswered =
                result.as_ref().is_err_and(|err| matches!(err.cause, NatsRequestErrorCause::TimedOut(_)));
            return (state.record(name, result) || is_unanswered).then(|| name.to_owned());
        }
        None
    }

    /// Plans the next step of each stream, persists the settings that those steps change temporarily, and sends them.
    async fn send_mover_steps(
        &self,
        mut streams: Vec<StreamWithState<'_>>,
        inventory: &StreamInventory,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
    ) -> Result<(), Fault> {
        let responding = inventory.stores.iter().map(|store| store.node_id.clone());
        let running_nodes: Vec<_> = responding.filter(|node| self.remaining.contains(node)).collect();
        // A node that was too slow to respond would count as dead, and its replicas would not be waited for.
        if !request.force && inventory.unread_nodes.iter().any(|unread| unread.may_be_running) {
            return Ok(());
        }
        let context = StreamEvacuationContext {
            leaving_node: self.settings.node.as_str(),
            remaining_count: self.remaining.len(),
            running_nodes: &running_nodes,
            method: match self.system {
                Some(_) => ReplicaReplacementMethod::Move,
                None if self.remaining.len() >= MIN_NODES_WITHOUT_WITNESS => {
                    ReplicaReplacementMethod::PeerRemove
                }
                None => ReplicaReplacementMethod::Unavailable,
            },
        };
        // A new replica can be reported as current while it is still empty.
        streams.retain(|(stream, state)| state.progress.is_copied(stream));
        let mut plans = Vec::new();
        for (stream, state) in streams {
            let original = request.pinned.get(&stream.name).cloned().unwrap_or_default();
            plans.push(self.plan_step(&stream.name, state, original, context));
        }
        let mut steps = Vec::new();
        for (name, state, original, step) in run_concurrently(plans).await.into_iter().flatten() {
            if step.action == NextStreamEvacuationAction::Done {
                request.pinned.remove(name);
            } else if step.action != NextStreamEvacuationAction::Wait {
                // Even an empty entry keeps the stream pending until the mover has seen it settle.
                request.pinned.insert(name.to_owned(), original);
                if matches!(step.action, NextStreamEvacuationAction::ScaleDown(_)) {
                    push_unique(&mut request.scaled_down, name);
                }
                steps.push(self.send_step(name, state, step));
            }
        }
        if !steps.is_empty() {
            request.scaled_down.sort();
            file.save(request)?;
            run_concurrently(steps).await;
        }
        Ok(())
    }

    async fn plan_step<'s>(
        &self,
        name: &'s str,
        state: &'s mut PendingStream,
        mut original: OriginalReplicaCounts,
        context: StreamEvacuationContext<'_>,
    ) -> Option<(&'s str, &'s mut PendingStream, OriginalReplicaCounts, PlannedStreamStep)> {
        let mut result = state.requests.mover.plan(&self.nats, name, &mut original, Some(context)).await;
        if result.as_ref().is_ok_and(|step| matches!(step.action, NextStreamEvacuationAction::ScaleUp(_))) {
            let servers = self.observed.cluster.monitor_addresses(self.settings, &self.observed.share);
            result = check_all_caught_up(servers).await.and(result);
        }
        match result {
            Ok(step) => Some((name, state, original, step)),
            Err(err) => {
                state.requests.last_error = Some(err.to_string());
                None
            }
        }
    }

    async fn send_step(&self, name: &str, state: &mut PendingStream, step: PlannedStreamStep) {
        tracing::info!(stream = name, step = ?step.action, "requesting stream evacuation step");
        let node = self.settings.node.as_str();
        let result = state.requests.mover.send(&self.nats, self.system.as_ref(), &step, node).await;
        if state.requests.record(name, result) {
            state.progress.note_step(&step.action, Instant::now());
        }
    }

    /// Undoes the temporary changes in `pinned`, and leaves there those that could not be undone.
    pub(super) async fn roll_back(&self, pinned: &mut BTreeMap<String, OriginalReplicaCounts>) {
        pinned.retain(|_, original| *original != OriginalReplicaCounts::default());
        let rollbacks: Vec<_> =
            pinned.iter().map(|(name, original)| self.roll_back_stream(name, original)).collect();
        let mut results = join_all(rollbacks).await.into_iter();
        pinned.retain(|_, _| results.next() != Some(true));
    }

    async fn roll_back_stream(&self, name: &str, original: &OriginalReplicaCounts) -> bool {
        StreamMover::default().roll_back(&self.nats, name, original.clone()).await
    }
}

fn is_due(accepted_at: Option<Instant>) -> bool {
    accepted_at.is_none_or(|accepted_at| accepted_at.elapsed() >= REPEAT_REQUEST_DELAY)
}

/// Runs `jobs` with limited concurrency and returns their results. Jobs that have not started in time are dropped.
async fn run_concurrently<F: Future>(jobs: Vec<F>) -> Vec<F::Output> {
    let started_at = Instant::now();
    let mut jobs = jobs.into_iter();
    let mut running: FuturesUnordered<_> = jobs.by_ref().take(MAX_CONCURRENT_STREAMS).collect();
    let mut results = Vec::new();
    while let Some(result) = running.next().await {
        results.push(result);
        running.extend(jobs.next().filter(|_| started_at.elapsed() < ROUND_TIMEOUT));
    }
    results
}
