//! The state of one of NimsForest's streams, from which the failover controller plans.

use forest_core::nats::monitor::StreamInfo;

/// The state of a stream, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct StreamStatus {
    pub name: String,
    /// Configured number of replicas.
    pub replicas: usize,
    pub leader: Option<String>,
    /// The stream's replicas other than the leader, and whether each is current.
    pub followers: Vec<(String, bool)>,
    /// Whether a change of the replica set is in progress (the server reports `cluster.desired`).
    pub is_reconfiguring: bool,
    /// Sequence number of the stream's last message. It never decreases.
    pub last_seq: u64,
    /// Whether the stream is restricted to certain servers.
    pub has_placement: bool,
}

impl From<StreamInfo> for StreamStatus {
    fn from(info: StreamInfo) -> Self {
        let group = info.cluster.unwrap_or_default();
        let followers =
            group.replicas.iter().filter(|peer| !peer.name.is_empty() && peer.name != group.leader);
        Self {
            name: info.config.name,
            replicas: info.config.num_replicas.max(1),
            followers: followers.map(|peer| (peer.name.clone(), peer.is_in_sync())).collect(),
            is_reconfiguring: group.desired.is_some(),
            leader: if group.leader.is_empty() { None } else { Some(group.leader) },
            last_seq: info.state.last_seq,
            has_placement: info.config.placement.is_some(),
        }
    }
}

impl StreamStatus {
    /// Returns whether the stream has one replica, which is not known to be on another node than `node`.
    pub fn is_only_on(&self, node: &str) -> bool {
        self.replicas == 1 && self.leader.as_ref().is_none_or(|leader| leader == node)
    }

    pub fn has_replica_on(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node) || self.followers.iter().any(|(other, _)| other == node)
    }
}
