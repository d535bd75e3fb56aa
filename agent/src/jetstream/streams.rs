//! Plans the evacuation of a stream from a leaving node, based on the state reported by the stream leader. Pure.
//!
//! A replica is never removed before another one is current.
//!
//! - If the stream has more replicas than nodes remain, the leaving node is peer-removed first and the stream is then
//!   scaled down, so that the right replica is dropped. nats-server 2.15 refuses that order. The stream is then scaled
//!   down first, and the node is peer-removed if it still has a replica.
//! - A single replica is moved by a temporary placement that names another node.
//! - One of several replicas is moved by a peer-remove, for which the server picks a free node if there is one.

use serde_json::Value;

/// The state of a stream, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Stream {
    pub name: String,
    /// The complete stream configuration, which an update request needs.
    pub config: Value,
    /// Configured number of replicas.
    pub replicas: usize,
    pub leader: Option<String>,
    /// The other replicas, and whether each is current.
    pub others: Vec<(String, bool)>,
    /// Whether a change of the replica set is in progress (the server reports `cluster.desired`).
    pub settling: bool,
    /// Sequence number of the last message. It never decreases.
    pub last_seq: u64,
}

impl Stream {
    /// Parses an item of a `$JS.API.STREAM.LIST` response. Returns `None` if the item has no configuration or name.
    pub fn of(item: &Value) -> Option<Self> {
        let config = item.get("config")?;
        let cluster = item.get("cluster");
        let text = |value: Option<&Value>| {
            value.and_then(Value::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
        };
        let others = cluster.and_then(|cluster| cluster.get("replicas")).and_then(Value::as_array);
        let leader = text(cluster.and_then(|cluster| cluster.get("leader")));
        let other = |replica: &Value| {
            let flag = |key: &str| replica.get(key).and_then(Value::as_bool).unwrap_or_default();
            Some((text(replica.get("name"))?, flag("current") && !flag("offline")))
        };
        let others = others.into_iter().flatten().filter_map(other);
        Some(Self {
            name: text(config.get("name"))?,
            replicas: config
                .get("num_replicas")
                .and_then(Value::as_u64)
                .and_then(|n| usize::try_from(n).ok())
                .unwrap_or(1),
            others: others.filter(|(name, _)| leader.as_ref() != Some(name)).collect(),
            leader,
            settling: cluster
                .and_then(|cluster| cluster.get("desired"))
                .is_some_and(|desired| !desired.is_null()),
            last_seq: item
                .get("state")
                .and_then(|state| state.get("last_seq"))
                .and_then(Value::as_u64)
                .unwrap_or_default(),
            config: config.clone(),
        })
    }

    pub fn is_on(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node) || self.others.iter().any(|(other, _)| other == node)
    }

    /// Returns the configured placement, or null if there is none.
    pub fn placement(&self) -> Value {
        self.config.get("placement").cloned().unwrap_or_default()
    }

    /// Returns the configuration with `key` set to `value`. A null value removes the key.
    pub fn with(&self, key: &str, value: Value) -> Value {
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

/// The next step in evacuating a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    /// Nothing is left to do: the stream no longer depends on the leaving node.
    Settled,
    /// Wait, because a change or an election is in progress or a replica is catching up.
    Wait,
    /// Make the stream leader step down.
    StepDown,
    /// Transfer leadership to the replica on the named node.
    Lead(String),
    /// Temporarily scale up to this many replicas, so that another node gets one.
    Join(usize),
    /// Scale down to this many replicas, because too few nodes remain.
    Lower(usize),
    /// Peer-remove the replica on the leaving node. The server moves it to a free node if there is one.
    GiveUp,
    /// Move the only replica to the named node by setting a placement.
    Pin(String),
    /// Restore the configuration from before the move.
    Unpin,
}

/// The context in which a stream's next evacuation step is planned.
#[derive(Debug, Clone, Copy)]
pub struct Stay<'a> {
    pub goes: &'a str,
    /// Number of nodes that remain.
    pub count: usize,
    /// The remaining nodes that are current in the meta group.
    pub current: &'a [String],
    /// Whether the agent has temporarily reconfigured this stream to move it.
    pub pinned: bool,
    /// Whether the last request for this stream was refused.
    pub refused: bool,
    /// A number that varies by stream and attempt, used to spread streams over the target nodes.
    pub turn: usize,
}

/// Returns the next step in evacuating `stream`.
pub fn order(stream: &Stream, stay: Stay<'_>) -> Order {
    let Some(leader) = stream.leader.as_deref() else {
        return Order::Wait;
    };
    let leads = leader == stay.goes;
    let elsewhere = |(name, current): &(String, bool)| name != stay.goes && *current;
    if stream.replicas > stay.count && stay.count > 0 {
        return match leads {
            // During a change, replicas may be reported as current before they have caught up.
            _ if stream.settling => Order::Wait,
            true if stream.others.iter().any(elsewhere) => Order::StepDown,
            // Scaling down keeps the leader, which is still the leaving node.
            true if !stream.others.is_empty() => Order::Wait,
            // If several replicas remain after scaling down, the server chooses which to drop. So peer-remove first.
            _ if stay.count > 1 && stream.is_on(stay.goes) && !stay.refused => Order::GiveUp,
            _ => Order::Lower(stay.count),
        };
    }
    if !stream.is_on(stay.goes) {
        // Do not wait for a replica on a dead node.
        let behind = |(name, current): &(String, bool)| !current && stay.current.contains(name);
        return match stay.pinned {
            _ if stream.settling || stream.others.iter().any(behind) => Order::Wait,
            true => Order::Unpin,
            false => Order::Settled,
        };
    }
    if stream.replicas <= 1 {
        // During a move, both the source and the target are listed as replicas.
        if stream.settling || !stream.others.is_empty() || stay.current.is_empty() {
            return Order::Wait;
        }
        return Order::Pin(stay.current[stay.turn % stay.current.len()].clone());
    }
    if stream.settling || (leads && !stream.others.iter().any(elsewhere)) {
        return Order::Wait;
    }
    let all_current =
        stream.others.iter().all(|other| other.1 || other.0 == stay.goes || !stay.current.contains(&other.0));
    match leads {
        _ if !all_current => Order::Wait,
        true => Order::StepDown,
        false => Order::GiveUp,
    }
}

#[cfg(test)]
mod tests;
