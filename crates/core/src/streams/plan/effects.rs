//! The rules that predict the effect of an operation on each stream and consumer.
//!
//! They assume what the agents do: replicas and consumers move off a running node before it leaves, and data that only
//! one server has in memory moves before that server restarts.

use std::collections::BTreeMap;

use super::{DataEffectKind, PlannedDataEffect, ServerOperation, placement};
use crate::nats::monitor::RetentionPolicy;
use crate::nats::quirks;
use crate::streams::{
    InventoryConsumer, InventoryReplica, InventoryStream, PERMANENT_MESSAGES_CURE, ReplicationState,
    StreamInventory, format_count,
};

/// The effect on the replicas of one stream or consumer, with its explanation.
type GroupEffect = (DataEffectKind, String);

/// Returns the effects of `operation`, in no particular order.
pub(super) fn predict(inventory: &StreamInventory, operation: &ServerOperation) -> Vec<PlannedDataEffect> {
    if operation.nodes().is_empty() {
        return Vec::new();
    }
    let unmovable = placement::find_unmovable(inventory, operation);
    let planner = EffectPlanner { inventory, operation, unmovable };
    inventory.streams.iter().flat_map(|stream| planner.stream_effects(stream)).collect()
}

/// The replicas of a stream or consumer, by whether the operation affects their nodes.
struct SplitReplicas<'a> {
    affected: Vec<&'a InventoryReplica>,
    others: Vec<&'a InventoryReplica>,
}

struct EffectPlanner<'a> {
    inventory: &'a StreamInventory,
    operation: &'a ServerOperation,
    /// The streams that no other node can take, each with the cause.
    unmovable: BTreeMap<&'a str, &'static str>,
}

