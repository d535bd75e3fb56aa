//! The step that gives a forest's nodes new binaries, one node at a time.

use forest_core::binary::EngineKind;
use forest_core::reason::Reason;
use forest_core::streams::{DataSafetyReport, ServerOperation};

use super::StepContext;
use crate::error::CliError;
use crate::forest::data_guard::{CommandDataGuard, node_names, regression_error};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::engine_binary::{StandbyServerRequirement, read_binary};
use crate::forest::provider::{
    ArtifactDelivery, ForestAccess, NodeAccess, ProviderExtras, UpgradeBinaryPaths, UpgradeRestartOptions,
};
use crate::forest::record::ForestBinariesSpec as _;
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::forest::teardown::NodeOutcome;
use crate::forest::upgrade_check::{self, PreUpgradeForestState, ServerVersionChange};
use crate::ui::table::{or_dash, render_table};
use crate::ui::{CliCommandResult, pluralize};

/// A checked upgrade of the agents, the engines, or both.
pub(crate) struct UpgradeStep<'a, P: ArtifactDelivery> {
    forest: ForestWithNodeAddresses<'a, P>,
    new_binaries: P::UpgradeBinaries,
    allow_downgrade: bool,
    /// The versions before the upgrade, if it is one of nats-server.
    versions: Option<PreUpgradeForestState>,
    /// The effects on the streams, which the caller must approve.
    pub(crate) guard: CommandDataGuard,
}

impl<'a, P: NodeAccess + ArtifactDelivery + ProviderExtras> UpgradeStep<'a, P> {
    /// Plans the upgrade to the binaries at `paths`.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a node has no address, or if a binary does not suit the nodes or their stores.
    pub(crate) async fn plan(
        context: &StepContext<'a, P>,
        paths: UpgradeBinaryPaths<'_>,
        allow_downgrade: bool,
    ) -> Result<Self, CliError> {
        let StepContext { provider, forest: id, cx, safety, .. } = *context;
        let (registry, record) = context.read_record()?;
        let new_binaries = provider.inspect_upgrade(&record, paths, cx.ui).await?;
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        let targets = forest.all_targets()?;
        // A new agent leaves the engine running, but an interrupted upgrade may have been one of the engine.
        let restarts_engines = paths.engine.is_some() || forest.record.upgrading.is_some();
        let nodes = if restarts_engines { node_names(&forest.record.members) } else { Vec::new() };
        let guard = forest.guard_data(ServerOperation::Restart { nodes }, safety, cx.ui).await;
        let versions = match paths.engine {
            Some(engine) => {
                let versions = PreUpgradeForestState::capture(provider.http(), targets, &registry, id).await;
                if forest.record.binaries.engine_kind() == Some(EngineKind::Nimsforest) {
                    versions.check_standby_servers(StandbyServerRequirement::of(&read_binary(engine)?))?;
                    // A node's server version shows only whether it is active, so no change is reported.
                    None
                } else {
                    if let Some(new_version) = upgrade_check::node_server_version(engine).await {
                        versions.check_target_version(new_version, allow_downgrade, guard.baseline())?;
                    }
                    Some(versions)
                }
            }
            None => None,
        };
        Ok(Self { forest, new_binaries, allow_downgrade, versions, guard })
    }

    /// Upgrades the nodes, and stops at the first that does not recover.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the upgrade cannot be started. The failure of a node is part of the result.
    pub(crate) async fn run(self, context: &StepContext<'_, P>) -> Result<CliCommandResult, CliError> {
        let Self { mut forest, new_binaries, allow_downgrade, versions, guard } = self;
        let StepContext { provider, cx, timeout, safety, .. } = *context;
        let restart =
            UpgradeRestartOptions { timeout: timeout.unwrap_or(P::RESTART_TIMEOUT), allow_downgrade, safety };
        let mut progress = cx.ui.progress().with_resume_hint(cx.ui.upgrade_resume_hint());
        let outcomes = forest.upgrade(&new_binaries, restart, &mut progress).await?;
        if outcomes.iter().any(|(_, _, result)| result.is_err()) {
            return Ok(build_output(&forest, &outcomes, Vec::new(), guard.report_without_comparison()));
        }
        progress.clear();
        let mut changes = Vec::new();
        if let Some(versions) = versions {
            changes = versions.version_changes(provider.http(), &forest.nodes.targets).await;
            let refreshed = forest.refresh_signed_document().await;
            context.record(|spec| {
                spec.engine.version = changes.iter().find_map(|change| change.after);
                refreshed.clone()
            });
        }
        Ok(build_output(&forest, &outcomes, changes, guard.finish_rolling_operation(&forest, cx.ui).await))
    }
}

/// Builds the result of an upgrade.
fn build_output<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    outcomes: &[NodeOutcome],
    changes: Vec<ServerVersionChange>,
    data_safety: DataSafetyReport,
) -> CliCommandResult {
    let remaining = pluralize(forest.record.members.len().saturating_sub(outcomes.len()), "node");
    let problem = outcomes.iter().find_map(|(node, _, result)| {
        let error = result.as_ref().err()?;
        if matches!(error.reason, Reason::DataAtRisk | Reason::DataRegression) {
            return Some(CliError::new(error.reason, format!("{}; {remaining} not upgraded", error.message)));
        }
        if matches!(error.reason, Reason::MemoryStateNotMoved | Reason::ReplicasBehind) {
            let message =
                format!("{}; {remaining} not upgraded\nnext: {}", error.message, error.reason.remedy());
            return Some(CliError::new(error.reason, message));
        }
        if error.reason == Reason::StateFormat {
            // The node is still running. It was skipped by the initial check, or its state changed afterwards.
            let message = format!(
                "{}; {remaining} not upgraded; the forest still records the new agent for new nodes, so run \
                 `morpheus upgrade {} --agent-binary FILE` with an agent that every node accepts",
                error.message, forest.record.id
            );
            return Some(CliError::new(error.reason, message));
        }
        let message = format!(
            "{node} did not recover after the upgrade: {}; {remaining} not upgraded\nnext: check `morpheus \
             logs {} {node}`, then run the upgrade again to resume; to roll back, run it with the \
             previous binaries, which works only if no newer server has written to the stores",
            error.message, forest.record.id
        );
        Some(CliError::new(error.reason, message))
    });
    let problem = problem.or_else(|| regression_error(&data_safety));
    let mut report = MultiNodeCommandReport::new(
        &forest.record.id,
        "upgrade",
        node_actions(outcomes, "pass"),
        problem.as_ref(),
    );
    let text = render_report(&report, &changes) + &data_safety.render();
    report.engines = Some(changes);
    report.data_safety = Some(data_safety);
    CliCommandResult::new(&report, text).with_error(problem)
}

fn render_report(report: &MultiNodeCommandReport, changes: &[ServerVersionChange]) -> String {
    if changes.is_empty() {
        return report.render_table();
    }
    let rows = report.nodes.iter().map(|node| {
        let change = changes.iter().find(|change| change.node.as_str() == node.node_id);
        let engine = or_dash(change.map(ServerVersionChange::describe));
        vec![node.node_id.clone(), node.ip.clone(), node.status.clone(), engine]
    });
    render_table(&["node", "address", "status", "engine"], rows)
}
