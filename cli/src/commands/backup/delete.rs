//! `morpheus backup delete`. Backups share snapshots, so deleting their files by hand can damage the remaining ones.

use std::path::PathBuf;

use clap::Args;
use forest_core::backup::BackupId;
use forest_core::id::ForestId;
use forest_core::registry::AcknowledgedLoss;
use schemars::JsonSchema;
use serde::Serialize;

use super::select::{open_repository, require_backup};
use crate::error::CliError;
use crate::provider::CliCommandContext;
use crate::provider::backups::find_backup_share;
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
}

/// The backups that were deleted.
#[derive(Debug, Serialize, JsonSchema)]
pub(in crate::commands) struct BackupDeleteOutput<'a> {
    forest_id: &'a ForestId,
    deleted: &'a [BackupId],
}

pub(super) fn run(
    args: &DeleteBackupsArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let repository = open_repository(&args.forest, args.from.as_deref(), cx)?;
    args.ids.iter().try_for_each(|id| require_backup(&repository, id))?;
    let remaining = repository.ids()?.iter().filter(|id| !args.ids.contains(id)).count();
    let backups = pluralize(args.ids.len(), "backup");
    let path = repository.display_path("");
    cx.ui.confirm(
        &format!("{backups} in {path} will be permanently deleted, which leaves {remaining}"),
        args.forest.as_str(),
    )?;
    let is_good = |id: &BackupId| repository.summary(id).is_ok_and(|backup| backup.is_good());
    let includes_last_good =
        repository.ids()?.into_iter().find(is_good).is_some_and(|id| args.ids.contains(&id));
    repository.delete(&args.ids)?;
    // The nodes remember the last good backup on the share, and would report it as lost.
    if includes_last_good && args.from.is_none() {
        let share = find_backup_share(&args.forest, None, cx)?;
        if share.read_or_empty().is_ok_and(|registry| !registry.entries(&args.forest).is_empty()) {
            share.acknowledge(&args.forest, AcknowledgedLoss::Backup)?;
        }
    }
    Ok(CliCommandResult::new(
        &BackupDeleteOutput { forest_id: &args.forest, deleted: &args.ids },
        format!("deleted {backups}"),
    ))
}
