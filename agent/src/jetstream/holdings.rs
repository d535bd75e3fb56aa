//! Builds the JetStream usage section of `/health` for one node. Pure.

use std::cmp::Reverse;

use forest_core::health::{CopyReport, JetStreamReport, StreamReport};

use crate::jetstream::monitor::{Held, Jsz};

/// Builds the report from the `/jsz` response of the server `node` and the streams that it has a replica of.
pub fn report(node: &str, jsz: &Jsz, held: &[Held]) -> JetStreamReport {
    let mut details: Vec<_> = held.iter().map(|stream| told(node, stream)).collect();
    let leaderless = details.iter().filter(|stream| stream.leader.is_none()).count();
    let behind = details.iter().flat_map(|stream| &stream.copies).filter(|copy| !copy.current).count();
    details.sort_by_cached_key(|stream| {
        let rank = match stream.leader.as_deref() {
            None => 0,
            Some(leader) if leader == node => 1,
            Some(_) => 2,
        };
        (rank, Reverse(stream.bytes), stream.name.clone())
    });
    details.truncate(JetStreamReport::MOST);
    JetStreamReport {
        storage_bytes: jsz.storage,
        storage_limit_bytes: jsz.config.max_storage,
        memory_bytes: jsz.memory,
        streams: jsz.streams,
        consumers: jsz.consumers,
        messages: jsz.messages,
        leaderless: count(leaderless),
        behind: count(behind),
        details,
    }
}

fn told(node: &str, stream: &Held) -> StreamReport {
    let leader = stream.group.as_ref().map_or(node, |group| &group.leader);
    let others = stream.group.iter().flat_map(|group| &group.replicas);
    let copies = match leader == node {
        true => others
            .map(|copy| CopyReport {
                node_id: copy.name.clone(),
                current: copy.current && !copy.offline,
                lag: copy.lag,
            })
            .collect(),
        // Only the leader knows the state of the other replicas.
        false => vec![CopyReport { node_id: node.to_owned(), current: true, lag: 0 }],
    };
    StreamReport {
        name: stream.name.clone(),
        leader: (!leader.is_empty()).then(|| leader.to_owned()),
        messages: stream.messages,
        bytes: stream.bytes,
        copies,
    }
}

fn count(of: usize) -> u64 {
    u64::try_from(of).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jetstream::monitor::{StreamGroup, StreamReplica};

    fn held(name: &str, bytes: u64, leader: &str, copies: &[(&str, bool)]) -> Held {
        let replicas = copies.iter().map(|(name, current)| StreamReplica {
            name: (*name).to_owned(),
            current: *current,
            offline: false,
            lag: if *current { 0 } else { 7 },
        });
        let group = StreamGroup { leader: leader.to_owned(), replicas: replicas.collect() };
        Held { name: name.to_owned(), replicas: 3, created: None, messages: 1, bytes, group: Some(group) }
    }

    #[test]
    fn report_lists_leaderless_streams_first_then_locally_led_streams_by_size() {
        let streams = [
            held("SMALL", 1, "n1", &[("n2", true), ("n3", false)]),
            held("LARGE", 9, "n1", &[]),
            held("ELSEWHERE", 50, "n2", &[("n1", true)]),
            held("LOST", 3, "", &[("n2", false)]),
            Held { group: None, ..held("ALONE", 2, "", &[]) },
        ];
        let told = report("n1", &Jsz::default(), &streams);
        let names = told.details.iter().map(|stream| (&*stream.name, stream.leader.as_deref()));
        let (here, there) = (Some("n1"), Some("n2"));
        let expected =
            [("LOST", None), ("LARGE", here), ("ALONE", here), ("SMALL", here), ("ELSEWHERE", there)];
        assert_eq!(names.collect::<Vec<_>>(), expected);
        assert_eq!((told.leaderless, told.behind), (1, 1));
        let copy = CopyReport { node_id: "n3".to_owned(), current: false, lag: 7 };
        assert_eq!(told.details[3].copies[1], copy);
        assert_eq!(told.details[4].copies[0].node_id, "n1", "only the stream leader reports the other replicas");
    }

    #[test]
    fn truncated_report_keeps_leaderless_and_largest_streams() {
        let large = (0..500).map(|n| held(&format!("S{n}"), n, "n1", &[("n2", false)]));
        let streams: Vec<_> = large.chain([held("LOST", 0, "", &[])]).collect();
        let told = report("n1", &Jsz::default(), &streams);
        assert_eq!((told.details.len(), told.behind, told.leaderless), (JetStreamReport::MOST, 500, 1));
        assert_eq!((&*told.details[0].name, told.details[1].bytes), ("LOST", 499));
    }
}
