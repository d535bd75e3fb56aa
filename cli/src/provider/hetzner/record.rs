//! The Hetzner-specific parts of a forest's registry record.

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::Registry;

use super::labels::ForestCloudLabels;
use crate::forest::{artifacts, record};

/// Provider name in the registry records of Hetzner forests.
pub const PROVIDER_NAME: &str = "hetzner";

/// Desired state of a cloud forest.
pub type HetznerForestRecord = record::ForestRegistryRecord<Option<artifacts::NodeBinariesOnShare>>;

/// Returns a forest's desired state if it is a Hetzner forest.
pub fn find_record(registry: &Registry, forest: &ForestId) -> Option<HetznerForestRecord> {
    HetznerForestRecord::find(registry, forest).filter(|record| record.provider == PROVIDER_NAME)
}

impl HetznerForestRecord {
    /// Returns the forest name and instance ID that label all of the forest's Hetzner resources.
    pub fn forest_labels(&self) -> ForestCloudLabels {
        ForestCloudLabels { forest: self.id.clone(), instance_id: self.provisioning_id.clone() }
    }
}

/// Whether the registry record still includes the nodes that are being created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewNodesConcurrentRemovalStatus {
    AllMembers,
    /// Another command removed the listed nodes from the forest while their servers were being created.
    NodesRemoved(Vec<NodeId>),
    /// The forest instance is gone or is being torn down.
    ForestRemoved,
}

/// Checks whether the given nodes are still members of the forest instance.
pub fn membership_status(
    registry: &Registry,
    forest_labels: &ForestCloudLabels,
    nodes: &[NodeId],
) -> NewNodesConcurrentRemovalStatus {
    let Ok(record) = HetznerForestRecord::require_live(registry, &forest_labels.forest) else {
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
