//! The timing of one stream's move: when a request is due, and when the move has failed. None of this state is needed
//! to resume a move.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_core::streams::{CopyProgress, InventoryStream, StreamInventory};
use tokio::time::Instant;

use super::plan::{MoveInputs, MoveStep, next_step};
use super::request::MoveRequest;
use super::{MoveStatus, ReplicaGoal, ReplicaMoverOptions};
use crate::error::{NatsRequestErrorCause, NatsResult};

/// Time without progress after which a move has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a move may be refused or blocked. It covers an election.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(12);
/// The same time for sources that have not caught up. They reconnect up to 20 seconds after a leader change.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a request that has failed is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct StreamMoveTracker {
    goal: ReplicaGoal,
    pub(super) status: MoveStatus,
    /// The stream in the first reading and in the latest one.
    readings: Option<(InventoryStream, InventoryStream)>,
    /// The time of the first reading that had the present leaders, replicas and counts.
    unchanged_since: Instant,
    /// Whether those have changed at all during the move.
    has_changed: bool,
    are_sources_pinned: bool,
    /// The leader under which the stream last grew, until another one is seen.
    leader_at_growth: Option<String>,
    /// The highest sequence number that the stream and each of its origins have reported.
    last_seqs: BTreeMap<String, u64>,
    /// The time at which one of those last rose, or at which the move started.
    idle_since: Instant,
    /// Whether one has risen at all during the move.
    has_traffic: bool,
    /// The last request, and the earliest time at which it is repeated.
    last_request: Option<(MoveRequest, Instant)>,
    refused_since: Option<Instant>,
    /// The descriptions of the accepted requests. Like the progress of `copies`, they are bounded, so a loop cannot hide a stall.
    accepted: BTreeSet<String>,
    copies: CopyProgress,
    progressed_at: Instant,
}

impl StreamMoveTracker {
    pub(super) fn new(goal: ReplicaGoal) -> Self {
        Self {
            goal,
            status: MoveStatus::Pending(String::new()),
            readings: None,
            unchanged_since: Instant::now(),
            has_changed: false,
            are_sources_pinned: false,
            leader_at_growth: None,
            last_seqs: BTreeMap::new(),
            idle_since: Instant::now(),
            has_traffic: false,
            last_request: None,
            refused_since: None,
            accepted: BTreeSet::new(),
            copies: CopyProgress::default(),
            progressed_at: Instant::now(),
        }
    }

    pub(super) fn goal(&self) -> &ReplicaGoal {
        &self.goal
    }

    pub(super) fn has_sent_requests(&self) -> bool {
        !self.accepted.is_empty()
    }

    /// Returns whether the stream has sources whose position may still have to be stored.
    pub(super) fn awaits_source_pin(&self) -> bool {
        let has_sources = self.readings.as_ref().is_some_and(|(_, stream)| stream.has_sources());
        matches!(self.status, MoveStatus::Pending(_)) && has_sources && !self.are_sources_pinned
    }

    /// Takes the next reading, updates the status, and returns the request that is due.
    pub(super) fn plan(
        &mut self,
        stream: &InventoryStream,
        inventory: &StreamInventory,
        options: &ReplicaMoverOptions,
        is_claimed: bool,
    ) -> Option<MoveRequest> {
        let (first, previous) = self.readings.take().unwrap_or_else(|| (stream.clone(), stream.clone()));
        self.note_changes(&first, &previous, stream);
        self.note_traffic(stream, inventory);

        let step = next_step(&MoveInputs {
            goal: &self.goal,
            stream,
            first: &first,
            previous: &previous,
            inventory,
            has_system_account: options.system.is_some(),
            leaving_server: options.leaving_server.as_deref(),
            force: options.force,
            is_urgent: options.is_urgent,
            is_background: options.is_background,
            are_sources_pinned: self.are_sources_pinned,
            has_grown_under_leader: self.leader_at_growth.is_some(),
            has_traffic: self.has_traffic,
            idle_for: self.idle_since.elapsed(),
            has_changed: self.has_changed,
            unchanged_for: self.unchanged_since.elapsed(),
        });
        self.readings = Some((first, stream.clone()));

        if !is_claimed {
            self.wait("another agent is moving it".to_owned());
            return None;
        }

        match step {
            MoveStep::Done => {
                self.status = MoveStatus::Reached;
                self.progressed_at = Instant::now();
            }
            MoveStep::Wait(cause) => self.wait(cause),
            MoveStep::Blocked(cause) => self.refuse(cause, REFUSAL_TIMEOUT),
            MoveStep::Send(request) => return self.schedule(request),
        }
        None
    }

