//! Handles a corrupt document: waits to confirm the corruption, and quarantines the content before the last good copy
//! is restored. A corrupt document is never replaced by an empty one.

use std::time::Duration;

use super::document::Files;
use super::door::{Door, DoorError, Kind};
use super::lease::{Context, new_nonce};
use super::read::{Stands, corrupt_copies, stands};
use crate::time::compact;

/// Name prefix of quarantine copies while they are being written.
pub(super) const NEW: &str = ".registry.new.";

/// Maximum number of existing quarantine copies, newest first, to check for a duplicate. The hold time of the lease is
/// too short to check them all.
const MOST_COMPARED: usize = 8;

/// Details of a restore from the last good copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The path of the quarantined content, or `None` if the file was missing.
    pub quarantined: Option<String>,
}

/// Invalid content at a document's path, and the time at which it was first seen.
#[derive(Debug)]
pub(super) struct Suspicion {
    stands: Stands,
    since: Duration,
}

impl Suspicion {
    /// Records invalid content and returns how long it has been unchanged. Different content restarts the timer.
    pub(super) fn note(suspicion: &mut Option<Self>, found: &Stands, now: Duration) -> Duration {
        match suspicion {
            Some(known) if known.stands == *found => now.saturating_sub(known.since),
            _ => {
                *suspicion = Some(Self { stands: found.clone(), since: now });
                Duration::ZERO
            }
        }
    }

    /// Waits without the lease until the content changes or has been unchanged for `timeout`. Returns `false` if it
    /// changed.
    pub(super) fn lasts(
        &self,
        cx: &Context<'_>,
        files: &Files,
        patience: Duration,
    ) -> Result<bool, DoorError> {
        let mut backoff = cx.backoff();
        while !cx.late() && cx.clock.boottime() < self.since + patience {
            backoff.wait(cx.clock);
            match stands(cx.door, &files.file) {
                Ok((found, _)) if found != self.stands => return Ok(false),
                Err(err) if !err.passes() && err.kind != Kind::Other => return Err(err),
                // The content is unchanged, or the read failed transiently.
                _ => {}
            }
        }
        Ok(true)
    }
}

/// Saves `bytes` in a timestamped quarantine file and returns its path. Reuses an existing file with the same content.
pub(super) fn quarantine(cx: &Context<'_>, files: &Files, bytes: &[u8]) -> Result<String, DoorError> {
    // If the listing is too large to read, the only cost is a possible duplicate.
    let copies = match corrupt_copies(cx.door, files) {
        Err(err) if err.kind == Kind::TooBig => Vec::new(),
        copies => copies?,
    };
    for name in copies.into_iter().rev().take(MOST_COMPARED) {
        if matches!(stands(cx.door, &name)?.0, Stands::Bytes(copy) if copy == bytes) {
            return Ok(name);
        }
    }
    // Write to a temporary name and rename, so that a quarantine file is never partial.
    let staged = format!("{NEW}{}", new_nonce());
    cx.door.write_new(&staged, bytes)?;
    let name = format!("{}{}", files.corrupt_prefix(), compact(cx.clock.now()));
    let moved = move_to_free_name(cx.door, &staged, &name);
    if moved.is_err() {
        let _ = cx.door.remove(&staged);
    }
    moved
}

/// Quarantines an oversized or non-regular file by renaming it, and returns the new path. If another writer has
/// replaced it with a readable file in the meantime, moves that back and returns `None`.
pub(super) fn set_aside(cx: &Context<'_>, files: &Files) -> Result<Option<String>, DoorError> {
    let name = format!("{}{}", files.corrupt_prefix(), compact(cx.clock.now()));
    let name = move_to_free_name(cx.door, &files.file, &name)?;
    if matches!(stands(cx.door, &name)?.0, Stands::Unfit(_)) {
        return Ok(Some(name));
    }
    cx.door.move_new(&name, &files.file)?;
    Ok(None)
}

/// Moves `staged` to `name`, appending a number if another corruption in the same second has used that name.
fn move_to_free_name(door: &dyn Door, staged: &str, name: &str) -> Result<String, DoorError> {
    let mut free = name.to_owned();
    for number in 2.. {
        match door.move_new(staged, &free) {
            Err(err) if err.kind == Kind::Exists && number < 100 => free = format!("{name}-{number}"),
            moved => return moved.map(|()| free),
        }
    }
    unreachable!("the range is unbounded")
}
