//! `morpheus stream list`: lists every stream and consumer of a forest, with the state of their replicas.

use clap::Args;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::{Problem, ProblemSubject};
use forest_core::streams::{
    DataAvailability, InventoryCompleteness, InventoryConsumer, InventoryStream, StreamHealthReport,
    StreamInventory,
};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use super::examination::Examination;
use crate::error::CliError;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::observe::streams::stream_inventory;
use crate::sanitize;
use crate::ui::problems::render_problems;
use crate::ui::table::render_table;
use crate::ui::{CliCommandResult, CommandResult};

/// Arguments of `morpheus stream list`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stream list grove
  morpheus stream list grove --consumers")]
pub struct ListStreamsArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Also list the consumers and their positions (JSON output always has them)
    #[arg(long)]
    pub consumers: bool,
}

/// The streams and consumers of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct StreamsOutput<'a> {
    forest_id: &'a str,
    /// The problems of the streams, and the failures that affect them.
    findings: &'a [Problem],
    #[serde(flatten)]
    inventory: &'a StreamInventory,
}

impl ListStreamsArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let mut examination = Examination::read(&opened).await?;
        examination.confirm_stream_problems(true).await;
        let inventory =
            stream_inventory(opened.provider.http(), opened.record.id.as_str(), &examination.probes).await?;
        let mut problems = examination.diagnose().problems;
        problems.retain(|problem| {
            problem.subject == ProblemSubject::Streams || problem.status == HealthStatus::Fail
        });
        let health = examination.streams.as_ref();

        let forest = &self.forest;
        let is_listed = inventory.completeness != InventoryCompleteness::Unknown;
        let mut sections = Vec::new();
        if !inventory.streams.is_empty() {
            let rows = inventory.streams.iter().map(|stream| with_problem(stream.table_row(), health));
            sections.push(render_table(&InventoryStream::TABLE_HEADERS, rows));
        } else if is_listed {
            sections.push(format!("{forest} has no streams"));
        }

        let consumers = inventory.streams.iter().flat_map(|stream| {
            stream.consumers.iter().map(|consumer| with_problem(consumer.table_row(&stream.name), health))
        });
        let consumers: Vec<_> = consumers.collect();
        if self.consumers && !consumers.is_empty() {
            sections.push(render_table(&InventoryConsumer::TABLE_HEADERS, consumers));
        }

        if let Some(gaps) = inventory.describe_gaps() {
            sections.push(format!("incomplete: {}", sanitize::line(&gaps)));
        }
        sections.extend(render_problems(&problems, Timestamp::now(), cx.ui.is_verbose()));

        // A script must not mistake a partial list for all streams.
        let problem = if is_listed {
            None
        } else {
            let message = format!("the streams of {forest} could not all be listed");
            let next = format!("run `morpheus doctor {forest}`");
            Some(CliError::new(Reason::NotHealthy, message).or_next(next))
        };
        let output = StreamsOutput { forest_id: forest, findings: &problems, inventory: &inventory };
        Ok(CliCommandResult::new(&output, sections.join("\n\n")).with_error(problem))
    }
}

/// Puts the reason code of an object's problem in its `row`, where the state would only say that its replicas work.
fn with_problem(mut row: [String; 10], health: Option<&StreamHealthReport>) -> Vec<String> {
    let [name, state, ..] = &mut row;
    let problem = health.iter().flat_map(|health| &health.problems).find(|problem| problem.afflicts(name));
    if let Some(problem) = problem
        && state == DataAvailability::Available.label()
    {
        *state = problem.reason.to_string();
    }
    row.into()
}
