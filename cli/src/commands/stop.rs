//! `morpheus stop`: stops all processes of a local forest, and keeps its files.
//!
//! Nothing records that a forest is stopped. It is in the same state as after a reboot, so no record can become wrong.

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::streams::{DataSafetyPlan, DataSafetyReport, ServerOperation};

use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::forest::data_guard::node_names;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::{NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::forest::report::{MultiNodeCommandReport, node_actions};
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;
use crate::ui::interrupt::InterruptedCommandHint;

/// Arguments of `morpheus stop`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stop grove
  morpheus stop grove --dry-run")]
pub struct StopForestArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl ExistingForestCommand for StopForestArgs {
    async fn run<P: NodeAccess + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let id = &record.id;
        require_local::<P>(id, &format!("to restart its engines, run `morpheus restart {id}`"))?;
        let forest = ForestWithNodeAddresses::locate_live(provider, id).await?;
        let was_stopped = provider.detect_shutdown(id).is_some();
        let nodes = if was_stopped { Vec::new() } else { node_names(&record.members) };
        let guard = forest.guard_data(ServerOperation::Stop { nodes }, self.safety, cx.ui).await;
        if let Some(dry_run) = guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        let mut progress = cx.ui.progress();
        progress.set_resume_hint(InterruptedCommandHint {
            notice: format!("the nodes of forest {id} continue to shut down"),
            resume_command: progress.resume_command(&[]),
            undo_command: Some(format!("morpheus start {id}")),
        });
        if !was_stopped {
            progress.set_status(id.as_str(), "stopping");
        }
        let outcomes = provider.stop_all(&record).await;
        progress.clear();
        let problem = outcomes.iter().find_map(|(_, _, result)| result.clone().err());
        let mut report =
            MultiNodeCommandReport::new(id, "stop", node_actions(&outcomes, "stopped"), problem.as_ref());
        report.data_safety = Some(uncompared_report(guard.plan()));
        let text = match problem {
            Some(_) => report.render_table(),
            None if was_stopped => format!("{id} is already stopped; start it with `morpheus start {id}`"),
            None => format!("{id} is stopped, and its files are kept; start it with `morpheus start {id}`"),
        };
        Ok(CliCommandResult::new(&report, text).with_error(problem))
    }
}

fn uncompared_report(plan: &DataSafetyPlan) -> DataSafetyReport {
    DataSafetyReport {
        plan: plan.clone(),
        regressions: Vec::new(),
        comparison_error: Some("the streams of a stopped forest cannot be read".to_owned()),
    }
}

/// Fails with `not_supported` and the `alternative` unless the provider can stop and start forests.
pub(super) fn require_local<P: ProviderExtras>(forest: &ForestId, alternative: &str) -> Result<(), CliError> {
    if P::CAN_STOP_FORESTS {
        return Ok(());
    }
    let message = format!(
        "only a local forest can be stopped and started, but {forest} runs on other machines; {alternative}"
    );
    Err(CliError::new(Reason::NotSupported, message))
}
