//! Keeps the stored spec's `nodes`, `machines` and `engine.version` true.
//!
//! These keys are written after the work that they describe. No command acts on their stored values: a plan compares
//! a file with the machines and the servers themselves, which is why an interrupted `apply` resumes.

use std::collections::BTreeSet;

use forest_core::binary::EngineKind;
use forest_core::health::HealthReport;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::ForestSpec;
use forest_core::version::NatsVersion;

use super::StepContext;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::{NodeAccess, NodeMachine, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;

impl<P: ProviderExtras> StepContext<'_, P> {
    /// Writes the forest's current nodes into its spec. The caller has refreshed the signed document.
    pub(crate) fn record_nodes(&self) {
        self.record(|spec| describe_nodes(self.provider, &self.read_record()?.1, spec));
    }

    /// Like [`Self::record_nodes`], for a step that works without the signed document. It first makes sure that it does
    /// not sign a successor of a replayed one.
    pub(super) async fn record_nodes_after_refresh(&self)
    where
        P: NodeAccess,
    {
        let refresh = async {
            ForestWithNodeAddresses::locate_live(self.provider, self.forest)
                .await?
                .refresh_signed_document()
                .await
        };
        let refreshed = refresh.await;
        self.record(|spec| {
            refreshed.clone().and(describe_nodes(self.provider, &self.read_record()?.1, spec))
        });
    }

    /// Signs a change to the spec that describes finished work. The work remains valid without it, for example on a
    /// machine that has no operator key, so a failure is only printed as a note.
    pub(super) fn record(&self, change: impl Fn(&mut ForestSpec) -> Result<(), CliError>) {
        let registry_client = self.provider.registry_client();
        let result = self
            .read_record()
            .and_then(|_| registry_client.update_signed(self.forest, |document| change(&mut document.spec)));
        // A forest that was torn down in the meantime needs no spec.
        if let Err(error) = result
            && !matches!(error.reason, Reason::ForestUnknown | Reason::NameTaken)
        {
            self.cx.ui.print_info(&format!("note: failed to update the stored spec: {}", error.message));
        }
    }
}

/// Returns the forest's stored spec with its actual nodes and version. A node can also leave or be upgraded through its
/// own agent, which cannot sign the spec. If no node responds and the spec names no version, the version is the one that
/// the nodes last registered.
///
/// # Errors
/// Returns a [`CliError`] if the signed document cannot be verified.
pub(crate) async fn current_spec<P: NodeAccess + ProviderExtras>(
    forest: &ForestWithNodeAddresses<'_, P>,
    registry: &Registry,
) -> Result<ForestSpec, CliError> {
    let (document, reports) = forest.read_newest_document().await?;
    let mut spec = document.spec;
    describe_nodes(forest.provider, &forest.record, &mut spec)?;
    let mut versions = server_versions(&reports);
    if spec.engine.kind == Some(EngineKind::NatsServer) {
        spec.engine.version = versions
            .pop_last()
            .or(spec.engine.version)
            .or_else(|| registry.engine_version(&forest.record.id));
    }
    Ok(spec)
}

/// Returns the nats-server versions that the nodes report.
pub(super) fn server_versions(reports: &[HealthReport]) -> BTreeSet<NatsVersion> {
    reports.iter().filter_map(|report| report.engine.version.as_ref()?.parse().ok()).collect()
}

/// Sets `machines` if every member has a known existing machine, and otherwise `nodes`.
fn describe_nodes<P: ProviderExtras>(
    provider: &P,
    record: &ForestRegistryRecord<P::Binaries>,
    spec: &mut ForestSpec,
) -> Result<(), CliError> {
    let machines = provider.node_machines(record)?;
    let items = record.members.iter().map(|node| match machines.get(node)? {
        NodeMachine::Ssh(item) => Some(item.clone()),
        NodeMachine::Local | NodeMachine::Cloud(_) => None,
    });
    spec.machines = items.collect::<Option<_>>().unwrap_or_default();
    spec.nodes =
        u8::try_from(record.members.len()).ok().filter(|count| *count > 0 && spec.machines.is_empty());
    Ok(())
}
