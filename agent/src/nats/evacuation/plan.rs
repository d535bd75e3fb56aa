//! Plans the requests that take a stream and its consumers off a server without the evacuation API of 2.15. Pure.
//!
//! Before 2.15, a peer-remove or a scale-down copies no consumer state: it resets a consumer whose replicas it drops,
//! and a peer-remove deletes every consumer without a durable name that had a replica on that server. So each consumer
//! first gets a replica on every server of its stream, and gets its own count back afterwards.
//!
//! ```text
//!   servers with tags:  [widen consumers ► transfer leader ► scale down] ► move ► restore consumers
//!   without tags:       widen consumers ► [scale up] ► transfer leader ► peer-remove or scale down ► restore consumers
//! ```

use std::collections::BTreeMap;

use forest_core::streams::scale_down::{
    ScalableObjectKind, ScaleDownRecord, config_scaled_to, configured_replicas,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ConsumerStatus, StreamStatus};

/// The next step in moving a stream off a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStreamEvacuationAction {
    /// Nothing is left to do: the stream no longer depends on the server, and all temporary changes are undone.
    Done,
    /// Wait, because a change or an election is in progress or a replica is catching up.
    Wait,
    /// Let the meta leader move the replica and its consumers to another node. This needs the system account.
    Move,
    /// Temporarily give the named consumers as many replicas as their stream has.
    WidenConsumers(Vec<String>),
    /// Temporarily scale the stream up to this many replicas, so that another node gets one.
    ScaleUp(usize),
    /// Transfer stream leadership to the replica on the named node.
    TransferLeader(String),
    /// Scale the stream down to this many replicas until the forest has room for more.
    ScaleDown(usize),
    /// Peer-remove the replica. The meta leader builds a new one on a free server.
    PeerRemove,
    /// Undo a temporary scale-up by returning to this many replicas.
    RestoreStream(usize),
    /// Undo the widening of consumers by applying these configurations, by consumer name.
    RestoreConsumers(BTreeMap<String, Value>),
}

/// The way in which one replica of a stream can be replaced by one on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaReplacementMethod {
    /// A move through the system account. Placement tags keep the new replica on a remaining node.
    Move,
    /// A peer-remove, if every other server is a remaining node.
    PeerRemove,
    /// There is none, because the new replica could land on the witness, and from there on the leaving node again.
    Unavailable,
}

/// The context in which a stream's next evacuation step is planned.
#[derive(Debug, Clone, Copy)]
pub struct StreamEvacuationContext<'a> {
    /// The server to take the stream off.
    pub leaving_node: &'a str,
    /// Number of nodes that remain after the leaving node has left. It is at least 1.
    pub remaining_count: usize,
    /// The remaining nodes whose servers are running.
    pub running_nodes: &'a [String],
    pub method: ReplicaReplacementMethod,
}

/// The settings of a stream and its consumers from before they were temporarily changed for a move.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OriginalReplicaCounts {
    /// The stream's replica count, if it was scaled up.
    pub replicas: Option<usize>,
    /// `num_replicas` and `metadata` of each widened consumer. The metadata may hold the record of a scale-down.
    pub consumers: BTreeMap<String, Value>,
}

impl OriginalReplicaCounts {
    /// Remembers what `step` is about to change, unless an earlier step has changed it already.
    pub fn remember(
        &mut self,
        step: &NextStreamEvacuationAction,
        stream: &StreamStatus,
        consumers: &[ConsumerStatus],
    ) {
        match step {
            NextStreamEvacuationAction::ScaleUp(_) => self.replicas = self.replicas.or(Some(stream.replicas)),
            NextStreamEvacuationAction::WidenConsumers(names) => {
                for ConsumerStatus { name, config, .. } in
                    consumers.iter().filter(|consumer| names.contains(&consumer.name))
                {
                    let settings =
                        json!({"num_replicas": configured_replicas(config), "metadata": config["metadata"]});
                    self.consumers.entry(name.clone()).or_insert(settings);
                }
            }
            _ => {}
        }
    }

    /// Returns the configuration that `consumer` must return to, or `None` if it has that already.
    fn restored_config(&self, consumer: &ConsumerStatus, stream_replicas: usize) -> Option<Value> {
        let mut config = consumer.config.clone();
        config.as_object_mut()?.extend(self.consumers.get(&consumer.name)?.as_object()?.clone());
        if configured_replicas(&config) > stream_replicas {
            config = config_scaled_to(ScalableObjectKind::Consumer, &config, stream_replicas);
        }
        let counts = |config: &Value| (configured_replicas(config), ScaleDownRecord::from_config(config));
        let is_restored = counts(&config) == counts(&consumer.config);
        (!is_restored).then_some(config)
    }
}

