//! Plans the creation of a forest's servers. A pure function maps the desired and the observed state to steps that can
//! run concurrently. An empty plan means that everything exists.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use forest_basics::binary::Sha256;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_hetzner::types::{CloudServer, CloudServerStatus, HetznerSshPublicKey};
use forest_hetzner::{HetznerApiError, HetznerErrorCode};

use crate::error::CliError;
use crate::machines::hetzner::firewall::{CloudFirewallPolicy, are_rules_equivalent};
use crate::machines::hetzner::inventory::CloudInventory;
use crate::machines::hetzner::labels::ForestCloudLabels;

/// Maximum number of servers in a placement group.
const MAX_PLACEMENT_GROUP_SIZE: usize = 10;

/// The server label that holds the [digest](digest_of_keys) of the SSH keys with which the server was ordered. The API does
/// not list them.
pub const SSH_KEYS_LABEL: &str = "login-keys";

/// The desired Hetzner resources of a forest: servers, firewall rules and SSH keys.
#[derive(Debug, Clone, PartialEq)]
pub struct DesiredCloudResources {
    /// The forest instance that owns the Hetzner resources.
    pub forest_labels: ForestCloudLabels,
    /// The nodes that need a Hetzner server.
    pub nodes: Vec<NodeId>,
    /// The SSH keys that may log in to the new servers.
    pub ssh_keys: Vec<SshPublicKey>,
    /// Policy of the forest's Hetzner firewall. Its rules also depend on the servers that exist.
    pub firewall: CloudFirewallPolicy,
}

/// An operator's SSH public key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SshPublicKey {
    /// Name under which the SSH key is uploaded to Hetzner, unless the project already has it under another name.
    pub name: String,
    /// The SSH public key in the format of a `.pub` file.
    pub text: String,
}

impl SshPublicKey {
    /// Finds this SSH public key in `keys` by its key data, ignoring name and comment.
    pub fn find_in<'a>(&self, keys: &'a [HetznerSshPublicKey]) -> Option<&'a HetznerSshPublicKey> {
        let data = |text: &str| text.split_whitespace().nth(1).map(str::to_owned);
        let own_data = data(&self.text)?;
        keys.iter().find(|key| data(&key.public_key).as_ref() == Some(&own_data))
    }

    /// Appends a digest of the key data to the name. Names are unique in a project, and different keys often have the
    /// same comment.
    #[must_use]
    pub fn with_unique_name(self) -> Self {
        let data = self.text.split_whitespace().nth(1).unwrap_or_default();
        Self { name: format!("{}-{}", self.name, Sha256::digest(data.as_bytes()).hex_prefix(4)), ..self }
    }
}

/// Returns 32 hexadecimal digits that depend on neither the order of `keys` nor their names and comments.
pub fn digest_of_keys(keys: &[SshPublicKey]) -> String {
    let data: BTreeSet<&str> = keys.iter().filter_map(|key| key.text.split_whitespace().nth(1)).collect();
    Sha256::digest(Vec::from_iter(data).join(" ")).hex_prefix(16)
}

/// One step of the plan that creates a forest's Hetzner servers and their supporting resources.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerCreationStep {
    UploadSshKey(SshPublicKey),
    CreateFirewall,
    /// Set the rules of the firewall with this ID.
    SetFirewallRules(u64),
    /// Create the placement group with this name.
    CreatePlacementGroup(String),
    /// Create a node's Hetzner server.
    CreateServer {
        node: NodeId,
        offer: usize,
        /// ID of the Hetzner firewall to apply to the new server.
        firewall: u64,
        group: u64,
        /// IDs of the SSH keys that may log in to the new server.
        ssh_keys: Vec<u64>,
    },
    /// Power on the server with this ID.
    PowerOn(u64),
    /// Delete a server whose creation failed.
    DeleteFailedServer(u64),
    /// Wait and plan again, because a server is being deleted.
    Wait,
}

/// Server creation failures that this command has encountered and that Hetzner's API listings do not reveal.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SoldOutOffersAndTakenNames {
    /// Indexes of the offers (pairs of server type and location) that are sold out.
    pub sold_out_offers: BTreeSet<usize>,
    /// Resource names that the Hetzner API rejected as already in use.
    pub taken_names: BTreeSet<String>,
    /// IDs of the servers whose creation failed.
    pub failed_servers: BTreeSet<u64>,
}

