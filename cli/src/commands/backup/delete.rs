//! `morpheus backup delete`. Backups share snapshots, so deleting their files by hand can damage the remaining ones.

use std::path::PathBuf;

use clap::Args;
use forest_core::backup::{BackupAuthor, BackupId};
use forest_core::id::ForestId;
use forest_core::signed_document::AcknowledgedLoss;

use crate::commands::change::ChangeReport;
use crate::error::CliError;
use crate::machines::backups::find_backup_share;
use crate::machines::dispatch::{CliCommandContext, ForestAccess, open_forest};
use crate::observe::backup::{load_trust, open_repository, require_backup};
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::ui::{CliCommandResult, pluralize};

/// Arguments of `morpheus backup delete`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup delete grove 20261227-060000-123")]
pub struct DeleteBackupsArgs {
    /// Name of the forest, which need not exist any more
    pub forest: ForestId,
    /// The backups to delete, as `morpheus backup list` shows them
    #[arg(required = true, value_name = "ID")]
    pub ids: Vec<BackupId>,
    /// Delete them from this directory (default: from the share)
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

pub(super) async fn run(
    args: &DeleteBackupsArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let repository = open_repository(&args.forest, args.from.as_deref(), cx)?;
    args.ids.iter().try_for_each(|id| require_backup(&repository, id))?;
    let remaining = repository.ids()?.iter().filter(|id| !args.ids.contains(id)).count();
    let backups = pluralize(args.ids.len(), "backup");
    let path = repository.display_path("");
    let mut summary = PlanSummary::default();
    for id in &args.ids {
        summary.add(ChangeAction::Remove, id.to_string(), "this backup will be permanently deleted");
    }
    summary.notes.push(format!("that leaves {remaining} in {path}"));
    let mut report = ChangeReport::propose(&args.forest, summary, args.dry_run, cx.ui);
    if !report.is_approved() {
        return Ok(report.into_result());
    }
    let trust = load_trust(&repository, None, cx)?;
    let is_good = |id: &BackupId| {
        repository
            .verified(id, &trust)
            .is_ok_and(|found| found.author == BackupAuthor::Member && found.manifest.backup.is_good())
    };
    let includes_last_good =
        repository.ids()?.into_iter().find(is_good).is_some_and(|id| args.ids.contains(&id));
    repository.delete(&args.ids)?;
    // The nodes remember the last good backup on the share, and would report it as lost.
    if includes_last_good && args.from.is_none() {
        let share = find_backup_share(&args.forest, None, cx)?;
        if share.read(&args.forest).is_ok_and(|registry| !registry.entries(&args.forest).is_empty()) {
            let (opened, _) = open_forest(args.forest.as_str(), ForestAccess::Observe, cx).await?;
            // A successor of a replayed document would take back the changes since.
            opened.locate().await.refresh_signed_document().await?;
            share.acknowledge(&args.forest, AcknowledgedLoss::Backup)?;
        }
    }
    report.add_line(&format!("deleted {backups}"));
    Ok(report.into_result())
}
