//! Plans the deletion of a forest's cloud resources. The module is pure, like
//! [`crate::machines::hetzner::create::plan`]. An empty plan means that everything is gone.

use forest_hetzner::types::{CloudServerStatus, HetznerSshPublicKey};

use crate::machines::hetzner::inventory::CloudInventory;
use crate::machines::hetzner::labels::{ForestCloudLabels, is_managed};

/// One step of the plan that deletes a forest's Hetzner resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloudTeardownStep {
    DeleteServer(u64),
    /// Detach the Hetzner firewall from the servers that its label selector matches, so that it can be deleted.
    DetachFirewall(u64),
    DeleteFirewall(u64),
    DeletePlacementGroup(u64),
    /// Wait and plan again, because a server is being deleted.
    Wait,
}

/// Returns the next steps towards deleting a forest's Hetzner resources, which can run concurrently. Servers are
/// deleted first because the firewall and placement groups are in use until then.
pub fn next_steps(forest_labels: &ForestCloudLabels, inventory: &CloudInventory) -> Vec<CloudTeardownStep> {
    let owned = inventory.owned_by(forest_labels);
    if !owned.servers.is_empty() {
        let step = |status, id| match status {
            CloudServerStatus::Deleting => CloudTeardownStep::Wait,
            _ => CloudTeardownStep::DeleteServer(id),
        };
        return owned.servers.iter().map(|server| step(server.status, server.id)).collect();
    }
    let firewalls = owned.firewalls.iter().map(|firewall| match firewall.applied_to.is_empty() {
        true => CloudTeardownStep::DeleteFirewall(firewall.id),
        false => CloudTeardownStep::DetachFirewall(firewall.id),
    });
    firewalls
        .chain(owned.placement_groups.iter().map(|group| CloudTeardownStep::DeletePlacementGroup(group.id)))
        .collect()
}

/// Returns the IDs of the SSH keys that morpheus uploaded. They are deleted with the last Hetzner server that morpheus
/// manages.
pub fn managed_key_ids(keys: &[HetznerSshPublicKey]) -> Vec<u64> {
    keys.iter().filter(|key| is_managed(&key.labels)).map(|key| key.id).collect()
}
