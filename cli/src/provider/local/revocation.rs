//! Revokes a local node. Its processes run as the operator, so this rehearses the procedure and protects nothing.

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde_json::json;

use super::{LocalForestProvider, LocalForestRecord};
use crate::error::CliError;
use crate::forest::provider::NodeRevocation;

impl LocalForestProvider {
    /// Returns the record that the forest's node directories imply, or `None` if it has none. Only the registry has the
    /// forest's network and binaries.
    pub(crate) fn record_from_directories(
        &self,
        registry: &Registry,
        forest: &ForestId,
    ) -> Result<Option<LocalForestRecord>, CliError> {
        let nodes = self.nodes_with_directory(forest);
        if nodes.is_empty() {
            return Ok(None);
        }
        let stored = |key| registry.forest(forest).and_then(|record| record.get(key));
        let identity =
            json!({"provider": "local", "network": stored("network"), "binaries": stored("binaries")});
        LocalForestRecord::from_machines(forest, identity, nodes).map(Some).ok_or_else(|| {
            let message =
                format!("the registry has no valid network and binaries for the local forest {forest}");
            CliError::new(Reason::RegistryCorrupt, format!("{message}; {}", Reason::RegistryCorrupt.remedy()))
        })
    }
}

impl NodeRevocation for LocalForestProvider {
    async fn end_share_access(
        &self,
        record: &LocalForestRecord,
        node: &NodeId,
    ) -> Result<Option<String>, CliError> {
        self.stop_node(&record.id, node).await.map(|()| None)
    }
}
