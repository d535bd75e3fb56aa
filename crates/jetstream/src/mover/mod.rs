//! Changes the replica counts and the placement of streams and consumers. No other code does.
//!
//! ```text
//!  goals ──► claim each stream ──► read every server ──► plan::next_step ──► send ──► …until the goal is observed
//! ```
//!
//! A move may be abandoned between any two requests. What has to be undone is in the
//! [journal](forest_core::streams::replica_count) of each stream and consumer, so any other mover can continue.

mod claim;
mod goal;
mod plan;
mod request;
mod tracker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use claim::StreamClaims;
use forest_basics::wait::Poller;
use forest_core::nats::quirks::ReplicaProtocol;
use forest_core::streams::{InventoryCompleteness, StreamInventory, format_name_list};
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, timeout};

use crate::client::NatsClient;
use crate::error::NatsResult;
use crate::leadership::LeaderMover;
use crate::observer::ClusterObserver;
pub use claim::wait_for_departed_mover;
pub use goal::{ReplicaCountGoal, ReplicaGoal, ReplicaGoals};
pub use plan::needs_resizing;
use request::{MoveRequest, MoveRequestSender};
use tracker::StreamMoveTracker;

/// The reason for refusing a change of replicas under [`ReplicaProtocol::Mixed`].
const MIXED_VERSIONS_OBSTACLE: &str =
    "only some servers run nats-server 2.15 or newer; finish the upgrade with `morpheus upgrade FOREST`";

/// Number of streams for which requests are in flight at once.
const MAX_CONCURRENT_STREAMS: usize = 32;
/// Time after which a round starts no more requests, so that servers that do not respond cannot prolong it.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which [`ReplicaMover::reach`] tolerates that the servers cannot be read.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(60);
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The circumstances of all moves of one [`ReplicaMover`].
#[derive(Debug, Clone, Default)]
pub struct ReplicaMoverOptions {
    /// A connection to the system account, with which the servers can move a replica themselves. Pass it only if
    /// placement tags keep replicas off the witness, or if every goal has a destination.
    pub system: Option<NatsClient>,
    /// A server that is leaving the cluster. Every stream on it must have a goal that avoids it.
    pub leaving_server: Option<String>,
    /// Whether to go on although a server could not be read, or a stream could repeat or skip messages of its sources.
    pub force: bool,
    /// Whether a stream that does not move is lost, which is worse than skipping messages of its sources.
    pub is_urgent: bool,
    /// Whether to give up a stream to any mover without this option.
    pub is_background: bool,
}

/// The state of one stream's move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveStatus {
    /// The servers report the goal, or the stream has been deleted.
    Reached,
    /// The move is in progress. The text says what it is doing or waiting for.
    Pending(String),
    /// The move has been refused repeatedly, or has made no progress for two minutes. The text gives the cause.
    Failed(String),
}

/// The streams that have not reached their goals.
#[derive(Debug)]
pub struct UnfinishedMoves {
    /// Why each move is unfinished, by stream name.
    pub causes: BTreeMap<String, String>,
    /// Whether any of the moves is still pending, and has not failed.
    pub is_pending: bool,
}

/// Returns the moves among `statuses` that are pending or have failed.
#[must_use]
pub fn unfinished_moves(statuses: BTreeMap<String, MoveStatus>) -> UnfinishedMoves {
    let is_pending = statuses.values().any(|status| matches!(status, MoveStatus::Pending(_)));
    let causes = statuses.into_iter().filter_map(|(stream, status)| match status {
        MoveStatus::Pending(cause) | MoveStatus::Failed(cause) => Some((stream, cause)),
        MoveStatus::Reached => None,
    });
    UnfinishedMoves { causes: causes.collect(), is_pending }
}

/// The streams that did not reach their goals, each with the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", format_causes(.0))]
pub struct MoveError(pub BTreeMap<String, String>);

