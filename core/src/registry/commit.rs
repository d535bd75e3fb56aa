//! Commits a document. These last steps of an update are the only ones that write the files that readers use.

use super::document::Files;
use super::door::{Base, DoorError, Kind, Publish, optional};
use super::lease::{Context, Lease};

/// Runs steps 4 and 5 of the update algorithm. Returns `false` if the lease was lost or another writer replaced the
/// document.
///
/// A holder that dies while replacing a file may leave that file missing, so the valid one of the document and its last
/// good copy is replaced last. When restoring from the copy (`is_restore`), the document is therefore written first.
pub(super) fn put(
    cx: &Context<'_>,
    lease: &Lease<'_>,
    files: &Files,
    bytes: &[u8],
    base: &Base,
    restored: bool,
) -> Result<bool, DoorError> {
    if !lease.stands()? {
        return Ok(false);
    }
    let (good, json) = (lease.good(), lease.json());
    // Stage both files before publishing either, so that a full disk is detected before anything is replaced.
    for staged in [&good, &json] {
        if optional(cx.door.stage(staged, bytes))?.is_none() {
            return Ok(false);
        }
    }
    let mut order = [(&good, &files.last_good, &Base::Any), (&json, &files.file, base)];
    if restored {
        order.reverse();
    }
    for (staged, target, base) in order {
        if !lease.in_time() {
            return Ok(false);
        }
        let publish = Publish { staged, target, bytes, base };
        match published(cx, lease, &publish) {
            Ok(()) => {}
            Err(err) if err.kind == Kind::Changed => return Ok(false),
            Err(err) if err.kind == Kind::NotFound => {
                let lost = optional(cx.door.read(staged))?.is_none();
                return if lost { Ok(false) } else { Err(err) };
            }
            Err(err) if err.kind == Kind::Ambiguous && holds(cx, target, bytes)? => {}
            Err(err) => return Err(err),
        }
    }
    cx.door.sync(&files.file)?;
    holds(cx, &files.file, bytes)
}

/// Publishes a staged file, retrying transient errors until the lease's hold time expires. A server may refuse to
/// replace a file that a client has open.
fn published(cx: &Context<'_>, lease: &Lease<'_>, publish: &Publish<'_>) -> Result<(), DoorError> {
    let mut backoff = cx.backoff();
    loop {
        match cx.door.publish(publish) {
            Err(err) if may_pass(err.kind) && lease.in_time() => {
                tracing::debug!(%err, "failed to publish a staged file, retrying");
                backoff.wait(cx.clock);
            }
            result => return result,
        }
    }
}

/// Returns whether a server may report `kind` for a file that is open. Staging has succeeded, so write permission is
/// not the cause.
fn may_pass(kind: Kind) -> bool {
    matches!(kind, Kind::Denied | Kind::Exists | Kind::Other)
}

fn holds(cx: &Context<'_>, path: &str, bytes: &[u8]) -> Result<bool, DoorError> {
    Ok(optional(cx.read(|| cx.door.read(path)))?.is_some_and(|(found, _)| found == bytes))
}