impl EffectPlanner<'_> {
    fn is_affected(&self, node: &str) -> bool {
        self.operation.nodes().iter().any(|affected| affected == node)
    }

    /// Returns whether the affected servers come back with their stores.
    fn is_restart(&self) -> bool {
        matches!(self.operation, ServerOperation::Restart { .. } | ServerOperation::Stop { .. })
    }

    /// Returns whether all servers stop at once, so that nothing can be moved or copied.
    fn is_stop(&self) -> bool {
        matches!(self.operation, ServerOperation::Stop { .. })
    }

    /// Returns the number of empty nodes that take the place of the affected ones.
    fn new_node_count(&self) -> usize {
        match self.operation {
            ServerOperation::Replace { .. } | ServerOperation::Recreate { .. } => {
                self.operation.nodes().len()
            }
            _ => 0,
        }
    }

    /// Returns the number of nodes that the forest has after a removal or a replacement.
    fn final_node_count(&self) -> usize {
        self.inventory.node_ids().filter(|node| !self.is_affected(node)).count() + self.new_node_count()
    }

    /// Splits the replicas into those on affected nodes and those on other nodes. The witness is not a node, and its
    /// replicas are about to be moved, so they do not count.
    fn split<'r>(&self, group: &'r ReplicationState) -> SplitReplicas<'r> {
        let is_relevant = |replica: &&InventoryReplica| {
            self.is_affected(&replica.node_id)
                || self.inventory.node_ids().any(|node| node == replica.node_id)
        };
        let (affected, others) =
            group.replicas.iter().filter(is_relevant).partition(|replica| self.is_affected(&replica.node_id));
        SplitReplicas { affected, others }
    }

    fn stream_effects(&self, stream: &InventoryStream) -> Vec<PlannedDataEffect> {
        let to_effect = |consumer: Option<&String>, (kind, detail): GroupEffect| PlannedDataEffect {
            kind,
            stream: stream.name.clone(),
            consumer: consumer.cloned(),
            detail,
        };

        let in_memory = stream.uses_memory_storage();
        let has_anything =
            stream.contents.is_some_and(|contents| contents.last_seq > 0) || !stream.consumers.is_empty();
        // The meta group recreates a memory stream that has never been used.
        let must_stay_in_memory = in_memory && has_anything;

        let obstacle = if self.is_restart() { None } else { self.unmovable.get(stream.name.as_str()) };
        let unmovable = obstacle.map(|cause| (DataEffectKind::Unmovable, (*cause).to_owned()));
        let own = match (obstacle, &stream.replication.replicas[..]) {
            (Some(cause), [only]) => {
                Some((DataEffectKind::Lost, format!("it is only on {}, and {cause}", only.node_id)))
            }
            _ => self.group_effect(stream, &stream.replication, must_stay_in_memory),
        };
        let own_kind = own.as_ref().map(|(kind, _)| *kind);

        if let Some((DataEffectKind::Lost, cause)) = own {
            let messages =
                stream.contents.map(|contents| format!("{}, ", format_count(contents.messages, "message")));
            let consumers = format_count(stream.consumers.len() as u64, "consumer");
            // Only the meta leader knows the consumers of an offline stream.
            let is_unknown = messages.is_none() && self.inventory.listing_error.is_some();
            let detail = if is_unknown {
                cause
            } else {
                format!("{cause} ({}{consumers})", messages.unwrap_or_default())
            };
            let effects = unmovable.into_iter().chain([(DataEffectKind::Lost, detail)]);
            return effects.map(|effect| to_effect(None, effect)).collect();
        }

        let own = own.filter(|(kind, _)| unmovable.is_none() || *kind != DataEffectKind::Moved);
        let stream_effects = [
            own,
            unmovable,
            self.divergence(stream, in_memory),
            self.source_position(stream, own_kind),
            self.permanent_messages(stream),
            self.failed_jobs(stream),
        ];
        let mut effects: Vec<_> =
            stream_effects.into_iter().flatten().map(|effect| to_effect(None, effect)).collect();

        for consumer in &stream.consumers {
            if consumer.is_transient() {
                continue;
            }

            let in_memory = in_memory || consumer.settings.is_some_and(|settings| settings.memory_storage);
            let follows_stream = |(kind, _): &GroupEffect| {
                own_kind == Some(*kind)
                    && consumer.replication.replicas.len() == stream.replication.replicas.len()
            };
            let effect = self
                .deletion_by_peer_remove(consumer)
                .or_else(|| self.group_effect(stream, &consumer.replication, in_memory));
            if let Some(effect) = effect
                && !follows_stream(&effect)
            {
                effects.push(to_effect(Some(&consumer.name), effect));
            }
        }

        effects
    }

    /// Returns the loss of the messages that only a running server exempts from `max_age`.
    fn permanent_messages(&self, stream: &InventoryStream) -> Option<GroupEffect> {
        let affected = self.split(&stream.replication).affected;
        let is_lost = self.is_restart()
            && stream.exceeds_max_age
            && stream.settings.as_ref()?.start_drops_permanent_messages
            && affected.iter().any(|replica| replica.is_running());
        if !is_lost {
            return None;
        }

        let loss =
            "a server that starts removes its messages with `Nats-TTL: never` that are older than max_age";
        Some((DataEffectKind::Lost, format!("{loss}; {PERMANENT_MESSAGES_CURE}")))
    }

    /// Returns the deletion of a work queue's failed jobs. It needs no consent, because any election can cause it too, and
    /// would otherwise keep the operator from upgrading to a version that keeps them.
    fn failed_jobs(&self, stream: &InventoryStream) -> Option<GroupEffect> {
        let is_at_risk = stream.may_hold_failed_jobs
            && self.inventory.api_level.is_some_and(quirks::deletes_failed_jobs)
            && self.inventory.node_ids().count() > 1
            && !self.split(&stream.replication).affected.is_empty();
        if !is_at_risk {
            return None;
        }

        let jobs = match stream.failed_jobs {
            Some(count) => format!("at least {}", format_count(count, "job")),
            None => "an unknown number".to_owned(),
        };
        let detail = format!("{jobs}, which nats-server before 2.14 deletes when a leader changes");
        Some((DataEffectKind::FailedJobsDeleted, detail))
    }

    /// Returns the loss of a consumer without a durable name. Before 2.15, a peer-remove deletes it if it has any
    /// replica on that server. The agents move it off a running server first, but cannot move it off a dead one.
    fn deletion_by_peer_remove(&self, consumer: &InventoryConsumer) -> Option<GroupEffect> {
        let is_preserved = self.inventory.api_level.is_some_and(quirks::keeps_consumers_in_peer_remove);
        if self.is_restart() || is_preserved || consumer.settings?.durable {
            return None;
        }
        let leaving = self.split(&consumer.replication).affected;
        let dead = leaving.iter().find(|replica| !self.inventory.has_read(&replica.node_id))?;
        let detail = format!(
            "it has no durable name, so nats-server before 2.15 deletes it together with {}",
            dead.node_id
        );
        Some((DataEffectKind::Lost, detail))
    }

    fn group_effect(
        &self,
        stream: &InventoryStream,
        group: &ReplicationState,
        in_memory: bool,
    ) -> Option<GroupEffect> {
        if group.replicas.is_empty() {
            self.offline_effect()
        } else if self.is_stop() {
            if in_memory { Some((DataEffectKind::Lost, "it is only in memory".to_owned())) } else { None }
        } else if self.is_restart() {
            self.restart_effect(stream, group, in_memory)
        } else {
            self.removal_effect(group)
        }
    }

    /// Returns the effect on a stream or consumer that no server reported. Only its own servers know where it is, so it
    /// may be on any node that was not read. If all were read, one of them has failed to load it.
    fn offline_effect(&self) -> Option<GroupEffect> {
        let unread = &self.inventory.unread_nodes;
        let may_hold_it = |node: &&String| match self.is_restart() {
            true => unread.iter().any(|unread| unread.node_id == **node && unread.may_be_running),
            false => unread.is_empty() || !self.inventory.has_read(node),
        };
        let nodes: Vec<&str> =
            self.operation.nodes().iter().filter(may_hold_it).map(String::as_str).collect();
        if nodes.is_empty() {
            return None;
        }

        let place = if self.is_restart() { "in the memory of" } else { "on" };
        let detail = format!("it is offline, and its only copy may be {place} {}", nodes.join(" or "));
        Some((DataEffectKind::Lost, detail))
    }

    fn removal_effect(&self, group: &ReplicationState) -> Option<GroupEffect> {
        let SplitReplicas { affected: leaving, others: staying } = self.split(group);
        if leaving.is_empty() {
            return None;
        }

        let from = join_nodes(&leaving);
        let has_target = self.new_node_count() > 0
            || self.inventory.stores.iter().any(|store| !self.is_affected(&store.node_id));
        let is_evacuated = leaving.iter().any(|replica| replica.is_running());
        let (running, stopped): (Vec<&InventoryReplica>, Vec<&InventoryReplica>) =
            staying.iter().partition(|replica| replica.is_running());
        let size = group.replicas.len();
        let desired = group.desired_replicas.unwrap_or(size);
        let target = desired.min(self.final_node_count());

        let effect = if staying.is_empty() && (!has_target || !is_evacuated) {
            (DataEffectKind::Lost, format!("it is only on {from}, and cannot move to a running node"))
        } else if group.leader.is_none() && staying.len() + majority(size) <= size {
            // An acknowledged message is on a majority of the replicas, and there is a majority among those that leave.
            (DataEffectKind::Lost, format!("it has no leader, and its newest data may be only on {from}"))
        } else if is_evacuated && !stopped.is_empty() && running.len() < majority(target) {
            let detail = format!("too few replicas would run, because none runs on {}", join_nodes(&stopped));
            (DataEffectKind::Stranded, detail)
        } else if is_evacuated && group.leader.is_none() {
            (DataEffectKind::Stranded, format!("it has no leader, so it cannot move off {from}"))
        } else if group.leader.is_none() && running.len() < majority(staying.len()) {
            (DataEffectKind::Unavailable, format!("it has no leader until {} returns", join_nodes(&stopped)))
        } else if target < desired {
            (
                DataEffectKind::ScaledDown,
                format!("from {desired} to {}", format_count(target as u64, "replica")),
            )
        } else if is_evacuated {
            (DataEffectKind::Moved, format!("moves off {from}"))
        } else {
            (DataEffectKind::Moved, format!("the replica of {from} is rebuilt from the others"))
        };
        Some(effect)
    }

    fn restart_effect(
        &self,
        stream: &InventoryStream,
        group: &ReplicationState,
        in_memory: bool,
    ) -> Option<GroupEffect> {
        let SplitReplicas { affected: restarting, others } = self.split(group);
        let running: Vec<_> = restarting.iter().copied().filter(|replica| replica.is_running()).collect();
        if running.is_empty() {
            return None;
        }

        let nodes = join_nodes(&running);
        let size = group.replicas.len();
        // Servers that are down restart first, but a replica that a running server failed to load may stay stopped.
        let is_back =
            |replica: &&&InventoryReplica| replica.is_running() || !self.inventory.has_read(&replica.node_id);
        let working = restarting.iter().filter(is_back).count()
            + others.iter().filter(|replica| replica.is_running()).count();
        let keeps_majority = working > majority(size);

        let unavailable = (DataEffectKind::Unavailable, format!("while {nodes} restarts"));
        if size == 1 && (in_memory || stream.must_move_before_restart_of(&nodes)) {
            return Some(match self.obstacle_to_move(stream, &nodes) {
                None => (DataEffectKind::Moved, format!("moves off {nodes} before the restart")),
                Some(obstacle) if in_memory => {
                    (DataEffectKind::Lost, format!("it is only in the memory of {nodes}, and {obstacle}"))
                }
                Some(_) => unavailable,
            });
        }
        if keeps_majority {
            return None;
        }

        // Replicas that have come back empty would be a majority, and could elect one of them.
        if in_memory && working < size {
            let detail = format!("it is in memory, and too few replicas keep it while {nodes} restarts");
            return Some((DataEffectKind::Lost, detail));
        }
        Some(unavailable)
    }

    /// Returns why the memory state of `stream` cannot move off `node` before it restarts.
    fn obstacle_to_move(&self, stream: &InventoryStream, node: &str) -> Option<String> {
        if self.inventory.node_ids().all(|other| other == node) {
            return Some("there is no other node".to_owned());
        }
        if let Some(cause) = self.unmovable.get(stream.name.as_str()) {
            return Some((*cause).to_owned());
        }
        let down = self.inventory.unread_nodes.iter().find(|unread| !self.is_affected(&unread.node_id))?;
        Some(format!("it cannot move while {} is down", down.node_id))
    }

    /// Returns the effect of a diverged replica. The server copies a new replica from the leader, gaps included.
    fn divergence(&self, stream: &InventoryStream, in_memory: bool) -> Option<GroupEffect> {
        let SplitReplicas { affected, others: staying } = self.split(&stream.replication);
        let is_copied = match self.is_restart() {
            true => in_memory && !self.is_stop(),
            false => self.final_node_count() > staying.len(),
        };
        if affected.is_empty() {
            return None;
        }

        if let Some(leader) = stream.suspect_leader()
            && is_copied
        {
            let detail = format!("a new replica would be copied from the diverged one on {leader}");
            return Some((DataEffectKind::Blocked, detail));
        }

        let suspects: Vec<_> =
            staying.iter().copied().filter(|replica| replica.suspicion.is_some()).collect();
        if self.is_restart() || suspects.is_empty() {
            return None;
        }

        let nodes = join_nodes(&suspects);
        // The leader changes while a replica is evacuated, and a suspect one could take over.
        if affected.iter().any(|replica| replica.is_running()) {
            return Some((DataEffectKind::Blocked, format!("the replica on {nodes} has diverged")));
        }
        if suspects.len() == staying.len() {
            return Some((DataEffectKind::Lost, format!("only the diverged replicas on {nodes} remain")));
        }
        None
    }

    /// Returns the effect on the position that a work queue or an interest stream has in its sources.
    ///
    /// Such a stream resumes after the newest message that it still has, so it repeats the newer ones that were
    /// finished. If it is empty, it starts from the beginning when it moves or its leader changes, but not when its
    /// only server restarts (measured with 2.12.8 and 2.15.1). The agents prevent that with a start time.
    fn source_position(&self, stream: &InventoryStream, own: Option<DataEffectKind>) -> Option<GroupEffect> {
        let settings =
            stream.settings.as_ref().filter(|settings| settings.retention != RetentionPolicy::Limits)?;
        let contents = stream.contents?;
        let affected = self.split(&stream.replication).affected;
        let is_disturbed = affected.iter().any(|replica| replica.is_running());
        if settings.sources.is_empty() || contents.messages == contents.last_seq || !is_disturbed {
            return None;
        }

        let is_empty = |origin: &&String| {
            let contents = self.inventory.stream(origin).and_then(|origin| origin.contents);
            contents.is_some_and(|contents| contents.messages == 0)
        };
        let origins: Vec<&str> =
            settings.sources.iter().filter(|origin| !is_empty(origin)).map(String::as_str).collect();
        // Without gaps, the stream's messages are the newest that it has received.
        let has_gaps = contents.messages > 0 && contents.first_seq + contents.messages <= contents.last_seq;
        if has_gaps && !origins.is_empty() {
            let detail = format!(
                "it holds older messages than some that are finished, and may read those from {} again",
                origins.join(", ")
            );
            return Some((DataEffectKind::Refilled, detail));
        }

        if self.is_stop() {
            // No agent sets a start time before a stop, and another replica may lead the stream afterwards.
            let may_refill = contents.messages == 0 && affected.len() > 1 && !origins.is_empty();
            if !may_refill {
                return None;
            }
            let detail =
                format!("it is empty, and may read finished messages from {} again", origins.join(", "));
            return Some((DataEffectKind::Refilled, detail));
        }

        let stays_in_place =
            stream.replication.replicas.len() == 1 && own == Some(DataEffectKind::Unavailable);
        if stays_in_place {
            return None;
        }
        let detail = "its sources get an opt_start_time, so that it does not read finished messages again";
        Some((DataEffectKind::Reconfigured, detail.to_owned()))
    }
}

/// Returns the number of replicas that a Raft group of `size` members needs for a quorum.
fn majority(size: usize) -> usize {
    size / 2 + 1
}

fn join_nodes(replicas: &[&InventoryReplica]) -> String {
    replicas.iter().map(|replica| replica.node_id.as_str()).collect::<Vec<_>>().join(", ")
}