/// Lists streams with their causes, such as `ORDERS (it has no leader), LOGS (…)`.
#[must_use]
pub fn format_causes(causes: &BTreeMap<String, String>) -> String {
    let items: Vec<_> = causes.iter().map(|(stream, cause)| format!("{stream} ({cause})")).collect();
    format_name_list(&items)
}

/// Returns the reason why a stream with one replica might not get more now. An operation that first discards data or
/// replicas checks this before it starts.
#[must_use]
pub fn find_obstacle_to_growth(inventory: &StreamInventory) -> Option<String> {
    if inventory.replica_protocol() == ReplicaProtocol::Mixed {
        return Some(MIXED_VERSIONS_OBSTACLE.to_owned());
    }
    let node = inventory.placeable_unread_nodes.first()?;
    Some(format!(
        "{node} does not respond, but could still be given a replica; start it, or retry in a few minutes"
    ))
}

/// Takes streams to their goals. It keeps other movers away from the streams of its last round until it is dropped.
#[derive(Debug)]
pub struct ReplicaMover {
    nats: NatsClient,
    observer: Arc<dyn ClusterObserver>,
    options: ReplicaMoverOptions,
    leaders: LeaderMover,
    claims: StreamClaims,
    moves: BTreeMap<String, StreamMoveTracker>,
    has_suitable_meta_leader: bool,
}

impl ReplicaMover {
    /// Creates a mover for the streams of the accounts that `nats` reaches. It needs a tokio runtime.
    #[must_use]
    pub fn new(nats: NatsClient, observer: Arc<dyn ClusterObserver>, options: ReplicaMoverOptions) -> Self {
        let claims = StreamClaims::start(nats.clone(), options.is_background);
        Self {
            nats,
            observer,
            options,
            claims,
            leaders: LeaderMover::default(),
            moves: BTreeMap::new(),
            has_suitable_meta_leader: false,
        }
    }

    /// Runs rounds until every stream has reached its goal or failed. `progress` receives the result of each round.
    ///
    /// # Errors
    /// Returns the streams that failed, after an attempt to undo their temporary changes.
    pub async fn reach(
        &mut self,
        goals: &ReplicaGoals,
        progress: impl FnMut(&StreamInventory, &BTreeMap<String, MoveStatus>),
    ) -> Result<(), MoveError> {
        let result = self.run_rounds(goals, progress).await;
        if result.is_err() {
            self.roll_back().await;
        }
        result
    }

    /// Undoes the temporary changes to the streams of the last round, for up to 20 seconds. Whatever is left stays in
    /// the journals, from which the agents restore it.
    pub async fn roll_back(&mut self) {
        let changed = self.moves.iter().filter(|(_, tracker)| tracker.has_sent_requests());
        let goals: ReplicaGoals = changed.map(|(name, _)| (name.clone(), ReplicaGoal::default())).collect();
        if goals.is_empty() {
            return;
        }

        let rollback = timeout(ROLLBACK_TIMEOUT, self.run_rounds(&goals, |_, _| {})).await;
        let is_restored = rollback.is_ok_and(|result| result.is_ok());
        if !is_restored {
            tracing::info!("some replica counts have not been restored yet");
        }
    }

    /// Returns whether this mover has sent a request for the current goal of `stream`.
    #[must_use]
    pub fn has_changed(&self, stream: &str) -> bool {
        self.moves.get(stream).is_some_and(StreamMoveTracker::has_sent_requests)
    }

    async fn run_rounds(
        &mut self,
        goals: &ReplicaGoals,
        mut progress: impl FnMut(&StreamInventory, &BTreeMap<String, MoveStatus>),
    ) -> Result<(), MoveError> {
        loop {
            let poller = Poller::new(INVENTORY_TIMEOUT, POLL_INTERVAL);
            let inventory = poller.until(|| self.observer.inventory()).await;
            let inventory = inventory.map_err(|err| {
                MoveError(goals.keys().map(|name| (name.clone(), err.to_string())).collect())
            })?;
            let statuses = self.advance(&inventory, goals).await;
            progress(&inventory, &statuses);
            let UnfinishedMoves { causes, is_pending } = unfinished_moves(statuses);
            if !is_pending {
                return if causes.is_empty() { Ok(()) } else { Err(MoveError(causes)) };
            }
            poller.pause().await;
        }
    }

