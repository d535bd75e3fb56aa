//! `morpheus queue`: lists, shows, replays or discards NimsForest's events and the webhooks that were stored for it.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use forest_basics::reason::Reason;
use forest_core::output::{EventPlace, EventState, QueueAction, QueueEvent, StoredEventId};
use forest_core::rpc::QueueEvents;

use crate::error::CliError;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// The subcommands of `morpheus queue`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus queue list grove
  morpheus queue replay grove")]
pub enum QueueCommand {
    /// List events with their time, source, state and error
    #[command(
        after_help = "Examples:\n  morpheus queue list grove\n  morpheus queue list grove --state parked"
    )]
    List(QueueViewArgs),
    /// Print the bodies of events, by default of the parked ones
    #[command(after_help = "Examples:\n  morpheus queue show grove\n  morpheus queue show grove --id 17")]
    Show(QueueViewArgs),
    /// Give events to NimsForest again, by default the parked ones
    #[command(after_help = "Examples:\n  morpheus queue replay grove\n  morpheus queue replay grove --id 17")]
    Replay(QueueSelectionArgs),
    /// Delete events, by default the parked ones
    #[command(
        after_help = "Examples:\n  morpheus queue discard grove\n  morpheus queue discard grove --id 17"
    )]
    Discard(QueueSelectionArgs),
}

/// The arguments that select events.
#[derive(Debug, Args)]
pub struct QueueSelectionArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Only the event with this id, as `list` shows it; may be repeated
    #[arg(long = "id", value_name = "ID", conflicts_with_all = ["source", "state"])]
    pub ids: Vec<StoredEventId>,
    /// Only the events from this source of forest.yaml, or on this subject
    #[arg(long, value_name = "NAME")]
    pub source: Option<String>,
    /// Only the events in this state
    #[arg(long, value_parser = PossibleValuesParser::new(EventState::NAMES).try_map(|name| name.parse::<EventState>()))]
    pub state: Option<EventState>,
}

/// The arguments of the commands that print events.
#[derive(Debug, Args)]
pub struct QueueViewArgs {
    /// The events to print.
    #[command(flatten)]
    pub selection: QueueSelectionArgs,
    /// Maximum number of events in each state
    #[arg(long, value_name = "N", default_value_t = QueueEvents::DEFAULT_LIMIT)]
    #[arg(value_parser = clap::value_parser!(u16).range(QueueEvents::LIMITS))]
    pub limit: u16,
}

impl QueueCommand {
    fn parts(&self) -> (QueueAction, &QueueSelectionArgs, u16) {
        match self {
            Self::List(view) => (QueueAction::List, &view.selection, view.limit),
            Self::Show(view) => (QueueAction::Show, &view.selection, view.limit),
            Self::Replay(selection) => (QueueAction::Replay, selection, QueueEvents::DEFAULT_LIMIT),
            Self::Discard(selection) => (QueueAction::Discard, selection, QueueEvents::DEFAULT_LIMIT),
        }
    }

    pub(super) fn forest(&self) -> &str {
        &self.parts().1.forest
    }

    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let (action, QueueSelectionArgs { forest: name, ids, source, state }, limit) = self.parts();
        let request = QueueEvents { action, ids: ids.clone(), source: source.clone(), state: *state, limit };
        let forest = opened.locate().await;
        let first = forest.select_working_node("reach NimsForest's events").await?;
        if let Some(consequence) = describe_consequence(&request) {
            cx.ui.confirm(consequence, forest.record.id.as_str())?;
        }

        let mut output = forest.call(&first, request.clone(), &mut cx.ui.progress()).await?;
        // A node can read only the webhooks that were stored after it joined.
        for node in forest.nodes.targets.iter().map(|target| &target.node).filter(|node| **node != first) {
            if output.unreadable.is_empty() {
                break;
            }
            let rest = QueueEvents { ids: output.unreadable.clone(), ..request.clone() };
            match forest.call(node, rest, &mut cx.ui.progress()).await {
                Ok(later) => {
                    output.count += later.count;
                    output.refused += later.refused;
                    output.unreadable = later.unreadable;
                }
                Err(err) => cx.ui.print_warning(&err.message),
            }
        }

        let mut text = Text::default();
        if let Some(rows) = output.table_rows(action) {
            text.push(Table::new(&QueueEvent::TABLE_HEADERS, rows.map(Vec::from)));
        }
        text.push_paragraph(output.describe(action).into_iter().collect::<Text>());
        if output.count == 0 && (action != QueueAction::List || source.is_some() || state.is_some()) {
            cx.ui.print_note(&format!(
                "`morpheus queue list {name}` shows the events of every source and state"
            ));
        }
        let result = CliCommandResult::new(&output, text);
        if action == QueueAction::Show {
            return Ok(result.verbatim());
        }
        if output.is_complete() {
            return Ok(result);
        }

        let error = CliError::new(Reason::NimsforestWebhooksRefused, "some webhooks were not accepted, and stay parked")
            .with_next(format!(
                "check the source's secret; if they are forged, find their ids with `morpheus queue list {name} --state parked`, \
                 and discard them"
            ));
        Ok(result.with_error(Some(error)))
    }
}

/// Returns what the operator must confirm before `request`.
fn describe_consequence(request: &QueueEvents) -> Option<&'static str> {
    match (request.action, request.state) {
        (QueueAction::Discard, Some(EventState::Finished | EventState::Ignored)) => {
            Some("these events can then no longer be shown or replayed")
        }
        (QueueAction::Discard, _) => Some("these events were accepted, and will never be processed"),
        (QueueAction::Replay, Some(EventState::Finished)) => {
            Some("the work of these events will be done a second time")
        }
        (QueueAction::Replay, None) if request.ids.iter().any(|id| id.place == EventPlace::History) => {
            Some("these events have ended, so their work may be done a second time")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_by_id_is_confirmed_only_for_an_event_that_has_ended() {
        let is_confirmed = |id: &str| {
            let ids = vec![id.parse().unwrap()];
            let request =
                QueueEvents { action: QueueAction::Replay, ids, source: None, state: None, limit: 1 };
            describe_consequence(&request).is_some()
        };
        assert_eq!(["17", "w2", "h5"].map(is_confirmed), [false, false, true]);
    }
}
