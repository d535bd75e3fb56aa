//! `morpheus backup delete`. Backups share snapshots, so deleting their files by hand can damage the remaining ones.

use clap::Args;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupRepository, BackupTrust, PendingBackup};
use forest_core::backup_location::BackupId;
use forest_core::signed_document::{AcknowledgedLoss, ForestDocument};
use jiff::Timestamp;

use crate::commands::change::ChangeReport;
use crate::error::CliError;
use crate::machines::backups::find_backup_share;
use crate::machines::context::{CliCommandContext, ForestAccess};
use crate::machines::dispatch::open_forest;
use crate::observe::backup::location::BackupLocation;
use crate::observe::backup::{BackupForestArg, require_backup};
use crate::plan::journal::finish_or_cancel_advice;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::share::bucket;
use crate::share::registry_client::RegistryClient;
use crate::ui::{CommandResult, pluralize};

/// Arguments of `morpheus backup delete`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus backup delete grove 20261227-060000-123
  morpheus backup delete grove --expired")]
pub struct DeleteBackupsArgs {
    /// Name or spec file of the forest, which need not exist any more
    pub forest: BackupForestArg,
    /// The backups to delete, as `morpheus backup list` shows them
    #[arg(required_unless_present = "expired", value_name = "ID")]
    pub ids: Vec<BackupId>,
    /// Delete the scheduled backups that exceed backup.keep, for nodes whose credentials cannot delete
    #[arg(long, conflicts_with = "ids")]
    pub expired: bool,
    /// Delete them from this directory, this s3:// URL, or the `share` (default: from backup.to, or else from the share)
    #[arg(long, value_name = "PLACE")]
    pub from: Option<String>,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

pub(super) async fn run(args: &DeleteBackupsArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let forest = &args.forest.id;
    let from = args.from.clone().or_else(|| args.ids.first().map(ToString::to_string));
    let BackupLocation { mut repository, bucket, .. } =
        BackupLocation::resolve_own(&args.forest, from.as_deref(), cx)?;
    let bucket = match bucket {
        Some(found) => {
            let access = bucket::operator_access(found.url.clone(), Some(found), cx.env)?;
            Some(bucket::open(&access, forest)?)
        }
        None => None,
    };
    if let Some(bucket) = &bucket {
        repository = bucket.clone().into();
    }

    let share = find_backup_share(forest, None, cx);
    let document = share.as_ref().ok().and_then(|share| share.documents().read_signed(forest).ok());
    if let Ok(share) = &share
        && document.is_some()
        && args.expired
    {
        // This machine's copy of the document may have an outdated `backup.keep`.
        share.documents().check_offered_document(forest)?;
    }
    let ids = args.select(&repository, document.as_ref())?;
    let remaining = repository.ids()?.iter().filter(|id| !ids.contains(id)).count();
    let path = repository.display_path("");

    let mut summary = PlanSummary::default();
    for id in &ids {
        summary.add(ChangeAction::Remove, id.to_string(), "this backup will be permanently deleted");
    }
    summary.notes.push(format!("that leaves {remaining} in {path}"));
    if document.as_ref().is_some_and(ForestDocument::is_sealed) {
        summary.warnings.push(format!(
            "it is unknown whether an unfinished restore needs these backups, because this machine has no operator \
             key of forest {forest}"
        ));
    }
    let may_exist = |share: &RegistryClient| {
        !share.read(forest).is_ok_and(|registry| registry.entries(forest).is_empty())
    };
    if document.is_none() && share.as_ref().is_ok_and(may_exist) {
        summary.warnings.push(format!(
            "it is unknown whether an unfinished restore needs these backups, because the signed document of forest \
             {forest} cannot be read"
        ));
    }
    let mut report = ChangeReport::propose(forest, summary, args.dry_run, cx.ui);
    if !report.is_approved() {
        return Ok(report.into_result());
    }

    let includes_last_good = match &document {
        Some(document) => includes_last_good_backup(&ids, &repository, document)?,
        None => false,
    };

    // Markers that the nodes could not delete would keep all data. Starting a backup removes those that are abandoned.
    if let Some(bucket) = &bucket
        && let Err(err) =
            PendingBackup::begin(bucket, BackupId::at(Timestamp::now()), "a cleanup by morpheus")
    {
        tracing::info!(%err, "failed to remove what interrupted backups have left");
    }
    repository.delete(&ids)?;

    // The nodes remember the last good backup in their target, and would report it as lost.
    if includes_last_good
        && let Ok(share) = share
        && BackupLocation::target(&share, forest)
            .is_ok_and(|target| target.repository.display_path("") == path)
        && share.read(forest).is_ok_and(|registry| !registry.entries(forest).is_empty())
    {
        let (opened, _) = open_forest(forest.as_str(), ForestAccess::Observe, cx).await?;
        opened.locate().await.commit_acknowledgement(AcknowledgedLoss::Backup).await?;
    }

    report.add_line(format!("deleted {}", pluralize(ids.len(), "backup")));
    Ok(report.into_result())
}

/// Returns whether `ids` include the last good backup of the forest that `document` describes.
fn includes_last_good_backup(
    ids: &[BackupId],
    repository: &BackupRepository,
    document: &ForestDocument,
) -> Result<bool, CliError> {
    let trust = BackupTrust::of(document);
    let last_good = repository.latest(&trust, &document.instance, Timestamp::now())?.good;

    // The nodes still remember a later one whose node has left.
    for id in ids {
        let Some(found) = repository.verified_if_valid(id, &trust)? else { continue };
        let backup = found.manifest.backup;
        if backup.is_good() && backup.instance == document.instance && Some(backup.started_at) >= last_good {
            return Ok(true);
        }
    }
    Ok(false)
}

impl DeleteBackupsArgs {
    /// Returns the backups to delete. `document` is that of the forest, if it still exists.
    fn select(
        &self,
        repository: &BackupRepository,
        document: Option<&ForestDocument>,
    ) -> Result<Vec<BackupId>, CliError> {
        let forest = &self.forest.id;
        if self.expired {
            // A sealed document does not show an unfinished restore.
            let document = document.filter(|document| !document.is_sealed());
            let (document, schedule) = document
                .and_then(|document| Some((document, document.spec.backup_schedule()?)))
                .ok_or_else(|| {
                    let message = format!(
                        "--expired needs an operator key of forest {forest}, and backup.every in its spec"
                    );
                    CliError::usage(message).with_next("name the backups instead")
                })?;
            return Ok(repository.expired(document, &BackupId::at(Timestamp::now()), schedule.keep)?);
        }

        for id in &self.ids {
            require_backup(repository, id)?;
        }

        let needed = document.and_then(ForestDocument::unfinished_restore).map(|restore| &restore.backup);
        if let Some(id) = needed.filter(|id| self.ids.contains(id)) {
            let message = format!("an unfinished restore needs backup {id}; nothing was deleted");
            let next = finish_or_cancel_advice(forest);
            return Err(CliError::new(Reason::BackupRunning, message).with_next(next));
        }
        Ok(self.ids.clone())
    }
}
