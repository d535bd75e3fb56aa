//! Takes single streams off a server that lacks the evacuation API of 2.15, or off the witness. [`plan`] decides on each
//! request from the state that the leaders of the stream and its consumers report, and [`mover`] sends it.

pub mod mover;
pub mod plan;
pub mod single_consumers;

use forest_core::nats_monitor::{RaftGroup, StreamInfo};
use forest_core::streams::scale_down::configured_replicas;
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
        let group = cluster.unwrap_or_default();
        Some(Self {
            name: Some(config.name).filter(|name| !name.is_empty())?,
            config: item.get("config")?.clone(),
            replicas: config.num_replicas.max(1),
            followers: followers_of(&group),
            is_reconfiguring: group.desired.is_some(),
            leader: Some(group.leader).filter(|leader| !leader.is_empty()),
            last_seq: state.last_seq,
        })
    }

    pub fn has_replica_on(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node) || self.followers.iter().any(|(other, _)| other == node)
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

/// The state of a consumer, as reported by its leader.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerStatus {
    pub name: String,
    /// The complete consumer configuration, or null if there is no leader.
    pub config: Value,
    pub leader: Option<String>,
    /// The consumer's replicas other than the leader, and whether each is current.
    pub followers: Vec<(String, bool)>,
}

impl ConsumerStatus {
    /// Parses an item of a `$JS.API.CONSUMER.LIST` response. A null `item` stands for a consumer without a leader.
    fn from_json(name: String, item: &Value) -> Self {
        let group = RaftGroup::deserialize(&item["cluster"]).unwrap_or_default();
        let followers = followers_of(&group);
        let leader = Some(group.leader).filter(|leader| !leader.is_empty());
        Self { name, config: item["config"].clone(), leader, followers }
    }

    fn has_replica_on(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node) || self.followers.iter().any(|(other, _)| other == node)
    }

    fn is_durable(&self) -> bool {
        self.config["durable_name"].is_string()
    }

    /// Returns whether this is an ordered consumer, such as a KV watcher. Its client tracks the position and recreates it.
    fn is_ordered(&self) -> bool {
        !self.is_durable() && self.config["mem_storage"] == true && self.config["ack_policy"] == "none"
    }

    /// Returns whether the consumer is configured to have a replica on every server of `stream`.
    fn is_as_wide_as(&self, stream: &StreamStatus) -> bool {
        match configured_replicas(&self.config) {
            0 => self.is_durable() || stream.config["retention"] != "limits",
            count => count >= stream.replicas,
        }
    }
}

fn followers_of(group: &RaftGroup) -> Vec<(String, bool)> {
    let followers =
        group.replicas.iter().filter(|replica| !replica.name.is_empty() && replica.name != group.leader);
    followers.map(|replica| (replica.name.clone(), replica.is_in_sync())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stream_replica_status_is_parsed_from_a_jetstream_stream_list_response() {
        let item = json!({
            "config": {"name": "orders", "num_replicas": 3, "placement": {"tags": ["x"]}},
            "state": {"messages": 5, "last_seq": 9},
            "cluster": {"name": "grove", "leader": "n2", "replicas": [
                {"name": "n1", "current": true, "lag": 3}, {"name": "n3", "current": true, "offline": true}]},
        });
        let parsed = StreamStatus::from_json(&item).unwrap();
        assert_eq!((parsed.replicas, parsed.last_seq, parsed.leader.as_deref()), (3, 9, Some("n2")));
        assert_eq!(parsed.followers, [("n1".to_owned(), true), ("n3".to_owned(), false)]);
        assert_eq!(parsed.config_with("placement", Value::Null).get("placement"), None);
        assert!(StreamStatus::from_json(&json!({"config": {"name": "x"}})).unwrap().leader.is_none());
    }
}
