//! `morpheus node start`: starts a local forest after `morpheus node stop` or a reboot. Unlike a repair, it resumes no
//! command.

use clap::Args;
use forest_basics::reason::Reason;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::commands::change::Change;
use crate::commands::plant::client_hint;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::CommandResult;

/// Arguments of `morpheus node start`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus node start grove
  morpheus node start grove --timeout 5m")]
pub struct StartForestArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// How long to wait until the nodes are healthy, and then until the replicas have caught up
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Options of the safety check, which matters if a node's directory has been deleted
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl StartForestArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let provider = &opened.provider;
        let id = &opened.record.id;
        super::stop::require_local(
            provider,
            id,
            &format!("to bring its nodes back, run `morpheus node repair {id}`"),
        )?;

        let options =
            ExecutionOptions { safety: self.safety, timeout: self.timeout, ..ExecutionOptions::default() };
        let mut change = Change::open_without_key(provider, id, cx, options).await?;
        change.inspect_machines().await?;
        if let Some(drift) = &mut change.observed.drift {
            drift.leftovers.clear();
        }
        let mut report = change.run().await?;

        let document = &change.executor.document;
        if report.has_succeeded()
            && change.executor.runs_nimsforest()
            && document.suspends_nimsforest()
            && let Some(record) = document.unfinished_operations().find(|record| record.suspends_nimsforest)
        {
            let message = format!(
                "the nodes are running, but NimsForest stays stopped because `{}` is unfinished",
                record.command
            );
            let next = format!("resume with `{}`", record.resume_command(id.as_str()));
            report.fail(CliError::new(Reason::NotHealthy, message).with_next(next));
        }

        if report.error.is_none() && !self.safety.dry_run {
            report.add_line(format!("{id} is running"));
            report.text.push_paragraph(client_hint(&change.executor).await);
        }
        Ok(report.into_result())
    }
}
