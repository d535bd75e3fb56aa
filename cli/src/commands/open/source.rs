//! Reads the data of the status page, from a forest that morpheus planted or from one that was set up by hand.

use forest_core::id::{ForestId, NodeId};
use forest_core::output::ClientListOutput;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::rpc::ListClients;

use crate::commands::status::targets_from_entries;
use crate::error::CliError;
use crate::machines::Provider;
use crate::machines::discovery::LocatedForest;
use crate::machines::discovery::NodeWithoutAddress;
use crate::machines::shutdown::ForestShutdown;
use crate::record::ForestRecord;
use crate::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::progress::ProgressReporter;

/// A forest with the nodes that it had at one moment.
pub(super) trait PageDataSource: Sized {
    fn forest(&self) -> &ForestId;

    fn http(&self) -> &NodeProbeHttpClient;

    /// Returns the client of the share, if one is configured.
    fn share(&self) -> Option<&RegistryClient>;

    /// Returns the nodes that can be probed.
    fn targets(&self) -> &[NodeProbeAddress];

    /// Returns the nodes without a known address.
    fn absent(&self) -> &[NodeWithoutAddress];

    /// Returns whether the operator has stopped the forest.
    fn is_stopped(&self) -> bool {
        false
    }

    /// Returns the same forest with the nodes that it has according to `registry`.
    async fn relocate(&self, registry: &Registry) -> Result<Self, CliError>;

    /// Asks `node` for the clients of the whole forest.
    async fn list_clients(&self, node: &NodeId) -> Result<ClientListOutput, CliError>;
}

impl PageDataSource for LocatedForest<'_> {
    fn forest(&self) -> &ForestId {
        &self.record.id
    }

    fn http(&self) -> &NodeProbeHttpClient {
        self.provider.http()
    }

    fn share(&self) -> Option<&RegistryClient> {
        Some(self.provider.registry_client())
    }

    fn targets(&self) -> &[NodeProbeAddress] {
        &self.nodes.targets
    }

    fn absent(&self) -> &[NodeWithoutAddress] {
        &self.nodes.absent
    }

    fn is_stopped(&self) -> bool {
        self.provider.machines.detect_shutdown(&self.record.id) == Some(ForestShutdown::Stopped)
    }

    async fn relocate(&self, registry: &Registry) -> Result<Self, CliError> {
        let record = ForestRecord::require_live(self.provider.registry_client(), registry, &self.record.id)?;
        Ok(Self::locate(self.provider, registry, record).await)
    }

    async fn list_clients(&self, node: &NodeId) -> Result<ClientListOutput, CliError> {
        self.query(node, ListClients, &mut ProgressReporter::silent()).await
    }
}

/// A forest of self-registered nodes, on which morpheus cannot run commands.
pub(super) struct UnmanagedForestSource {
    forest: ForestId,
    http: NodeProbeHttpClient,
    share: Option<RegistryClient>,
    targets: Vec<NodeProbeAddress>,
}

impl UnmanagedForestSource {
    pub(super) fn new(
        forest: &ForestId,
        registry: &Registry,
        http: NodeProbeHttpClient,
        share: Option<RegistryClient>,
    ) -> Self {
        Self { forest: forest.clone(), http, share, targets: targets_from_entries(registry, forest).0 }
    }
}

impl PageDataSource for UnmanagedForestSource {
    fn forest(&self) -> &ForestId {
        &self.forest
    }

    fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    fn share(&self) -> Option<&RegistryClient> {
        self.share.as_ref()
    }

    fn targets(&self) -> &[NodeProbeAddress] {
        &self.targets
    }

    fn absent(&self) -> &[NodeWithoutAddress] {
        &[]
    }

    async fn relocate(&self, registry: &Registry) -> Result<Self, CliError> {
        Ok(Self::new(&self.forest, registry, self.http.clone(), self.share.clone()))
    }

    async fn list_clients(&self, _: &NodeId) -> Result<ClientListOutput, CliError> {
        let message = "morpheus did not plant this forest and cannot list its clients; run `forest-agent clients` on a node";
        Err(CliError::new(Reason::NotSupported, message))
    }
}
