//! Keeps the positions and the counts of consumers while their stream changes.

use std::collections::BTreeMap;

use forest_core::nats::monitor::RetentionPolicy;
use forest_core::nats::quirks::ReplicaProtocol;
use forest_core::streams::replica_count::{ReplicaJournal, ReplicaSetting};
use forest_core::streams::{DataAvailability, InventoryConsumer, InventoryStream, ReplicaState};

use super::{
    Condition, MISSING_REPLICA_DELAY, MoveInputs, MoveStep, STRANDED_CONSUMER_DELAY, ensure_group_steady,
    send,
};
use crate::mover::request::{ConsumerRequest, MoveRequest};

/// Returns whether `consumer` has a temporary count, an obsolete journal or a stale voter, or lacks replicas.
pub(super) fn needs_resizing(stream: &InventoryStream, consumer: &InventoryConsumer) -> bool {
    let group = &consumer.replication;
    let is_flawed = group.has_stale_voter || (is_short(stream, consumer) && !is_queue(stream));
    group.leader.is_some()
        && (group.configured != resting_setting(stream, consumer)
            || (is_flawed && consumer.has_position_to_keep()))
}

/// Returns the setting that `consumer` has when no move is in progress.
fn resting_setting(stream: &InventoryStream, consumer: &InventoryConsumer) -> ReplicaSetting {
    if consumer.replication.configured.journal.is_none() {
        return consumer.replication.configured;
    }

    let stream_count = stream.replication.configured.count;
    let desired = desired_count(stream, consumer);
    match desired {
        1.. if is_queue(stream) => ReplicaSetting::new(stream_count, desired.max(stream_count)),
        _ => ReplicaSetting::new(desired.min(stream_count), desired),
    }
}

fn desired_count(stream: &InventoryStream, consumer: &InventoryConsumer) -> usize {
    consumer.replication.configured.desired_for_consumer(stream.replication.configured.count)
}

/// Returns whether `stream` has work-queue or interest retention. Its consumers must have as many replicas as it has.
fn is_queue(stream: &InventoryStream) -> bool {
    stream.settings.as_ref().is_some_and(|settings| settings.retention != RetentionPolicy::Limits)
}

fn is_durable(consumer: &InventoryConsumer) -> bool {
    consumer.settings.is_some_and(|settings| settings.durable)
}

/// Returns whether `consumer` is a transient one of a client, as opposed to one of NimsForest or of a server.
fn is_replaced_by_its_client(consumer: &InventoryConsumer) -> bool {
    consumer.settings.is_some_and(|settings| {
        settings.is_transient() && !settings.nimsforest_observer && !settings.mqtt_retained_feed
    })
}

fn is_short(stream: &InventoryStream, consumer: &InventoryConsumer) -> bool {
    let possible = consumer.replication.desired_replicas.min(Some(stream.replication.replicas.len()));
    Some(consumer.replication.replicas.len()) < possible
}

fn ensure_setting(consumer: &InventoryConsumer, setting: ReplicaSetting) -> Condition {
    if consumer.replication.configured == setting {
        Ok(())
    } else {
        request(consumer, ConsumerRequest::Scale(setting))
    }
}

fn request(consumer: &InventoryConsumer, request: ConsumerRequest) -> Condition {
    send(MoveRequest::Consumers([(consumer.name.clone(), request)].into()))
}

fn subject(consumer: &InventoryConsumer) -> String {
    format!("its consumer {}", consumer.name)
}

