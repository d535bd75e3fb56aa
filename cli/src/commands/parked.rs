//! `morpheus parked`: lists, shows, replays or discards the events that NimsForest could not finish.

use clap::{Args, Subcommand};
use forest_core::output::{ParkedAction, ParkedEvent};
use forest_core::rpc::ParkedEvents;

use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// The subcommands of `morpheus parked`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus parked list grove
  morpheus parked replay grove")]
pub enum ParkedCommand {
    /// List the parked events with their causes
    #[command(after_help = "Examples:\n  morpheus parked list grove")]
    List(ParkedSelectionArgs),
    /// Print the contents of up to ten parked events
    #[command(after_help = "Examples:\n  morpheus parked show grove\n  morpheus parked show grove --id 17")]
    Show(ParkedSelectionArgs),
    /// Put parked events back in NimsForest's queue
    #[command(
        after_help = "Examples:\n  morpheus parked replay grove\n  morpheus parked replay grove --id 17"
    )]
    Replay(ParkedSelectionArgs),
    /// Delete parked events
    #[command(
        after_help = "Examples:\n  morpheus parked discard grove\n  morpheus parked discard grove --id 17"
    )]
    Discard(ParkedSelectionArgs),
}

/// The arguments that select parked events.
#[derive(Debug, Args)]
pub struct ParkedSelectionArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Only the event with this id, as `list` shows it; may be repeated
    #[arg(long = "id", value_name = "ID")]
    pub ids: Vec<u64>,
}

impl ParkedCommand {
    fn parts(&self) -> (ParkedAction, &ParkedSelectionArgs) {
        match self {
            Self::List(selection) => (ParkedAction::List, selection),
            Self::Show(selection) => (ParkedAction::Show, selection),
            Self::Replay(selection) => (ParkedAction::Replay, selection),
            Self::Discard(selection) => (ParkedAction::Discard, selection),
        }
    }

    pub(super) fn forest(&self) -> &str {
        &self.parts().1.forest
    }

    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let (action, selection) = self.parts();
        let forest = opened.locate().await;
        let node = forest.select_working_node("reach the parked events").await?;
        if action == ParkedAction::Discard {
            cx.ui.confirm(
                "these events were accepted, and will never be processed",
                forest.record.id.as_str(),
            )?;
        }

        let request = ParkedEvents { action, ids: selection.ids.clone() };
        let output = forest.call(&node, request, &mut cx.ui.progress()).await?;
        let mut text = Text::default();
        if let Some(rows) = output.table_rows(action) {
            text.push(Table::new(&ParkedEvent::TABLE_HEADERS, rows.map(Vec::from)));
        }
        text.extend(output.describe(action));
        let result = CliCommandResult::new(&output, text);
        Ok(if action == ParkedAction::Show { result.verbatim() } else { result })
    }
}
