//! Identifies the replicas of a stream that have diverged from the others.
//!
//! The server copies a new replica from the stream's leader, gaps included, and reports a damaged replica as current. A
//! suspect replica must therefore not lead while another one is built.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::InventoryStream;

/// The evidence that a replica has diverged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaSuspicion {
    /// Its message count differs from that of the other replicas at the same position in the stream.
    MessageCount,
    /// `verify` found that its content differs, and it has not been repaired since.
    FailedVerification,
}

impl InventoryStream {
    /// Returns the nodes whose replicas are suspected of having diverged, sorted by id.
    #[must_use]
    pub fn suspect_replicas(&self) -> Vec<&str> {
        let suspects = self.replication.replicas.iter().filter(|replica| replica.suspicion.is_some());
        suspects.map(|replica| replica.node_id.as_str()).collect()
    }

    /// Returns the leader if its replica is suspect. A replica that was added or moved now would inherit its damage.
    #[must_use]
    pub fn suspect_leader(&self) -> Option<&str> {
        self.replication.leader.as_deref().filter(|leader| self.suspect_replicas().contains(leader))
    }
}
