//! `morpheus notify`: has a node send a test message and a heartbeat, which shows that the nodes can reach the URLs.

use clap::Args;
use forest_basics::id::{ForestId, NodeId};
use forest_core::rpc;
use schemars::JsonSchema;
use serde::Serialize;

use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::{CliCommandResult, CommandResult};

/// Arguments of `morpheus notify`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus notify grove")]
pub struct TestNotificationsArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
}

/// The result of testing a forest's notifications.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct NotifyOutput {
    forest_id: ForestId,
    /// The node that has sent the requests.
    node_id: NodeId,
    /// The keys of the spec whose URLs have accepted a request, such as `notify.url`.
    delivered_to: Vec<String>,
}

pub(super) async fn run(opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
    let forest = opened.locate().await;
    let forest_id = forest.record.id.clone();
    let node_id = forest.select_working_node("send a test message").await?;
    let delivered_to = forest.call(&node_id, rpc::TestNotifications, &mut cx.ui.progress()).await?;
    let text = format!("{node_id} has delivered a test to {}", delivered_to.join(" and "));
    Ok(CliCommandResult::new(&NotifyOutput { forest_id, node_id, delivered_to }, text))
}
