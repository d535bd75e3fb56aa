//! `morpheus events`: shows the recent events of all nodes of a forest in chronological order.

use clap::Args;
use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;
use forest_core::diagnosis::suggested_command::for_node;
use forest_core::output::{AgentEventLogEntry, EventStatus, EventSubject};
use forest_core::signed_document::{OperationOutcome, OperationRecord};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::machines::context::OpenedForest;
use crate::sanitize;
use crate::transport::logs::parse_since;
use crate::ui::{CliCommandResult, CommandResult, Ui};

/// Arguments of `morpheus events`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus events grove
  morpheus events grove --since 10m")]
pub struct EventsArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Show only events since this time: a duration such as 10m or 2h, or a timestamp such as
    /// 2026-11-22T20:16:55Z (default: all retained events)
    #[arg(long, value_name = "TIME", value_parser = parse_since_flag)]
    pub since: Option<Timestamp>,
}

/// The recent events of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ForestEventsOutput<'a> {
    forest_id: &'a str,
    /// The events of all nodes, oldest first. A finished command has the node `morpheus` and the step `operation`.
    events: Vec<NodeEventOutput<'a>>,
    /// Nodes that did not respond.
    unreachable: Vec<&'a str>,
}

/// An event that a node reported.
#[derive(Debug, Serialize, JsonSchema)]
struct NodeEventOutput<'a> {
    node_id: &'a str,
    #[serde(flatten)]
    event: AgentEventLogEntry,
}

fn parse_since_flag(text: &str) -> Result<Timestamp, CliError> {
    parse_since(text, Timestamp::now())
}

impl EventsArgs {
    pub(super) async fn run(&self, opened: OpenedForest, ui: &Ui) -> CommandResult {
        let provider = &opened.provider;
        let forest = opened.locate().await;
        forest.require_known_signer()?;
        let document = provider.registry_client().documents().read_unsealed(&forest.record.id);
        if let Err(error) = &document {
            ui.print_note(&format!("the operators' commands are not listed: {error}"));
        }

        let targets = &forest.nodes.targets;
        let responses = provider.http().events_of_all(targets).await;
        let mut entries = Vec::new();
        let mut unreachable = Vec::new();
        for (target, response) in targets.iter().zip(responses) {
            match response {
                Ok(events) => entries.extend(events.into_iter().map(|event| (target.node.as_str(), event))),
                Err(cause) => unreachable.push((target.node.as_str(), cause.to_string())),
            }
        }

        let records = document.iter().flat_map(|document| &document.operations);
        entries.extend(records.filter_map(operation_event).map(|event| ("morpheus", event)));
        let entries = sort_and_filter_events(entries, self.since);

        let lines = entries.iter().map(|(node, event)| format_event(node, event));
        let unreachable_lines = unreachable.iter().map(|(node, cause)| format!("{node}: {cause}"));
        let text = lines.chain(unreachable_lines).collect::<Vec<_>>().join("\n");
        let mut text = if text.is_empty() { "no recent events".to_owned() } else { text };
        let events = entries.into_iter().map(|(node_id, event)| NodeEventOutput { node_id, event }).collect();

        let problem = if unreachable.len() == targets.len() {
            let message = format!("all nodes of forest {} are unreachable", self.forest);
            let next = format!("run `morpheus status {}`", self.forest);
            Some(CliError::new(Reason::AgentUnreachable, message).or_next(next))
        } else {
            None
        };

        let unreachable = unreachable.iter().map(|(node, _)| *node).collect();
        let output = ForestEventsOutput { forest_id: &self.forest, events, unreachable };
        if problem.is_some() && provider.services.detect_shutdown(&forest.record.id).is_some() {
            // The error says that the forest is not running, which explains the refused connections.
            text.clear();
        }
        Ok(CliCommandResult::new(&output, text).with_error(problem))
    }
}

/// Returns the event for the end of an operation, or `None` if it is unfinished.
fn operation_event(record: &OperationRecord) -> Option<AgentEventLogEntry> {
    let OperationRecord { command, user, summary, .. } = record;
    let (status, outcome) = match record.outcome? {
        OperationOutcome::Finished => (EventStatus::Info, "finished"),
        OperationOutcome::Failed => (EventStatus::Fail, "failed"),
        OperationOutcome::RolledBack => (EventStatus::Warn, "was rolled back"),
        OperationOutcome::Cancelled => (EventStatus::Info, "was cancelled"),
        OperationOutcome::Superseded => {
            (EventStatus::Info, "was left unfinished, and taken over by a later command")
        }
    };
    let error = record.error.as_ref().map(|error| format!("; {error}")).unwrap_or_default();
    Some(AgentEventLogEntry {
        time: round_to_seconds(record.updated_at),
        step: EventSubject::Operation,
        status,
        reason: None,
        message: format!("`{command}` by {user} {outcome}: {summary}{error}"),
    })
}

/// Sorts events by time. Drops those that are older than `since`.
fn sort_and_filter_events(
    mut events: Vec<(&str, AgentEventLogEntry)>,
    since: Option<Timestamp>,
) -> Vec<(&str, AgentEventLogEntry)> {
    events.retain(|(_, event)| since.is_none_or(|since| event.time >= since));
    // The sort is stable, so events within the same second keep the order that their node reported.
    events.sort_by_key(|(_, event)| event.time);
    events
}

fn format_event(node: &str, event: &AgentEventLogEntry) -> String {
    let AgentEventLogEntry { time, step, status, reason, message } = event;
    let reason = reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let message = for_node(message, node);
    let message = if message.is_empty() { String::new() } else { format!(": {message}") };
    sanitize::line(&format!("{time}  {node}  {step} {status}{reason}{message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_all_nodes_are_sorted_and_filtered_by_time() {
        let event = |time: &str| AgentEventLogEntry {
            time: time.parse().unwrap(),
            step: EventSubject::Ready,
            status: EventStatus::Pass,
            reason: None,
            message: String::new(),
        };
        let events = vec![
            ("a", event("2026-11-22T20:16:55Z")),
            ("a", event("2026-11-22T20:16:59Z")),
            ("b", event("2026-11-22T20:16:57Z")),
        ];
        let nodes = |since: Option<&str>| {
            let since = since.map(|since| since.parse().unwrap());
            sort_and_filter_events(events.clone(), since)
                .into_iter()
                .map(|(node, _)| node)
                .collect::<String>()
        };
        assert_eq!(nodes(None), "aba");
        assert_eq!(nodes(Some("2026-11-22T20:16:57Z")), "ba");
    }
}
