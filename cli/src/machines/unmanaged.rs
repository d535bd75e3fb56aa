//! The provider of a forest whose nodes were set up by hand or by a tool such as Ansible.
//!
//! Such a forest has no operator, and morpheus has no access to its machines. It can only be observed.

use async_trait::async_trait;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::registry::Registry;

use super::context::{ForestAccess, OpenedForest};
use super::services::ProviderServices;
use super::{
    MachineDrift, MachineOrder, MachineTeardownOptions, Machines, NodeOutcome, NodeRevocation, Provider,
    unmanaged_forest_error,
};
use crate::args::NodeBinaryAndMachineArgs;
use crate::binaries::server_download::NatsServerDownloader;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult, NodeWithoutAddress, OrphanedResource};
use crate::record::ForestRecord;
use crate::record::artifacts::ShareArtifactRef;
use crate::share::registry_client::RegistryClient;
use crate::transport::Transport;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::progress::ProgressReporter;

/// Opens a forest that morpheus did not plant.
///
/// # Errors
/// Fails with `not_supported` unless `access` only observes the forest.
pub(super) fn open(
    registry_client: RegistryClient,
    registry: Registry,
    record: ForestRecord,
    access: ForestAccess,
    env: &EnvironmentVariables,
) -> Result<OpenedForest, CliError> {
    if access == ForestAccess::Manage {
        return Err(match registry_client.read_signed(&record.id) {
            // This may be another operator's forest, whose record a client of the share has deleted.
            Err(error) if error.reason != Reason::DocumentMissing => error,
            _ => unmanaged_forest_error(&record.id),
        });
    }
    let provider = Provider {
        machines: std::rc::Rc::new(UnmanagedMachines),
        services: ProviderServices::default(),
        env: env.clone(),
        kind: None,
        registry_client,
        http: NodeProbeHttpClient::new()?,
    };
    Ok(OpenedForest { provider, registry, record })
}

/// Machines that are known only by the addresses that their nodes have registered.
struct UnmanagedMachines;

#[async_trait(?Send)]
impl Machines for UnmanagedMachines {
    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult {
        let entries = registry.entries(&record.id);
        let mut targets = Vec::new();
        let mut absent = Vec::new();
        for node in &record.members {
            match NodeProbeAddress::from_entries(&entries, node) {
                Some(target) => targets.push(target),
                None => absent.push(NodeWithoutAddress {
                    node_id: node.to_string(),
                    error: "the node has not registered a valid address".to_owned(),
                }),
            }
        }
        NodeDiscoveryResult { targets, absent, ..NodeDiscoveryResult::default() }
    }

    fn new_record(&self, _: &Registry, forest: &ForestId) -> Result<ForestRecord, CliError> {
        Err(unmanaged_forest_error(forest))
    }

    async fn inspect(
        &self,
        _: &LocatedForest<'_>,
        _: &NodeBinaryAndMachineArgs,
    ) -> Result<MachineDrift, CliError> {
        Ok(MachineDrift::default())
    }

    async fn reconcile(&self, _: &ForestRecord, _: &[OrphanedResource]) -> Result<(), CliError> {
        Ok(())
    }

    async fn order<'a>(
        &'a self,
        _: &Registry,
        record: &ForestRecord,
        _: &[NodeId],
        _: &NodeBinaryAndMachineArgs,
        _: NatsServerDownloader<'_>,
    ) -> Result<Box<dyn MachineOrder + 'a>, CliError> {
        Err(unmanaged_forest_error(&record.id))
    }

    async fn access<'a>(
        &'a self,
        record: &ForestRecord,
        _: &NodeId,
    ) -> Result<Box<dyn Transport + 'a>, CliError> {
        Err(unmanaged_forest_error(&record.id))
    }

    async fn destroy(&self, record: &ForestRecord, _: &NodeId) -> Result<(), CliError> {
        Err(unmanaged_forest_error(&record.id))
    }

    async fn destroy_all(
        &self,
        _: &Registry,
        record: &ForestRecord,
        _: MachineTeardownOptions,
        _: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError> {
        Err(unmanaged_forest_error(&record.id))
    }

    async fn forget_forest(&self, _: &ForestRecord) -> Result<(), CliError> {
        Ok(())
    }

    async fn find_artifact(&self, _: &ForestRecord, _: &ShareArtifactRef) -> Result<bool, CliError> {
        Ok(false)
    }
}

#[async_trait(?Send)]
impl NodeRevocation for UnmanagedMachines {
    async fn end_share_access(&self, record: &ForestRecord, _: &NodeId) -> Result<Option<String>, CliError> {
        Err(unmanaged_forest_error(&record.id))
    }

    async fn discard_machine(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError> {
        self.destroy(record, node).await
    }
}
