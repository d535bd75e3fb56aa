//! The rule for which replica may take over as the leader of a stream or a consumer. This module does no I/O.
//!
//! Readers and new replicas get the leader's data, and the server does not protect them: it reports a damaged replica as
//! current, and can do the same for a new one that is still empty (2.12.8 and 2.15.1).
//!
//! A caller decides when a leader moves, and lists the candidates in the order that it prefers.

use super::suspicion::failed_replicas;
use super::{InventoryReplica, ReplicaState};
use crate::nats::monitor::{JetStreamMetadata, RaftPeer};

/// The known state of a replica that could take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderCandidate<'a> {
    /// The node that hosts the replica.
    pub node: &'a str,
    /// Whether it runs and has caught up with the group's Raft log.
    pub is_current: bool,
    /// Whether there is [evidence](super::ReplicaSuspicion) that it has diverged.
    pub is_suspect: bool,
    /// The last sequence number in its own store. `None` for a consumer, and if only the leader was asked.
    pub last_seq: Option<u64>,
}

impl<'a> LeaderCandidate<'a> {
    /// Describes a follower by its leader's report alone. `metadata` is that of the stream or the consumer.
    #[must_use]
    pub fn reported_by_leader(peer: &'a RaftPeer, metadata: &JetStreamMetadata) -> Self {
        Self {
            node: &peer.name,
            is_current: peer.is_in_sync(),
            is_suspect: failed_replicas(metadata).contains(peer.name.as_str()),
            last_seq: None,
        }
    }

    /// Returns why this replica may not lead, or `None` if it may.
    fn refusal(self, required_seq: u64) -> Option<LeaderRefusal> {
        if self.is_suspect {
            Some(LeaderRefusal::Suspect)
        } else if !self.is_current {
            Some(LeaderRefusal::NotCurrent)
        } else if self.last_seq.is_some_and(|last_seq| last_seq < required_seq) {
            Some(LeaderRefusal::Incomplete)
        } else {
            None
        }
    }
}

/// A replica whose server could not be read does not count as current.
impl<'a> From<&'a InventoryReplica> for LeaderCandidate<'a> {
    fn from(replica: &'a InventoryReplica) -> Self {
        Self {
            node: &replica.node_id,
            is_current: replica.state == ReplicaState::Current && replica.own_sequence().is_some(),
            is_suspect: replica.suspicion.is_some(),
            last_seq: replica.contents.map(|contents| contents.last_seq),
        }
    }
}

/// The reason that no candidate may lead. A later variant is more likely to resolve itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum LeaderRefusal {
    /// The list of candidates was empty.
    #[error("no other node has a replica")]
    NoCandidate,
    /// Every candidate is suspect. Only a repair changes that.
    #[error("every replica that could lead is suspect")]
    Suspect,
    /// A candidate counts as current, but lacks the newest messages. It is probably still copying them, but one that has
    /// lost them finds out only when the next message arrives.
    #[error("the replica that could lead lacks the newest messages")]
    Incomplete,
    /// A candidate is catching up, or is not running.
    #[error("the replica that could lead has not caught up")]
    NotCurrent,
}

/// Returns the first of the `candidates` that may lead.
///
/// `required_seq` is a last sequence number that the stream had before the candidates were read. With one from a later
/// reading, no follower of a busy stream would qualify. It is 0 for a consumer.
///
/// # Errors
/// Returns the refusal of the candidate that is most likely to qualify later.
pub fn choose_leader<'a>(
    candidates: impl IntoIterator<Item = LeaderCandidate<'a>>,
    required_seq: u64,
) -> Result<&'a str, LeaderRefusal> {
    let mut mildest = LeaderRefusal::NoCandidate;
    for candidate in candidates {
        match candidate.refusal(required_seq) {
            Some(refusal) => mildest = mildest.max(refusal),
            None => return Ok(candidate.node),
        }
    }
    Err(mildest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTACT: LeaderCandidate<'_> =
        LeaderCandidate { node: "intact", is_current: true, is_suspect: false, last_seq: Some(9) };
    const UNREAD: LeaderCandidate<'_> = LeaderCandidate { node: "unread", last_seq: None, ..INTACT };
    const BEHIND: LeaderCandidate<'_> = LeaderCandidate { node: "behind", is_current: false, ..INTACT };
    const EMPTY: LeaderCandidate<'_> = LeaderCandidate { node: "empty", last_seq: Some(0), ..INTACT };
    const SUSPECT: LeaderCandidate<'_> = LeaderCandidate { node: "suspect", is_suspect: true, ..INTACT };

    #[test]
    fn first_candidate_that_may_lead_is_chosen() {
        assert_eq!(choose_leader([SUSPECT, BEHIND, EMPTY, INTACT, UNREAD], 9), Ok("intact"));
        assert_eq!(choose_leader([UNREAD, INTACT], 9), Ok("unread"));
        assert_eq!(choose_leader([EMPTY, INTACT], 0), Ok("empty"));
    }

    #[test]
    fn refusal_says_whether_waiting_can_help() {
        let lagging_suspect = LeaderCandidate { is_current: false, ..SUSPECT };

        assert_eq!(choose_leader([], 9), Err(LeaderRefusal::NoCandidate));
        assert_eq!(choose_leader([SUSPECT, lagging_suspect], 9), Err(LeaderRefusal::Suspect));
        assert_eq!(choose_leader([EMPTY, SUSPECT], 9), Err(LeaderRefusal::Incomplete));
        assert_eq!(choose_leader([SUSPECT, BEHIND, EMPTY], 9), Err(LeaderRefusal::NotCurrent));
    }
}
