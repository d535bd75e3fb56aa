//! Creates a forest's cloud servers in coordination with the registry. A node that another command has removed in the
//! meantime gets no server, or its new server is deleted again.

use std::time::Duration;

use forest_core::id::NodeId;

use super::api::HetznerClient;
use super::api::types::CloudServer;
use super::create::plan::{DesiredCloudResources, SshPublicKey};
use super::create::{CloudInitUserDataGenerator, CloudServerCreation, ServerPriceConfirmation};
use super::firewall::CloudFirewallPolicy;
use super::offers::HetznerServerOffer;
use super::record;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::share::registry_client::RegistryClient;
use crate::ui::progress::ProgressReporter;

/// Settings shared by all of a forest's new Hetzner servers.
pub struct CloudServerTemplate<'a> {
    /// Candidate server types and locations, best first.
    pub offers: &'a [HetznerServerOffer],
    /// Asks the operator before an offer is ordered that costs much more than the first one.
    pub confirm_price: &'a ServerPriceConfirmation<'a>,
    /// SSH key that may log in to the new servers.
    pub key: Option<SshPublicKey>,
    /// Source of each server's cloud-init user data.
    pub user_data_source: &'a dyn CloudInitUserDataGenerator,
    /// Whether servers get an IPv4 address in addition to IPv6.
    pub ipv4: bool,
}

/// The Hetzner Cloud API and registry clients that are used to create a forest's servers.
pub struct CloudServerProvisioner<'a> {
    pub api: &'a HetznerClient,
    pub registry_client: &'a RegistryClient,
}

impl CloudServerProvisioner<'_> {
    /// Creates the missing Hetzner servers of the given nodes.
    ///
    /// # Errors
    /// Returns a [`CliError`] if creation fails. The resources created so far remain, and the next command resumes from
    /// there. If another command tore the forest down in the meantime, they are deleted.
    pub async fn create_servers(
        &self,
        record: &ForestRecord,
        nodes: Vec<NodeId>,
        template: &CloudServerTemplate<'_>,
        timeout: Duration,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<CloudServer>, CliError> {
        let desired = DesiredCloudResources {
            forest_labels: record.forest_labels(),
            nodes,
            key: template.key.clone(),
            firewall: CloudFirewallPolicy::read(self.registry_client, record)?,
        };
        let CloudServerTemplate { offers, confirm_price, user_data_source, ipv4, .. } = *template;
        let check_membership = || {
            Ok(record::membership_status(
                ForestRecord::read(
                    self.registry_client,
                    &self.registry_client.read(&record.id)?,
                    &record.id,
                )?,
                &desired.forest_labels,
                &desired.nodes,
            ))
        };
        let creation = CloudServerCreation {
            api: self.api,
            desired: &desired,
            offers,
            confirm_price,
            user_data_source,
            ipv4,
            check_membership: &check_membership,
        };
        creation.run(timeout, progress).await
    }
}
