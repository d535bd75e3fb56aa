//! Finds streams that have stopped reading their sources or the stream that they mirror, and restarts them if it is safe.
//!
//! nats-server can stop reading permanently when the replica count of a stream that runs on one server changes (see
//! `findings/nats-server-stops-sourcing-when-a-stream-is-scaled.sh`). A new leader resumes.
//! Both 2.12.8 and 2.15.1 are affected.

use forest_core::nats::monitor::StreamInfo;
use forest_core::streams::{LeaderCandidate, StreamInventory, choose_leader};

use crate::placement::wish::Wish;

/// A replicated stream that has stopped reading its origins.
pub struct StalledStream {
    pub name: String,
    /// The server that led it at that time.
    leader: String,
}

/// Returns the replicated streams that are stalled. Health reports those that stay so as `stream_source_stalled`.
pub fn find_stalled(inventory: &StreamInventory) -> Vec<StalledStream> {
    let stalled = inventory.streams.iter().filter(|stream| {
        stream.replication.replicas.len() > 1
            && stream.suspect_replicas().is_empty()
            && inventory.has_stalled_origin(stream)
    });
    stalled
        .filter_map(|stream| {
            Some(StalledStream { name: stream.name.clone(), leader: stream.replication.leader.clone()? })
        })
        .collect()
}

/// Returns the wish for another leader of `stalled`, if its current `info` shows that to be safe.
pub fn wish(stalled: &StalledStream, info: &StreamInfo) -> Option<Wish> {
    Some(Wish::for_leader(&stalled.name, &stalled.leader, safe_successor(info)?))
}

/// Returns a follower that would resume at the same position. It finds that of a source in the stored messages.
pub fn safe_successor(info: &StreamInfo) -> Option<&str> {
    let StreamInfo { config, state, .. } = info;
    let keeps_position = config.mirror.is_some()
        || state.messages == state.last_seq
        || (config.has_limits_retention() && state.messages != 0);
    let group = info.cluster.as_ref()?;
    let is_steady = group.desired.is_none() && group.replicas.iter().all(|peer| peer.current);
    if !keeps_position || !is_steady {
        return None;
    }

    let followers =
        group.replicas.iter().map(|peer| LeaderCandidate::reported_by_leader(peer, &config.metadata));
    choose_leader(followers, state.last_seq).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn work_queue_with_finished_jobs_keeps_its_leader() {
        for (retention, messages, expected) in [
            ("limits", 3, Some("n2")),
            ("workqueue", 9, Some("n2")),
            ("workqueue", 3, None),
            ("limits", 0, None),
        ] {
            let info = json!({
                "config": {"retention": retention}, "state": {"messages": messages, "last_seq": 9},
                "cluster": {"replicas": [{"name": "n2", "current": true}]},
            });
            let info = serde_json::from_value(info).unwrap();
            assert_eq!(safe_successor(&info), expected, "{retention} {messages}");
        }
    }
}
