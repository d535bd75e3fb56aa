//! Builds the JetStream usage section of `/health` for one node. Pure.

use std::cmp::Reverse;

use forest_core::health::{JetStreamUsageReport, ReplicaReport, StreamReport};
use forest_core::nats_monitor::{Jsz, StreamDetail};

/// Builds the JetStream usage report from the `/jsz` response of the server `node` and the streams that it has a
/// replica of.
pub fn usage_report(node: &str, jsz: &Jsz, hosted: &[StreamDetail]) -> JetStreamUsageReport {
    let mut details: Vec<_> = hosted.iter().map(|stream| stream_report(node, stream)).collect();
    let leaderless = details.iter().filter(|stream| stream.leader.is_none()).count();
    let replicas_behind =
        details.iter().flat_map(|stream| &stream.replicas).filter(|replica| !replica.current).count();
    details.sort_by_cached_key(|stream| {
        let rank = match stream.leader.as_deref() {
            None => 0,
            Some(leader) if leader == node => 1,
            Some(_) => 2,
        };
        (rank, Reverse(stream.bytes), stream.name.clone())
    });
    details.truncate(JetStreamUsageReport::MAX_LISTED_STREAMS);
    JetStreamUsageReport {
        storage_bytes: jsz.storage,
        storage_limit_bytes: jsz.config.max_storage,
        memory_bytes: jsz.memory,
        sync: jsz.config.sync_policy().map(String::from),
        streams: jsz.streams,
        consumers: jsz.consumers,
        messages: jsz.messages,
        leaderless: to_u64(leaderless),
        replicas_behind: to_u64(replicas_behind),
        details,
    }
}

fn stream_report(node: &str, stream: &StreamDetail) -> StreamReport {
    let leader = stream.cluster.as_ref().map_or(node, |group| &group.leader);
    let others = stream.cluster.iter().flat_map(|group| &group.replicas);
    let replicas = match leader == node {
        true => others
            .map(|replica| ReplicaReport {
                node_id: replica.name.clone(),
                current: replica.is_in_sync(),
                lag: replica.lag,
            })
            .collect(),
        // Only the leader knows the state of the other replicas.
        false => vec![ReplicaReport { node_id: node.to_owned(), current: true, lag: 0 }],
    };
    StreamReport {
        name: stream.name.clone(),
        leader: (!leader.is_empty()).then(|| leader.to_owned()),
        messages: stream.state.messages,
        bytes: stream.state.bytes,
        replicas,
    }
}

fn to_u64(value: usize) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use forest_core::nats_monitor::{RaftGroup, RaftPeer, StreamState};

    use super::*;

    fn hosted_stream(name: &str, bytes: u64, leader: &str, followers: &[(&str, bool)]) -> StreamDetail {
        let replicas = followers.iter().map(|(name, current)| RaftPeer {
            name: (*name).to_owned(),
            current: *current,
            offline: false,
            lag: if *current { 0 } else { 7 },
        });
        let group = RaftGroup { leader: leader.to_owned(), replicas: replicas.collect(), desired: None };
        let state = StreamState { messages: 1, bytes, ..StreamState::default() };
        StreamDetail { name: name.to_owned(), state, cluster: Some(group), ..StreamDetail::default() }
    }

    #[test]
    fn jetstream_usage_report_lists_leaderless_streams_first_then_locally_led_ones_by_size() {
        let streams = [
            hosted_stream("SMALL", 1, "n1", &[("n2", true), ("n3", false)]),
            hosted_stream("LARGE", 9, "n1", &[]),
            hosted_stream("ELSEWHERE", 50, "n2", &[("n1", true)]),
            hosted_stream("LOST", 3, "", &[("n2", false)]),
            StreamDetail { cluster: None, ..hosted_stream("ALONE", 2, "", &[]) },
        ];
        let usage = usage_report("n1", &Jsz::default(), &streams);
        let names = usage.details.iter().map(|stream| (&*stream.name, stream.leader.as_deref()));
        let local = Some("n1");
        let remote = Some("n2");
        let expected =
            [("LOST", None), ("LARGE", local), ("ALONE", local), ("SMALL", local), ("ELSEWHERE", remote)];
        assert_eq!(names.collect::<Vec<_>>(), expected);
        assert_eq!((usage.leaderless, usage.replicas_behind), (1, 1));
        let replica = ReplicaReport { node_id: "n3".to_owned(), current: false, lag: 7 };
        assert_eq!(usage.details[3].replicas[1], replica);
        assert_eq!(
            usage.details[4].replicas[0].node_id, "n1",
            "only the stream leader reports the other replicas"
        );
    }

    #[test]
    fn truncated_jetstream_usage_report_keeps_leaderless_and_largest_streams() {
        let large = (0..500).map(|n| hosted_stream(&format!("S{n}"), n, "n1", &[("n2", false)]));
        let streams: Vec<_> = large.chain([hosted_stream("LOST", 0, "", &[])]).collect();
        let usage = usage_report("n1", &Jsz::default(), &streams);
        assert_eq!(
            (usage.details.len(), usage.replicas_behind, usage.leaderless),
            (JetStreamUsageReport::MAX_LISTED_STREAMS, 500, 1)
        );
        assert_eq!((&*usage.details[0].name, usage.details[1].bytes), ("LOST", 499));
    }
}
