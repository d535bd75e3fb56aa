//! `morpheus rebalance`: evens out the replicas and leaders of a forest's nodes.

use std::time::Duration;

use clap::Args;
use forest_core::output::ReportedError;
use forest_core::registry::Registry;
use forest_core::streams::{BalancePlan, DataSafetyReport, ServerOperation};
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::error::CliError;
use crate::forest::data_guard::regression_error;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::NodeAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;
use crate::ui::interrupt::InterruptedCommandHint;

const DEFAULT_TIMEOUT: Duration = Duration::from_hours(1);

/// Arguments of `morpheus rebalance`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus rebalance grove --dry-run
  morpheus rebalance grove")]
#[command(mut_arg("limit", |arg| arg.help("Maximum time for all moves (default: 1h)")))]
pub struct RebalanceForestArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Show what would move, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// How long all moves may take
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// The changes that have evened out a forest, or that would in a dry run.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct RebalanceOutput<'a> {
    forest_id: &'a str,
    /// Whether the changes were only planned.
    dry_run: bool,
    #[serde(flatten)]
    plan: &'a BalancePlan,
    /// The comparison of the streams before and after, or `null` if nothing was changed.
    data_safety: Option<DataSafetyReport>,
    /// The reason why the command failed, or `null` if it succeeded.
    error: Option<ReportedError>,
}

impl ExistingForestCommand for RebalanceForestArgs {
    async fn run<P: NodeAccess>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate_live(provider, &record.id).await?;
        let timeout = self.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let plan = forest.rebalance(&["--dry-run"], timeout, cx.ui).await?;
        if self.dry_run || plan.is_empty() {
            return Ok(self.build_output(&plan, plan.render("would move"), None));
        }
        cx.ui.print_info(&plan.render("will move"));
        let prompt = format!(
            "this moves {}, and each stream or consumer pauses briefly when its leader changes",
            plan.summary()
        );
        cx.ui.confirm(&prompt, record.id.as_str())?;
        // No server stops, so the guard announces no effects, and every loss counts as a regression.
        let safety = DataSafetyArgs { dry_run: false, accept_data_loss: false };
        let guard = forest.guard_data(ServerOperation::Restart { nodes: Vec::new() }, safety, cx.ui).await;
        let progress = cx.ui.progress();
        progress.set_resume_hint(InterruptedCommandHint {
            notice: "the servers finish the moves that have started".to_owned(),
            resume_command: progress.resume_command(&[]),
            undo_command: None,
        });
        let result = forest.rebalance(&[], timeout, cx.ui).await;
        let data = guard.compare(&forest, cx.ui).await;
        let changes = result.map_err(|error| regression_error(&data).unwrap_or(error))?;
        Ok(self.build_output(&changes, format!("moved {}{}", changes.summary(), data.render()), Some(data)))
    }
}

impl RebalanceForestArgs {
    fn build_output(
        &self,
        plan: &BalancePlan,
        text: String,
        data_safety: Option<DataSafetyReport>,
    ) -> CliCommandResult {
        let problem = data_safety.as_ref().and_then(regression_error);
        let error = problem.as_ref().map(CliError::to_reported);
        let output =
            RebalanceOutput { forest_id: &self.forest, dry_run: self.dry_run, plan, data_safety, error };
        CliCommandResult::new(&output, text).with_error(problem)
    }
}
