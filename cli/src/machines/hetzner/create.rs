//! Executes [`plan`] in rounds: lists the resources, runs all planned steps concurrently, waits for their
//! actions, and repeats.

pub mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_hetzner::types::{
    CloudFirewallRef, CloudServer, CreateServerRequest, FirewallRule, HetznerAction, NewServerIpFamilies,
    ResourceLabels,
};
use forest_hetzner::{HetznerApiError, HetznerClient};
use futures::future::{LocalBoxFuture, join_all};
use tokio::time::Instant;

use self::plan::{DesiredCloudResources, ServerCreationStep, SoldOutOffersAndTakenNames};
use super::destroy::{delete_servers, delete_unused_ssh_keys, destroy_resources, timeout_error};
use super::inventory::CloudInventory;
use super::labels::{ForestCloudLabels, MANAGED_BY_LABEL, to_labels};
use super::offers::HetznerServerOffer;
use super::record::NewNodesConcurrentRemovalStatus;
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;

/// Poll interval while waiting for a server to be deleted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Per-node inputs for a new server.
pub struct NodeUserData {
    /// User data for cloud-init.
    pub text: Secret,
    /// The server labels that name the SSH host key, the node's key and any Storage Box subaccount in the user data.
    pub labels: ResourceLabels,
}

/// Source of the user data for new servers. It is called immediately before each attempt to create a server.
pub trait CloudInitUserDataGenerator {
    /// Admits the keys in the user data of `nodes`, in place of any that they have had.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the document cannot be signed.
    fn admit(&self, nodes: &[&NodeId]) -> Result<(), CliError>;

    /// Returns the user data of `node`, and creates its subaccount if it needs one.
    fn user_data_for<'a>(&'a self, node: &'a NodeId) -> LocalBoxFuture<'a, Result<NodeUserData, CliError>>;
}

/// A function that asks the operator to agree to an expensive offer, and fails without consent.
pub type ServerPriceConfirmation<'a> = dyn Fn(&HetznerServerOffer) -> Result<(), CliError> + 'a;

/// An operation that creates the servers for a set of nodes.
pub struct CloudServerCreation<'a> {
    pub api: &'a HetznerClient,
    /// The desired Hetzner resources: servers, firewall rules and SSH keys.
    pub desired: &'a DesiredCloudResources,
    /// Candidate server types and locations, best first.
    pub offers: &'a [HetznerServerOffer],
    /// Asks the operator before an offer is ordered that costs much more than the first one.
    pub confirm_price: &'a ServerPriceConfirmation<'a>,
    /// Source of each server's cloud-init user data.
    pub user_data_source: &'a dyn CloudInitUserDataGenerator,
    /// Whether servers get an IPv4 address in addition to IPv6.
    pub ipv4: bool,
    /// ID of the private network to which servers are attached.
    pub network: Option<u64>,
    /// Reads from the registry whether the nodes being created are still members of the forest.
    pub check_membership: &'a dyn Fn() -> Result<NewNodesConcurrentRemovalStatus, CliError>,
    /// Fails if the servers would wait for their binaries in vain, so that no further one is ordered.
    pub require_binaries: &'a dyn Fn() -> Result<(), CliError>,
}

