//! Gives up a compromised machine of the operator's. morpheus never logs in to it, and cannot change its access to the
//! share.

use forest_core::id::{ForestId, NodeId};
use serde_json::json;

use super::inventory::SshMachineInventory;
use super::{NodeRegistryAccessMethod, PROVIDER_NAME, SshForestRecord, SshProvider};
use crate::error::CliError;
use crate::forest::deployment;
use crate::forest::provider::NodeRevocation;
use crate::registry_client::RegistryClient;

/// Returns the record that the forest's SSH inventory implies, or `None` if no verified document lists machines.
pub(crate) fn record_from_inventory(
    registry_client: &RegistryClient,
    forest: &ForestId,
) -> Result<Option<SshForestRecord>, CliError> {
    let Ok(document) = registry_client.read_signed(forest) else { return Ok(None) };
    let SshMachineInventory { machines } = deployment::section(&document)?;
    let identity = json!({"provider": PROVIDER_NAME, "provisioning": deployment::provisioning_id(&document)});
    let record = SshForestRecord::from_machines(forest, identity, machines.into_keys().collect());
    Ok(record.filter(|record| !record.members.is_empty()))
}

impl NodeRevocation for SshProvider {
    async fn end_share_access(&self, _: &SshForestRecord, _: &NodeId) -> Result<Option<String>, CliError> {
        let share_steps = match &self.node_access {
            NodeRegistryAccessMethod::SmbShare(share) => format!(
                "change the password of the account with which it mounted the share, probably {}. Set the password with \
                 `morpheus config set registry.password` if this machine uses the account, and run `sudo forest-agent \
                 remount` on the other nodes that use it",
                share.username
            ),
            NodeRegistryAccessMethod::MountedPath(path) => {
                format!("revoke its access on the file server that holds {}", path.display())
            }
        };
        Ok(Some(format!("Power the machine off or disconnect it, and {share_steps}.")))
    }

    async fn discard_machine(&self, record: &SshForestRecord, node: &NodeId) -> Result<(), CliError> {
        self.update_inventory(record, |machines| drop(machines.remove(node)))
    }
}
