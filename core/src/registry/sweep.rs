//! Removes the leftovers of dead lease holders: prepared leases, files moved out of a lease, partial copies and
//! intents. The active lease, the queue's lock file and the last good copies are never removed.

use jiff::Timestamp;

use super::document::join;
use super::door::{Door, DoorError, optional};
use super::fs::OLD;
use super::intent::INTENT;
use super::lease::{Context, GONE, PREPARED};
use super::restore::NEW;

/// Maximum number of leftovers to examine in one pass, because other updaters are waiting for the lease.
const MOST_CLEARED: usize = 100;
/// Maximum depth of recursive removal. A lease directory has only one level.
const DEEPEST: usize = 4;

/// Removes old leftovers. Runs under the lease, after a commit. `listing` is a recent directory listing, if there is one.
/// A failed removal is left to the next pass.
pub(super) fn sweep(cx: &Context<'_>, known: Option<Vec<String>>) {
    let names = known.unwrap_or_else(|| cx.door.list("").unwrap_or_default());
    let ours =
        |name: &&String| [PREPARED, GONE, NEW, OLD, INTENT].iter().any(|prefix| name.starts_with(prefix));
    for name in names.iter().filter(ours).take(MOST_CLEARED) {
        if let Err(err) = clear(cx, name) {
            tracing::debug!(%err, name, "failed to remove a leftover file of a dead lease holder");
        }
    }
}

fn clear(cx: &Context<'_>, name: &str) -> Result<(), DoorError> {
    let Some(modified) = optional(cx.door.modified(name))? else {
        return Ok(());
    };
    if !is_old(modified, cx) {
        return Ok(());
    }
    tracing::info!(name, "removing a leftover file of a dead lease holder");
    clear_any(cx.door, name)
}

fn is_old(modified: Timestamp, cx: &Context<'_>) -> bool {
    let age = cx.clock.now().duration_since(modified);
    age.try_into().is_ok_and(|age: std::time::Duration| age >= cx.limits.stranded)
}

/// Removes a file or a directory tree. Backends report different errors when asked to remove a directory as a file, so
/// a successful listing identifies a directory.
pub(super) fn clear_any(door: &dyn Door, path: &str) -> Result<(), DoorError> {
    match optional(door.remove(path)) {
        Err(err) if door.list(path).is_err() => Err(err),
        Err(_) => clear_dir(door, path),
        Ok(_) => Ok(()),
    }
}

fn clear_dir(door: &dyn Door, dir: &str) -> Result<(), DoorError> {
    // Deeper trees were not created by an updater and stay in place.
    let is_deep = dir.matches('/').count() >= DEEPEST;
    let names = if is_deep { None } else { optional(door.list(dir))? };
    for name in names.unwrap_or_default() {
        clear_any(door, &join(dir, &name))?;
    }
    optional(door.rmdir(dir)).map(drop)
}
