//! Decides which backup `latest` means, and names the newer ones that it passes over.

use std::collections::BTreeSet;

use forest_core::backup::{
    BackupAuthor, BackupId, BackupManifest, BackupRepository, BackupTrust, VerifiedBackup,
};
use forest_core::fault::Fault;
use forest_core::reason::Reason;
use forest_core::signed_document::OperatorPublicKey;
use forest_core::streams::format_name_list;
use jiff::Timestamp;

use super::has_stream;
use crate::error::CliError;
use crate::sanitize;

/// A backup that may hold newer data than the one that `latest` has selected.
pub(crate) struct SkippedBackup {
    pub(crate) id: BackupId,
    pub(crate) cause: Fault,
    /// The key for `--signer`, if the backup lacks only that.
    pub(crate) signer: Option<OperatorPublicKey>,
}

impl SkippedBackup {
    fn rejected(repository: &BackupRepository, trust: &BackupTrust, id: BackupId, mut cause: Fault) -> Self {
        let signer = repository.document_signer(&id);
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

/// Returns the backup that `latest` selects for `streams`, and adds the newer ones that it cannot select to `skipped`.
pub(super) fn find_latest(
    repository: &BackupRepository,
    trust: &BackupTrust,
    streams: &[String],
    skipped: &mut Vec<SkippedBackup>,
) -> Result<VerifiedBackup, CliError> {
    let latest = find_newest_suitable(repository, trust, streams, skipped)?;
    skipped.retain(|other| other.id > latest.manifest.backup.id);
    require_no_hidden_predecessor(repository, trust, &latest.manifest, streams)?;
    Ok(latest)
}

/// Returns the newest backup that has all `streams`, or without such a selection the newest that covers the whole forest.
/// An empty backup is the last resort, because a forest that was planted again takes one before it is restored. A safety
/// backup is never chosen, because it holds what the operator wanted to replace.
///
/// Forged and damaged manifests are added to `skipped`. The key of a node that has left can sign any date, so the
/// operator must choose between its backup and an earlier one by a member.
fn find_newest_suitable(
    repository: &BackupRepository,
    trust: &BackupTrust,
    streams: &[String],
    skipped: &mut Vec<SkippedBackup>,
) -> Result<VerifiedBackup, CliError> {
    let mut by_non_member: Option<VerifiedBackup> = None;
    let mut last_resort: Option<VerifiedBackup> = None;
    for id in repository.ids()? {
        let found = match repository.verified(&id, trust) {
            Ok(found) if found.manifest.backup.before_restore_of.is_some() => continue,
            Ok(found) => found,
            Err(_) if by_non_member.is_some() => continue,
            Err(err) if err.is_backup_rejection() => {
                skipped.push(SkippedBackup::rejected(repository, trust, id, err));
                continue;
            }
            Err(err) => return Err(err.into()),
        };
        let manifest = &found.manifest;
        let is_suitable = match streams {
            [] => !manifest.backup.filtered && !manifest.streams.is_empty(),
            _ => streams.iter().all(|name| has_stream(manifest, name)),
        };
        let mut skip = |reason, cause: &str| {
            let cause = Fault::new(reason, format!("backup {id} {cause}"));
            skipped.extend(is_suitable.then(|| SkippedBackup { id: id.clone(), cause, signer: None }));
        };
        if manifest.backup.during_restore {
            skip(Reason::BackupIncomplete, "was taken while the forest was partly restored");
        } else if !is_suitable || manifest.backup.is_in_future(Timestamp::now()) {
            skip(Reason::ClockSkew, "is dated in the future, by this machine's clock");
            if last_resort
                .as_ref()
                .is_none_or(|newer| newer.manifest.streams.is_empty() && !manifest.streams.is_empty())
            {
                last_resort = Some(found);
            }
        } else if found.author == BackupAuthor::Member {
            let Some(newer) = by_non_member else { return Ok(found) };
            return Err(CliError::usage(format!(
                "the latest backup {} is by {}, which is no longer a member, and the latest by a member is {id}; pass one \
                 of them with --from",
                newer.manifest.backup.id, newer.manifest.backup.node_id
            )));
        } else {
            by_non_member.get_or_insert(found);
        }
    }
    // An empty backup must not stand in for one that only needs `--signer`.
    by_non_member
        .or(last_resort.filter(|found| skipped.is_empty() || !found.manifest.streams.is_empty()))
        .ok_or_else(|| {
            if let Some(newest) = skipped.first() {
                return newest.cause.clone().into();
            }
            let message = format!(
                "there are no backups in {}; pass a directory or an s3:// URL with --from, or take one with \
             `morpheus backup create {}`",
                repository.display_path(""),
                repository.forest()
            );
            CliError::new(Reason::BackupUnknown, message)
        })
}

/// Fails if `latest` is of a forest that was planted again, and has no messages or only some of the earlier one's streams.
fn require_no_hidden_predecessor(
    repository: &BackupRepository,
    trust: &BackupTrust,
    latest: &BackupManifest,
    selected: &[String],
) -> Result<(), CliError> {
    // A stream that the new forest has once had was restored, and has been deleted since.
    let mut seen = BTreeSet::new();
    let mut has_had_messages = false;
    for id in repository.ids()?.iter().filter(|id| **id <= latest.backup.id) {
        let Ok(VerifiedBackup { manifest, author }) = repository.verified(id, trust) else { continue };
        let BackupManifest { backup, streams, .. } = manifest;
        let has_messages = backup.messages > 0 && backup.before_restore_of.is_none();
        if backup.instance == latest.backup.instance {
            has_had_messages |= has_messages;
            seen.extend(streams.into_iter().map(|stream| stream.name));
            continue;
        }
        if !has_messages || (backup.filtered && has_had_messages) {
            continue;
        }
        let filled = streams.into_iter().filter(|stream| stream.messages > 0).map(|stream| stream.name);
        let (restored, lacking): (Vec<_>, Vec<_>) = filled.partition(|name| seen.contains(name));
        // A recovery from a lost key also changes the instance, but keeps the members.
        let is_partly_restored =
            author != BackupAuthor::Member && !restored.is_empty() && !lacking.is_empty();
        let gap = if !has_had_messages {
            "has no messages".to_owned()
        } else if is_partly_restored && selected.is_empty() {
            format!("lacks {}", sanitize::line(&format_name_list(&lacking)))
        } else {
            break;
        };
        return Err(CliError::usage(format!(
            "the latest backup {} {gap}, unlike backup {id} of an earlier forest of this name; pass one of them with --from",
            latest.backup.id
        )));
    }
    Ok(())
}
