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
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// The columns that a narrow terminal does without, the least important first.
const OPTIONAL_STREAM_COLUMNS: [&str; 6] =
    ["storage", "other replicas", "consumers", "leader", "size", "replicas"];
const OPTIONAL_CONSUMER_COLUMNS: [&str; 5] =
    ["other replicas", "leader", "replicas", "delivered", "ack floor"];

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
        let view = StreamListView {
            forest: &self.forest,
            inventory: &inventory,
            health: examination.streams.as_ref(),
            with_consumers: self.consumers,
        };
        let mut sections = view.render();
        sections.push_paragraph(render_problems(&problems, Timestamp::now(), cx.ui.is_verbose()));

        // A script must not mistake a partial list for all streams.
        let forest = &self.forest;
        let problem = if inventory.completeness == InventoryCompleteness::Unknown {
            let message = format!("the streams of {forest} could not all be listed");
            let next = format!("run `morpheus doctor {forest}`");
            Some(CliError::new(Reason::NotHealthy, message).or_next(next))
        } else {
            None
        };
        let output = StreamsOutput { forest_id: forest, findings: &problems, inventory: &inventory };
        Ok(CliCommandResult::new(&output, sections).with_error(problem))
    }
}

/// Everything from which the tables of `stream list` are made.
struct StreamListView<'a> {
    forest: &'a str,
    inventory: &'a StreamInventory,
    health: Option<&'a StreamHealthReport>,
    with_consumers: bool,
}

impl StreamListView<'_> {
    /// Returns the paragraphs of the text.
    fn render(&self) -> Text {
        let Self { forest, inventory, health, with_consumers } = *self;
        let mut sections = Text::default();
        if !inventory.streams.is_empty() {
            let rows = inventory.streams.iter().map(|stream| with_problem(stream.table_row(), health));
            let table = Table::new(&InventoryStream::TABLE_HEADERS, rows);
            sections.push(table.with_optional(&OPTIONAL_STREAM_COLUMNS));
        } else if inventory.completeness != InventoryCompleteness::Unknown {
            sections.push(format!("{forest} has no streams"));
        }

        let consumers = inventory.streams.iter().flat_map(|stream| {
            stream.consumers.iter().map(|consumer| with_problem(consumer.table_row(&stream.name), health))
        });
        let consumers: Vec<_> = consumers.collect();
        if with_consumers && !consumers.is_empty() {
            let table = Table::new(&InventoryConsumer::TABLE_HEADERS, consumers);
            sections.push_paragraph(table.with_optional(&OPTIONAL_CONSUMER_COLUMNS));
        }

        if let Some(gaps) = inventory.describe_gaps() {
            sections.push_paragraph(Text::labelled("incomplete: ", sanitize::line(&gaps)));
        }
        sections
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use forest_core::streams::{AssignedStreams, StreamServerResponses};
    use serde_json::{Value, json};

    use super::*;
    use crate::ui::text::assert_terminals_match_golden_file;

    const NODES: [&str; 3] = ["grove-node-1", "grove-node-2", "grove-node-3"];

    /// Returns the `/jsz` of any of three servers. The first leads a stream, and a work queue with 50 failed jobs.
    fn jsz(node: &str) -> Value {
        let peers =
            NODES.iter().filter(|peer| **peer != node).map(|peer| json!({"name": peer, "current": true}));
        let cluster = json!({"leader": NODES[0], "replicas": peers.collect::<Vec<_>>()});
        let stream = |name: &str, retention: &str, messages: u64, consumer: &str| {
            json!({
                "name": name,
                "cluster": cluster,
                "config": {"retention": retention, "storage": "file", "num_replicas": 3},
                "state": {"messages": messages, "bytes": messages * 300, "first_seq": 1, "last_seq": 120_000},
                "consumer_detail": [{
                    "name": consumer,
                    "cluster": cluster,
                    "config": {"durable_name": consumer, "max_deliver": 3, "max_ack_pending": 1000},
                    "delivered": {"stream_seq": 120_000},
                    "ack_floor": {"stream_seq": 119_998},
                    "num_ack_pending": 2,
                    "num_redelivered": 1,
                }],
            })
        };
        let streams =
            [stream("JOBS", "workqueue", 52, "worker"), stream("ORDERS", "limits", 120_000, "billing")];
        json!({"account_details": [{"name": "production", "stream_detail": streams}]})
    }

    #[test]
    fn streams_and_consumers_fit_a_phone_and_a_small_window() {
        let servers = NODES.map(|node| (node.to_owned(), serde_json::from_value(jsz(node)).unwrap()));
        let responses = StreamServerResponses { servers: servers.into(), ..StreamServerResponses::default() };
        let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()));
        inventory.count_failed_jobs(&responses, Some(&responses), &[]);
        let view =
            StreamListView { forest: "grove", inventory: &inventory, health: None, with_consumers: true };

        assert_terminals_match_golden_file("stream-list", &view.render());
    }
}
