//! Decides which backup `latest` means, and names the newer ones that it passes over. It reads only the catalog.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::backup::{
    BackupAuthor, BackupCatalog, BackupOutline, BackupRepository, BackupSummary, BackupTrust, RejectedBackup,
};
use forest_core::backup_location::BackupId;
use forest_core::keys::OperatorPublicKey;
use forest_core::streams::format_name_list;
use jiff::Timestamp;

use super::instances::InstancePeriods;
use crate::error::CliError;
use crate::sanitize;

/// The backup that `--from` selects, and the others that the operator may want instead.
pub(super) struct BackupSelection {
    pub(super) id: BackupId,
    pub(super) skipped: Vec<SkippedBackup>,
    pub(super) lost: BTreeMap<String, BackupId>,
    /// The latest backup, followed by that of each instance that has overlapped with its own.
    pub(super) choices: Vec<BackupSummary>,
}

impl BackupSelection {
    /// Selects the backup that the operator has named.
    pub(super) fn of(id: BackupId) -> Self {
        Self { id, skipped: Vec::new(), lost: BTreeMap::new(), choices: Vec::new() }
    }
}

/// A backup that may hold newer data than the one that `latest` has selected.
pub(crate) struct SkippedBackup {
    pub(crate) id: BackupId,
    pub(crate) cause: Fault,
    /// The key for `--signer`, if the backup lacks only that.
    pub(crate) signer: Option<OperatorPublicKey>,
}

impl SkippedBackup {
    fn rejected(backup: &RejectedBackup, trust: &BackupTrust) -> Self {
        let id = backup.id.clone();
        let mut cause = backup.cause.clone();
        let signer = backup.unknown_signer.as_ref().map(|signer| signer.key.clone());
        if let Some(key) = &signer {
            let standing = match trust.is_former_operator(key) {
                true => "was removed from the operators, and may have forged it since",
                false => "this machine does not know as an operator's",
            };
            cause.message = format!("the spec in backup {id} is signed by the key {key}, which {standing}");
        }
        Self { id, cause, signer }
    }

    /// Returns whether the operator can still choose the backup.
    pub(crate) fn is_usable(&self) -> bool {
        self.signer.is_some() || !self.cause.is_backup_rejection()
    }
}

/// Returns the backup that `latest` selects for `streams`.
pub(super) fn find_latest(
    repository: &BackupRepository,
    catalog: &BackupCatalog,
    trust: &BackupTrust,
    streams: &[String],
) -> Result<BackupSelection, CliError> {
    // However old it is, such a backup could show a revocation or a loss.
    if let Some(unread) = catalog.rejected.iter().find(|other| other.cause.is_backup_storage_failure()) {
        let next = format!(
            "{}; `latest` needs all backups, but you can pass the id of one with --from",
            unread.cause.remedy()
        );
        return Err(CliError::from(unread.cause.clone()).with_next(next));
    }

    let mut skipped: Vec<_> =
        catalog.rejected.iter().map(|other| SkippedBackup::rejected(other, trust)).collect();
    let periods = InstancePeriods::new(catalog, trust);
    let latest = find_newest_suitable(catalog, &periods, streams, &mut skipped)?;
    skipped.sort_by(|a, b| b.id.cmp(&a.id));
    let Some(BackupOutline { summary: latest, .. }) = latest else {
        return Err(no_backup_error(repository, &skipped));
    };

    skipped.retain(|other| other.id > latest.id);
    if let Some(newer) = skipped.iter().find(|other| other.cause.reason == Reason::ShareFormat) {
        return Err(newer.cause.clone().into());
    }

    // The forest that this machine manages leaves no doubt about which instance is meant.
    let mut choices = vec![latest.clone()];
    if !periods.is_current(&latest.instance) {
        let overlaps = |instance: &str| periods.overlap(instance, &latest.instance);
        for other in &catalog.backups {
            let summary = &other.summary;
            let is_offered = choices.iter().any(|choice| choice.instance == summary.instance);
            let is_ordinary = summary.before_restore_of.is_none() && !summary.during_restore;
            if overlaps(&summary.instance) && !is_offered && is_ordinary && is_suitable(other, streams) {
                choices.push(summary.clone());
            }
        }

        let is_of_other_forest = |other: &&RejectedBackup| {
            other.unknown_signer.as_ref().is_some_and(|signer| overlaps(&signer.instance))
        };
        if let Some(untrusted) = catalog.rejected.iter().find(is_of_other_forest) {
            let mut other = SkippedBackup::rejected(untrusted, trust);
            other
                .cause
                .message
                .push_str("; it is of another forest of this name, which ran at the same time");
            skipped.push(other);
        }
    }

    if choices.len() == 1 {
        require_no_hidden_predecessor(catalog, latest, streams)?;
    }
    Ok(BackupSelection { id: latest.id.clone(), skipped, lost: catalog.last_before_loss(latest), choices })
}

