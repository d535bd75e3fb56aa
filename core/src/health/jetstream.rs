//! JetStream usage and stream state, as each node reports them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HealthReport;
use crate::size;

/// JetStream usage on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JetStreamUsageReport {
    /// File storage in use, in bytes.
    pub storage_bytes: u64,
    /// File storage limit, in bytes.
    pub storage_limit_bytes: u64,
    /// Memory storage in use, in bytes.
    pub memory_bytes: u64,
    /// When the running server syncs messages to disk: `always`, or an interval such as `2m`. It is `null` if unknown.
    pub sync: Option<String>,
    /// Number of streams with a replica on this node.
    pub streams: u64,
    /// Number of consumers of the streams with a replica on this node.
    pub consumers: u64,
    /// Number of messages in the streams with a replica on this node.
    pub messages: u64,
    /// Number of streams with a replica on this node and no leader. They accept no messages.
    pub leaderless: u64,
    /// Number of replicas on other nodes that are not current, for the streams that this node leads.
    pub replicas_behind: u64,
    /// The first streams with a replica on this node. Leaderless streams come first, then
    /// those that this node leads, each group largest first. Empty for callers that are neither local nor peers.
    #[schemars(length(max = JetStreamUsageReport::MAX_LISTED_STREAMS))]
    pub details: Vec<StreamReport>,
}

impl JetStreamUsageReport {
    /// Maximum number of streams that are listed individually.
    pub const MAX_LISTED_STREAMS: usize = 50;

    /// Returns whether `details` lists all of the node's streams.
    #[must_use]
    pub fn lists_all_streams(&self) -> bool {
        usize::try_from(self.streams).is_ok_and(|total| total <= self.details.len())
    }

    /// Formats file storage usage and limit, such as "1.2 MB of 10.0 GB".
    #[must_use]
    pub fn format_storage_usage(&self) -> String {
        format!(
            "{} of {}",
            size::format_bytes(self.storage_bytes),
            size::format_bytes(self.storage_limit_bytes)
        )
    }
}

/// State of one stream, as its leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamReport {
    /// The stream name. A stream of another account is named `ACCOUNT/STREAM`.
    pub name: String,
    /// The leader's node id, or `null` if the stream has no leader.
    pub leader: Option<String>,
    /// Number of messages in the stream.
    pub messages: u64,
    /// Total size of the stream's messages, in bytes.
    pub bytes: u64,
    /// The stream's follower replicas. The leader reports all of them, and any other node reports only its own.
    pub replicas: Vec<ReplicaReport>,
}

/// A follower replica of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaReport {
    /// The node that hosts the replica.
    pub node_id: String,
    /// Whether the replica has caught up with the leader.
    pub current: bool,
    /// Number of operations by which the replica lags behind the leader.
    pub lag: u64,
}

/// Merges the streams of all nodes' health reports, listing each stream once. Leaderless streams come first, then the
/// largest.
#[must_use]
pub fn merge_streams<'a>(reports: impl IntoIterator<Item = &'a HealthReport>) -> Vec<StreamReport> {
    let mut streams: BTreeMap<&str, StreamReport> = BTreeMap::new();
    for report in reports {
        for stream in report.jetstream.iter().flat_map(|usage| &usage.details) {
            let is_leader = stream.leader.as_ref() == Some(&report.node_id);
            match streams.entry(&stream.name) {
                Entry::Vacant(entry) => drop(entry.insert(stream.clone())),
                // The leader's report is authoritative.
                Entry::Occupied(mut existing) if is_leader => drop(existing.insert(stream.clone())),
                Entry::Occupied(mut existing) => existing.get_mut().merge_follower_report(stream),
            }
        }
    }
    let mut streams: Vec<_> = streams.into_values().collect();
    streams.sort_by_key(|stream| (stream.leader.is_some(), Reverse(stream.bytes)));
    streams
}

impl StreamReport {
    /// Merges a follower's report of a stream: its replica, and the leader if none is known yet.
    fn merge_follower_report(&mut self, other: &Self) {
        if self.leader.is_none() {
            self.leader.clone_from(&other.leader);
        }
        let is_new = |replica: &&ReplicaReport| {
            self.leader.as_ref() != Some(&replica.node_id)
                && self.replicas.iter().all(|existing| existing.node_id != replica.node_id)
        };
        let new_replicas: Vec<_> = other.replicas.iter().filter(is_new).cloned().collect();
        self.replicas.extend(new_replicas);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::health::HealthCheckName;

    /// Builds a health report that lists these (name, leader, bytes) streams.
    fn report(streams: &[(&str, Option<&str>, u64)]) -> HealthReport {
        let check = json!([{"status": "pass", "time": "", "observedValue": null, "observedUnit": ""}]);
        let checks: serde_json::Map<_, _> =
            HealthCheckName::ALL.iter().map(|name| (name.to_string(), check.clone())).collect();
        let details = streams.iter().map(|(name, leader, bytes)| StreamReport {
            name: (*name).to_owned(),
            leader: leader.map(str::to_owned),
            bytes: *bytes,
            ..StreamReport::default()
        });
        let jetstream =
            JetStreamUsageReport { details: details.collect(), ..JetStreamUsageReport::default() };
        serde_json::from_value(json!({
            "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": "n", "forest_id": "grove", "node_id": "n",
            "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false,
            "notes": [],
            "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
            "address": null, "uptime_seconds": 1, "step": "ready", "jetstream": jetstream, "checks": checks,
            "engine": {"kind": "nats-server", "version": null, "pid": null, "restarts": 0, "last_exit": null, "log_tail": []},
        }))
        .unwrap()
    }

    #[test]
    fn merging_node_health_reports_lists_each_stream_once_with_leaderless_ones_first() {
        let one = report(&[("ORDERS", None, 5), ("LOST", None, 1)]);
        let two = report(&[("ORDERS", Some("n2"), 5), ("LARGE", Some("n2"), 9), ("LOST", None, 1)]);
        for reports in [[&one, &two], [&two, &one]] {
            let merged = merge_streams(reports);
            let merged: Vec<_> =
                merged.iter().map(|stream| (&*stream.name, stream.leader.as_deref())).collect();
            assert_eq!(merged, [("LOST", None), ("LARGE", Some("n2")), ("ORDERS", Some("n2"))]);
        }
    }

    #[test]
    fn stream_replica_list_is_merged_from_followers_when_the_leader_sends_no_report() {
        let mut reports = [report(&[("ORDERS", Some("n9"), 5)]), report(&[("ORDERS", None, 5)])];
        for (n, report) in reports.iter_mut().enumerate() {
            let replica = ReplicaReport { node_id: format!("n{n}"), current: true, lag: 0 };
            report.jetstream.as_mut().unwrap().details[0].replicas = vec![replica];
        }
        let stream = &merge_streams(&reports)[0];
        let replicas: Vec<_> = stream.replicas.iter().map(|replica| &*replica.node_id).collect();
        assert_eq!((stream.leader.as_deref(), replicas), (Some("n9"), vec!["n0", "n1"]));
    }
}
