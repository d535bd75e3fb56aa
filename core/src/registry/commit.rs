//! Commits a document. These last steps of an update are the only ones that write the files that readers use.

use super::backend::{BackendError, BackendErrorKind, CommitBase, PublishRequest, ignore_not_found};
use super::document::DocumentPaths;
use super::lease::{Lease, UpdateContext};

/// Replaces a shared document and its last good copy, and reads it back (update steps 4 and 5). Returns `false` if the
/// lease was lost or another writer replaced the document.
///
/// A holder that dies while replacing a file may leave that file missing, so the valid one of the document and its last
/// good copy is replaced last. When restoring from the copy (`is_restore`), the document is therefore written first.
pub(super) fn commit_document(
    cx: &UpdateContext<'_>,
    lease: &Lease<'_>,
    files: &DocumentPaths,
    bytes: &[u8],
    base: &CommitBase,
    is_restore: bool,
) -> Result<bool, BackendError> {
    if !lease.is_held()? {
        return Ok(false);
    }
    let staged_copy = lease.staged_copy_path();
    let staged_document = lease.staged_document_path();
    // Stage both files before publishing either, so that a full disk is detected before anything is replaced.
    for staged in [&staged_copy, &staged_document] {
        if ignore_not_found(cx.backend.stage(staged, bytes))?.is_none() {
            return Ok(false);
        }
    }
    let mut order =
        [(&staged_copy, &files.last_good, &CommitBase::Any), (&staged_document, &files.file, base)];
    if is_restore {
        order.reverse();
    }
    for (staged, target, base) in order {
        if !lease.is_within_hold_time() {
            return Ok(false);
        }
        let publish = PublishRequest { staged, target, bytes, base };
        match publish_with_retry(cx, lease, &publish) {
            Ok(()) => {}
            Err(err) if err.kind == BackendErrorKind::Changed => return Ok(false),
            Err(err) if err.kind == BackendErrorKind::NotFound => {
                let is_lease_lost = ignore_not_found(cx.backend.read(staged))?.is_none();
                return if is_lease_lost { Ok(false) } else { Err(err) };
            }
            Err(err) if err.kind == BackendErrorKind::Ambiguous && has_content(cx, target, bytes)? => {}
            Err(err) => return Err(err),
        }
    }
    cx.backend.sync(&files.file)?;
    has_content(cx, &files.file, bytes)
}

/// Publishes a staged file, retrying transient errors until the registry lease's hold time expires. A server may refuse
/// to replace a file that a client has open.
fn publish_with_retry(
    cx: &UpdateContext<'_>,
    lease: &Lease<'_>,
    publish: &PublishRequest<'_>,
) -> Result<(), BackendError> {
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
fn may_be_transient(kind: BackendErrorKind) -> bool {
    matches!(kind, BackendErrorKind::Denied | BackendErrorKind::Exists | BackendErrorKind::Other)
}

fn has_content(cx: &UpdateContext<'_>, path: &str, bytes: &[u8]) -> Result<bool, BackendError> {
    Ok(ignore_not_found(cx.retry_read(|| cx.backend.read(path)))?
        .is_some_and(|(content, _)| content == bytes))
}
