//! The state of one of NimsForest's streams, from which the failover controller plans.

use forest_core::nats::monitor::StreamInfo;
use forest_core::streams::suspicion::failed_replicas;
use forest_core::streams::{LeaderCandidate, LeaderRefusal, StreamInventory, choose_leader};

/// The state of a stream, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct StreamStatus {
    pub name: String,
    /// Configured number of replicas.
    pub replicas: usize,
    pub leader: Option<String>,
    /// The stream's replicas other than the leader, and whether each is current.
    pub followers: Vec<(String, bool)>,
    /// The nodes whose replicas failed the last verification.
    pub failed_replicas: Vec<String>,
    /// Whether a change of the replica set is in progress (the server reports `cluster.desired`).
    pub is_reconfiguring: bool,
    /// Sequence number of the stream's last message. It never decreases.
    pub last_seq: u64,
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
            failed_replicas: failed_replicas(&info.config.metadata).into_iter().map(str::to_owned).collect(),
            is_reconfiguring: group.desired.is_some(),
            leader: if group.leader.is_empty() { None } else { Some(group.leader) },
            last_seq: info.state.last_seq,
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

    /// Returns whether `node` has a replica that the leader calls current.
    pub fn has_current_replica_on(&self, node: &str) -> bool {
        self.leader.as_deref() == Some(node)
            || self.followers.iter().any(|(other, is_current)| other == node && *is_current)
    }

    /// Returns the first of `nodes` whose replica may lead. `replicas` must have been read after this status. A replica
    /// that it lacks is judged by the leader's report alone.
    ///
    /// # Errors
    /// Returns the reason that none may lead.
    pub fn choose_leader<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a str>,
        replicas: Option<&StreamInventory>,
    ) -> Result<&'a str, LeaderRefusal> {
        let group =
            replicas.and_then(|replicas| replicas.stream(&self.name)).map(|stream| &stream.replication);
        let candidates = nodes.into_iter().filter(|node| self.has_replica_on(node)).map(|node| {
            let own_report = group.and_then(|group| group.replica_on(node)).map(LeaderCandidate::from);
            LeaderCandidate {
                node,
                is_current: self.has_current_replica_on(node),
                is_suspect: self.failed_replicas.iter().any(|failed| failed == node)
                    || own_report.is_some_and(|report| report.is_suspect),
                last_seq: own_report.and_then(|report| report.last_seq),
            }
        });
        choose_leader(candidates, self.last_seq)
    }
}
