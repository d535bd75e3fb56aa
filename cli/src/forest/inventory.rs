//! Statistics of a forest's streams, as reported by its servers. They are compared before and after an upgrade to
//! detect data loss.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::id::NodeId;
use serde::Deserialize;
use serde_json::Value;

/// The fields of a server's `/jsz` response that morpheus uses.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Jsz {
    account_details: Vec<Account>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Account {
    name: String,
    stream_detail: Vec<Stream>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Stream {
    name: String,
    cluster: Cluster,
    config: Value,
    state: State,
    consumer_detail: Vec<Consumer>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Cluster {
    leader: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default)]
struct State {
    messages: u64,
    first_seq: u64,
    last_seq: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Consumer {
    name: String,
    config: Value,
}

/// The statistics of one stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Held {
    state: State,
    /// Whether the state was reported by the stream's leader.
    is_leaders: bool,
    /// Whether retention or limits remove messages automatically.
    flows: bool,
    consumers: BTreeSet<String>,
    /// The highest JetStream API level that the stream or one of its consumers requires.
    level: u32,
}

/// The streams of a forest, keyed by `account/stream`. Streams of the `$G` account have no prefix.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Inventory(BTreeMap<String, Held>);

impl Inventory {
    /// Merges the responses of all servers. A stream's state comes from its leader, or from the replica with the most
    /// messages if it has no leader.
    pub fn of(answers: &[(NodeId, Jsz)]) -> Self {
        let mut streams: BTreeMap<String, Held> = BTreeMap::new();
        for (node, jsz) in answers {
            for account in &jsz.account_details {
                for stream in &account.stream_detail {
                    let held = streams.entry(named(&account.name, &stream.name)).or_default();
                    held.take_in(stream, stream.cluster.leader == node.as_str());
                }
            }
        }
        Self(streams)
    }

    /// Returns the streams that require a higher JetStream API level than `level`.
    pub fn above(&self, level: u32) -> Vec<&str> {
        self.0.iter().filter(|(_, held)| held.level > level).map(|(name, _)| name.as_str()).collect()
    }

    /// Returns one description for each stream that has lost messages or consumers in `after`.
    pub fn missing_in(&self, after: &Self) -> Vec<String> {
        self.0.iter().filter_map(|(name, held)| held.missing_in(name, after.0.get(name))).collect()
    }
}

fn named(account: &str, stream: &str) -> String {
    if account == "$G" { stream.to_owned() } else { format!("{account}/{stream}") }
}

impl Held {
    fn take_in(&mut self, stream: &Stream, is_leaders: bool) {
        let more = stream.state.messages > self.state.messages;
        if is_leaders || (!self.is_leaders && more) {
            self.state = stream.state;
            self.is_leaders = is_leaders;
        }
        self.flows |= flows(&stream.config);
        self.level = self.level.max(level(&stream.config));
        for consumer in &stream.consumer_detail {
            self.level = self.level.max(level(&consumer.config));
            // Ephemeral consumers disappear with their clients, so they are not tracked.
            if consumer.config.get("durable_name").is_some() {
                self.consumers.insert(consumer.name.clone());
            }
        }
    }

    fn missing_in(&self, name: &str, after: Option<&Self>) -> Option<String> {
        let Some(after) = after else {
            return Some(format!("stream {name} is missing (it had {} messages)", self.state.messages));
        };
        let gone: Vec<&str> = self.consumers.difference(&after.consumers).map(String::as_str).collect();
        let (before, now) = (self.state, after.state);
        // Messages that retention or limits removed from the start of the stream are not losses.
        let left = if self.flows { now.first_seq.saturating_sub(before.first_seq) } else { 0 };
        let lost = now.last_seq < before.last_seq || now.messages + left < before.messages;
        let mut parts = Vec::new();
        if lost {
            parts.push(format!("{} messages instead of {}", now.messages, before.messages));
        }
        if !gone.is_empty() {
            parts.push(format!("lost these consumers: {}", gone.join(", ")));
        }
        (!parts.is_empty()).then(|| format!("stream {name} has {}", parts.join(" and ")))
    }
}

fn flows(config: &Value) -> bool {
    let limited = |key: &str| config.get(key).and_then(Value::as_i64).is_some_and(|limit| limit > 0);
    let retention = config.get("retention").and_then(Value::as_str);
    retention.is_some_and(|retention| retention != "limits")
        || ["max_age", "max_msgs", "max_bytes", "max_msgs_per_subject"].into_iter().any(limited)
        || config.get("allow_msg_ttl") == Some(&Value::Bool(true))
}

fn level(config: &Value) -> u32 {
    let told = config.pointer("/metadata/_nats.req.level").and_then(Value::as_str);
    told.and_then(|level| level.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn server(node: &str, leader: &str, messages: u64, config: &Value) -> (NodeId, Jsz) {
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

    fn inventory(messages: u64, config: &Value) -> Inventory {
        Inventory::of(&[server("n-1", "n-2", 399, config), server("n-2", "n-2", messages, config)])
    }

    #[test]
    fn lost_messages_are_reported_but_consumed_ones_are_not() {
        let plain = json!({"retention": "limits", "max_age": 0, "max_msgs": -1});
        let before = inventory(400, &plain);
        assert_eq!(before.missing_in(&inventory(400, &plain)), [""; 0]);
        assert_eq!(before.missing_in(&inventory(68, &plain)), ["stream orders has 68 messages instead of 400"]);
        assert_eq!(before.missing_in(&Inventory::default()), ["stream orders is missing (it had 400 messages)"]);
        let queue = json!({"retention": "workqueue"});
        assert_eq!(inventory(400, &queue).missing_in(&inventory(68, &queue)), [""; 0]);
        let mut after = inventory(400, &plain);
        after.0.get_mut("orders").unwrap().consumers.clear();
        assert_eq!(before.missing_in(&after), ["stream orders has lost these consumers: mail"]);
    }

    #[test]
    fn streams_that_require_a_higher_api_level_are_listed() {
        let plain = inventory(400, &json!({}));
        assert_eq!((plain.above(0), plain.above(1)), (vec!["orders"], Vec::new()));
        let counter = inventory(400, &json!({"metadata": {"_nats.req.level": "2"}}));
        assert_eq!(counter.above(1), ["orders"]);
    }
}
