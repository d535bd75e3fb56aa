//! Decides whether a node has come through a change with its data, so that the next node may be changed. Pure.
//!
//! Clients publish, consume, purge and delete during a change. All of that reaches every replica, so a replicated stream
//! is compared with its other replicas. A single replica is compared with the state before the change, and only in what
//! no client can do to it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::compare::{describe_rewind, has_moved_back};
use super::plan::format_subject;
use super::{
    CatchUpScope, DataAvailability, DataSafetyPlan, InventoryCompleteness, InventoryConsumer,
    InventoryReplica, InventoryStream, PERMANENT_MESSAGES_CURE, ReplicaCatchUpTracker, ReplicaState,
    ReplicationState, StreamContents, StreamInventory, format_count,
};
use crate::nats::monitor::RetentionPolicy;

/// Time for which a loss must be visible. A consumer that has just started can report position 0 for a second.
const LOSS_CONFIRMATION: Duration = Duration::from_secs(3);
/// Time in which a server starts a replica or resumes copying it, and in which a group elects a leader.
const RECOVERY_TIME: Duration = Duration::from_secs(12);

/// The state before a change to a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateBaseline {
    /// The streams that had a replica on the node. It is empty if the node's server was down.
    pub streams: Vec<InventoryStream>,
    read_at: Timestamp,
    /// The effects that the operator has accepted.
    pub announced: DataSafetyPlan,
    /// Whether the change is being undone. It may have broken other nodes too, so a group need not find a leader.
    pub is_rollback: bool,
}

impl GateBaseline {
    /// Records what `node` has in `inventory`, whose reading started at `read_at`.
    #[must_use]
    pub fn new(node: &str, inventory: &StreamInventory, read_at: Timestamp) -> Self {
        let own = inventory.streams.iter().filter(|stream| stream.replication.replica_on(node).is_some());
        Self { streams: own.cloned().collect(), read_at, ..Self::default() }
    }

    fn stream(&self, name: &str) -> Option<&InventoryStream> {
        self.streams.iter().find(|stream| stream.name == name)
    }
}

/// The result of one reading. Each text names a stream or a consumer, and says what is wrong with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GateVerdict {
    /// Every replica on the node runs and agrees with the others.
    Passed,
    /// These replicas may yet recover.
    Waiting(Vec<String>),
    /// These replicas have stopped or lost data.
    Failed(Vec<String>),
}

/// A sign of damage to a replica, which counts once it has lasted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DamageKind {
    Stopped,
    /// The replica has less than before the change. A new sequence number shows that it is being refilled.
    StuckAt(u64),
    Lost,
}

type Damage = (DamageKind, String);

/// Judges consecutive inventories after a change to one node.
#[derive(Debug)]
pub struct GateCheck<'a> {
    node: &'a str,
    baseline: &'a GateBaseline,
    catch_up: ReplicaCatchUpTracker,
    started_at: Instant,
    /// The time since which each stream or consumer has shown its damage in every inventory.
    damaged_since: BTreeMap<(String, DamageKind), Instant>,
}

impl<'a> GateCheck<'a> {
    /// Starts a check at `now`.
    #[must_use]
    pub fn new(node: &'a str, baseline: &'a GateBaseline, now: Instant) -> Self {
        let catch_up = ReplicaCatchUpTracker::new(CatchUpScope::OnNodes(vec![node.to_owned()]));
        Self { node, baseline, catch_up, started_at: now, damaged_since: BTreeMap::new() }
    }

