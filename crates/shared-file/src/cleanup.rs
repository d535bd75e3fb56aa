//! Removes the leftovers of dead lease holders: prepared leases, files moved out of a lease, partial copies and
//! intents. The active lease, the queue's lock file and the last good copies are never removed.

use std::time::Duration;

use crate::backend::{BackendResult, ignore_not_found};
use crate::fs::REPLACED_PREFIX;
use crate::group_commit::INTENT_PREFIX;
use crate::lease::{MOVED_OUT_PREFIX, PREPARED_PREFIX, RegistryUpdateContext};
use crate::quarantine::QUARANTINE_TEMP_PREFIX;
use crate::remove::remove_recursively;

/// Maximum number of leftover files of dead lease holders to examine in one pass, because other updaters are waiting
/// for the registry lease.
const MAX_LEFTOVERS_PER_PASS: usize = 100;

/// Removes old files that dead holders of the registry lease left behind. Runs under the lease, after a commit.
/// `names` is a recent listing of the directory. A failed removal is left to the next pass.
pub(super) fn remove_leftovers(cx: &RegistryUpdateContext<'_>, names: &[String]) {
    let is_leftover = |name: &&String| {
        [PREPARED_PREFIX, MOVED_OUT_PREFIX, QUARANTINE_TEMP_PREFIX, REPLACED_PREFIX, INTENT_PREFIX]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    for name in names.iter().filter(is_leftover).take(MAX_LEFTOVERS_PER_PASS) {
        if let Err(err) = remove_if_expired(cx, name) {
            tracing::debug!(%err, name, "failed to remove a file left by a dead registry lease holder");
        }
    }
}

fn remove_if_expired(cx: &RegistryUpdateContext<'_>, name: &str) -> BackendResult<()> {
    let Some(modified) = ignore_not_found(cx.backend.modified(name))? else {
        return Ok(());
    };
    let age = Duration::try_from(cx.clock.now().duration_since(modified));
    if !age.is_ok_and(|age| age >= cx.timeouts.leftover_ttl) {
        return Ok(());
    }
    tracing::info!(name, "removing a file left by a dead registry lease holder");
    remove_recursively(cx.backend, name)
}
