//! The step that adds nodes to a forest, and finishes those whose creation was abandoned.

use forest_core::id::NodeId;
use jiff::Timestamp;

use super::StepContext;
use super::report::{ChangeAction, PlanSummary, PlannedChange, PlannedServerOrder};
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::{MachineProvisioning, NodeAccess, ProviderExtras};
use crate::forest::provision::{ProvisionOutcome, update_record};
use crate::forest::record::{self, ForestRegistryRecord};

/// Nodes that have passed the provider's checks, and can be created.
pub(crate) struct AddNodesStep<P: MachineProvisioning> {
    /// The forest's record as it will be with the nodes.
    pub(crate) record: ForestRegistryRecord<P::Binaries>,
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) prepared: P::Preflight,
}

impl<P: MachineProvisioning + ProviderExtras> AddNodesStep<P> {
    /// Plans `count` nodes. Abandoned ones count towards that number.
    ///
    /// # Errors
    /// Returns the first reason why the nodes cannot be created.
    pub(crate) async fn plan(context: &StepContext<'_, P>, count: u8) -> Result<Self, CliError> {
        let (registry, record) = context.read_record()?;
        let prepared = context.prepare(&registry, &record, usize::from(count)).await?;
        // Check the names before recording them, because a node whose name is taken would never get a machine.
        let (_, record, nodes) = record::grow(&registry, context.forest, count, Timestamp::now())?;
        context.provider.check_available(&record, &nodes).await?;
        Ok(Self { record, nodes, prepared })
    }

    /// Adds each node's machine and the price to the plan.
    pub(super) fn describe(&self, provider: &P, summary: &mut PlanSummary) -> Result<(), CliError> {
        let Self { record, nodes, prepared } = self;
        if nodes.is_empty() {
            return Ok(());
        }
        let installs = provider.describe_machines(record, nodes, prepared)?;
        summary.new_servers = provider.preview(record, prepared)?.and_then(|(preview, _)| {
            let each = preview.servers.into_iter().next()?.offer;
            Some(PlannedServerOrder { count: nodes.len(), currency: preview.currency, each })
        });
        for node in nodes {
            let install = installs.iter().find(|install| install.node_id == *node);
            let detail = match (&summary.new_servers, install, record.address(node)) {
                (Some(order), ..) => format!("{} in {}", order.each.server_type, order.each.location),
                (_, Some(install), _) => format!("on {}", install.destination),
                (.., Some(address)) => format!("on this machine, at {address}"),
                (None, None, None) => "its machine could not be inspected".to_owned(),
            };
            summary.changes.push(PlannedChange::new(ChangeAction::Add, node.as_str(), detail));
        }
        summary.notes.extend_from_slice(provider.notes(prepared));
        Ok(())
    }

    /// Records and provisions the nodes, unless `is_needed` rejects the record that it sees under the write lease.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the nodes cannot be recorded. Later failures are part of the outcome.
    pub(crate) async fn run(
        self,
        context: &StepContext<'_, P>,
        is_needed: impl Fn(&ForestRegistryRecord<P::Binaries>) -> bool,
    ) -> Result<ProvisionOutcome, CliError>
    where
        P: NodeAccess,
    {
        let StepContext { provider, forest, .. } = *context;
        // New nodes pin what the signed document says, so it must be the newest one.
        ForestWithNodeAddresses::locate_live(provider, forest).await?.refresh_signed_document().await?;
        // Register the resume hint first, because the recorded nodes outlast an interruption.
        let progress = context.progress();
        let count = u8::try_from(self.nodes.len()).unwrap_or(u8::MAX);
        let recorded = update_record(provider.registry_client(), |registry| {
            let record = ForestRegistryRecord::require_live(registry, forest)?;
            match is_needed(&record) {
                true => record::grow(registry, forest, count, Timestamp::now()),
                false => Ok((None, record, Vec::new())),
            }
        })?;
        let outcome = context.provision(recorded, &self.prepared, progress).await;
        context.record_nodes();
        if outcome.to_error(&context.resume_command).is_none()
            && let Ok(grown) = ForestWithNodeAddresses::locate_live(provider, forest).await
        {
            grown.even_out_leaders(context.cx.ui).await;
        }
        Ok(outcome)
    }
}
