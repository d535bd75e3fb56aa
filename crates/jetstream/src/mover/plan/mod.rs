//! Chooses the next request of a move from the goal, the observed state and the server versions. Pure.
//!
//! ```text
//!  wait for elections ─► preferred leader ─► drop surplus replicas ─► replace avoided ones ─► add missing ones
//!                                                              ─► consumers' leaders ─► consumers' own counts ─► done
//! ```
//!
//! Each function checks a condition. It returns `Ok` if that holds, and otherwise the step that brings it about.

mod consumers;
#[cfg(test)]
mod tests;

use std::time::Duration;

use forest_core::nats::quirks::ReplicaProtocol;
use forest_core::streams::replica_count::ReplicaSetting;
use forest_core::streams::{
    InventoryReplica, InventoryStream, ReplicaState, ReplicationState, StreamInventory,
};

use super::request::MoveRequest;
use super::{ReplicaCountGoal, ReplicaGoal};
use crate::api::node_tag;
use crate::mover::MIXED_VERSIONS_OBSTACLE;

/// Time between a change and the next request, before 2.15. A request that overtakes the previous one can leave the
/// stream without a leader, or on the server that it was to leave (measured with 2.12.8).
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// Time after which a group with fewer replicas than its count is no longer expected to get the others.
const MISSING_REPLICA_DELAY: Duration = Duration::from_secs(5);
/// Time for which a move must have been at a standstill before a consumer without a leader counts as its cause.
const STRANDED_CONSUMER_DELAY: Duration = Duration::from_secs(20);
/// Time without a new message after which none is expected to be on its way from a source.
const SOURCE_IDLE_DELAY: Duration = Duration::from_secs(2);
/// The same time for a background move, for which no operator keeps the publishers paused.
const BACKGROUND_SOURCE_IDLE_DELAY: Duration = Duration::from_secs(60);

/// Everything on which the next step depends.
#[derive(Debug, Clone, Copy)]
pub(super) struct MoveInputs<'a> {
    pub(super) goal: &'a ReplicaGoal,
    pub(super) stream: &'a InventoryStream,
    /// The stream at the start of the move.
    pub(super) first: &'a InventoryStream,
    /// The stream in the previous round.
    pub(super) previous: &'a InventoryStream,
    pub(super) inventory: &'a StreamInventory,
    pub(super) has_system_account: bool,
    pub(super) leaving_server: Option<&'a str>,
    pub(super) force: bool,
    pub(super) is_urgent: bool,
    pub(super) is_background: bool,
    pub(super) are_sources_pinned: bool,
    /// Whether the stream has grown during the move, and has had the same leader ever since.
    pub(super) has_grown_under_leader: bool,
    /// Whether the stream or one of its origins has stored a message since the start of the move.
    pub(super) has_traffic: bool,
    /// The time since the last such message, or since the start.
    pub(super) idle_for: Duration,
    /// Whether a leader, a replica or a count has changed since the start of the move.
    pub(super) has_changed: bool,
    /// The time since the last such change, or since the start.
    pub(super) unchanged_for: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MoveStep {
    Done,
    /// The servers are expected to resolve this.
    Wait(String),
    /// The move cannot go on while this lasts.
    Blocked(String),
    Send(MoveRequest),
}

type Condition = Result<(), MoveStep>;

pub(super) fn next_step(inputs: &MoveInputs<'_>) -> MoveStep {
    inputs.ensure_goal().err().unwrap_or(MoveStep::Done)
}

/// Returns whether `stream` or a consumer lacks replicas, has a stale voter, or has another count or journal than the
/// goal `count` gives it.
#[must_use]
pub fn needs_resizing(stream: &InventoryStream, count: ReplicaCountGoal) -> bool {
    let group = &stream.replication;
    let is_short = group.replicas.len() < group.configured.count && count != ReplicaCountGoal::Unchanged;
    group.leader.is_some()
        && (is_short
            || group.has_stale_voter
            || is_interest_suspended(stream)
            || stream.has_suspended_limits()
            || group.configured != stream_setting(group, count, target_count(group, count))
            || stream.consumers.iter().any(|consumer| consumers::needs_resizing(stream, consumer)))
}

