//! `morpheus upgrade`: performs a rolling upgrade of a forest's agent or engine binaries.

use std::path::PathBuf;

use clap::Args;
use forest_core::binary::EngineKind;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::streams::{DataSafetyReport, ServerOperation};

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::error::CliError;
use crate::forest::data_guard::{node_names, regression_error};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::engine_binary::{StandbyServerRequirement, read_binary};
use crate::forest::provider::{
    ArtifactDelivery, ForestAccess, NodeAccess, UpgradeBinaryPaths, UpgradeRestartOptions,
};
use crate::forest::record::{ForestBinariesSpec as _, ForestRegistryRecord};
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::forest::teardown::NodeOutcome;
use crate::forest::upgrade_check::{self, PreUpgradeForestState, ServerVersionChange};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::table::{or_dash, render_table};
use crate::ui::{CliCommandResult, pluralize};

/// Arguments of `morpheus upgrade`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus upgrade grove --engine-binary ./nats-server
  morpheus upgrade grove --agent-binary ./forest-agent")]
pub struct UpgradeArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Path of the new forest-agent binary
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// Path of the new engine binary: nats-server or NimsForest, whichever the forest runs
    #[arg(long, visible_alias = "forest-binary", value_name = "FILE")]
    pub engine_binary: Option<PathBuf>,
    /// Allow an older nats-server, provided that it can read all streams
    #[arg(long, requires = "engine_binary")]
    pub downgrade: bool,
    /// How long to wait after each node until the forest is healthy again
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl ExistingForestCommand for UpgradeArgs {
    async fn run<P: NodeAccess + ArtifactDelivery>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = record.id;
        let _lock = provider.lock(&id)?;
        let registry = provider.registry_client().read()?;
        let record = ForestRegistryRecord::require_live(&registry, &id)?;
        let paths =
            UpgradeBinaryPaths { agent: self.agent_binary.as_deref(), engine: self.engine_binary.as_deref() };
        let new_binaries = provider.inspect_upgrade(&record, paths).await?;
        let mut forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        let targets = forest.all_targets()?.to_vec();
        // A new agent leaves the engine running, but an interrupted upgrade may have been one of the engine.
        let restarts_engines = self.engine_binary.is_some() || forest.record.upgrading.is_some();
        let nodes = if restarts_engines { node_names(&forest.record.members) } else { Vec::new() };
        let guard = forest.guard_data(ServerOperation::Restart { nodes }, self.safety, cx.ui).await;
        let versions = match &self.engine_binary {
            Some(engine) => {
                let versions =
                    PreUpgradeForestState::capture(provider.http(), &targets, &registry, &id).await;
                if forest.record.binaries.engine_kind() == Some(EngineKind::Nimsforest) {
                    versions.check_standby_servers(StandbyServerRequirement::of(&read_binary(engine)?))?;
                    // A node's server version shows only whether it is active, so no change is reported.
                    None
                } else {
                    if let Some(new_version) = upgrade_check::query_binary_version(engine).await {
                        versions.check_target_version(new_version, self.downgrade, guard.baseline())?;
                    }
                    Some(versions)
                }
            }
            None => None,
        };
        if let Some(dry_run) = guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        let restart = UpgradeRestartOptions {
            timeout: self.timeout.unwrap_or(P::RESTART_TIMEOUT),
            allow_downgrade: self.downgrade,
            safety: self.safety,
        };
        let mut progress = cx.ui.progress().with_resume_hint(cx.ui.upgrade_resume_hint());
        let outcomes = forest.upgrade(&new_binaries, restart, &mut progress).await?;
        if outcomes.iter().any(|(_, _, result)| result.is_err()) {
            return Ok(self.build_output(&forest, &outcomes, Vec::new(), guard.report_without_comparison()));
        }
        let changes = match versions {
            Some(versions) => versions.version_changes(provider.http(), &targets).await,
            None => Vec::new(),
        };
        Ok(self.build_output(&forest, &outcomes, changes, guard.compare(&forest, cx.ui).await))
    }
}

impl UpgradeArgs {
    /// Builds the output of `upgrade`.
    fn build_output<P: ForestAccess>(
        &self,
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
                let message = format!("{}; {remaining} not upgraded\nnext: {}", error.message, error.reason.remedy());
                return Some(CliError::new(error.reason, message));
            }
            if error.reason == Reason::StateFormat {
                // The node is still running. It was skipped by the initial check, or its state changed afterwards.
                let message = format!(
                    "{}; {remaining} not upgraded; the forest still records the new agent for new nodes, so run \
                     `morpheus upgrade {} --agent-binary FILE` with an agent that every node accepts",
                    error.message, self.forest
                );
                return Some(CliError::new(error.reason, message));
            }
            let message = format!(
                "{node} did not recover after the upgrade: {}; {remaining} not upgraded\nnext: check `morpheus \
                 logs {} {node}`, then run the upgrade again to resume; to roll back, run it with the \
                 previous binaries, which works only if no newer server has written to the stores",
                error.message, self.forest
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