/// Reason why a forest's Hetzner servers cannot be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServerCreationBlocker {
    /// The Hetzner project has resources of another forest instance with the same name.
    #[error("the project has resources of another forest named {forest}: {}", .names.join(", "))]
    ForeignResources {
        forest: String,
        /// Names of the Hetzner resources that belong to another forest with the same name.
        names: Vec<String>,
    },
    /// A Hetzner resource without this forest's labels already has the name that a new resource needs.
    #[error("the project already has an unrelated resource named {0}")]
    NameTaken(String),
    /// All candidate server types are sold out in all candidate locations.
    #[error("all requested server types are sold out")]
    SoldOut,
    /// A server is missing, although the confirmed plan created none and therefore has no SSH keys.
    #[error("the server of {0} has disappeared since the plan was made")]
    ServerVanished(NodeId),
}

impl From<ServerCreationBlocker> for CliError {
    fn from(blocked: ServerCreationBlocker) -> Self {
        let reason = match blocked {
            ServerCreationBlocker::ForeignResources { .. } | ServerCreationBlocker::NameTaken(_) => {
                Reason::HetznerNameTaken
            }
            ServerCreationBlocker::SoldOut => Reason::HetznerUnavailable,
            ServerCreationBlocker::ServerVanished(_) => Reason::AgentUnreachable,
        };
        Self::with_remedy(reason, format!("Hetzner Cloud: {blocked}"))
    }
}

impl SoldOutOffersAndTakenNames {
    /// Records a failed server creation step. Returns `false` if planning again cannot help, in which case the command
    /// must fail.
    pub fn record_failure(
        &mut self,
        desired: &DesiredCloudResources,
        step: &ServerCreationStep,
        err: &HetznerApiError,
    ) -> bool {
        match (step, err.code()) {
            (ServerCreationStep::CreateServer { offer, .. }, _) if err.is_sold_out() => {
                self.sold_out_offers.insert(*offer);
            }
            (_, Some(HetznerErrorCode::Uniqueness)) => {
                let Some(name) = step.created_resource_name(desired) else { return false };
                self.taken_names.insert(name);
            }
            // The resource was deleted concurrently, which the next listing will show.
            (
                ServerCreationStep::PowerOn(_)
                | ServerCreationStep::DeleteFailedServer(_)
                | ServerCreationStep::SetFirewallRules(_),
                Some(HetznerErrorCode::NotFound),
            ) => {}
            _ => return false,
        }
        true
    }
}

impl ServerCreationStep {
    /// Returns the name of the Hetzner resource that a plan step creates.
    fn created_resource_name(&self, desired: &DesiredCloudResources) -> Option<String> {
        match self {
            Self::UploadSshKey(key) => Some(key.name.clone()),
            Self::CreateFirewall => Some(desired.forest_labels.firewall_name()),
            Self::CreatePlacementGroup(name) => Some(name.clone()),
            Self::CreateServer { node, .. } => Some(node.to_string()),
            Self::SetFirewallRules(_) | Self::PowerOn(_) | Self::DeleteFailedServer(_) | Self::Wait => None,
        }
    }
}

/// Returns the next steps towards creating a forest's Hetzner servers, which can run concurrently. `offer_count` is the
/// number of offers (pairs of server type and location), which are tried in index order.
pub fn next_steps(
    desired: &DesiredCloudResources,
    offer_count: usize,
    inventory: &CloudInventory,
    failed_attempts: &SoldOutOffersAndTakenNames,
) -> Result<Vec<ServerCreationStep>, ServerCreationBlocker> {
    let names = inventory.foreign_names(&desired.forest_labels);
    if !names.is_empty() {
        return Err(ServerCreationBlocker::ForeignResources {
            forest: desired.forest_labels.forest.to_string(),
            names,
        });
    }

    // Create the supporting resources first, so that servers are behind the firewall from the start.
    let mut steps = prerequisite_steps(desired, inventory);
    if steps.is_empty()
        && let Some(firewall) = inventory.firewalls.first()
    {
        steps = server_steps(desired, offer_count, inventory, failed_attempts, firewall.id)?;
    }

    let new_names = steps.iter().filter_map(|step| step.created_resource_name(desired));
    match new_names.into_iter().find(|name| failed_attempts.taken_names.contains(name)) {
        Some(name) => Err(ServerCreationBlocker::NameTaken(name)),
        None => Ok(steps),
    }
}

