//! `morpheus backup restore`: restores streams, into a forest that is recreated first if it was lost.

mod access;
mod accounts;
mod advice;
mod ignored_options;
mod recreate;
mod users;

use std::rc::Rc;

use clap::Args;
use forest_basics::reason::Reason;
use forest_core::backup::BackupSummary;
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::suggested_command::quote_if_needed;
use forest_core::signed_document::ClosedPorts;
use forest_core::spec::MachineProviderKind;
use forest_core::streams::restore::{PlannedStreamRestore, RestoreReport};
use forest_core::streams::{format_name_list, is_mqtt_stream};
use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;

use self::accounts::add_accounts_of_backup;
use self::recreate::{RecreateForestArgs, recreate_if_lost};
use crate::commands::backup::omission_lines;
use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::spec_file::find_on_machines;
use crate::observe::backup::{BackupContentArgs, BackupForestArg, OpenedBackup, describe_missing_streams};
use crate::plan::task::{BackupRestore, Task};
use crate::sanitize;
use crate::ui::CommandResult;

/// Arguments of `morpheus backup restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup restore grove --from latest --dry-run
  morpheus backup restore grove --from 20261227-060000-123 --stream ORDERS --overwrite
  morpheus backup restore staging --from grove/latest
  morpheus backup restore drill --from grove.yaml/latest
  morpheus backup restore grove --from s3://bucket/prefix")]
pub struct RestoreBackupArgs {
    /// Name or spec file of the forest to restore into; optional if `MORPHEUS_FOREST` is set
    pub forest: BackupForestArg,
    /// The backup: its id or `latest`, either of them after `OTHER_FOREST/` or `SPEC_FILE/`, or the path or s3:// URL of
    /// its manifest or directory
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
    /// The streams. A dry run leaves out those of a forest or an account that does not exist yet.
    streams: &'a [PlannedStreamRestore],
    /// The backup of the streams that this run has replaced, or `null` if it has taken none.
    safety_backup: Option<&'a BackupId>,
}

pub(super) async fn run(args: &RestoreBackupArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    // A computer that has never seen the forest must not take it for lost, and plant a second one.
    if let Some(spec) = &args.forest.spec {
        find_on_machines(spec, cx).boxed_local().await?;
    }

    let backup = OpenedBackup::open(&args.forest, &args.from, &args.content, cx)?;
    let operation = RestoreOperation { args, backup: Rc::new(backup) };
    operation.require_newest(cx)?;
    if let Some(result) = recreate_if_lost(&operation, cx).await? {
        return Ok(result);
    }
    let forest = &args.forest.id;
    let owner = operation.backup.repository.forest();
    cx.with_forest(forest.as_str(), ForestAccess::Manage, |opened| operation.run(opened, cx)).await.map_err(
        |err| {
            if err.reason != Reason::ForestUnknown || owner == forest {
                return err;
            }
            let advice = format!(
                "a backup of {owner} can recreate only {owner}, so create {forest} first with \
                 `morpheus plant local --name {forest}` or `morpheus apply -f FILE`"
            );
            err.with_next(advice)
        },
    )
}

/// One run of `morpheus backup restore`.
struct RestoreOperation<'a> {
    args: &'a RestoreBackupArgs,
    backup: Rc<OpenedBackup>,
}

impl RestoreOperation<'_> {
    async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options = ExecutionOptions {
            timeout: self.args.recreate.timeout,
            ..ExecutionOptions::with_dry_run(self.args.dry_run)
        };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;
        require_responding_node(&change)?;
        self.require_options_apply(&change)?;
        add_accounts_of_backup(&mut change, &self.backup)?;
        self.run_with(change).await
    }

    /// Adds the restore to `change`, and runs it.
    async fn run_with(&self, mut change: Change<'_>) -> CommandResult {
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

        change.named = self.args.recreate.binaries.clone();
        change.executor.inputs.backup = Some(Rc::clone(&self.backup));
        change.target.tasks.push(Task::Restore(BackupRestore {
            backup: backup.id.clone(),
            reference: self.backup.reference_to(&backup.id),
            streams: content.stream.clone(),
            // The record is JSON, which has no room for other paths.
            identity: identity.filter(|path| path.to_str().is_some()),
            signer: content.signer.key.clone().or_else(|| self.other_signer(&change.target.document)),
            accept_revoked: content.accept_revoked,
            overwrite: self.args.overwrite,
            takes_safety_backup: !self.args.no_safety_backup,
            closed_ports,
            is_resumed: false,
        }));

        for (id, names) in &self.backup.ahead {
            change.target.summary.warnings.push(format!(
                "backup {id} of the previous forest of this name has a higher last sequence in {}, so the latest backup \
                 may lack messages; to restore {id} instead, pass --from {}",
                sanitize::line(&format_name_list(names)),
                quote_if_needed(&self.backup.reference_to(id))
            ));
        }

        if content.stream.is_empty() {
            change.target.summary.warnings.extend(describe_missing_streams(&self.backup.catalog, &backup.id));
        }

        change.target.summary.warnings.extend(self.newer_interim_warning());

        let gaps = self.gaps_error();
        change.target.summary.warnings.extend(gaps.as_ref().map(ToString::to_string));
        let mut report = change.run().await?;
        if let Some(gaps) = gaps {
            report.fail(gaps);
        }
        if content.stream.is_empty() {
            report.add_line(omission_lines(backup));
        }

        let RestoreReport { streams, safety_backup } = &change.executor.results.tasks.restored;
        Ok(report.with_details(&BackupRestoreOutput {
            backup,
            streams,
            safety_backup: safety_backup.as_ref(),
        }))
    }
}

/// Fails if no node of a remote forest responds. It is recreated only after a teardown, because a failure of the network
/// looks the same as the loss of all machines.
fn require_responding_node(change: &Change<'_>) -> Result<(), CliError> {
    if change.observed.reports().next().is_some() {
        return Ok(());
    }
    let force = match change.executor.forest.provider.kind() {
        Some(MachineProviderKind::Ssh) => " --force",
        Some(MachineProviderKind::Hetzner) => "",
        Some(MachineProviderKind::Local) | None => return Ok(()),
    };

    let forest = &change.observed.document.forest;
    let message =
        format!("cannot restore the backup, because no node of {forest} responds; nothing was changed");
    Err(CliError::new(Reason::AgentUnreachable, message).with_next(format!(
        "if a machine may still exist, run `morpheus doctor {forest}`; only if all are permanently lost, follow \
         \"Everything is lost\" in docs/guides/runbook.md, which begins with `morpheus teardown {forest}{force}`"
    )))
}
