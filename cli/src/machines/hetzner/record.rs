//! The Hetzner-specific parts of a forest's record.

use forest_basics::id::NodeId;

use super::labels::ForestCloudLabels;
use crate::error::CliError;
use crate::record::{ForestLifecycleStatus, ForestRecord};
use crate::share::registry_client::RegistryClient;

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

impl NewNodesConcurrentRemovalStatus {
    /// Checks whether `nodes` are still members of the forest instance that `record` describes.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the share cannot be read.
    pub fn read(share: &RegistryClient, record: &ForestRecord, nodes: &[NodeId]) -> Result<Self, CliError> {
        let current = ForestRecord::read(share, &share.read(&record.id)?, &record.id)?
            .filter(|current| current.status != ForestLifecycleStatus::Removing)
            .filter(|current| current.provisioning_id == record.provisioning_id);
        let Some(current) = current else { return Ok(Self::ForestRemoved) };
        let removed: Vec<_> = nodes.iter().filter(|node| !current.members.contains(node)).cloned().collect();
        Ok(if removed.is_empty() { Self::AllMembers } else { Self::NodesRemoved(removed) })
    }
}
