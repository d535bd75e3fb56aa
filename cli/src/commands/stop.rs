//! `morpheus node stop`: stops all processes of a local forest, and keeps its files.
//!
//! Nothing records that a forest is stopped. It is in the same state as after a reboot, so no record can become wrong.

use clap::Args;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;

use crate::args::DataSafetyArgs;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::Provider;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::task::Task;
use crate::ui::CommandResult;

/// Arguments of `morpheus node stop`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus node stop grove
  morpheus node stop grove --dry-run")]
pub struct StopForestArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl StopForestArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let OpenedForest { provider, record, .. } = &opened;
        let id = &record.id;
        require_local(provider, id, &format!("to restart its engines, run `morpheus node restart {id}`"))?;
        let options = ExecutionOptions { safety: self.safety, ..ExecutionOptions::default() };
        let mut change = Change::open_without_key(provider, &record.id, cx, options).await?;
        let was_stopped = provider.services.detect_shutdown(id).is_some();
        // A forest that has crashed has no node to stop, but counts as stopped afterwards.
        change.target.tasks.push(Task::Stop(if was_stopped { Vec::new() } else { record.members.clone() }));
        let mut report = change.run().await?;
        if report.has_succeeded() {
            let state = if was_stopped { "already stopped" } else { "stopped, and its files are kept" };
            report.text = format!("{id} is {state}; start it with `morpheus node start {id}`").into();
        }
        Ok(report.into_result())
    }
}

/// Fails with `not_supported` and the `alternative` unless the provider can stop and start forests.
pub(super) fn require_local(
    provider: &Provider,
    forest: &ForestId,
    alternative: &str,
) -> Result<(), CliError> {
    if provider.is_local() {
        return Ok(());
    }
    let message =
        format!("only a local forest can be stopped and started, but {forest} runs on other machines");
    Err(CliError::new(Reason::NotSupported, message).with_next(alternative))
}
