//! The services that only some providers have beside their machines, with one trait for each.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::Secret;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::HetznerSpec;

use super::NodeOutcome;
use super::cost::MonthlyCost;
use super::discovery::LocatedForest;
use super::load_balancer::LoadBalancers;
use super::shutdown::ForestShutdown;
use super::ssh_keys::SshKeyStore;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::ui::progress::ProgressReporter;

/// The services of one provider. The default has none.
#[derive(Default)]
pub(crate) struct ProviderServices {
    pub(crate) firewall: Option<Rc<dyn ProviderFirewall>>,
    pub(crate) dns: Option<Rc<dyn DnsRecords>>,
    pub(crate) load_balancers: Option<Rc<dyn LoadBalancers>>,
    /// The store of the machines' ssh keys, if the spec decides who may log in.
    pub(crate) ssh_keys: Option<Rc<dyn SshKeyStore>>,
    pub(crate) share_accounts: Option<Rc<dyn ShareAccounts>>,
    pub(crate) billing: Option<Rc<dyn Billing>>,
    pub(crate) processes: Option<Rc<dyn LocalProcesses>>,
    /// This device's defaults for the cloud servers of a new forest. No later command reads them.
    pub(crate) server_defaults: HetznerSpec,
}

impl ProviderServices {
    /// Returns the current cost of the provider's resources, or `None` if there is no cost or it is unknown.
    pub(crate) async fn cost(&self) -> Option<MonthlyCost> {
        self.billing.as_ref()?.cost().await
    }

    /// Returns how the forest's processes ended, if none is running. That is never known of remote machines.
    pub(crate) fn detect_shutdown(&self, forest: &ForestId) -> Option<ForestShutdown> {
        self.processes.as_ref()?.detect_shutdown(forest)
    }

    /// Returns those of `hostnames` whose DNS records the provider can keep current.
    pub(crate) async fn managed_hostnames(
        &self,
        record: &ForestRecord,
        hostnames: &[String],
    ) -> Result<ManagedHostnames, CliError> {
        let Some(dns) = &self.dns else { return Ok(ManagedHostnames::default()) };
        dns.find_managed(record, hostnames).await
    }
}

/// The differences between a cloud firewall and a forest's spec.
#[derive(Default)]
pub(crate) struct FirewallReview {
    /// What the next update does, such as `opens 8081/tcp to ::/0`.
    pub(crate) changes: Vec<String>,
    /// A message for each rule that an update keeps, although it opens a port of the forest further than the spec does.
    pub(crate) exposures: Vec<String>,
}

/// The cloud firewall in front of a forest's machines. [`Machines::reconcile`](super::Machines::reconcile) updates it.
#[async_trait(?Send)]
pub(crate) trait ProviderFirewall {
    /// Compares it with the rules that `document` requires for the existing machines.
    async fn review(
        &self,
        forest: &LocatedForest<'_>,
        document: &ForestDocument,
    ) -> Result<FirewallReview, CliError>;

    /// Fails if it cannot hold the rules of `document` while the machines of `started` run beside all present ones.
    async fn check_size(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        started: &[NodeId],
    ) -> Result<(), CliError>;

    /// Opens the port on which a CA validates the nodes. What the signed document requires stays in place.
    async fn open_challenge_port(&self, record: &ForestRecord) -> Result<(), CliError>;
}

/// The names in `clients.hostnames` that follow the forest's nodes.
#[derive(Default)]
pub(crate) struct ManagedHostnames {
    pub(crate) names: Vec<String>,
    /// The addresses to which each of them leads now.
    pub(crate) addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Remarks about their existing records, for the plan.
    pub(crate) notes: Vec<String>,
}

/// The address records of `clients.hostnames`, in the zones that the provider hosts.
#[async_trait(?Send)]
pub(crate) trait DnsRecords {
    /// Returns those of `hostnames` that are in such a zone.
    async fn find_managed(
        &self,
        record: &ForestRecord,
        hostnames: &[String],
    ) -> Result<ManagedHostnames, CliError>;

    /// Makes the records follow the signed document, without those of the `withdrawn` nodes. Returns their longest TTL.
    async fn publish(&self, record: &ForestRecord, withdrawn: &[NodeId]) -> Result<Duration, CliError>;

    /// Publishes the host names of `target`, which has automatic certificates and is not signed yet, beside those of the
    /// signed document.
    async fn publish_planned(&self, record: &ForestRecord, target: &ForestDocument) -> Result<(), CliError>;
}

/// The accounts with which the nodes mount the share, if the provider has created them.
#[async_trait(?Send)]
pub(crate) trait ShareAccounts {
    /// Gives `node` a new account, and revokes the old one. After a failure, one of them still works.
    async fn rotate(
        &self,
        forest: &LocatedForest<'_>,
        node: &NodeId,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError>;
}

/// The prices of a provider that charges for its resources.
#[async_trait(?Send)]
pub(crate) trait Billing {
    /// Returns the current cost of the resources, or `None` if it is unknown.
    async fn cost(&self) -> Option<MonthlyCost>;
}

/// The processes of a forest whose nodes run on this machine.
#[async_trait(?Send)]
pub(crate) trait LocalProcesses {
    /// Stops all nodes at once and keeps their data. Returns the result for each node.
    async fn stop_all(&self, record: &ForestRecord) -> Vec<NodeOutcome>;

    /// Returns how the processes ended, if none is running.
    fn detect_shutdown(&self, forest: &ForestId) -> Option<ForestShutdown>;

    /// Configures the nodes to pass these signed variables to their engines. Returns a message that says when they take
    /// effect.
    async fn set_env(
        &self,
        record: &ForestRecord,
        values: &[(String, Secret)],
        progress: &mut ProgressReporter,
    ) -> Result<String, CliError>;
}
