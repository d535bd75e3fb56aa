//! Finds what is wrong with a forest's recent backups, for `doctor` and the status page.

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupAuthor, BackupManifest, BackupRepository, BackupTrust, DataListings};
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::{Problem, Remedy, RemedyAction};
use forest_core::health::BackupHealthReport;

use super::instances::find_second_writer;
use super::location::BackupLocation;
use super::{MAX_CHECKED_MANIFESTS, backup_problem, describe_missing_streams, require_backup};
use crate::error::CliError;
use crate::sanitize;
use crate::share::registry_client::RegistryClient;

/// The findings about a forest's backups.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackupReview {
    pub(crate) problems: Vec<Problem>,
    /// Remarks that require no action, such as those on streams that only an older backup still has.
    pub(crate) notes: Vec<String>,
}

/// Reports the loss of the backups of `forest`, damage to the recent ones, and another forest that writes to them.
/// `schedule` is what the nodes report, who notice a loss only at their next backup.
pub(crate) fn review_backups(
    share: &RegistryClient,
    forest: &ForestId,
    schedule: Option<&BackupHealthReport>,
) -> BackupReview {
    try_review(share, forest, schedule).unwrap_or_else(|error| {
        let message = format!("the state of the backups is unknown: {}", sanitize::line(&error.message));
        // The diagnosis has a finding already if the nodes' backups fail for the same reason.
        let nodes_error = schedule.and_then(|schedule| schedule.last_error.as_ref());
        let is_reported = nodes_error.is_some_and(|failure| failure.reason.known() == Some(error.reason));
        if schedule.is_none() || is_reported {
            return BackupReview { problems: Vec::new(), notes: vec![message] };
        }
        let remedy = Remedy::manual(forest.as_str(), error.next_step().unwrap_or(error.reason.remedy()));
        BackupReview { problems: vec![backup_problem(error.reason, &message, remedy)], notes: Vec::new() }
    })
}

fn try_review(
    share: &RegistryClient,
    forest: &ForestId,
    schedule: Option<&BackupHealthReport>,
) -> Result<BackupReview, CliError> {
    // The diagnosis reports a document that cannot be read.
    let document = share.documents().read_signed(forest).ok().filter(|document| document.open_key.is_none());
    let Some(document) = document else { return Ok(BackupReview::default()) };
    let BackupLocation { repository, bucket, .. } = BackupLocation::target(share, forest)?;
    if bucket.is_none() && share.storage.is_built_in() {
        return Ok(BackupReview::default());
    }

    let ids = repository.ids()?;
    if ids.is_empty() {
        let problems = Vec::from_iter(find_loss(forest, schedule));
        return Ok(BackupReview { problems, notes: Vec::new() });
    }
    let mut trust = share.own_copies.backup_trust(&document)?;

    let mut problems = Vec::from_iter(find_damage(&repository, &ids, &trust)?);
    problems.extend(find_second_writer(&repository, &ids, &document, &trust));

    let catalog = repository.read_catalog(&mut trust, None, &|_| {})?;
    if problems.is_empty() && !catalog.backups.iter().any(|backup| backup.summary.is_good()) {
        if let Some(unread) = catalog.rejected.iter().find(|other| other.cause.is_backup_storage_failure()) {
            return Err(unread.cause.clone().into());
        }
        problems.extend(find_loss(forest, schedule));
    }
    let newest = catalog.backups.iter().find(|backup| !backup.summary.filtered);
    let notes =
        newest.map(|backup| describe_missing_streams(&catalog, &backup.summary.id)).unwrap_or_default();
    Ok(BackupReview { problems, notes })
}

/// Returns the problem of a repository without a good backup, if the nodes still count on one.
fn find_loss(forest: &ForestId, schedule: Option<&BackupHealthReport>) -> Option<Problem> {
    schedule.filter(|schedule| schedule.last_good_age_seconds.is_some() && schedule.lost.is_none())?;
    let remedy = Remedy::run(forest.as_str(), RemedyAction::CreateBackup);
    Some(backup_problem(Reason::BackupLost, "every backup of the whole forest has disappeared", remedy))
}

/// Reports a forged or damaged manifest that is newer than the last good backup, or else the lost files of that backup.
fn find_damage(
    repository: &BackupRepository,
    ids: &[BackupId],
    trust: &BackupTrust,
) -> Result<Option<Problem>, CliError> {
    for id in ids.iter().take(MAX_CHECKED_MANIFESTS) {
        match repository.verified(id, trust) {
            Ok(found) if found.author != BackupAuthor::Revoked && found.manifest.backup.is_good() => {
                return find_lost_files(repository, &found.manifest);
            }
            Err(err) if err.is_backup_storage_failure() => return Err(err.into()),
            // Retention may have deleted the backup since the listing.
            Err(err) if require_backup(repository, id).is_ok() => {
                let next = "find out who changed the backups; `morpheus backup list FOREST` shows the usable backups";
                let remedy = Remedy::manual(repository.forest().as_str(), next);
                return Ok(Some(backup_problem(err.reason, &err.message, remedy)));
            }
            _ => {}
        }
    }
    Ok(None)
}

fn find_lost_files(
    repository: &BackupRepository,
    manifest: &BackupManifest,
) -> Result<Option<Problem>, CliError> {
    let id = &manifest.backup.id;
    let missing = repository.missing_files(manifest, &mut DataListings::default())?;
    let Some(path) = missing.first() else { return Ok(None) };
    // Retention deletes a manifest before its files.
    if require_backup(repository, id).is_err() {
        return Ok(None);
    }

    let message = format!("backup {id} cannot be restored in full, because {path} is missing or cut short");
    let remedy = Remedy::run(repository.forest().as_str(), RemedyAction::CreateBackup);
    Ok(Some(backup_problem(Reason::BackupCorrupt, &message, remedy)))
}