fn no_backup_error(repository: &BackupRepository, skipped: &[SkippedBackup]) -> CliError {
    if let Some(newest) = skipped.first() {
        return newest.cause.clone().into();
    }
    let message = format!("there are no backups in {}", repository.display_path(""));
    let next = format!(
        "pass a directory or an s3:// URL with --from, or take one with `morpheus backup create {}`, \
         which writes to a directory with --to",
        repository.forest()
    );
    CliError::new(Reason::BackupUnknown, message).with_next(next)
}

/// Returns whether `backup` has all `streams`, or without such a selection covers the whole forest.
fn is_suitable(backup: &BackupOutline, streams: &[String]) -> bool {
    match streams {
        [] => !backup.summary.filtered && !backup.streams.is_empty(),
        _ => streams.iter().all(|name| backup.has_stream(name)),
    }
}

/// Returns the newest backup that has all `streams`, or without such a selection the newest that covers the whole forest.
/// An empty backup is the last resort, because a forest that was planted again takes one before it is restored. A safety
/// backup is never chosen, because it holds what the operator wanted to replace.
///
/// Backups that are partly restored or dated in the future are added to `skipped`. The key of a node that has left can sign
/// any date, so the operator must choose between its backup and an earlier one by a member.
fn find_newest_suitable<'a>(
    catalog: &'a BackupCatalog,
    periods: &InstancePeriods<'_>,
    streams: &[String],
    skipped: &mut Vec<SkippedBackup>,
) -> Result<Option<&'a BackupOutline>, CliError> {
    let mut by_non_member: Option<&BackupOutline> = None;
    let mut last_resort: Option<&BackupOutline> = None;
    for found in &catalog.backups {
        if found.summary.before_restore_of.is_some() {
            continue;
        }

        let id = &found.summary.id;
        let is_suitable = is_suitable(found, streams);
        let mut skip = |reason, cause: &str| {
            if is_suitable {
                let cause = Fault::new(reason, format!("backup {id} {cause}"));
                skipped.push(SkippedBackup { id: id.clone(), cause, signer: None });
            }
        };

        if found.summary.during_restore {
            skip(Reason::BackupIncomplete, "was taken while the forest was partly restored");
        } else if !is_suitable || found.summary.is_in_future(Timestamp::now()) {
            skip(Reason::ClockSkew, "is dated in the future, by this machine's clock");
            if last_resort.is_none_or(|newer| newer.streams.is_empty() && !found.streams.is_empty()) {
                last_resort = Some(found);
            }
        } else if found.author == BackupAuthor::Member {
            let Some(newer) = by_non_member else { return Ok(Some(found)) };
            // The caller offers both, and explains that they are of two forests.
            let is_current = |backup: &BackupOutline| periods.is_current(&backup.summary.instance);
            if is_current(found) && !is_current(newer) {
                break;
            }
            let message = format!(
                "the latest backup {} is by {}, which is no longer a member, and the latest by a member is {id}",
                newer.summary.id, newer.summary.node_id
            );
            return Err(CliError::usage(message).with_next("pass one of them with --from"));
        } else {
            by_non_member.get_or_insert(found);
        }
    }

    // An empty backup must not stand in for one that only needs `--signer`.
    Ok(by_non_member.or(last_resort.filter(|found| skipped.is_empty() || !found.streams.is_empty())))
}

/// Fails if `latest` is of a forest that was planted again, and has no messages or only some of the earlier one's streams.
fn require_no_hidden_predecessor(
    catalog: &BackupCatalog,
    latest: &BackupSummary,
    selected: &[String],
) -> Result<(), CliError> {
    // A stream that the new forest has once had was restored, and has been deleted since.
    let mut seen = BTreeSet::new();
    let mut has_had_messages = false;
    for BackupOutline { summary: backup, author, streams, .. } in &catalog.backups {
        let id = &backup.id;
        if *id > latest.id {
            continue;
        }

        let has_messages = backup.messages > 0 && backup.before_restore_of.is_none();
        if backup.instance == latest.instance {
            has_had_messages |= has_messages;
            seen.extend(streams.iter().map(|stream| stream.name.clone()));
            continue;
        }
        if !has_messages || (backup.filtered && has_had_messages) {
            continue;
        }

        let filled = streams.iter().filter(|stream| stream.messages > 0).map(|stream| stream.name.clone());
        let (restored, lacking): (Vec<_>, Vec<_>) = filled.partition(|name| seen.contains(name));
        // A recovery from a lost key also changes the instance, but keeps the members.
        let is_partly_restored =
            *author != BackupAuthor::Member && !restored.is_empty() && !lacking.is_empty();
        let gap = if !has_had_messages {
            "has no messages".to_owned()
        } else if is_partly_restored && selected.is_empty() {
            format!("lacks {}", sanitize::line(&format_name_list(&lacking)))
        } else {
            break;
        };

        let message = format!(
            "the latest backup {} {gap}, unlike backup {id} of an earlier forest of this name",
            latest.id
        );
        return Err(CliError::usage(message).with_next("pass one of them with --from"));
    }
    Ok(())
}
