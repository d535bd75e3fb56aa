//! The Hetzner-specific parts of a forest's record.

use forest_core::id::NodeId;

use super::labels::ForestCloudLabels;
use crate::record::ForestLifecycleStatus;
use crate::record::ForestRecord;

impl ForestRecord {
    /// Returns the forest name and instance ID that label all of the forest's Hetzner resources.
    pub fn forest_labels(&self) -> ForestCloudLabels {
        ForestCloudLabels { forest: self.id.clone(), instance_id: self.provisioning_id.clone() }
    }
}

/// Whether the forest still includes the nodes that are being created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewNodesConcurrentRemovalStatus {
    AllMembers,
    /// Another command removed the listed nodes from the forest while their servers were being created.
    NodesRemoved(Vec<NodeId>),
    /// The forest instance is gone or is being torn down.
    ForestRemoved,
}

/// Checks whether the given nodes are still members of the forest instance, whose current record is `record`.
pub fn membership_status(
    record: Option<ForestRecord>,
    forest_labels: &ForestCloudLabels,
    nodes: &[NodeId],
) -> NewNodesConcurrentRemovalStatus {
    let Some(record) = record.filter(|record| record.status != ForestLifecycleStatus::Removing) else {
        return NewNodesConcurrentRemovalStatus::ForestRemoved;
    };
    if record.provisioning_id != forest_labels.instance_id {
        return NewNodesConcurrentRemovalStatus::ForestRemoved;
    }
    let removed: Vec<NodeId> = nodes.iter().filter(|node| !record.members.contains(node)).cloned().collect();
    if removed.is_empty() {
        NewNodesConcurrentRemovalStatus::AllMembers
    } else {
        NewNodesConcurrentRemovalStatus::NodesRemoved(removed)
    }
}