/// Returns the steps that complete the resources which servers need: the SSH keys, placement groups and the firewall.
fn prerequisite_steps(
    desired: &DesiredCloudResources,
    inventory: &CloudInventory,
) -> Vec<ServerCreationStep> {
    let mut steps = Vec::new();
    for key in &desired.ssh_keys {
        if key.find_in(&inventory.ssh_keys).is_none() {
            steps.push(ServerCreationStep::UploadSshKey(key.clone()));
        }
    }

    let mut groups: BTreeSet<String> = assign_placement_groups(desired, inventory).into_values().collect();
    groups.retain(|name| inventory.placement_groups.iter().all(|group| group.name != *name));
    steps.extend(groups.into_iter().map(ServerCreationStep::CreatePlacementGroup));

    if let Some(firewall) = inventory.firewalls.first() {
        let rules = desired.firewall.updated_rules(&inventory.servers, &firewall.rules);
        if !are_rules_equivalent(&firewall.rules, &rules) {
            steps.push(ServerCreationStep::SetFirewallRules(firewall.id));
        }
    } else {
        steps.push(ServerCreationStep::CreateFirewall);
    }
    steps
}

/// Returns the name of the placement group for each node without a server. The fullest group with room comes first,
/// because Hetzner keeps only the servers of one group on different hosts.
fn assign_placement_groups<'a>(
    desired: &'a DesiredCloudResources,
    inventory: &CloudInventory,
) -> BTreeMap<&'a NodeId, String> {
    let mut existing: Vec<_> =
        inventory.placement_groups.iter().map(|group| (group.name.clone(), group.servers.len())).collect();
    existing.sort_by_key(|(name, size)| (Reverse(*size), name.clone()));
    let new = (1..)
        .map(|number| (desired.forest_labels.placement_group_name(number), 0))
        .filter(|(name, _)| inventory.placement_groups.iter().all(|group| group.name != *name));
    let places = existing
        .into_iter()
        .chain(new)
        .flat_map(|(name, size)| std::iter::repeat_n(name, MAX_PLACEMENT_GROUP_SIZE.saturating_sub(size)));
    let unplaced = desired
        .nodes
        .iter()
        .filter(|node| inventory.servers.iter().all(|server| server.name != node.as_str()));
    unplaced.zip(places).collect()
}

fn server_steps(
    desired: &DesiredCloudResources,
    offer_count: usize,
    inventory: &CloudInventory,
    failed_attempts: &SoldOutOffersAndTakenNames,
    firewall: u64,
) -> Result<Vec<ServerCreationStep>, ServerCreationBlocker> {
    let groups = assign_placement_groups(desired, inventory);
    let mut steps = Vec::new();
    for node in &desired.nodes {
        if let Some(server) = inventory.servers.iter().find(|server| server.name == node.as_str()) {
            steps.extend(step_for_existing_server(server, failed_attempts));
            continue;
        }

        let uploaded = desired.ssh_keys.iter().filter_map(|key| key.find_in(&inventory.ssh_keys));
        let ssh_keys: Vec<u64> = uploaded.map(|key| key.id).collect();
        // Hetzner would give such a server a root password.
        if ssh_keys.is_empty() {
            return Err(ServerCreationBlocker::ServerVanished(node.clone()));
        }

        let offer = (0..offer_count)
            .find(|offer| !failed_attempts.sold_out_offers.contains(offer))
            .ok_or(ServerCreationBlocker::SoldOut)?;

        let group = inventory
            .placement_groups
            .iter()
            .find(|candidate| Some(&candidate.name) == groups.get(node))
            .map_or(0, |candidate| candidate.id);
        steps.push(ServerCreationStep::CreateServer { node: node.clone(), offer, firewall, group, ssh_keys });
    }
    Ok(steps)
}

/// Returns the step, such as powering on, that an existing Hetzner server still needs, if any.
fn step_for_existing_server(
    server: &CloudServer,
    failed_attempts: &SoldOutOffersAndTakenNames,
) -> Option<ServerCreationStep> {
    match server.status {
        CloudServerStatus::Deleting => Some(ServerCreationStep::Wait),
        _ if failed_attempts.failed_servers.contains(&server.id) => {
            Some(ServerCreationStep::DeleteFailedServer(server.id))
        }
        CloudServerStatus::Off => Some(ServerCreationStep::PowerOn(server.id)),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
