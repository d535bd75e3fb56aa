//! `morpheus backup restore`: restores streams, into a forest that is recreated first if it was lost.

mod recreate;

use std::rc::Rc;

use clap::Args;
use forest_core::backup::{BackupId, BackupSummary};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::signed_document::ClosedPorts;
use forest_core::streams::is_mqtt_stream;
use forest_core::streams::restore::{PlannedStreamRestore, RestoreReport};
use schemars::JsonSchema;
use serde::Serialize;

use self::recreate::{RecreateForestArgs, recreate_if_lost};
use crate::commands::backup::omission_lines;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::observe::backup::{BackupContentArgs, OpenedBackup};
use crate::plan::task::{BackupRestore, Task};
use crate::sanitize;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup restore grove --from latest --dry-run
  morpheus backup restore grove --from 20261227-060000-123 --stream ORDERS --overwrite
  morpheus backup restore staging --from grove/latest
  morpheus backup restore grove --from s3://bucket/prefix")]
pub struct RestoreBackupArgs {
    /// Name of the forest to restore into; optional if there is a default (see `morpheus config use`)
    pub forest: ForestId,
    /// The backup: its id or `latest`, either of them after `OTHER_FOREST/`, or the path or s3:// URL of its manifest or
    /// directory
    #[arg(long, value_name = "BACKUP")]
    pub from: String,
    /// The streams and the key
    #[command(flatten)]
    pub content: BackupContentArgs,
    /// Replace streams that already exist, after backing them up; no other option implies this
    #[arg(long)]
    pub overwrite: bool,
    /// Do not back up the streams that are replaced, which loses their current messages permanently
    #[arg(long, requires = "overwrite")]
    pub no_safety_backup: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// The options for a forest that no longer exists
    #[command(flatten)]
    pub recreate: RecreateForestArgs,
}

/// The plan of a restore, or its result.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupRestoreOutput<'a> {
    backup: &'a BackupSummary,
    /// The streams. The list is empty in a dry run for a forest that does not exist yet.
    streams: &'a [PlannedStreamRestore],
    /// The backup of the streams that this run has replaced, or `null` if it has taken none.
    safety_backup: Option<&'a BackupId>,
}

pub(super) async fn run(
    args: &RestoreBackupArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let backup = OpenedBackup::open(&args.forest, &args.from, &args.content, cx)?;
    let operation = RestoreOperation { args, backup: Rc::new(backup) };
    if let Some(result) = recreate_if_lost(&operation, cx).await? {
        return Ok(result);
    }
    let forest = &args.forest;
    let owner = operation.backup.repository.forest();
    cx.with_forest(forest.as_str(), ForestAccess::Manage, |opened| operation.run(opened, cx)).await.map_err(
        |err| {
            if err.reason != Reason::ForestUnknown || owner == forest {
                return err;
            }
            let advice = format!(
                "a backup of {owner} can recreate only {owner}, so create {forest} first with \
                 `morpheus plant --name {forest}` or `morpheus apply -f FILE`"
            );
            CliError::new(err.reason, format!("{err}; {advice}"))
        },
    )
}

/// One run of `morpheus backup restore`.
struct RestoreOperation<'a> {
    args: &'a RestoreBackupArgs,
    backup: Rc<OpenedBackup>,
}

impl RestoreOperation<'_> {
    async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let options = ExecutionOptions::with_dry_run(self.args.dry_run);
        self.run_with(Change::open(&opened.provider, &opened.record.id, cx, options).await?).await
    }

    /// Adds the restore to `change`, and runs it.
    async fn run_with(&self, mut change: Change<'_>) -> Result<CliCommandResult, CliError> {
        let content = &self.args.content;
        let backup = &self.backup.manifest.backup;
        let identity = content.identity.as_ref().and_then(|path| std::path::absolute(path).ok());
        let has_mqtt_stream =
            self.backup.snapshots.iter().any(|snapshot| is_mqtt_stream(&snapshot.stream.name));
        let closed_ports = match (change.target.is_planting(), has_mqtt_stream) {
            (true, _) => ClosedPorts::All,
            (false, true) => ClosedPorts::Mqtt,
            (false, false) => ClosedPorts::None,
        };
        change.executor.inputs.backup = Some(Rc::clone(&self.backup));
        change.target.tasks.push(Task::Restore(BackupRestore {
            backup: backup.id.clone(),
            reference: self.backup.reference.clone(),
            streams: content.stream.clone(),
            // The record is JSON, which has no room for other paths.
            identity: identity.filter(|path| path.to_str().is_some()),
            signer: content.signer.key.clone(),
            accept_revoked: content.accept_revoked,
            overwrite: self.args.overwrite,
            takes_safety_backup: !self.args.no_safety_backup,
            closed_ports,
            is_resumed: false,
        }));
        let mut report = change.run().await?;
        if content.stream.is_empty() {
            if let Some(err) = backup.incompleteness() {
                let advice = "restore a missing stream with `--from latest --stream NAME`, which finds the last backup that \
                              has it, and create a missing consumer again";
                report.fail(CliError::new(err.reason, format!("{}; {advice}", sanitize::line(&err.message))));
            }
            omission_lines(backup).for_each(|line| report.add_line(&line));
        }
        let RestoreReport { streams, safety_backup } = &change.executor.results.tasks.restored;
        Ok(report.with_details(&BackupRestoreOutput {
            backup,
            streams,
            safety_backup: safety_backup.as_ref(),
        }))
    }
}