    /// Takes the inventory that was read at `now`. An intact node passes with the first one.
    pub fn observe(&mut self, inventory: &StreamInventory, now: Instant) -> GateVerdict {
        let damage = self.find_damage(inventory);
        let mut previous = std::mem::take(&mut self.damaged_since);
        // A server with many replicas starts them one after another, and needs the meta leader for that.
        if damage.len() < previous.len() || inventory.completeness == InventoryCompleteness::Unknown {
            previous.retain(|(_, kind), _| *kind == DamageKind::Lost);
        }

        let mut has_failed = false;
        let mut findings = Vec::new();
        for (name, (kind, detail)) in damage {
            findings.push(format!("{name} {detail}"));
            let key = (name, kind);
            let since = previous.get(&key).copied().unwrap_or(now);
            let required = if kind == DamageKind::Lost { LOSS_CONFIRMATION } else { RECOVERY_TIME };
            has_failed |= now.duration_since(since) >= required;
            self.damaged_since.insert(key, since);
        }
        if has_failed {
            return GateVerdict::Failed(findings);
        }

        if findings.is_empty() {
            findings = self.catch_up.observe(&self.without_earlier_faults(inventory, now));
        }
        // Only the meta leader can tell a deleted stream from one that the server has not loaded.
        if inventory.completeness == InventoryCompleteness::Unknown && !self.baseline.is_rollback {
            let unlisted = self.baseline.streams.iter().filter(|old| inventory.stream(&old.name).is_none());
            findings.extend(unlisted.map(|old| format!("{} (not listed)", format_subject(&old.name, None))));
        }

        if findings.is_empty() { GateVerdict::Passed } else { GateVerdict::Waiting(findings) }
    }

    /// Returns `inventory` without the groups that are still broken in the way that they were before the change.
    fn without_earlier_faults(&self, inventory: &StreamInventory, now: Instant) -> StreamInventory {
        // The baseline may have been read during an election.
        let is_election_over = now.duration_since(self.started_at) >= RECOVERY_TIME;
        let state = |group: &ReplicationState| group.replica_on(self.node).map(|own| own.state);
        let is_excused = |before: Option<&ReplicationState>, group: &ReplicationState| {
            let is_unchanged = before.and_then(state) == state(group);
            match state(group) {
                Some(ReplicaState::Stopped) => is_unchanged,
                Some(ReplicaState::Leaderless) => {
                    is_election_over && (is_unchanged || self.baseline.is_rollback)
                }
                _ => false,
            }
        };

        let mut inventory = inventory.clone();
        inventory.streams.retain_mut(|stream| {
            let before = self.baseline.stream(&stream.name);
            stream.consumers.retain(|consumer| {
                let before = before.and_then(|before| before.consumer(&consumer.name));
                !is_excused(before.map(|before| &before.replication), &consumer.replication)
            });
            !is_excused(before.map(|before| &before.replication), &stream.replication)
        });
        inventory
    }

    /// Returns the damaged streams and consumers by name. One that is no longer listed was deleted by a client.
    fn find_damage(&self, inventory: &StreamInventory) -> Vec<(String, Damage)> {
        let mut found = Vec::new();
        if !inventory.has_read(self.node) {
            return found;
        }

        for before in &self.baseline.streams {
            let is_expected = |consumer, old: &ReplicationState, new: &ReplicationState| {
                old.replica_on(self.node).is_some_and(InventoryReplica::is_running)
                    && new.created.is_none_or(|created| created <= self.baseline.read_at)
                    && !self.baseline.announced.gives_up(&before.name, consumer)
            };
            let Some(stream) = inventory.stream(&before.name) else { continue };
            if !is_expected(None, &before.replication, &stream.replication) {
                continue;
            }

            if let Some(damage) =
                self.stopped(&stream.replication).or_else(|| self.lost_messages(before, stream))
            {
                found.push((format_subject(&stream.name, None), damage));
                continue;
            }

            for old in before.consumers.iter().filter(|consumer| consumer.has_position_to_keep()) {
                if let Some(new) = stream.consumer(&old.name)
                    && is_expected(Some(&old.name), &old.replication, &new.replication)
                    && let Some(damage) =
                        self.stopped(&new.replication).or_else(|| self.lost_position(before, old, new))
                {
                    found.push((format_subject(&stream.name, Some(&old.name)), damage));
                }
            }
        }

        found
    }

