//! Inventory of a forest's cloud resources, as listed by the API.

use forest_hetzner::types::{
    CloudFirewall, CloudServer, HetznerPlacementGroup, HetznerSshPublicKey, ResourceLabels,
};
use forest_hetzner::{HetznerApiError, HetznerClient};
use futures::try_join;

use super::labels::ForestCloudLabels;

/// All Hetzner resources with the forest's label, and all SSH keys of the project.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CloudInventory {
    pub servers: Vec<CloudServer>,
    pub firewalls: Vec<CloudFirewall>,
    pub placement_groups: Vec<HetznerPlacementGroup>,
    /// All SSH keys in the project, including those that morpheus did not upload.
    pub ssh_keys: Vec<HetznerSshPublicKey>,
}

impl CloudInventory {
    /// Fetches a forest's cloud resources and the project's SSH keys from the Hetzner API.
    pub async fn fetch(
        api: &HetznerClient,
        forest_labels: &ForestCloudLabels,
    ) -> Result<Self, HetznerApiError> {
        let selector = forest_labels.forest_selector();
        let (servers, firewalls, placement_groups, ssh_keys) = try_join!(
            api.servers(&selector),
            api.firewalls(&selector),
            api.placement_groups(&selector),
            api.ssh_keys()
        )?;
        Ok(Self { servers, firewalls, placement_groups, ssh_keys })
    }

    /// Returns only the Hetzner resources of this forest instance. All SSH keys are kept.
    pub fn owned_by(&self, forest_labels: &ForestCloudLabels) -> Self {
        let mut owned = self.clone();
        owned.servers.retain(|server| forest_labels.matches(&server.labels));
        owned.firewalls.retain(|firewall| forest_labels.matches(&firewall.labels));
        owned.placement_groups.retain(|group| forest_labels.matches(&group.labels));
        owned
    }

    /// Returns the names of the Hetzner resources that belong to another forest with the same name.
    pub fn foreign_names(&self, forest_labels: &ForestCloudLabels) -> Vec<String> {
        self.labels_and_names()
            .filter(|(labels, _)| !forest_labels.matches(labels))
            .map(|(_, name)| name.clone())
            .collect()
    }

    /// Returns the names of all servers, firewalls and placement groups.
    pub fn names(&self) -> Vec<String> {
        self.labels_and_names().map(|(_, name)| name.clone()).collect()
    }

    fn labels_and_names(&self) -> impl Iterator<Item = (&ResourceLabels, &String)> {
        let servers = self.servers.iter().map(|server| (&server.labels, &server.name));
        let firewalls = self.firewalls.iter().map(|firewall| (&firewall.labels, &firewall.name));
        let groups = self.placement_groups.iter().map(|group| (&group.labels, &group.name));
        servers.chain(firewalls).chain(groups)
    }

    pub fn is_empty(&self) -> bool {
        self.servers.is_empty() && self.firewalls.is_empty() && self.placement_groups.is_empty()
    }
}
