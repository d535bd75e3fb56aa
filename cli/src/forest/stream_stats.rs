//! Statistics of a forest's streams, as reported by its servers. They are compared before and after an upgrade to
//! detect data loss.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::id::NodeId;
use forest_core::nats_monitor::{Jsz, StreamDetail, StreamState};

/// The statistics of one stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamStats {
    state: StreamState,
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
    pub fn from_responses(responses: impl IntoIterator<Item = (NodeId, Jsz)>) -> Self {
        let mut streams: BTreeMap<String, StreamStats> = BTreeMap::new();
        for (node, jsz) in responses {
            for stream in jsz.into_streams() {
                let is_from_leader =
                    stream.cluster.as_ref().is_some_and(|group| group.leader == node.as_str());
                streams.entry(stream.name.clone()).or_default().merge_replica(&stream, is_from_leader);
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

impl StreamStats {
    fn merge_replica(&mut self, stream: &StreamDetail, is_from_leader: bool) {
        let has_more_messages = stream.state.messages > self.state.messages;
        if is_from_leader || (!self.is_from_leader && has_more_messages) {
            self.state = stream.state;
            self.is_from_leader = is_from_leader;
        }
        self.removes_messages |= stream.config.removes_messages();
        self.api_level = self.api_level.max(stream.config.metadata.required_api_level());
        for consumer in &stream.consumer_detail {
            self.api_level = self.api_level.max(consumer.config.metadata.required_api_level());
            // Ephemeral consumers disappear with their clients, so they are not tracked.
            if consumer.config.durable_name.is_some() {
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn jsz_response(node: &str, leader: &str, messages: u64, config: &Value) -> (NodeId, Jsz) {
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
        StreamInventory::from_responses([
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