    fn stopped(&self, group: &ReplicationState) -> Option<Damage> {
        let is_stopped = group.availability == DataAvailability::Offline
            || group.replica_on(self.node).is_some_and(|own| own.state == ReplicaState::Stopped);
        if !is_stopped {
            return None;
        }
        Some((DamageKind::Stopped, "is no longer running".to_owned()))
    }

    fn lost_messages(&self, before: &InventoryStream, stream: &InventoryStream) -> Option<Damage> {
        let old_replica = before.replication.replica_on(self.node).filter(|own| own.suspicion.is_none())?;
        let replica = stream.replication.replica_on(self.node)?;
        let old = old_replica.contents?;
        let own = replica.contents?;

        // A restart always empties the memory. Its preparation moves a single replica, or has its loss accepted.
        let is_on_disk = !stream.uses_memory_storage();
        let first_seq = stream.settings.as_ref()?.first_seq.max(before.settings.as_ref()?.first_seq);
        let is_emptied = old.messages > 0 && (own.messages == 0 || own.first_seq > old.last_seq);
        let others = stream.replication.replicas.iter().filter(|other| other.node_id != self.node);
        let others: Vec<_> = others.filter_map(|other| other.contents).collect();

        let (kind, mut detail) = if stream.replication.replicas.len() == 1 {
            if !is_on_disk {
                return None;
            }
            if is_emptied && first_seq > old.first_seq {
                (DamageKind::Lost, "was emptied".to_owned())
            } else {
                (DamageKind::Lost, describe_rewind(before, stream)?)
            }
        } else if own.last_seq < old.last_seq {
            if !is_on_disk || replica.state != ReplicaState::Current {
                return None;
            }
            let detail = format!("has gone back from sequence {} to {}", old.last_seq, own.last_seq);
            (DamageKind::StuckAt(own.last_seq), detail)
        } else {
            // The comparison of counts excuses a missing tail if a limit removes old messages, even if it is everything.
            let keeps_old = |other: &StreamContents| other.messages > 0 && other.first_seq <= old.last_seq;
            let differs = replica.suspicion.is_some() || (is_emptied && others.iter().all(keeps_old));
            let most = others.iter().map(|other| other.messages).max()?;
            if !differs || !needs_more_than(stream, own.messages) {
                return None;
            }
            let detail =
                format!("has {}, but another replica has {most}", format_count(own.messages, "message"));
            (DamageKind::Lost, detail)
        };

        if first_seq > old.first_seq {
            detail.push_str(" (its first_seq empties it when a server starts, so remove that setting first)");
        } else if stream.exceeds_max_age && stream.settings.as_ref()?.start_drops_permanent_messages {
            detail = format!(
                "{detail} (each start removes old messages with `Nats-TTL: never`; {PERMANENT_MESSAGES_CURE})"
            );
        }
        Some((kind, detail))
    }

    fn lost_position(
        &self,
        stream: &InventoryStream,
        old: &InventoryConsumer,
        new: &InventoryConsumer,
    ) -> Option<Damage> {
        let is_only_copy = new.replication.nodes().eq([self.node]);
        let is_on_disk = !stream.uses_memory_storage() && !old.settings?.memory_storage;
        if is_only_copy && is_on_disk && has_moved_back(old.progress?, new.progress?) {
            return Some((DamageKind::Lost, "has lost its position".to_owned()));
        }
        None
    }
}

/// Returns whether a replica with only `messages` lacks some that matter. The replicas of a queue can keep finished
/// messages until they restart, so there the restarted one may be right to have fewer.
fn needs_more_than(stream: &InventoryStream, messages: u64) -> bool {
    let mut positions = stream.consumers.iter().filter_map(|consumer| consumer.progress);
    match stream.settings.as_ref().map(|settings| &settings.retention) {
        Some(RetentionPolicy::Limits) => true,
        Some(RetentionPolicy::WorkQueue) if stream.consumers.is_empty() => true,
        _ => positions.any(|progress| progress.backlog() > messages),
    }
}
