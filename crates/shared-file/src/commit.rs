//! Commits a shared file. These last steps of an update are the only ones that write the files that readers use.

use crate::backend::{
    BackendResult, FileReplacePrecondition, RegistryBackendErrorKind, ReplaceFileRequest, ignore_not_found,
};
use crate::concurrent;
use crate::content::SharedFilePaths;
use crate::lease::{HeldRegistryWriteLease, RegistryUpdateContext};

/// How a commit ended. Unless it is `Committed`, the updater starts over.
pub(super) enum CommitOutcome {
    Committed,
    /// The lease was broken, or its hold time is over.
    LeaseLost,
    /// Another writer has replaced the file.
    Conflict,
}

/// Replaces a shared file and its last good copy, and reads it back (update steps 4 and 5).
///
/// A holder that dies while replacing a file may leave that file missing, so whichever of the shared file and its
/// last good copy is valid is replaced last. A restore from the copy (`is_restore`) therefore writes the shared file first.
pub(super) fn commit_file(
    cx: &RegistryUpdateContext<'_>,
    lease: &HeldRegistryWriteLease<'_>,
    files: &SharedFilePaths,
    bytes: &[u8],
    base: &FileReplacePrecondition,
    is_restore: bool,
) -> BackendResult<CommitOutcome> {
    let staged_copy = lease.staged_copy_path();
    let staged_file = lease.staged_file_path();
    // Stage both files before publishing either, so that a full disk is detected before anything is replaced.
    let stage = |path| cx.backend.stage(path, bytes);
    let staging = concurrent::all(
        cx.backend,
        &[&|| lease.require_held(), &|| stage(&staged_copy), &|| stage(&staged_file)],
    );
    if ignore_not_found(staging)?.is_none() {
        return Ok(CommitOutcome::LeaseLost);
    }

    let mut order =
        [(&staged_copy, &files.last_good, &FileReplacePrecondition::Any), (&staged_file, &files.file, base)];
    if is_restore {
        order.reverse();
    }
    for (staged, target, base) in order {
        if !lease.is_within_hold_time() {
            return Ok(CommitOutcome::LeaseLost);
        }
        let publish = ReplaceFileRequest { staged, target, bytes, base };
        match publish_with_retry(cx, lease, &publish) {
            Ok(()) => {}
            Err(err) if err.kind == RegistryBackendErrorKind::Changed => return Ok(CommitOutcome::Conflict),
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => {
                let is_lease_lost = ignore_not_found(cx.backend.read(staged))?.is_none();
                return if is_lease_lost { Ok(CommitOutcome::LeaseLost) } else { Err(err) };
            }
            Err(err)
                if err.kind == RegistryBackendErrorKind::Ambiguous && has_content(cx, target, bytes)? => {}
            Err(err) => return Err(err),
        }
    }

    cx.backend.sync(&files.file)?;
    if !has_content(cx, &files.file, bytes)? {
        return Ok(CommitOutcome::Conflict);
    }
    Ok(CommitOutcome::Committed)
}

/// Publishes a staged file, retrying transient errors until the registry lease's hold time expires. A server may refuse
/// to replace a file that a client has open.
fn publish_with_retry(
    cx: &RegistryUpdateContext<'_>,
    lease: &HeldRegistryWriteLease<'_>,
    publish: &ReplaceFileRequest<'_>,
) -> BackendResult<()> {
    let mut backoff = cx.backoff();
    loop {
        match cx.backend.publish(publish) {
            Err(err) if may_be_transient(err.kind) && lease.is_within_hold_time() => {
                tracing::debug!(%err, "failed to move a staged registry file into place, retrying");
                backoff.wait(cx.clock);
            }
            result => return result,
        }
    }
}

/// Returns whether a file server may report the error `kind` for a file that is open. Staging has succeeded, so write
/// permission is not the cause.
fn may_be_transient(kind: RegistryBackendErrorKind) -> bool {
    matches!(
        kind,
        RegistryBackendErrorKind::Denied | RegistryBackendErrorKind::Exists | RegistryBackendErrorKind::Other
    )
}

fn has_content(cx: &RegistryUpdateContext<'_>, path: &str, bytes: &[u8]) -> BackendResult<bool> {
    Ok(ignore_not_found(cx.retry_read(|| cx.backend.read(path)))?
        .is_some_and(|(content, _)| content == bytes))
}