fn is_interest_suspended(stream: &InventoryStream) -> bool {
    stream.settings.as_ref().is_some_and(|settings| settings.interest_suspended)
}

/// Returns the other streams that mirror or source `origin`.
pub(super) fn copies_of<'a>(
    inventory: &'a StreamInventory,
    origin: &'a str,
) -> impl Iterator<Item = &'a InventoryStream> {
    inventory
        .streams
        .iter()
        .filter(move |copy| copy.name != origin && copy.origins().any(|name| name == origin))
}

fn target_count(group: &ReplicationState, goal: ReplicaCountGoal) -> usize {
    let desired = group.configured.desired_for_stream();
    match goal {
        ReplicaCountGoal::Unchanged => desired.min(group.configured.count),
        ReplicaCountGoal::AtMost(limit) => desired.min(limit.max(1)),
        ReplicaCountGoal::Exactly(count) => count,
    }
}

fn stream_setting(group: &ReplicationState, goal: ReplicaCountGoal, count: usize) -> ReplicaSetting {
    match goal {
        ReplicaCountGoal::Exactly(_) => ReplicaSetting::new(count, count),
        _ => ReplicaSetting::new(count, group.configured.desired_for_stream()),
    }
}

fn send(request: MoveRequest) -> Condition {
    Err(MoveStep::Send(request))
}

