//! Statistics of a forest's streams, as reported by its servers. They are compared before and after an upgrade to
//! detect data loss.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::id::NodeId;
use serde::Deserialize;
use serde_json::Value;

/// The fields of a server's `/jsz` response that morpheus uses.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct JszResponse {
    account_details: Vec<JszAccount>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct JszAccount {
    name: String,
    stream_detail: Vec<JszStream>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct JszStream {
    name: String,
    cluster: JszCluster,
    config: Value,
    state: JszStreamState,
    consumer_detail: Vec<JszConsumer>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct JszCluster {
    leader: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default)]
struct JszStreamState {
    messages: u64,
    first_seq: u64,
    last_seq: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct JszConsumer {
    name: String,
    config: Value,
}

/// The statistics of one stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamStats {
    state: JszStreamState,
    /// Whether the stream's state was reported by the stream's leader.
    is_from_leader: bool,
    /// Whether retention or limits remove the stream's messages automatically.
    removes_messages: bool,
    consumers: BTreeSet<String>,
    /// The highest JetStream API level that the stream or one of its consumers requires.
    api_level: u32,
}

/// The streams of a forest, keyed by `account/stream`. Streams of the `$G` account have no prefix.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamInventory(BTreeMap<String, StreamStats>);

impl StreamInventory {
    /// Merges the `/jsz` responses of all servers. A stream's state comes from its leader, or from the replica with the
    /// most messages if it has no leader.
    pub fn from_responses(responses: &[(NodeId, JszResponse)]) -> Self {
        let mut streams: BTreeMap<String, StreamStats> = BTreeMap::new();
        for (node, jsz) in responses {
            for account in &jsz.account_details {
                for stream in &account.stream_detail {
                    let stats = streams.entry(qualified_name(&account.name, &stream.name)).or_default();
                    stats.merge_replica(stream, stream.cluster.leader == node.as_str());
                }
            }
        }
        Self(streams)
    }

    /// Returns the streams that require a higher JetStream API level than `level`.
    pub fn streams_above_api_level(&self, level: u32) -> Vec<&str> {
        self.0.iter().filter(|(_, stats)| stats.api_level > level).map(|(name, _)| name.as_str()).collect()
    }

    /// Returns one description for each stream that has lost messages or consumers in `after`.
    pub fn losses_in(&self, after: &Self) -> Vec<String> {
        self.0.iter().filter_map(|(name, stats)| stats.describe_loss(name, after.0.get(name))).collect()
    }
}

fn qualified_name(account: &str, stream: &str) -> String {
    if account == "$G" { stream.to_owned() } else { format!("{account}/{stream}") }
}

impl StreamStats {
    fn merge_replica(&mut self, stream: &JszStream, is_from_leader: bool) {
        let has_more_messages = stream.state.messages > self.state.messages;
        if is_from_leader || (!self.is_from_leader && has_more_messages) {
            self.state = stream.state;
            self.is_from_leader = is_from_leader;
        }
        self.removes_messages |= removes_messages(&stream.config);
        self.api_level = self.api_level.max(required_api_level(&stream.config));
        for consumer in &stream.consumer_detail {
            self.api_level = self.api_level.max(required_api_level(&consumer.config));
            // Ephemeral consumers disappear with their clients, so they are not tracked.
            if consumer.config.get("durable_name").is_some() {
                self.consumers.insert(consumer.name.clone());
            }
        }
    }

    fn describe_loss(&self, name: &str, after: Option<&Self>) -> Option<String> {
        let Some(after) = after else {
            return Some(format!("stream {name} is missing (it had {} messages)", self.state.messages));
        };
        let lost_consumers: Vec<&str> =
            self.consumers.difference(&after.consumers).map(String::as_str).collect();
        let before = self.state;
        let current = after.state;
        // Messages that retention or limits removed from the start of the stream are not losses.
        let expired =
            if self.removes_messages { current.first_seq.saturating_sub(before.first_seq) } else { 0 };
        let has_lost_messages =
            current.last_seq < before.last_seq || current.messages + expired < before.messages;
        let mut parts = Vec::new();
        if has_lost_messages {
            parts.push(format!("{} messages instead of {}", current.messages, before.messages));
        }
        if !lost_consumers.is_empty() {
            parts.push(format!("lost these consumers: {}", lost_consumers.join(", ")));
        }
        (!parts.is_empty()).then(|| format!("stream {name} has {}", parts.join(" and ")))
    }
}

fn removes_messages(config: &Value) -> bool {
    let is_limited = |key: &str| config.get(key).and_then(Value::as_i64).is_some_and(|limit| limit > 0);
    let retention = config.get("retention").and_then(Value::as_str);
    retention.is_some_and(|retention| retention != "limits")
        || ["max_age", "max_msgs", "max_bytes", "max_msgs_per_subject"].into_iter().any(is_limited)
        || config.get("allow_msg_ttl") == Some(&Value::Bool(true))
}

fn required_api_level(config: &Value) -> u32 {
    let metadata_value = config.pointer("/metadata/_nats.req.level").and_then(Value::as_str);
    metadata_value.and_then(|level| level.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn jsz_response(node: &str, leader: &str, messages: u64, config: &Value) -> (NodeId, JszResponse) {
        // A shortened response of nats-server 2.15.1.
        let jsz = json!({"server_id": "N", "account_details": [{"name": "$G", "id": "$G", "stream_detail": [{
            "name": "orders", "cluster": {"name": "grove", "leader": leader}, "config": config,
            "state": {"messages": messages, "bytes": 1, "first_seq": 401 - messages, "last_seq": 400, "consumer_count": 2},
            "consumer_detail": [
                {"name": "mail", "config": {"durable_name": "mail", "metadata": {"_nats.req.level": "1"}}},
                {"name": "x7", "config": {"name": "x7"}},
            ],
        }]}]});
        (node.parse().unwrap(), serde_json::from_value(jsz).unwrap())
    }

    fn inventory(messages: u64, config: &Value) -> StreamInventory {
        StreamInventory::from_responses(&[
            jsz_response("n-1", "n-2", 399, config),
            jsz_response("n-2", "n-2", messages, config),
        ])
    }

    #[test]
    fn upgrade_data_loss_check_reports_lost_stream_messages_but_not_consumed_work_queue_ones() {
        let plain = json!({"retention": "limits", "max_age": 0, "max_msgs": -1});
        let before = inventory(400, &plain);
        assert_eq!(before.losses_in(&inventory(400, &plain)), [""; 0]);
        assert_eq!(
            before.losses_in(&inventory(68, &plain)),
            ["stream orders has 68 messages instead of 400"]
        );
        assert_eq!(
            before.losses_in(&StreamInventory::default()),
            ["stream orders is missing (it had 400 messages)"]
        );
        let queue = json!({"retention": "workqueue"});
        assert_eq!(inventory(400, &queue).losses_in(&inventory(68, &queue)), [""; 0]);
        let mut after = inventory(400, &plain);
        after.0.get_mut("orders").unwrap().consumers.clear();
        assert_eq!(before.losses_in(&after), ["stream orders has lost these consumers: mail"]);
    }

    #[test]
    fn streams_that_require_a_higher_jetstream_api_level_than_given_are_listed() {
        let plain = inventory(400, &json!({}));
        assert_eq!(
            (plain.streams_above_api_level(0), plain.streams_above_api_level(1)),
            (vec!["orders"], Vec::new())
        );
        let counter = inventory(400, &json!({"metadata": {"_nats.req.level": "2"}}));
        assert_eq!(counter.streams_above_api_level(1), ["orders"]);
    }
}
