//! Inventory of a forest's cloud resources, as listed by the API.

use futures::try_join;

use super::api::wire::{Firewall, Labels, PlacementGroup, Server, SshKey};
use super::api::{ApiError, Hetzner};
use super::labels::Mark;

/// All resources with the forest's label, and all SSH keys of the project.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Seen {
    pub servers: Vec<Server>,
    pub firewalls: Vec<Firewall>,
    pub groups: Vec<PlacementGroup>,
    /// All SSH keys in the project, including those that morpheus did not upload.
    pub keys: Vec<SshKey>,
}

impl Seen {
    /// Fetches the inventory from the API.
    pub async fn look(api: &Hetzner, mark: &Mark) -> Result<Self, ApiError> {
        let selector = mark.forest_selector();
        let (servers, firewalls, groups, keys) = try_join!(
            api.servers(&selector),
            api.firewalls(&selector),
            api.placement_groups(&selector),
            api.ssh_keys()
        )?;
        Ok(Self { servers, firewalls, groups, keys })
    }

    /// Returns only the resources of this forest instance. All SSH keys are kept.
    pub fn of(&self, mark: &Mark) -> Self {
        let mut ours = self.clone();
        ours.servers.retain(|server| mark.is_on(&server.labels));
        ours.firewalls.retain(|firewall| mark.is_on(&firewall.labels));
        ours.groups.retain(|group| mark.is_on(&group.labels));
        ours
    }

    /// Returns the names of the resources that belong to another instance of the forest.
    pub fn strangers(&self, mark: &Mark) -> Vec<String> {
        self.all().filter(|(labels, _)| !mark.is_on(labels)).map(|(_, name)| name.clone()).collect()
    }

    /// Returns the names of all servers, firewalls and placement groups.
    pub fn names(&self) -> Vec<String> {
        self.all().map(|(_, name)| name.clone()).collect()
    }

    fn all(&self) -> impl Iterator<Item = (&Labels, &String)> {
        let servers = self.servers.iter().map(|server| (&server.labels, &server.name));
        let firewalls = self.firewalls.iter().map(|firewall| (&firewall.labels, &firewall.name));
        let groups = self.groups.iter().map(|group| (&group.labels, &group.name));
        servers.chain(firewalls).chain(groups)
    }

    pub fn is_empty(&self) -> bool {
        self.servers.is_empty() && self.firewalls.is_empty() && self.groups.is_empty()
    }
}