/// Returns the next step in evacuating `stream` and its `consumers`.
pub fn next_evacuation_step(
    stream: &StreamStatus,
    consumers: &[ConsumerStatus],
    original: &OriginalReplicaCounts,
    context: StreamEvacuationContext<'_>,
) -> NextStreamEvacuationAction {
    let StreamEvacuationContext { leaving_node, remaining_count, running_nodes, method } = context;
    let Some(leader) = stream.leader.as_ref().filter(|_| is_steady(stream, consumers)) else {
        return NextStreamEvacuationAction::Wait;
    };
    let is_too_wide = stream.replicas > remaining_count;
    let scaled_up_from = original.replicas.filter(|replicas| *replicas < stream.replicas);
    let has_caught_up = |followers: &[(String, bool)]| {
        followers.iter().all(|(node, is_current)| *is_current || !running_nodes.contains(node))
    };
    if !has_caught_up(&stream.followers) {
        return NextStreamEvacuationAction::Wait;
    }
    if !is_too_wide && scaled_up_from.is_none() {
        if !stream.has_replica_on(leaving_node) {
            return next_restore_step(stream, consumers, original);
        }
        if method == ReplicaReplacementMethod::Move {
            return NextStreamEvacuationAction::Move;
        }
    }
    let can_peer_remove = method == ReplicaReplacementMethod::PeerRemove
        && (2..=remaining_count).contains(&stream.replicas)
        && scaled_up_from.is_none()
        && consumers.iter().all(|consumer| consumer.is_durable() || !consumer.has_replica_on(leaving_node));
    // A peer-remove leaves a consumer without a durable name alone if it is on other servers.
    let affected: Vec<_> =
        consumers.iter().filter(|consumer| consumer.is_durable() || !can_peer_remove).collect();
    let narrow = affected.iter().filter(|consumer| !consumer.is_as_wide_as(stream));
    let narrow: Vec<_> = narrow.map(|consumer| consumer.name.clone()).collect();
    if !narrow.is_empty() {
        return NextStreamEvacuationAction::WidenConsumers(narrow);
    }
    let is_copied = |consumer: &&ConsumerStatus| {
        consumer.followers.len() >= stream.followers.len() && has_caught_up(&consumer.followers)
    };
    if !affected.iter().all(is_copied) {
        return NextStreamEvacuationAction::Wait;
    }
    // A scale-down keeps the leader's replica, and the meta leader chooses the others.
    if !running_nodes.contains(leader) {
        return match stream.followers.iter().find(|(node, _)| running_nodes.contains(node)) {
            Some((node, _)) => NextStreamEvacuationAction::TransferLeader(node.clone()),
            // This is repeated if the first extra replica was placed on a witness.
            None => NextStreamEvacuationAction::ScaleUp(stream.replicas + 1),
        };
    }
    match scaled_up_from {
        Some(replicas) => NextStreamEvacuationAction::RestoreStream(replicas),
        None if can_peer_remove => NextStreamEvacuationAction::PeerRemove,
        None if is_too_wide && method != ReplicaReplacementMethod::Unavailable => {
            NextStreamEvacuationAction::ScaleDown(remaining_count)
        }
        None => NextStreamEvacuationAction::ScaleDown(1),
    }
}

/// Returns the next step in undoing the temporary changes to `stream` and its `consumers`, wherever they are now.
pub fn next_restore_step(
    stream: &StreamStatus,
    consumers: &[ConsumerStatus],
    original: &OriginalReplicaCounts,
) -> NextStreamEvacuationAction {
    if stream.leader.is_none() {
        return NextStreamEvacuationAction::Wait;
    }
    // The stream comes first, because a narrow consumer could be on the server that it drops.
    if let Some(replicas) = original.replicas.filter(|replicas| *replicas < stream.replicas) {
        return NextStreamEvacuationAction::RestoreStream(replicas);
    }
    let mut configs = BTreeMap::new();
    for consumer in consumers.iter().filter(|consumer| original.consumers.contains_key(&consumer.name)) {
        match original.restored_config(consumer, stream.replicas) {
            _ if consumer.leader.is_none() => return NextStreamEvacuationAction::Wait,
            Some(config) if configured_replicas(&config) > consumer.followers.len() + 1 => {
                return NextStreamEvacuationAction::Wait;
            }
            Some(config) => drop(configs.insert(consumer.name.clone(), config)),
            None => {}
        }
    }
    if configs.is_empty() {
        NextStreamEvacuationAction::Done
    } else {
        NextStreamEvacuationAction::RestoreConsumers(configs)
    }
}

/// Returns whether no change of the replica sets and no election of a consumer is in progress.
fn is_steady(stream: &StreamStatus, consumers: &[ConsumerStatus]) -> bool {
    // During a move, both the source and the target are listed as replicas.
    let is_moving = stream.is_reconfiguring || stream.followers.len() >= stream.replicas;
    !is_moving && consumers.iter().all(|consumer| consumer.leader.is_some())
}

#[cfg(test)]
mod tests;
