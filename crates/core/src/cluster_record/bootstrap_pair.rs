//! Bootstrap without a witness. In a forest planted with three or more nodes, a second node, the bootstrap peer,
//! provides the other vote in the first election.
//!
//! ```text
//!   needs a peer ── set_bootstrap_peer ──► peer holds a join slot ── release_join_slot ──► bootstrapped
//!          └──────── fall_back_to_witness ────────┴──► founder and witness, as in a small forest
//! ```
//!
//! Each transition happens under the lease, so there is only one second voter at a time and therefore only one meta
//! group. The bootstrap peer's join slot is exclusive.

use forest_basics::id::NodeId;
use serde_json::Value;

use super::join_slots::BOOTSTRAP_PAIR_KEY;
use super::{ClusterRecordFile, SharedClusterRecord};

impl SharedClusterRecord {
    /// Returns the bootstrap peer (the forest's second node) while it is forming the meta group with the founder.
    #[must_use]
    pub fn bootstrap_peer(&self) -> Option<&str> {
        if !self.is_pair_bootstrap {
            return None;
        }
        self.join_slots.first().map(|slot| slot.node.as_str())
    }

    /// Returns whether the founder has neither a second node (bootstrap peer) nor a witness to form the meta group with
    /// yet.
    #[must_use]
    pub fn needs_bootstrap_peer(&self) -> bool {
        self.is_pair_bootstrap && self.join_slots.is_empty()
    }
}

impl ClusterRecordFile {
    /// Changes the result of [`Self::bootstrap`] to wait for a second node (bootstrap peer) instead of starting the
    /// first witness.
    #[must_use]
    pub fn with_pair_bootstrap(&self) -> Option<Self> {
        self.with_fields([
            ("witness", Value::Null),
            ("witness_epoch", 0.into()),
            (BOOTSTRAP_PAIR_KEY, true.into()),
        ])
    }

    /// Makes `node` the bootstrap peer, which forms the first meta group with the founder. Returns `None` if no peer is
    /// needed any more, or if `node` is the founder.
    #[must_use]
    pub fn set_bootstrap_peer(&self, node: &NodeId) -> Option<Self> {
        self.record().filter(|record| record.needs_bootstrap_peer() && record.founder != node.as_str())?;
        self.acquire_join_slot(node, None, &[])?.with_fields([(BOOTSTRAP_PAIR_KEY, true.into())])
    }

    /// Makes the `founder` use a witness instead of the second node `peer` to form the first meta group, or instead of
    /// waiting for one. Returns `None` if the peer has changed or the bootstrap has finished.
    #[must_use]
    pub fn fall_back_to_witness(&self, founder: &NodeId, peer: Option<&str>) -> Option<Self> {
        self.record().filter(|record| record.is_pair_bootstrap && record.bootstrap_peer() == peer)?;
        self.with_join_slots(Vec::new()).assign_witness(founder)
    }
}

#[cfg(test)]
mod tests {
    use forest_shared_file::SharedFile as _;
    use jiff::Timestamp;

    use super::*;

    fn node(number: u8) -> NodeId {
        format!("n{number}").parse().unwrap()
    }

    fn awaiting_peer() -> ClusterRecordFile {
        ClusterRecordFile::empty()
            .bootstrap(&node(1), "f", Timestamp::UNIX_EPOCH)
            .unwrap()
            .with_pair_bootstrap()
            .unwrap()
    }

    #[test]
    fn first_meta_election_gets_either_one_peer_node_or_a_quorum_witness_as_second_voter() {
        assert_eq!(awaiting_peer().set_bootstrap_peer(&node(1)), None);
        let paired = awaiting_peer().set_bootstrap_peer(&node(2)).unwrap();
        assert_eq!(paired.record().unwrap().bootstrap_peer(), Some("n2"));
        assert_eq!(paired.set_bootstrap_peer(&node(3)), None);
        assert_eq!(paired.acquire_join_slot(&node(3), Some(14), &[]), None);
        assert_eq!(paired.assign_witness(&node(1)), None);
        assert_eq!(
            paired.fall_back_to_witness(&node(1), None),
            None,
            "a bootstrap peer arrived in the meantime"
        );
        assert_eq!(
            paired.fall_back_to_witness(&node(1), Some("n2")).unwrap().record().unwrap().join_slots,
            []
        );

        let with_witness = awaiting_peer().fall_back_to_witness(&node(1), None).unwrap();
        assert_eq!(with_witness.record().unwrap().witness.as_ref().unwrap().name, "w-n1-1");
        assert_eq!(with_witness.set_bootstrap_peer(&node(2)), None);
    }

    #[test]
    fn cluster_bootstrap_ends_permanently_when_the_second_node_releases_its_join_reservation() {
        let bootstrapped =
            awaiting_peer().set_bootstrap_peer(&node(2)).unwrap().release_join_slot(&node(2)).unwrap();
        assert_eq!(ClusterRecordFile::parse(bootstrapped.render().as_bytes()).unwrap(), bootstrapped);
        assert_eq!(bootstrapped.set_bootstrap_peer(&node(2)), None);
        assert_eq!(bootstrapped.fall_back_to_witness(&node(1), None), None);
        let later = bootstrapped.acquire_join_slot(&node(2), None, &[]).unwrap();
        assert_eq!(later.record().unwrap().bootstrap_peer(), None);
    }
}
