//! The step that changes the settings and users of a running forest: it signs the spec, and waits until the nodes
//! follow it.

use forest_core::binary::EngineKind;
use forest_core::health::HealthReport;
use forest_core::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ForestSpec;

use super::edit::SpecEdit;
use super::report::PlanSummary;
use super::{StepContext, ingress};
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::provider::{NodeAccess, ProviderExtras};

/// A checked change to everything in the spec that needs no new machine or binary.
pub(crate) struct SettingsStep {
    pub(super) edit: SpecEdit,
    /// The part of the plan that concerns the ingress servers.
    ingress_plan: PlanSummary,
    /// A user that may lose access. An unreachable node keeps granting it, so every node must then confirm the change.
    pub(crate) revoked_user: Option<String>,
}

/// The result of a change that has been signed.
pub(crate) struct SettingsOutcome {
    pub(crate) document: ForestDocument,
    /// The reason why not all nodes are known to follow the document.
    pub(crate) problem: Option<CliError>,
}

impl SettingsStep {
    /// Plans the change from the spec in `document` to `desired`. `reports` are those of the nodes that respond.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the forest cannot follow the spec.
    pub(crate) async fn plan<P: NodeAccess>(
        context: &StepContext<'_, P>,
        forest: &ForestWithNodeAddresses<'_, P>,
        document: &ForestDocument,
        reports: &[HealthReport],
        mut desired: ForestSpec,
    ) -> Result<Self, CliError> {
        let stored = &document.spec;
        // The steps that change nodes, binaries and server options record these keys when they have done so.
        desired.nodes = stored.nodes;
        desired.jetstream = stored.jetstream;
        desired.server.clone_from(&stored.server);
        desired.machines.clone_from(&stored.machines);
        desired.engine.version = stored.engine.version;
        let changed_user = stored.users.iter().find(|(name, user)| desired.users.get(*name) != Some(*user));
        let edit = SpecEdit::prepare(Some(document), desired.clone(), context.cx)?;
        // The spec of a forest that was set up by hand does not name its engine.
        if edit.after.engine.kind.is_none() && edit.added_users().next().is_some() {
            require_engine_with_users(forest).await?;
        }
        Ok(Self {
            revoked_user: changed_user.map(|(name, _)| name.to_string()),
            ingress_plan: ingress::plan(document, &edit, &desired.clients, reports)?,
            edit,
        })
    }

    /// Adds this step to the plan. It adds no change if the step has nothing to do.
    pub(super) fn describe(&self, summary: &mut PlanSummary) {
        summary.changes.extend(self.edit.changes());
        summary.changes.extend(self.ingress_plan.changes.iter().cloned());
        summary.notes.extend(self.ingress_plan.notes.iter().cloned());
    }

    /// Signs the new spec, and waits until the nodes follow it.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the spec cannot be signed, or the keys on this machine cannot be changed.
    pub(crate) async fn run<P: NodeAccess + ProviderExtras>(
        mut self,
        context: &StepContext<'_, P>,
        forest: &ForestWithNodeAddresses<'_, P>,
    ) -> Result<SettingsOutcome, CliError> {
        let StepContext { provider, cx, .. } = *context;
        self.edit.create_user_keys(cx)?;
        let mut progress =
            context.progress_with_notice("the nodes apply a change that has already been signed");
        let document =
            provider.registry_client().update_signed(context.forest, |document| self.edit.write(document))?;
        let problem =
            ingress::wait_for_nodes(forest, &document, self.revoked_user.as_deref(), &mut progress).await;
        for name in self.edit.removed_users() {
            ClientCredentialStore::for_forest(context.forest, cx.env)?.delete_user(name)?;
        }
        Ok(SettingsOutcome { document, problem })
    }
}

/// Fails with `not_supported` if the nodes report that they run NimsForest, which would never accept a user.
async fn require_engine_with_users<P: NodeAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
) -> Result<(), CliError> {
    let probes = forest.provider.http().probe_all(&forest.nodes.targets).await;
    let reports: Vec<_> = probes.iter().filter_map(|probe| probe.health.as_ref().ok()).collect();
    if reports.is_empty()
        || reports.iter().any(|health| health.report.engine.kind != EngineKind::Nimsforest.as_str())
    {
        return Ok(());
    }
    let message = format!(
        "forest {} runs nimsforest, which does not accept external clients; use an SSH tunnel to a node instead \
         (`ssh -N -L 4222:127.0.0.1:4222 USER@HOST`); nothing was changed",
        forest.record.id
    );
    Err(CliError::new(Reason::NotSupported, message))
}

/// Waits until the nodes of a forest that has just been planted accept its users.
///
/// # Errors
/// Returns a [`CliError`] that names the nodes that do not.
pub(crate) async fn wait_for_users<P: NodeAccess>(context: &StepContext<'_, P>) -> Result<(), CliError> {
    let forest = ForestWithNodeAddresses::locate_live(context.provider, context.forest).await?;
    let document = context.provider.registry_client().read_signed(context.forest)?;
    ingress::wait_for_nodes(&forest, &document, None, &mut context.cx.ui.progress()).await.map_or(Ok(()), Err)
}
