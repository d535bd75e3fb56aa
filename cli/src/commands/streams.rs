//! `morpheus stream list`: lists every stream and consumer of a forest, with the state of their replicas.

use clap::Args;
use forest_core::diagnosis::{Problem, ProblemSubject};
use forest_core::health::HealthStatus;
use forest_core::reason::Reason;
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
use crate::ui::table::{or_dash, render_table};
use crate::ui::{CliCommandResult, Ui};

/// Maximum number of characters shown of a stream name outside `morpheus stream list`.
const MAX_SHORT_NAME_CHARS: usize = 40;

/// Arguments of `morpheus stream list`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus stream list grove
  morpheus stream list grove --consumers
  morpheus stream list grove -o wide")]
pub struct ListStreamsArgs {
    /// Name of the forest; optional if there is a default (see `morpheus config use`)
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
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let mut examination = Examination::read(&opened).await?;
        examination.confirm_stream_problems(true).await;
        let inventory =
            stream_inventory(opened.provider.http(), opened.record.id.as_str(), &examination.probes).await?;
        let mut problems = examination.diagnose().problems;
        problems.retain(|problem| {
            problem.subject == ProblemSubject::Streams || problem.status == HealthStatus::Fail
        });
        Ok(self.build_output(&inventory, examination.streams.as_ref(), &problems, cx.ui))
    }

    fn build_output(
        &self,
        inventory: &StreamInventory,
        health: Option<&StreamHealthReport>,
        findings: &[Problem],
        ui: &Ui,
    ) -> CliCommandResult {
        let wide = ui.is_wide();
        let forest = &self.forest;
        let is_listed = inventory.completeness != InventoryCompleteness::Unknown;
        let mut sections = Vec::new();
        if !inventory.streams.is_empty() {
            let headers =
                [&InventoryStream::TABLE_HEADERS[..], if wide { &WIDE_HEADERS } else { &[] }].concat();
            let rows = inventory.streams.iter().map(|stream| {
                let details = wide.then(|| wide_cells(stream)).into_iter().flatten();
                with_problem(stream.table_row(), health).into_iter().chain(details).collect()
            });
            sections.push(render_table(&headers, rows));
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
        sections.extend(describe_gaps(inventory));
        sections.extend(render_problems(findings, Timestamp::now(), ui.is_verbose()));
        // A script must not mistake a partial list for all streams.
        let problem = (!is_listed).then(|| {
            let message = format!(
                "the streams of {forest} could not all be listed; next: run `morpheus doctor {forest}`"
            );
            CliError::new(Reason::NotHealthy, message)
        });
        CliCommandResult::new(
            &StreamsOutput { forest_id: forest, findings, inventory },
            sections.join("\n\n"),
        )
        .with_error(problem)
    }
}

/// Puts the reason code of an object's problem in its `row`, where the state would only say that its replicas work.
fn with_problem(mut row: [String; 9], health: Option<&StreamHealthReport>) -> Vec<String> {
    let [name, state, ..] = &mut row;
    let problem = health.iter().flat_map(|health| &health.problems).find(|problem| problem.afflicts(name));
    if let Some(problem) = problem.filter(|_| state == DataAvailability::Available.label()) {
        *state = problem.reason.to_string();
    }
    row.into()
}

/// The headers of [`wide_cells`].
const WIDE_HEADERS: [&str; 4] = ["sequences", "retention", "placement", "sources"];

fn wide_cells(stream: &InventoryStream) -> [String; 4] {
    let settings = stream.settings.as_ref();
    let list = |items: Vec<String>| or_dash((!items.is_empty()).then(|| items.join(", ")));
    let placement = settings
        .iter()
        .flat_map(|settings| settings.placement_cluster.iter().chain(&settings.placement_tags));
    let mirror =
        settings.and_then(|settings| settings.mirror.as_ref()).map(|origin| format!("mirror of {origin}"));
    let sources = settings.iter().flat_map(|settings| settings.sources.iter().cloned());
    [
        or_dash(stream.contents.map(|contents| format!("{}-{}", contents.first_seq, contents.last_seq))),
        or_dash(settings.map(|settings| &settings.retention)),
        list(placement.cloned().collect()),
        list(mirror.into_iter().chain(sources).collect()),
    ]
}

fn describe_gaps(inventory: &StreamInventory) -> Option<String> {
    inventory.describe_gaps().map(|gaps| format!("incomplete: {}", sanitize::line(&gaps)))
}

/// Renders the streams for `status -o wide`, the least available first, followed by what could not be read.
pub(super) fn render_overview(
    inventory: &StreamInventory,
    health: Option<&StreamHealthReport>,
) -> Vec<String> {
    let rows = inventory.streams_by_urgency().into_iter().map(|stream| {
        let mut row = with_problem(stream.table_row(), health);
        // A stream name can be up to 255 characters long.
        if let Some((end, _)) = stream.name.char_indices().nth(MAX_SHORT_NAME_CHARS) {
            row[0] = format!("{}…", &stream.name[..end]);
        }
        row
    });
    let table = (!inventory.streams.is_empty()).then(|| render_table(&InventoryStream::TABLE_HEADERS, rows));
    table.into_iter().chain(describe_gaps(inventory)).collect()
}
