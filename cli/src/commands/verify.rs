//! `morpheus stream verify`: compares the contents of each stream's replicas, and repairs them on request. The agent of
//! one node does the work, so no message passes through the operator's machine.

use clap::Args;
use forest_basics::error::ReportedError;
use forest_basics::id::ForestId;
use forest_core::rpc;
use forest_core::streams::verification::{StreamVerification, VerificationOutcome, VerificationReport};
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::DataSafetyArgs;
use crate::commands::change::{Change, ChangeReport};
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::execute::task::verification_error;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::plan::summary::ChangeAction;
use crate::plan::task::Task;
use crate::sanitize;
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// Arguments of `morpheus stream verify`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stream verify grove
  morpheus stream verify grove --stream ORDERS --repair")]
pub struct VerifyStreamsArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Verify only this stream; can be repeated
    #[arg(long, value_name = "STREAM", allow_hyphen_values = true)]
    pub stream: Vec<String>,
    /// Rebuild each replica that differs from an agreeing majority
    #[arg(long)]
    pub repair: bool,
    /// Show the plan, and change nothing
    #[arg(long, requires = "repair")]
    pub dry_run: bool,
    /// Repair even if that discards messages that the majority lacks
    #[arg(long, requires = "repair")]
    pub accept_data_loss: bool,
}

/// The result of comparing the replicas of a forest's streams.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct VerifyOutput<'a> {
    forest_id: &'a str,
    #[serde(flatten)]
    report: &'a VerificationReport,
    /// The reason why the command failed, or `null` if it succeeded.
    error: Option<ReportedError>,
}

impl VerifyStreamsArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let forest = opened.locate().await;
        let id = &forest.record.id;
        let mut report = compare_replicas(&forest, self.stream.clone(), cx).await?;

        if self.repair {
            let safety = DataSafetyArgs { dry_run: self.dry_run, accept_data_loss: self.accept_data_loss };
            let options = ExecutionOptions { safety, ..ExecutionOptions::default() };
            let change = Change::open(&opened.provider, id, cx, options).await?;
            return Ok(repair_replicas(change, &mut report).await?.with_details(&report));
        }

        let problem = verification_error(&report, id, false);
        let error = problem.as_ref().map(CliError::to_reported);
        let output = VerifyOutput { forest_id: id.as_str(), report: &report, error };
        Ok(CliCommandResult::new(&output, render(&report, id)).with_error(problem))
    }
}

/// Has a working node compare the replicas of `streams`, or of all streams if the list is empty.
pub(super) async fn compare_replicas(
    forest: &LocatedForest<'_>,
    streams: Vec<String>,
    cx: &CliCommandContext<'_>,
) -> Result<VerificationReport, CliError> {
    let node = forest.select_working_node("verify the streams").await?;
    let request = rpc::VerifyStreams { streams, repair: false, accept_data_loss: false };
    forest.call(&node, request, &mut cx.ui.progress()).await
}

/// Repairs the streams whose replicas differ in `comparison`, and replaces their entries with the results.
pub(super) async fn repair_replicas(
    mut change: Change<'_>,
    comparison: &mut VerificationReport,
) -> Result<ChangeReport, CliError> {
    let diverged = comparison.streams.iter().filter(|stream| stream.outcome == VerificationOutcome::Diverged);
    let names: Vec<String> = diverged.map(|stream| stream.name.clone()).collect();
    for name in &names {
        change.target.summary.add(
            ChangeAction::Rebuild,
            sanitize::line(name),
            "each replica that differs from an agreeing majority",
        );
    }
    if !names.is_empty() {
        change.target.tasks.push(Task::RepairReplicas(names));
    }

    let mut report = change.run().await?;
    for stream in &mut comparison.streams {
        if let Some(repaired) =
            report.results.tasks.repairs.iter().find(|repaired| repaired.name == stream.name)
        {
            stream.clone_from(repaired);
        }
    }

    if report.has_succeeded()
        && let Some(error) = verification_error(comparison, &report.forest_id, true)
    {
        report.fail(error);
    }
    report.add_line(render(comparison, &report.forest_id));
    Ok(report)
}

fn render(report: &VerificationReport, forest: &ForestId) -> Text {
    if report.streams.is_empty() {
        return format!("{forest} lists no streams").into();
    }
    Table::new(
        &StreamVerification::TABLE_HEADERS,
        report.streams.iter().map(|stream| stream.table_row().to_vec()),
    )
    .with_optional(&["messages"])
    .into()
}