impl MoveInputs<'_> {
    fn ensure_goal(&self) -> Condition {
        let group = self.group();
        if is_interest_suspended(self.stream) && group.leader.is_some() {
            return send(MoveRequest::ResumeInterest);
        }

        self.ensure_no_stranded_consumer()?;
        self.ensure_steady()?;
        if self.goal.awaits_server_removal {
            // The meta leader is about to build a new replica.
            self.ensure_sources_pinned()?;
            return self.ensure_consumers_survive_peer_remove();
        }

        self.ensure_second_replica_complete()?;
        if let Some(leader) = self.goal.leader.as_deref().filter(|node| group.replica_on(node).is_some()) {
            self.ensure_led_by(leader)?;
        }

        let count = group.configured.count;
        let target = target_count(group, self.goal.count);
        let may_grow = self.goal.avoid.is_empty() && self.goal.count != ReplicaCountGoal::Unchanged;
        let avoided = group.replicas.iter().find(|replica| self.is_avoided(&replica.node_id));
        let lacks_leader = self.goal.leader.is_some() && self.goal.leader != group.leader;

        // The stream then grows until the leader has a replica.
        let may_fetch_leader = target == 1 || self.goal.count == ReplicaCountGoal::Exactly(count);
        if count > target || (may_fetch_leader && lacks_leader && avoided.is_none()) {
            return self.shrink_to(target.min(group.replicas.len()));
        }
        if group.replicas.len() < count && (may_grow || avoided.is_some()) {
            // The server adds replicas only when the count rises. 2.12.8 leaves a group short after a peer-remove, and
            // 2.15.1 after the evacuation of a server that then stays.
            self.ensure_unchanged_for(MISSING_REPLICA_DELAY)?;
            return self.shrink_to(group.replicas.len());
        }

        if let Some(replica) = avoided {
            return self.replace(replica);
        }
        if count < target && may_grow {
            return self.grow_to(target);
        }
        if lacks_leader {
            return Err(MoveStep::Blocked("its preferred leader has no replica".to_owned()));
        }
        if group.configured != stream_setting(group, self.goal.count, count) {
            return self.scale(count, Vec::new());
        }

        self.ensure_copied()?;
        // Any update makes each replica take its voters from the assignment. See `quirks::keeps_stale_voters`.
        if group.has_stale_voter {
            return self.scale(count, Vec::new());
        }

        self.ensure_schedules_released()?;
        self.ensure_consumers_finished()?;
        self.ensure_limits_resumed()
    }

    /// Gives an interest stream its limits back, once the servers have removed the messages that piled up in the move.
    fn ensure_limits_resumed(&self) -> Condition {
        if !self.stream.has_suspended_limits() {
            return Ok(());
        }
        if !self.stream.would_limits_evict_backlog() {
            return send(MoveRequest::ResumeLimits);
        }
        // The agents restore the limits in the background.
        if self.force || self.is_urgent {
            return Ok(());
        }

        let cause = "its limits stay lifted, because they would evict unread messages; let its consumers catch up, \
                     or purge the subjects that none of them reads";
        Err(MoveStep::Blocked(cause.to_owned()))
    }

    /// Drops a new second replica that lacks older messages, so that it is built again.
    ///
    /// When a busy stream grows from one replica, a new message can overtake the leader's snapshot. The new replica then
    /// starts at that message, and counts as current (seen with 2.12.8).
    fn ensure_second_replica_complete(&self) -> Condition {
        let group = self.group();
        let was_single =
            self.first.replication.configured.count == 1 || group.configured.desired_for_stream() == 1;
        if self.protocol() == ReplicaProtocol::Migrating || !was_single || group.configured.count != 2 {
            return Ok(());
        }
        let (Some(leader), Some(follower)) = (&group.leader, group.followers().next()) else { return Ok(()) };
        let Some(needed_seq) = self.oldest_needed_seq() else { return Ok(()) };

        // The follower's earlier reading counts, because the leader has since applied every removal that it shows.
        let earlier = self.previous.replication.replica_on(&follower.node_id);
        let first_seq = earlier.and_then(|replica| replica.contents).unwrap_or_default().first_seq;
        let last_old_seq = self.first.contents.unwrap_or_default().last_seq;
        let lacks_old_messages = needed_seq <= last_old_seq && last_old_seq < first_seq;
        if (lacks_old_messages || follower.suspicion.is_some()) && self.stream.suspect_leader().is_none() {
            self.ensure_sources_idle()?;
            self.ensure_consumers_led_by(leader)?;
            self.ensure_consumers_ready_for(1)?;
            return self.scale(1, Vec::new());
        }

        // A resumed move does not know which messages are old, and the inventory excuses a missing start under a limit.
        let has_moved_on = follower.contents.is_some_and(|contents| contents.first_seq > needed_seq);
        let is_doubtful = first_seq > needed_seq || (first_seq == 0 && has_moved_on);
        if is_doubtful && self.is_avoided(leader) {
            return Err(MoveStep::Wait(format!(
                "its replica on {} lacks its oldest messages",
                follower.node_id
            )));
        }
        Ok(())
    }

    /// Returns the sequence number from which a copy needs the leader's messages, or `None` if the leader has none.
    fn oldest_needed_seq(&self) -> Option<u64> {
        let first_seq = self.stream.contents.filter(|contents| contents.messages > 0)?.first_seq;
        if !self.stream.has_interest_retention() {
            return Some(first_seq);
        }

        let positions = self.stream.consumers.iter().filter_map(|consumer| consumer.progress);
        let finished_seq = positions.map(|progress| progress.ack_floor_seq).min().unwrap_or_default();
        Some(first_seq.max(finished_seq.saturating_add(1)))
    }

    /// A leader tries a due schedule only once, and that attempt is lost while the stream grows. The next leader fires
    /// each of those once (measured with 2.15.1).
    fn ensure_schedules_released(&self) -> Condition {
        let has_schedules = self.stream.settings.as_ref().is_some_and(|settings| settings.allows_schedules);
        let successor =
            self.group().followers().find(|replica| replica.is_running() && replica.suspicion.is_none());
        match successor {
            Some(successor) if has_schedules && self.has_grown_under_leader => {
                self.ensure_led_by(&successor.node_id)
            }
            _ => Ok(()),
        }
    }

    /// Drops replicas until `count` are left, and keeps the leader's.
    fn shrink_to(&self, count: usize) -> Condition {
        let group = self.group();
        if count == 1 && group.replicas.len() > 1 {
            self.ensure_sources_idle()?;
        }

        let migrates = self.protocol() == ReplicaProtocol::Migrating;
        let avoided: Vec<_> = group.nodes().filter(|node| self.is_avoided(node)).map(str::to_owned).collect();
        if let Some(server) = self.server_to_evacuate() {
            // A scale-down alone could drop another node's replica, which would then have to be copied back.
            self.ensure_sources_pinned()?;
            return send(MoveRequest::EvacuateServer(server.to_owned()));
        }

        if (2..group.replicas.len()).contains(&count) {
            self.ensure_one_protocol()?;
        }
        self.ensure_leader_stays()?;
        if count > 1 {
            self.ensure_copied()?;
        }

        // Before 2.15, a consumer forgets its unacknowledged messages if it loses all of its replicas.
        if let Some(leader) = group.leader.as_deref()
            && !migrates
            && count < group.replicas.len()
        {
            if count == 1 {
                self.ensure_consumers_led_by(leader)?;
            } else {
                self.ensure_consumers_spread(|_| true)?;
            }
        }

        self.ensure_consumers_ready_for(count)?;
        self.scale(count, if migrates && count > 1 { avoided } else { Vec::new() })
    }

    /// Returns the leaving server if it has a replica, and one request can take all streams off it.
    fn server_to_evacuate(&self) -> Option<&str> {
        // A stream that is evacuated down to one replica can stop reading its origins (2.15.1, see
        // `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`).
        let could_stall = self.inventory.node_ids().count() <= 2
            && self.inventory.streams.iter().any(|stream| stream.origins().next().is_some());
        let is_possible =
            self.protocol() == ReplicaProtocol::Migrating && self.has_system_account && !could_stall;
        self.leaving_server.filter(|server| {
            // Such a stream needs its own move, which waits until its sources are idle or suspends its retention.
            let could_skip = |stream: &InventoryStream| {
                let group = &stream.replication;
                let gets_new_replica = group.replica_on(server).is_some()
                    && group.replicas.len() < self.inventory.node_ids().count();
                (stream.has_sources() && group.nodes().eq([*server]))
                    || (stream.has_interest_retention() && gets_new_replica)
            };
            is_possible
                && self.is_avoided(server)
                && self.group().replica_on(server).is_some()
                && !self.inventory.streams.iter().any(could_skip)
        })
    }

    /// Adds replicas on the way to `target`.
    fn grow_to(&self, target: usize) -> Condition {
        // Before 2.15, consumers get all new peers of their stream at once. Two empty replicas are a majority of three,
        // and can elect one of themselves (`findings/nats-server-resets-a-consumer-when-its-stream-grows.sh`).
        let is_endangered =
            self.protocol() != ReplicaProtocol::Migrating && self.kept_consumers().next().is_some();
        let count = if is_endangered { target.min(self.group().configured.count * 2) } else { target };
        if count < target || self.group().replicas.len() > 1 {
            self.ensure_one_protocol()?;
        }

        // The second of two replicas on a dead node would stop the stream.
        if let Some(node) = self.inventory.placeable_unread_nodes.first()
            && count == 2
        {
            return Err(MoveStep::Blocked(format!("{node} does not respond")));
        }

        self.ensure_fit_to_copy()?;
        self.ensure_consumers_ready_for(count)?;
        let setting = stream_setting(self.group(), self.goal.count, count);
        self.add_replica(MoveRequest::Scale { setting, dropping: Vec::new() })
    }

    /// Sends `request`, which builds a new replica, in such a way that an interest stream keeps its messages.
    fn add_replica(&self, request: MoveRequest) -> Condition {
        let is_open = self.stream.settings.as_ref().is_some_and(|settings| !settings.restoring);
        if !self.stream.has_interest_retention() || !is_open {
            return send(request);
        }

        let mut copies = copies_of(self.inventory, &self.stream.name);
        if self.protocol() != ReplicaProtocol::Migrating {
            // With a mirror, 2.12.8 lost a third or more of the messages on every replica when it grew under traffic.
            if copies.next().is_some() {
                self.ensure_idle("it could lose messages, because another stream copies it")?;
            }
            return send(request);
        }

        match copies.find(|copy| copy.replication.is_moving()) {
            Some(copy) => {
                Err(MoveStep::Wait(format!("{}, which copies it, is changing its replicas", copy.name)))
            }
            None => send(MoveRequest::WithoutInterest(request.into())),
        }
    }

    /// Replaces `replica` with one on another node, by the safest request that the servers have.
    fn replace(&self, replica: &InventoryReplica) -> Condition {
        let group = self.group();
        if group.replicas.len() == 1 {
            self.ensure_sources_idle()?;
        }

        let from = replica.node_id.clone();
        let protocol = self.protocol();
        let is_free = |server: &&str| group.replica_on(server).is_none();
        let unread = self.inventory.unread_nodes.iter().map(|node| node.node_id.as_str());
        let unwanted: Vec<_> =
            self.goal.avoid.iter().map(String::as_str).chain(unread).filter(is_free).collect();
        let has_free_node = self.inventory.node_ids().filter(is_free).any(|node| !unwanted.contains(&node));

        // Before 2.15, `STREAM.MOVE` takes the consumers off the old server before the messages are copied, and an interest
        // stream then drops the rest. Scaling and a peer-remove do not (measured with 2.12.8).
        let move_loses_messages =
            self.stream.has_interest_retention() && protocol != ReplicaProtocol::Migrating;
        // `STREAM.MOVE` never finishes between 2.12.8 and 2.15.1.
        let can_move = self.has_system_account && protocol != ReplicaProtocol::Mixed && !move_loses_messages;

        if let Some(destination) = &self.goal.destination {
            self.ensure_one_protocol()?;
            if move_loses_messages {
                let cause = "moving an interest stream to a given node needs nats-server 2.15 or newer";
                return Err(MoveStep::Blocked(cause.to_owned()));
            }
            return self.move_replica(from, vec![node_tag(destination)]);
        }

        if self.inventory.node_ids().all(|node| node != from) && replica.state == ReplicaState::Unreachable {
            // A 2.12 meta leader that has no replica itself keeps that of a removed server if it finds no replacement.
            self.ensure_consumers_survive_peer_remove()?;
            return send(MoveRequest::PeerRemove(from));
        }

        if self.goal.leader.is_some() && self.stream.suspect_leader().is_some() && replica.suspicion.is_some()
        {
            // A repair may keep the replicas with fewer messages. They count as suspect until the other one is gone.
            return self.shrink_to(1);
        }

        if group.replicas.len() > 1 {
            self.ensure_one_protocol()?;
        }
        let may_land_anywhere = has_free_node
            && unwanted.is_empty()
            && self.goal.leader.as_ref().is_none_or(|leader| !is_free(&leader.as_str()));
        if may_land_anywhere && protocol == ReplicaProtocol::Migrating {
            self.ensure_fit_to_copy()?;
            return self.add_replica(MoveRequest::EvacuateReplica(from));
        }

        // A move left a memory stream with one replica without a leader for 21 s, and scaling for 3 s (2.12.8, busy).
        let prefers_scaling =
            may_land_anywhere && group.replicas.len() == 1 && self.stream.has_memory_state();
        if has_free_node && can_move && !prefers_scaling && self.goal.leader.is_none() {
            return self.move_replica(from, excluding(unwanted.into_iter()));
        }

        if may_land_anywhere && group.replicas.len() > 1 && !self.would_lose_consumer_with(&from) {
            self.ensure_leader_stays()?;
            self.ensure_fit_to_copy()?;
            self.ensure_consumers_survive_peer_remove()?;
            return self.add_replica(MoveRequest::PeerRemove(from));
        }

        // Only the leader's replica is certain to stay in a scale-down.
        self.shrink_to(1)
    }

    fn move_replica(&self, from: String, tags: Vec<String>) -> Condition {
        self.ensure_fit_to_copy()?;
        if self.protocol() == ReplicaProtocol::Migrating {
            // 2.15.1 can lose the position of a one-replica consumer on the server that its stream leaves.
            self.ensure_consumers_spread(|consumer| consumer.replication.replica_on(&from).is_some())?;
        }
        self.add_replica(MoveRequest::Move { from, tags })
    }

    fn scale(&self, count: usize, dropping: Vec<String>) -> Condition {
        send(MoveRequest::Scale { setting: stream_setting(self.group(), self.goal.count, count), dropping })
    }

    /// Ensures that the leader is on a node that keeps its replica.
    fn ensure_leader_stays(&self) -> Condition {
        let group = self.group();
        let stays =
            |node: &str| self.goal.leader.as_ref().map_or(!self.is_avoided(node), |leader| leader == node);
        if group.leader.as_deref().is_some_and(stays) {
            return Ok(());
        }
        let candidates = group
            .replicas
            .iter()
            .filter(|replica| replica.state != ReplicaState::Unreachable && stays(&replica.node_id));
        match candidates.min_by_key(|replica| replica.suspicion.is_some()) {
            Some(replica) if replica.suspicion.is_some() => Err(diverged(&replica.node_id)),
            Some(replica) => self.ensure_led_by(&replica.node_id),
            // This is repeated if the new replica lands on the wrong server, such as the witness.
            None => self.grow_to(group.configured.count + 1),
        }
    }

    fn ensure_led_by(&self, node: &str) -> Condition {
        if self.group().leader.as_deref() == Some(node) {
            return Ok(());
        }
        self.ensure_sources_pinned()?;
        // A step-down interrupts a copy, so repeated requests would keep it from ever finishing (seen with 2.12.8).
        self.ensure_caught_up("it", self.group(), &self.previous.replication, |other| other == node)?;
        send(MoveRequest::TransferLeader(node.to_owned()))
    }

    /// Ensures that a new replica, which is a copy of the leader's, would be sound.
    fn ensure_fit_to_copy(&self) -> Condition {
        if let Some(leader) = self.stream.suspect_leader() {
            return Err(diverged(leader));
        }
        self.ensure_sources_pinned()?;
        self.ensure_copied()?;
        self.ensure_consumers_copied()
    }

    /// Mixed versions can only scale a group from or to one replica. For any other change, a 2.15.1 leader waits indefinitely
    /// for instructions that a 2.12.8 meta leader does not give.
    fn ensure_one_protocol(&self) -> Condition {
        match self.protocol() {
            ReplicaProtocol::Mixed => Err(MoveStep::Blocked(MIXED_VERSIONS_OBSTACLE.to_owned())),
            ReplicaProtocol::Reassigning | ReplicaProtocol::Migrating => Ok(()),
        }
    }

    fn ensure_sources_pinned(&self) -> Condition {
        if self.stream.has_sources() && !self.are_sources_pinned {
            send(MoveRequest::PinSources)
        } else {
            Ok(())
        }
    }

    /// Ensures that no message is on its way from a source when the stream's Raft group is deleted, which ends both a
    /// scale-down to one replica and the move of a single replica. The leader counts a message as read once it has proposed
    /// it, and so skips those that were not committed (2.12.8 and 2.15.1, see
    /// `findings/nats-server-skips-sourced-messages-in-a-scale-down.sh`). Mirrors are not affected.
    fn ensure_sources_idle(&self) -> Condition {
        if self.stream.has_sources() {
            self.ensure_idle("it could skip messages of its sources")
        } else {
            Ok(())
        }
    }

    /// Ensures that neither the stream nor its origins receive messages. `risk` says what would happen otherwise.
    fn ensure_idle(&self, risk: &str) -> Condition {
        let delay = if self.is_background { BACKGROUND_SOURCE_IDLE_DELAY } else { SOURCE_IDLE_DELAY };
        if self.force || self.is_urgent || self.idle_for >= delay {
            return Ok(());
        }
        if !self.has_traffic {
            return Err(MoveStep::Wait("checking that it is idle".to_owned()));
        }
        Err(MoveStep::Blocked(format!(
            "{risk}; pause the publishers of this stream and of its sources until the change has finished"
        )))
    }

    /// Waits until no election and no change of a replica set is in progress.
    fn ensure_steady(&self) -> Condition {
        ensure_group_steady("it", self.group())?;
        self.ensure_consumers_steady()?;
        if self.has_changed && self.protocol() != ReplicaProtocol::Migrating {
            self.ensure_unchanged_for(SETTLE_DELAY)?;
        }
        Ok(())
    }

    fn ensure_unchanged_for(&self, delay: Duration) -> Condition {
        if self.unchanged_for < delay {
            return Err(MoveStep::Wait("the servers are applying the last change".to_owned()));
        }
        Ok(())
    }

    fn ensure_copied(&self) -> Condition {
        self.ensure_caught_up("it", self.group(), &self.previous.replication, |node| self.is_awaited(node))
    }

    /// Waits for the replicas of `group` on the nodes that `is_selected`. `subject` names the group in a sentence.
    fn ensure_caught_up(
        &self,
        subject: &str,
        group: &ReplicationState,
        previous: &ReplicationState,
        is_selected: impl Fn(&str) -> bool,
    ) -> Condition {
        // Only a leader knows which followers are current, and a witness may not have been read.
        let has_leader_view = group.leader.as_ref().is_some_and(|leader| self.inventory.has_read(leader));
        if !has_leader_view {
            return Ok(());
        }

        for replica in group.replicas.iter().filter(|replica| is_selected(&replica.node_id)) {
            if let Some(lag) = group.describe_lag(replica, previous) {
                return Err(MoveStep::Wait(format!(
                    "{subject} has not caught up on {}: {lag}",
                    replica.node_id
                )));
            }
        }
        Ok(())
    }

    /// Returns whether the replicas on `node` stay and can catch up. A node that was too slow to respond is not dead.
    fn is_awaited(&self, node: &str) -> bool {
        let mut unread = self.inventory.unread_nodes.iter();
        let may_be_running =
            !self.force && unread.any(|unread| unread.node_id == node && unread.may_be_running);
        !self.is_avoided(node) && (self.inventory.has_read(node) || may_be_running)
    }

    fn is_avoided(&self, node: &str) -> bool {
        self.goal.avoid.contains(node)
    }

    fn group(&self) -> &ReplicationState {
        &self.stream.replication
    }

    fn protocol(&self) -> ReplicaProtocol {
        self.inventory.replica_protocol()
    }
}

fn diverged(node: &str) -> MoveStep {
    MoveStep::Blocked(format!(
        "its replica on {node} has diverged; run `morpheus stream verify FOREST --repair`"
    ))
}

fn ensure_group_steady(subject: &str, group: &ReplicationState) -> Condition {
    if group.leader.is_none() {
        return Err(MoveStep::Wait(format!("{subject} has no leader")));
    }
    if group.is_moving() {
        return Err(MoveStep::Wait(format!("{subject} is changing its replicas")));
    }
    Ok(())
}

/// Returns the placement tags that rule out `nodes`.
fn excluding<'a>(nodes: impl Iterator<Item = &'a str>) -> Vec<String> {
    nodes.map(|node| format!("!{}", node_tag(node))).collect()
}