impl CloudServerCreation<'_> {
    /// Creates the missing resources and returns the nodes' servers, in node order.
    ///
    /// The API cannot distinguish a resource that another command deleted from one that never existed, but the registry
    /// record can. The record is therefore read before each round and once more at the end. A teardown that updates the
    /// record after that sees every created resource.
    ///
    /// # Errors
    /// Returns a [`CliError`] if creation fails. The resources created so far remain, and the next command resumes from
    /// there. If the nodes are no longer wanted, the resources that this command has created are deleted.
    pub async fn run(
        &self,
        timeout: Duration,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<CloudServer>, CliError> {
        let inventory = CloudInventory::fetch(self.api, &self.desired.forest_labels).await?;
        let earlier: Vec<u64> = inventory.servers.iter().map(|server| server.id).collect();
        let result = self.create_missing(inventory, timeout, progress).await;
        match (self.check_membership)() {
            Ok(NewNodesConcurrentRemovalStatus::AllMembers) => result,
            Ok(membership) => Err(self.roll_back(&membership, &earlier, timeout).await),
            Err(read_error) => result.and(Err(read_error)),
        }
    }

    async fn create_missing(
        &self,
        mut inventory: CloudInventory,
        timeout: Duration,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<CloudServer>, CliError> {
        let mut failed_attempts = SoldOutOffersAndTakenNames::default();
        let mut confirmed_types = BTreeSet::new();
        let mut deadline = Instant::now() + timeout;

        loop {
            let steps = plan::next_steps(self.desired, self.offers.len(), &inventory, &failed_attempts)?;
            if steps.is_empty() {
                let server_for =
                    |node: &NodeId| inventory.servers.iter().find(|server| server.name == node.as_str());
                let servers: Vec<_> = self.desired.nodes.iter().filter_map(server_for).cloned().collect();
                if failed_attempts.sold_out_offers.contains(&0) {
                    self.report_substitutes(&servers, progress);
                }
                return Ok(servers);
            }

            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(timeout_error(&self.desired.forest_labels, timeout));
            }

            // A type that the forest already has needs no confirmation.
            confirmed_types.extend(inventory.servers.iter().map(|server| server.server_type.name.clone()));
            let mut ordered = new_servers(&steps).map(|(_, offer)| &self.offers[offer]);
            if let Some(offer) = ordered.find(|offer| offer.costs_much_more_than(&self.offers[0]))
                && confirmed_types.insert(offer.server_type.clone())
            {
                progress.clear();
                (self.confirm_price)(offer)?;
                // The time that the operator takes to answer does not count.
                deadline = Instant::now() + remaining;
            }

            let membership = (self.check_membership)()?;
            if membership != NewNodesConcurrentRemovalStatus::AllMembers {
                return Err(removed_concurrently_error(&self.desired.forest_labels, &membership));
            }

            for (node, offer) in new_servers(&steps) {
                let HetznerServerOffer { server_type, location, .. } = &self.offers[offer];
                progress.set_status(node.as_str(), &format!("creating a {server_type} server in {location}"));
            }
            let user_data = self.build_user_data(&steps).await?;
            (self.require_binaries)()?;
            let current = inventory.firewalls.first().map(|firewall| firewall.rules.as_slice());
            let rules = self.desired.firewall.updated_rules(&inventory.servers, current.unwrap_or_default());
            self.run_round(&steps, &user_data, &rules, &mut failed_attempts, remaining).await?;
            inventory = CloudInventory::fetch(self.api, &self.desired.forest_labels).await?;
        }
    }

    /// Names each of `servers` that differs from the plan's offer, which was sold out. That explains another price.
    fn report_substitutes(&self, servers: &[CloudServer], progress: &ProgressReporter) {
        let planned = format!("{} in {}", self.offers[0].server_type, self.offers[0].location);
        for server in servers {
            let created = format!("{} in {}", server.server_type.name, server.location.name);
            if created != planned {
                progress.print_line(&server.name, &format!("got a {created}, because {planned} is sold out"));
            }
        }
    }

    /// Admits the keys and builds the cloud-init user data of the servers that the given plan steps create.
    async fn build_user_data(
        &self,
        steps: &[ServerCreationStep],
    ) -> Result<BTreeMap<NodeId, NodeUserData>, CliError> {
        let nodes: Vec<&NodeId> = new_servers(steps).map(|(node, _)| node).collect();
        if !nodes.is_empty() {
            self.user_data_source.admit(&nodes)?;
        }
        let mut user_data = BTreeMap::new();
        // This is sequential because a Storage Box creates one account at a time.
        for node in nodes {
            user_data.insert(node.clone(), self.user_data_source.user_data_for(node).await?);
        }
        Ok(user_data)
    }

    /// Deletes the Hetzner resources of nodes that another command removed during their creation, and returns the error
    /// to report.
    async fn roll_back(
        &self,
        membership: &NewNodesConcurrentRemovalStatus,
        earlier: &[u64],
        timeout: Duration,
    ) -> CliError {
        let forest_labels = &self.desired.forest_labels;
        let failure = removed_concurrently_error(forest_labels, membership);
        let Err(err) = self.delete_new_resources(membership, earlier, timeout).await else { return failure };
        let message = format!(
            "{}; failed to delete the resources that this command created: {}",
            failure.message, err.message
        );
        let next = format!(
            "delete the resources labelled instance={} in the Hetzner console",
            forest_labels.instance_id
        );
        CliError::new(failure.reason, message).with_next(next)
    }

    /// Deletes the unwanted resources except the `earlier` servers, which may hold data. A client of the share can
    /// feign a teardown by deleting files, whereas a real one deletes those servers itself.
    async fn delete_new_resources(
        &self,
        membership: &NewNodesConcurrentRemovalStatus,
        earlier: &[u64],
        timeout: Duration,
    ) -> Result<(), CliError> {
        let forest_labels = &self.desired.forest_labels;
        let servers = CloudInventory::fetch(self.api, forest_labels).await?.owned_by(forest_labels).servers;
        let (kept, mut new): (Vec<_>, Vec<_>) =
            servers.iter().partition(|server| earlier.contains(&server.id));
        if let NewNodesConcurrentRemovalStatus::NodesRemoved(nodes) = membership {
            new.retain(|server| nodes.iter().any(|node| node.as_str() == server.name));
        } else if kept.is_empty() {
            destroy_resources(self.api, forest_labels, timeout).await?;
            return Ok(delete_unused_ssh_keys(self.api).await?);
        }
        let ids: Vec<u64> = new.iter().map(|server| server.id).collect();
        Ok(delete_servers(self.api, &ids, timeout).await?)
    }

    /// Runs server creation steps concurrently and waits for their asynchronous Hetzner actions. Recoverable failures
    /// are recorded for the next plan. The first unrecoverable failure is returned after all steps have finished.
    async fn run_round(
        &self,
        steps: &[ServerCreationStep],
        user_data: &BTreeMap<NodeId, NodeUserData>,
        rules: &[FirewallRule],
        failed_attempts: &mut SoldOutOffersAndTakenNames,
        remaining: Duration,
    ) -> Result<(), HetznerApiError> {
        let results = join_all(steps.iter().map(|step| self.run_step(step, user_data, rules))).await;
        let mut actions = Vec::new();
        let mut failure = None;
        for (step, result) in steps.iter().zip(results) {
            match result {
                Ok(started) => {
                    actions.extend(started.actions.into_iter().map(|action| (action, started.server)));
                }
                Err(err) if failed_attempts.record_failure(self.desired, step, &err) => {}
                Err(err) => failure = failure.or(Some(err)),
            }
        }

        let finished =
            self.api.wait_for_actions(actions.iter().map(|(action, _)| action.clone()), remaining).await?;
        for (action, server) in actions {
            let Some(err) = finished.get(&action.id).and_then(HetznerAction::failure) else { continue };
            match server {
                Some((server, offer)) => {
                    failed_attempts.failed_servers.insert(server);
                    if err.is_sold_out() {
                        failed_attempts.sold_out_offers.insert(offer);
                    } else if failed_attempts.failed_servers.len() > self.desired.nodes.len() {
                        failure = failure.or(Some(err));
                    }
                }
                None => failure = failure.or(Some(err)),
            }
        }

        match failure {
            Some(err) => Err(err),
            None => Ok(()),
        }
    }

    async fn run_step(
        &self,
        step: &ServerCreationStep,
        user_data: &BTreeMap<NodeId, NodeUserData>,
        rules: &[FirewallRule],
    ) -> Result<PendingHetznerCreationActions, HetznerApiError> {
        let forest_labels = &self.desired.forest_labels;
        let mut server = None;

        let actions = match step {
            ServerCreationStep::UploadSshKey(key) => {
                self.api.create_ssh_key(&key.name, &key.text, &to_labels(&[MANAGED_BY_LABEL])).await?;
                Vec::new()
            }
            ServerCreationStep::CreateFirewall => {
                let server_selector = forest_labels.firewall_selector();
                let name = forest_labels.firewall_name();
                self.api.create_firewall(&name, &forest_labels.labels(), rules, &server_selector).await?;
                Vec::new()
            }
            ServerCreationStep::SetFirewallRules(firewall) => self.api.set_rules(*firewall, rules).await?,
            ServerCreationStep::CreatePlacementGroup(name) => {
                self.api.create_placement_group(name, &forest_labels.labels()).await?;
                Vec::new()
            }
            ServerCreationStep::CreateServer { node, offer, firewall, group, ssh_keys } => {
                let mut labels = forest_labels.node_labels(node);
                labels.extend(user_data[node].labels.clone());
                labels.insert(plan::SSH_KEYS_LABEL.to_owned(), plan::digest_of_keys(&self.desired.ssh_keys));
                let HetznerServerOffer { server_type, location, image_id, .. } = &self.offers[*offer];
                let request = CreateServerRequest {
                    name: node.to_string(),
                    server_type: server_type.clone(),
                    location: location.clone(),
                    image: *image_id,
                    ssh_keys: ssh_keys.clone(),
                    user_data: user_data[node].text.clone(),
                    labels,
                    firewalls: vec![CloudFirewallRef { firewall: *firewall }],
                    placement_group: Some(*group),
                    public_net: NewServerIpFamilies { enable_ipv4: self.ipv4, enable_ipv6: true },
                    networks: Vec::from_iter(self.network),
                    start_after_create: true,
                };

                let created = self.api.create_server(&request).await?;
                server = Some((created.server.id, *offer));
                created.actions().cloned().collect()
            }
            ServerCreationStep::PowerOn(id) => vec![self.api.power_on(*id).await?],
            ServerCreationStep::DeleteFailedServer(id) => {
                self.api.delete_server(*id).await?.into_iter().collect()
            }
            ServerCreationStep::Wait => {
                Poller::without_timeout(POLL_INTERVAL).pause().await;
                Vec::new()
            }
        };
        Ok(PendingHetznerCreationActions { actions, server })
    }
}

/// The asynchronous Hetzner actions that a server creation step started, and the ID and offer index of the server that
/// it created, if any.
struct PendingHetznerCreationActions {
    actions: Vec<HetznerAction>,
    server: Option<(u64, usize)>,
}

/// Returns the node and the offer index of each server that `steps` create.
fn new_servers(steps: &[ServerCreationStep]) -> impl Iterator<Item = (&NodeId, usize)> {
    steps.iter().filter_map(|step| match step {
        ServerCreationStep::CreateServer { node, offer, .. } => Some((node, *offer)),
        _ => None,
    })
}

fn removed_concurrently_error(
    forest_labels: &ForestCloudLabels,
    membership: &NewNodesConcurrentRemovalStatus,
) -> CliError {
    let forest = &forest_labels.forest;
    let event = match membership {
        NewNodesConcurrentRemovalStatus::NodesRemoved(nodes) => {
            let names: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
            format!("another command removed {} from forest {forest}", names.join(", "))
        }
        _ => format!("another command tore down forest {forest}"),
    };
    let message = format!("{event} while servers were being created");
    CliError::with_remedy(Reason::TornDown, message)
}
