//! The replicas of a stream that are suspected of having diverged from the others.
//!
//! The server copies a new replica from the stream's leader, gaps included, and reports a damaged replica as current. A
//! suspect replica must therefore not lead while another one is built.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{InventoryStream, LeaderCandidate, choose_leader};
use crate::nats::monitor::JetStreamMetadata;

/// Key in a stream's metadata for the comma-separated nodes whose replicas failed verification. Every server reports the
/// metadata, so all agents know the result, even after they or the servers restart.
const FAILED_REPLICAS_KEY: &str = "forest.suspect_replicas";

/// The evidence that a replica has diverged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaSuspicion {
    /// It has fewer messages than another replica at the same position in the stream.
    MessageCount,
    /// `verify` found that its content differs, and it has not been repaired since.
    FailedVerification,
}

/// Returns the nodes whose replicas failed the last verification of the stream with this `metadata`.
#[must_use]
pub fn failed_replicas(metadata: &JetStreamMetadata) -> BTreeSet<&str> {
    metadata.get(FAILED_REPLICAS_KEY).into_iter().flat_map(|nodes| nodes.split(',')).collect()
}

/// Records in a stream's `metadata` that exactly the replicas on `nodes` failed verification.
pub fn set_failed_replicas(metadata: &mut JetStreamMetadata, nodes: &BTreeSet<&str>) {
    let nodes: Vec<_> = nodes.iter().copied().collect();
    let value = if nodes.is_empty() { None } else { Some(nodes.join(",")) };
    metadata.set(FAILED_REPLICAS_KEY, value);
}

impl InventoryStream {
    /// Returns the nodes whose replicas are suspected of having diverged, sorted by id.
    #[must_use]
    pub fn suspect_replicas(&self) -> Vec<&str> {
        let suspects = self.replication.replicas.iter().filter(|replica| replica.suspicion.is_some());
        suspects.map(|replica| replica.node_id.as_str()).collect()
    }

    /// Returns the nodes whose replicas of this interest stream stay suspect until they are rebuilt, whatever their counts.
    ///
    /// A comparison has shown that the other replicas have every needed message, so these have no say in a repair.
    #[must_use]
    pub fn replicas_to_rebuild(&self) -> Vec<&str> {
        if !self.has_interest_retention() {
            return Vec::new();
        }

        let replicas = self.replication.replicas.iter();
        let failed =
            replicas.filter(|replica| replica.suspicion == Some(ReplicaSuspicion::FailedVerification));
        failed.map(|replica| replica.node_id.as_str()).collect()
    }

    /// Returns whether most of the replicas that have a say are not suspect, so that a repair can copy them.
    #[must_use]
    pub fn has_intact_majority(&self) -> bool {
        let assigned = self.replication.replicas.len();
        let intact = assigned - self.suspect_replicas().len();
        2 * intact > assigned - self.replicas_to_rebuild().len()
    }

    /// Returns the leader if its replica is suspect. A replica that was added or moved now would inherit its damage.
    #[must_use]
    pub fn suspect_leader(&self) -> Option<&str> {
        self.replication.leader.as_deref().filter(|leader| self.suspect_replicas().contains(leader))
    }

    /// Returns the node that should take over from a leader that is suspect now and was so in the `earlier` inventory.
    #[must_use]
    pub fn intact_successor(&self, earlier: &Self) -> Option<&str> {
        self.suspect_leader().filter(|leader| earlier.suspect_replicas().contains(leader))?;
        let followers = self.replication.followers().map(LeaderCandidate::from);
        choose_leader(followers, earlier.contents?.last_seq).ok()
    }
}
