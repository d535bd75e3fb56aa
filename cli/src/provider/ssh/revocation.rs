//! Gives up a compromised machine of the operator's. morpheus never logs in to it, and cannot change its access to the
//! share.

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::Registry;
use serde_json::json;

use super::inventory::SshInventoryStore;
use super::{NodeRegistryAccessMethod, PROVIDER_NAME, SshForestRecord, SshProvider};
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::launch_options::StoredEngineLaunchOptions;
use crate::forest::provider::NodeRevocation;
use crate::provider::remote::instance::select_instance;

/// Returns the record that this machine's SSH inventory implies, or `None` if it has no inventory of the forest.
pub(crate) fn record_from_inventory(
    env: &EnvironmentVariables,
    registry: &Registry,
    forest: &ForestId,
) -> Result<Option<SshForestRecord>, CliError> {
    let inventories = SshInventoryStore::new(env)?;
    let instance = select_instance(inventories.instances(forest), registry, forest, "the SSH inventory")?;
    let identity = json!({"provider": PROVIDER_NAME, "provisioning": instance});
    let Some(empty) = SshForestRecord::from_machines(forest, identity.clone(), Vec::new()) else {
        return Ok(None);
    };
    let machines = inventories.load(&empty)?.machines.into_keys().collect();
    Ok(SshForestRecord::from_machines(forest, identity, machines))
}

impl NodeRevocation for SshProvider {
    async fn end_share_access(&self, _: &SshForestRecord, _: &NodeId) -> Result<Option<String>, CliError> {
        let share_steps = match &self.node_access {
            NodeRegistryAccessMethod::SmbShare(share) => format!(
                "change the password of the account with which it mounted the share, probably {}. Set the password with \
                 `morpheus config set registry.password` if this machine uses the account, and run `forest-agent \
                 remount` on the other nodes that use it",
                share.username
            ),
            NodeRegistryAccessMethod::MountedPath(path) => {
                format!("revoke its access on the file server that holds {}", path.display())
            }
        };
        Ok(Some(format!("Power the machine off or disconnect it, and {share_steps}.")))
    }

    fn deployed_launch_options(&self, record: &SshForestRecord) -> Option<StoredEngineLaunchOptions> {
        let inventory = self.inventories.load(record).ok()?;
        // An inventory that only names machines says nothing about what they run.
        (inventory.binaries.is_some() || !inventory.launch_options.is_empty())
            .then_some(inventory.launch_options)
    }

    async fn discard_machine(&self, record: &SshForestRecord, node: &NodeId) -> Result<(), CliError> {
        let mut inventory = self.inventories.load(record)?;
        inventory.machines.remove(node);
        self.inventories.save(record, &inventory)
    }
}
