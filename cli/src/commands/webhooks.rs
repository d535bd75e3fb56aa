//! `morpheus webhooks`: lists, delivers or discards the webhooks that were stored while no NimsForest was operational.

use clap::{Args, Subcommand};
use forest_basics::reason::Reason;
use forest_core::output::StoredWebhookGroup;
use forest_core::rpc;

use crate::error::CliError;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult};

/// The subcommands of `morpheus webhooks`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus webhooks list grove
  morpheus webhooks deliver grove")]
pub enum WebhooksCommand {
    /// Count the stored webhooks that wait for NimsForest, and those that it has refused
    #[command(after_help = "Examples:\n  morpheus webhooks list grove")]
    List {
        /// Name of the forest; optional if `MORPHEUS_FOREST` is set
        forest: String,
    },
    /// Send the refused webhooks to NimsForest again, for example after correcting a secret
    #[command(after_help = "Examples:
  morpheus webhooks deliver grove
  morpheus webhooks deliver grove --source github")]
    Deliver(WebhookSelectionArgs),
    /// Delete the refused webhooks
    #[command(after_help = "Examples:
  morpheus webhooks discard grove
  morpheus webhooks discard grove --source github --waiting")]
    Discard {
        /// The webhooks to delete.
        #[command(flatten)]
        selection: WebhookSelectionArgs,
        /// Also delete those that still wait for NimsForest
        #[arg(long)]
        waiting: bool,
    },
}

/// The arguments that select stored webhooks.
#[derive(Debug, Args)]
pub struct WebhookSelectionArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Only the webhooks for this source of forest.yaml
    #[arg(long, value_name = "NAME")]
    pub source: Option<String>,
}

impl WebhooksCommand {
    pub(super) fn forest(&self) -> &str {
        match self {
            Self::List { forest } => forest,
            Self::Deliver(selection) | Self::Discard { selection, .. } => &selection.forest,
        }
    }

    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        match self {
            Self::List { .. } => list(opened, cx).await,
            Self::Deliver(selection) => deliver(opened, selection, cx).await,
            Self::Discard { selection, waiting } => {
                let request =
                    rpc::DiscardWebhooks { source: selection.source.clone(), includes_waiting: *waiting };
                discard(opened, request, cx).await
            }
        }
    }
}

async fn list(opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
    let forest = opened.locate().await;
    let node = forest.select_working_node("list the stored webhooks").await?;
    let output = forest.call(&node, rpc::ListWebhooks, &mut cx.ui.progress()).await?;

    if output.stored.is_empty() {
        return Ok(CliCommandResult::new(&output, "no webhook is stored"));
    }
    let rows = output.stored.iter().map(|group| group.table_row().to_vec());
    Ok(CliCommandResult::new(&output, Table::new(&StoredWebhookGroup::TABLE_HEADERS, rows)))
}

async fn deliver(
    opened: OpenedForest,
    selection: &WebhookSelectionArgs,
    cx: &CliCommandContext<'_>,
) -> CommandResult {
    let forest = opened.locate().await;
    let request = rpc::DeliverWebhooks { source: selection.source.clone() };
    let first = forest.select_working_node("deliver the stored webhooks").await?;
    let mut output = forest.call(&first, request.clone(), &mut cx.ui.progress()).await?;

    // A node can read only what was stored after it joined.
    for node in forest.nodes.targets.iter().map(|target| &target.node).filter(|node| **node != first) {
        if output.unreadable == 0 {
            break;
        }
        match forest.call(node, request.clone(), &mut cx.ui.progress()).await {
            Ok(mut later) => {
                later.delivered += output.delivered;
                output = later;
            }
            Err(err) => cx.ui.print_warning(&err.message),
        }
    }

    let name = &selection.forest;
    let remainder = CliError::new(Reason::NimsforestWebhooksRefused, "some webhooks were not delivered, and stay stored")
        .with_next(format!(
            "find the cause with `morpheus logs {name}`; if they are forged, run `morpheus webhooks discard {name}`"
        ));
    let error = if output.is_complete() { None } else { Some(remainder) };
    Ok(CliCommandResult::new(&output, output.to_string()).with_error(error))
}

async fn discard(
    opened: OpenedForest,
    request: rpc::DiscardWebhooks,
    cx: &CliCommandContext<'_>,
) -> CommandResult {
    let forest = opened.locate().await;
    let node = forest.select_working_node("discard the stored webhooks").await?;

    let prompt =
        "the senders of these webhooks were told that they were accepted, and will not send them again";
    cx.ui.confirm(prompt, forest.record.id.as_str())?;

    let output = forest.call(&node, request, &mut cx.ui.progress()).await?;
    Ok(CliCommandResult::new(&output, output.to_string()))
}