    fn note_changes(
        &mut self,
        first: &InventoryStream,
        previous: &InventoryStream,
        stream: &InventoryStream,
    ) {
        if !has_same_layout(previous, stream) {
            self.unchanged_since = Instant::now();
            self.has_changed = true;
        }
        let group = &stream.replication;
        if group.configured.count > previous.replication.configured.count {
            self.leader_at_growth =
                previous.replication.leader.clone().or_else(|| first.replication.leader.clone());
        }
        self.leader_at_growth.take_if(|old| group.leader.as_ref().is_some_and(|leader| leader != old));
        if self.copies.observe([stream]) {
            self.progressed_at = Instant::now();
        }
    }

    /// Records new messages. Those of the origins count, because a source is silent for seconds while it reconnects.
    fn note_traffic(&mut self, stream: &InventoryStream, inventory: &StreamInventory) {
        for stream in stream.origins().filter_map(|origin| inventory.stream(origin)).chain([stream]) {
            let Some(contents) = stream.contents else { continue };
            let last_seq = self.last_seqs.entry(stream.name.clone()).or_insert(contents.last_seq);
            if contents.last_seq > *last_seq {
                *last_seq = contents.last_seq;
                self.idle_since = Instant::now();
                self.has_traffic = true;
            }
        }
    }

    fn schedule(&mut self, request: MoveRequest) -> Option<MoveRequest> {
        let is_early = self
            .last_request
            .as_ref()
            .is_some_and(|(last, due_at)| *last == request && Instant::now() < *due_at);
        // The cause of a refusal says more than the request does.
        if self.refused_since.is_none() {
            self.wait(request.to_string());
        }

        if is_early || matches!(self.status, MoveStatus::Failed(_)) {
            return None;
        }
        Some(request)
    }

    /// Takes the `result` of a request.
    pub(super) fn record(&mut self, request: MoveRequest, result: NatsResult<()>, force: bool) {
        let is_pin = request == MoveRequest::PinSources;
        self.are_sources_pinned |= is_pin && (result.is_ok() || force);
        let delay = match result.map_err(|err| err.cause) {
            // A request can cause an election, in which 2.12.8 has applied it without ever responding.
            Ok(()) | Err(NatsRequestErrorCause::TimedOut(_)) => {
                self.refused_since = None;
                if self.accepted.insert(request.to_string()) {
                    // A node that had a replica earlier may now get an empty one.
                    self.copies = CopyProgress::default();
                    self.progressed_at = Instant::now();
                }
                request.repeat_delay()
            }
            Err(cause) => {
                self.refuse(cause.to_string(), if is_pin { SOURCE_TIMEOUT } else { REFUSAL_TIMEOUT });
                RETRY_DELAY
            }
        };
        self.last_request = Some((request, Instant::now() + delay));
    }

    pub(super) fn wait(&mut self, cause: String) {
        self.status = if self.progressed_at.elapsed() < STALL_TIMEOUT {
            MoveStatus::Pending(cause)
        } else {
            MoveStatus::Failed(format!("no progress for {} s: {cause}", STALL_TIMEOUT.as_secs()))
        };
    }

    fn refuse(&mut self, cause: String, timeout: Duration) {
        let has_lasted = self.refused_since.get_or_insert_with(Instant::now).elapsed() >= timeout;
        self.status = if has_lasted { MoveStatus::Failed(cause) } else { MoveStatus::Pending(cause) };
    }
}

/// Returns whether the stream, and each consumer that is in both readings, has the same leader, replicas and count.
fn has_same_layout(previous: &InventoryStream, stream: &InventoryStream) -> bool {
    let consumers = stream.consumers.iter().filter(|consumer| consumer.has_position_to_keep());
    let consumers = consumers.filter_map(|consumer| {
        Some((&previous.consumer(&consumer.name)?.replication, &consumer.replication))
    });
    consumers.chain([(&previous.replication, &stream.replication)]).all(|(before, now)| {
        before.leader == now.leader && before.configured == now.configured && before.nodes().eq(now.nodes())
    })
}