    /// Performs one round: takes each stream at most one step towards its goal, and returns its status. `inventory` must
    /// have been read after the previous round. A failure stands until the stream's goal changes or is left out.
    pub async fn advance(
        &mut self,
        inventory: &StreamInventory,
        goals: &ReplicaGoals,
    ) -> BTreeMap<String, MoveStatus> {
        self.moves.retain(|name, tracker| goals.get(name) == Some(tracker.goal()));
        let held = self.claims.claim(goals.keys().cloned().collect()).await;

        let mut requests = Vec::new();
        for (name, goal) in goals {
            let tracker =
                self.moves.entry(name.clone()).or_insert_with(|| StreamMoveTracker::new(goal.clone()));
            if matches!(tracker.status, MoveStatus::Failed(_)) {
                continue;
            }
            if inventory.completeness == InventoryCompleteness::Unknown {
                tracker.wait("the meta leader does not respond".to_owned());
                continue;
            }

            match inventory.stream(name) {
                None => tracker.status = MoveStatus::Reached,
                Some(stream) => {
                    let request = tracker.plan(stream, inventory, &self.options, held.contains(name));
                    requests.extend(request.map(|request| (name.clone(), request)));
                }
            }
        }

        self.send_all(inventory, requests).await;
        self.moves.iter().map(|(name, tracker)| (name.clone(), tracker.status.clone())).collect()
    }

    async fn send_all(&mut self, inventory: &StreamInventory, mut requests: Vec<(String, MoveRequest)>) {
        // The evacuation of a server affects all streams, so each must be ready for it.
        if self.moves.values().any(StreamMoveTracker::awaits_source_pin) {
            requests.retain(|(_, request)| !matches!(request, MoveRequest::EvacuateServer(_)));
        }

        // A mirror or a source reconnects when it changes, which must not happen while its origin has limits retention.
        let suspending =
            requests.iter().filter(|(_, request)| matches!(request, MoveRequest::WithoutInterest(_)));
        let suspended: Vec<_> = suspending.map(|(name, _)| name.clone()).collect();
        for origin in &suspended {
            if requests.iter().any(|(name, _)| name == origin) {
                requests
                    .retain(|(name, _)| plan::copies_of(inventory, origin).all(|copy| copy.name != *name));
            }
        }

        let mut preparation = Ok(());
        if requests.iter().any(|(_, request)| request.changes_replicas()) {
            preparation = self.choose_meta_leader().await;
        }

        let sender = MoveRequestSender::new(&self.nats, self.options.system.as_ref(), &self.leaders);
        let deadline = Instant::now() + ROUND_TIMEOUT;
        let mut jobs = Vec::new();
        for (name, request) in requests {
            let (sender, preparation, claims) = (&sender, preparation.clone(), &self.claims);
            jobs.push(async move {
                let stream = inventory.stream(&name)?;
                if Instant::now() >= deadline || !claims.holds(&name) {
                    return None;
                }

                let result = match preparation {
                    Ok(()) => sender.send(stream, &request).await,
                    failure => failure,
                };
                Some((name, request, result))
            });
        }
        let results: Vec<_> = stream::iter(jobs).buffer_unordered(MAX_CONCURRENT_STREAMS).collect().await;

        for (name, request, result) in results.into_iter().flatten() {
            tracing::info!(
                stream = name,
                error = result.as_ref().err().map(ToString::to_string),
                "{request}"
            );
            if let Some(tracker) = self.moves.get_mut(&name) {
                tracker.record(request, result, self.options.force);
            }
        }
    }

    async fn choose_meta_leader(&mut self) -> NatsResult<()> {
        if let Some(system) = &self.options.system
            && !self.has_suitable_meta_leader
        {
            crate::oldest_server::transfer_meta_leader_to_oldest_server(system).await?;
            self.has_suitable_meta_leader = true;
        }
        Ok(())
    }
}
