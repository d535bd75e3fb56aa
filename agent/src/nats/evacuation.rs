//! Plans the evacuation of a stream from a leaving node, based on the state reported by the stream leader. Pure.
//!
//! A replica is never removed before another one is current.
//!
//! - If the stream has more replicas than nodes remain, the leaving node is peer-removed first and the stream is then
//!   scaled down, so that the right replica is dropped. nats-server 2.15 refuses that order. The stream is then scaled
//!   down first, and the node is peer-removed if it still has a replica.
//! - A single replica is moved by a temporary placement that names another node.
//! - One of several replicas is moved by a peer-remove, for which the server picks a free node if there is one.

pub mod untagged;

use forest_core::nats_monitor::{RaftGroup, StreamInfo};
use serde::Deserialize as _;
use serde_json::Value;

/// The state of a stream, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct StreamStatus {
    pub name: String,
    /// The complete stream configuration, which an update request needs.
    pub config: Value,
    /// Configured number of replicas.
    pub replicas: usize,
    pub leader: Option<String>,
    /// The stream's replicas other than the leader, and whether each is current.
    pub followers: Vec<(String, bool)>,
    /// Whether a change of the replica set is in progress (the server reports `cluster.desired`).
    pub is_reconfiguring: bool,
    /// Sequence number of the stream's last message. It never decreases.
    pub last_seq: u64,
}

impl StreamStatus {
    /// Parses an item of a `$JS.API.STREAM.LIST` response. Returns `None` if the item has no configuration or name.
    pub fn from_json(item: &Value) -> Option<Self> {
        let StreamInfo { config, state, cluster } = StreamInfo::deserialize(item).ok()?;
        let RaftGroup { leader, replicas, desired } = cluster.unwrap_or_default();
        let followers = replicas.iter().filter(|replica| !replica.name.is_empty() && replica.name != leader);
        Some(Self {
            name: Some(config.name).filter(|name| !name.is_empty())?,
            config: item.get("config")?.clone(),
            replicas: config.num_replicas.max(1),
            followers: followers.map(|replica| (replica.name.clone(), replica.is_in_sync())).collect(),
            leader: Some(leader).filter(|leader| !leader.is_empty()),
            is_reconfiguring: desired.is_some(),
            last_seq: state.last_seq,
        })
    }

    pub fn has_replica_on(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node) || self.followers.iter().any(|(other, _)| other == node)
    }

    /// Returns the stream's configured placement, or null if there is none.
    pub fn placement(&self) -> Value {
        self.config.get("placement").cloned().unwrap_or_default()
    }

    /// Returns the stream's configuration with `key` set to `value`. A null value removes the key.
    pub fn config_with(&self, key: &str, value: Value) -> Value {
        let mut config = self.config.clone();
        if let Some(config) = config.as_object_mut() {
            if value.is_null() {
                config.remove(key);
            } else {
                config.insert(key.to_owned(), value);
            }
        }
        config
    }
}

/// The next step in moving a stream off a leaving node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStreamEvacuationAction {
    /// Nothing is left to do: the stream no longer depends on the leaving node.
    Done,
    /// Wait, because a change of the stream or an election of its leader is in progress or a replica is catching up.
    Wait,
    /// Make the stream leader step down.
    StepDown,
    /// Transfer stream leadership to the replica on the named node.
    TransferLeader(String),
    /// Temporarily scale the stream up to this many replicas, so that another node gets one.
    ScaleUp(usize),
    /// Scale the stream down to this many replicas, because too few nodes remain.
    ScaleDown(usize),
    /// Peer-remove the replica on the leaving node. The server moves it to a free node if there is one.
    PeerRemove,
    /// Move the only replica to the named node by setting a placement.
    PinToNode(String),
    /// Restore the configuration that the stream had before it was moved.
    RestoreConfig,
}

/// The context in which a stream's next evacuation step is planned.
#[derive(Debug, Clone, Copy)]
pub struct StreamEvacuationContext<'a> {
    pub leaving_node: &'a str,
    /// Number of nodes that remain after the leaving node has left.
    pub remaining_count: usize,
    /// The remaining nodes that are current in the meta group.
    pub current_nodes: &'a [String],
    /// Whether the agent has temporarily reconfigured this stream to move it.
    pub pinned: bool,
    /// Whether the last evacuation request for this stream was refused.
    pub last_refused: bool,
    /// A number that varies by stream and attempt, used to spread streams over the target nodes.
    pub spread_index: usize,
}

/// Returns the next step in evacuating `stream`.
pub fn next_evacuation_step(
    stream: &StreamStatus,
    context: StreamEvacuationContext<'_>,
) -> NextStreamEvacuationAction {
    let Some(leader) = stream.leader.as_deref() else {
        return NextStreamEvacuationAction::Wait;
    };
    let leaving_node_leads = leader == context.leaving_node;
    let is_current_elsewhere = |(name, current): &(String, bool)| name != context.leaving_node && *current;
    if stream.replicas > context.remaining_count && context.remaining_count > 0 {
        return match leaving_node_leads {
            // During a change, replicas may be reported as current before they have caught up.
            _ if stream.is_reconfiguring => NextStreamEvacuationAction::Wait,
            true if stream.followers.iter().any(is_current_elsewhere) => NextStreamEvacuationAction::StepDown,
            // Scaling down keeps the leader, which is still the leaving node.
            true if !stream.followers.is_empty() => NextStreamEvacuationAction::Wait,
            // If several replicas remain after scaling down, the server chooses which to drop. So peer-remove first.
            _ if context.remaining_count > 1
                && stream.has_replica_on(context.leaving_node)
                && !context.last_refused =>
            {
                NextStreamEvacuationAction::PeerRemove
            }
            _ => NextStreamEvacuationAction::ScaleDown(context.remaining_count),
        };
    }
    if !stream.has_replica_on(context.leaving_node) {
        // Do not wait for a replica on a dead node.
        let is_catching_up =
            |(name, current): &(String, bool)| !current && context.current_nodes.contains(name);
        return match context.pinned {
            _ if stream.is_reconfiguring || stream.followers.iter().any(is_catching_up) => {
                NextStreamEvacuationAction::Wait
            }
            true => NextStreamEvacuationAction::RestoreConfig,
            false => NextStreamEvacuationAction::Done,
        };
    }
    if stream.replicas <= 1 {
        // During a move, both the source and the target are listed as replicas.
        if stream.is_reconfiguring || !stream.followers.is_empty() || context.current_nodes.is_empty() {
            return NextStreamEvacuationAction::Wait;
        }
        return NextStreamEvacuationAction::PinToNode(
            context.current_nodes[context.spread_index % context.current_nodes.len()].clone(),
        );
    }
    if stream.is_reconfiguring || (leaving_node_leads && !stream.followers.iter().any(is_current_elsewhere)) {
        return NextStreamEvacuationAction::Wait;
    }
    let all_current = stream
        .followers
        .iter()
        .all(|other| other.1 || other.0 == context.leaving_node || !context.current_nodes.contains(&other.0));
    match leaving_node_leads {
        _ if !all_current => NextStreamEvacuationAction::Wait,
        true => NextStreamEvacuationAction::StepDown,
        false => NextStreamEvacuationAction::PeerRemove,
    }
}

#[cfg(test)]
mod tests;