impl MoveInputs<'_> {
    /// Returns the consumers whose state the move preserves.
    pub(super) fn kept_consumers(&self) -> impl Iterator<Item = &InventoryConsumer> {
        self.stream.consumers.iter().filter(|consumer| {
            let group = &consumer.replication;
            let unreachable =
                group.replicas.iter().filter(|replica| replica.state == ReplicaState::Unreachable);
            // Waiting cannot help a consumer that is offline or has lost its quorum.
            let may_work = group.availability >= DataAvailability::Unknown
                || unreachable.count() * 2 < group.replicas.len();
            let has_state = consumer.settings.is_none_or(|settings| {
                // Ephemeral consumers that keep appearing must not hold the move up.
                let is_in_use = settings.expects_acks && self.first.consumer(&consumer.name).is_some();
                !settings.nimsforest_observer && (settings.durable || !settings.is_transient() || is_in_use)
            });
            may_work && (has_state || group.configured.journal.is_some())
        })
    }

    /// Checks a condition for each kept consumer, and combines their requests.
    fn ensure_each(&self, ensure: impl Fn(&InventoryConsumer) -> Condition) -> Condition {
        let mut requests = BTreeMap::new();
        let mut others = Ok(());
        for consumer in self.kept_consumers() {
            match ensure(consumer) {
                Err(MoveStep::Send(MoveRequest::Consumers(request))) => requests.extend(request),
                condition => others = others.and(condition),
            }
        }
        if requests.is_empty() { others } else { send(MoveRequest::Consumers(requests)) }
    }

    /// Deletes the ephemeral consumers without a leader that hold up a move.
    ///
    /// A stream finishes its move only after all of its consumers. One that was created as the move began has stayed without a
    /// leader for good, and the server then never expires it either (seen with 2.12.8).
    pub(super) fn ensure_no_stranded_consumer(&self) -> Condition {
        if !self.group().is_moving() || self.unchanged_for < STRANDED_CONSUMER_DELAY {
            return Ok(());
        }

        let is_leaderless =
            |consumer: &InventoryConsumer| consumer.replication.availability == DataAvailability::Leaderless;
        let mut requests = BTreeMap::new();
        for consumer in &self.stream.consumers {
            let is_stranded =
                is_leaderless(consumer) && self.previous.consumer(&consumer.name).is_some_and(is_leaderless);
            if is_stranded && is_replaced_by_its_client(consumer) {
                requests.insert(consumer.name.clone(), ConsumerRequest::Delete);
            }
        }
        if requests.is_empty() { Ok(()) } else { send(MoveRequest::Consumers(requests)) }
    }

    pub(super) fn ensure_consumers_steady(&self) -> Condition {
        self.ensure_each(|consumer| {
            ensure_group_steady(&subject(consumer), &consumer.replication)?;
            // 2.12.8 reassigns consumers only after their stream.
            match consumer
                .replication
                .nodes()
                .find(|node| self.group().replica_on(node).is_none() && self.inventory.has_read(node))
            {
                Some(node) => Err(MoveStep::Wait(format!("{} is still on {node}", subject(consumer)))),
                None => Ok(()),
            }
        })
    }

    pub(super) fn ensure_consumers_copied(&self) -> Condition {
        self.ensure_each(|consumer| self.ensure_consumer_copied(consumer))
    }

    /// Ensures that each consumer that `is_selected` has its state on every server of the stream.
    pub(super) fn ensure_consumers_spread(
        &self,
        is_selected: impl Fn(&InventoryConsumer) -> bool,
    ) -> Condition {
        self.ensure_each(|consumer| if is_selected(consumer) { self.ensure_spread(consumer) } else { Ok(()) })
    }

    pub(super) fn ensure_consumers_led_by(&self, node: &str) -> Condition {
        self.ensure_each(|consumer| self.ensure_consumer_led_by(consumer, node))
    }

    /// Before 2.15, a peer-remove gives every durable consumer all of the stream's peers, even if it had no replica on
    /// the removed server. The empty replicas can then elect one of themselves (measured with 2.12.8).
    pub(super) fn ensure_consumers_survive_peer_remove(&self) -> Condition {
        self.ensure_consumers_spread(|consumer| {
            self.protocol() != ReplicaProtocol::Migrating && is_durable(consumer)
        })
    }

    /// Before 2.15, a peer-remove deletes each consumer without a durable name that has a replica on the server.
    pub(super) fn would_lose_consumer_with(&self, server: &str) -> bool {
        self.kept_consumers()
            .any(|consumer| !is_durable(consumer) && consumer.replication.replica_on(server).is_some())
    }

    /// Ensures that each consumer can get its count back after its stream has been scaled to `stream_count` replicas.
    pub(super) fn ensure_consumers_ready_for(&self, stream_count: usize) -> Condition {
        self.ensure_each(|consumer| {
            let desired = desired_count(self.stream, consumer);
            let count = consumer.replication.configured.count.min(self.group().configured.count);
            let setting = if is_queue(self.stream) {
                // The server would overwrite the count, and 2.15.1 is very slow to scale up such a queue.
                ReplicaSetting::new(0, desired)
            } else if count == 0 && !is_durable(consumer) && self.protocol() != ReplicaProtocol::Migrating {
                // Before 2.15, this consumer would get all peers, and then return to one replica that may be empty.
                ReplicaSetting::new(1, desired)
            } else if count > stream_count {
                // The server overwrites a count that exceeds the stream's, so the journal must be there first.
                ReplicaSetting { count, journal: Some(ReplicaJournal { desired, scaled_to: count }) }
            } else {
                ReplicaSetting::new(count, desired)
            };
            ensure_setting(consumer, setting)
        })
    }

    /// Ensures that each consumer has its preferred leader and its own count. This comes last, because a consumer with
    /// few replicas could be on a server that its stream then leaves.
    pub(super) fn ensure_consumers_finished(&self) -> Condition {
        self.ensure_each(|consumer| {
            if let Some(node) = self.goal.consumer_leaders.get(&consumer.name) {
                self.ensure_consumer_led_by(consumer, node)?;
            }
            let setting = resting_setting(self.stream, consumer);
            self.ensure_scaled(consumer, setting)?;
            if consumer.replication.has_stale_voter {
                request(consumer, ConsumerRequest::Scale(setting))
            } else {
                Ok(())
            }
        })
    }

    fn ensure_consumer_led_by(&self, consumer: &InventoryConsumer, node: &str) -> Condition {
        let group = &consumer.replication;
        if group.leader.as_deref() == Some(node) {
            return Ok(());
        }
        if group.replica_on(node).is_none() {
            self.ensure_spread(consumer)?;
            return Err(MoveStep::Blocked(format!("{} cannot get a replica on {node}", subject(consumer))));
        }
        self.ensure_consumer_caught_up(consumer, |other| other == node)?;
        request(consumer, ConsumerRequest::TransferLeader(node.to_owned()))
    }

    fn ensure_spread(&self, consumer: &InventoryConsumer) -> Condition {
        let count = self.group().replicas.len();
        if consumer.replication.desired_replicas >= Some(count) {
            return self.ensure_consumer_copied(consumer);
        }
        self.ensure_scaled(consumer, ReplicaSetting::new(count, desired_count(self.stream, consumer)))
    }

    /// Ensures that `consumer` has `setting`, and its state on each replica.
    fn ensure_scaled(&self, consumer: &InventoryConsumer, setting: ReplicaSetting) -> Condition {
        let replicas = consumer.replication.replicas.len();
        let follows_stream = setting.count == 0 && is_durable(consumer);
        let count = if follows_stream { self.group().configured.count } else { setting.count };
        // A scale-down to one replica keeps the leader's, so the others need not be complete.
        if count > 1 {
            self.ensure_consumer_copied(consumer)?;
        }

        let is_stream_complete = self.group().running_replicas() == self.group().configured.count;
        let detour = match self.protocol() {
            _ if is_queue(self.stream) => None,
            // Empty replicas must not be a majority. Beside a dead server, though, only all replicas ensure a quorum.
            ReplicaProtocol::Reassigning if is_stream_complete && count > replicas * 2 => Some(replicas * 2),
            // See `ensure_one_protocol`.
            ReplicaProtocol::Mixed
                if is_stream_complete && replicas > 1 && count > 1 && count != replicas =>
            {
                Some(1)
            }
            _ => None,
        };

        let desired = desired_count(self.stream, consumer);
        ensure_setting(consumer, detour.map_or(setting, |count| ReplicaSetting::new(count, desired)))
    }

    fn ensure_consumer_copied(&self, consumer: &InventoryConsumer) -> Condition {
        if is_short(self.stream, consumer) {
            self.ensure_unchanged_for(MISSING_REPLICA_DELAY)?;
            if !is_queue(self.stream) {
                // The server adds replicas only when the count rises, so the count first goes down.
                let replicas = consumer.replication.replicas.len();
                ensure_setting(
                    consumer,
                    ReplicaSetting::new(replicas, desired_count(self.stream, consumer)),
                )?;
            }
        }
        self.ensure_consumer_caught_up(consumer, |node| self.is_awaited(node))
    }

    fn ensure_consumer_caught_up(
        &self,
        consumer: &InventoryConsumer,
        is_selected: impl Fn(&str) -> bool,
    ) -> Condition {
        let previous = self.previous.consumer(&consumer.name).unwrap_or(consumer);
        self.ensure_caught_up(&subject(consumer), &consumer.replication, &previous.replication, is_selected)
    }
}
