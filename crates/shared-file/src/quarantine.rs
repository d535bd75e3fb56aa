//! Handles a corrupt file: waits to confirm the corruption, and quarantines the content before the last good copy
//! is restored. A corrupt file is never replaced by an empty one.

use std::time::Duration;

use forest_basics::time::format_compact;

use crate::backend::{BackendResult, RegistryBackendErrorKind};
use crate::content::SharedFilePaths;
use crate::lease::{RegistryUpdateContext, new_nonce};
use crate::read::{RawContent, list_quarantined, read_raw};

/// Name prefix of quarantine copies of a corrupt file while they are being written.
pub(super) const QUARANTINE_TEMP_PREFIX: &str = ".registry.new.";

/// Maximum number of existing quarantine copies of a corrupt file, newest first, to check for a duplicate. The hold
/// time of the lease is too short to check them all.
const MAX_COMPARED_COPIES: usize = 8;

/// Details of the restore of a corrupt or missing shared file from its last good copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryRestoreDetails {
    /// The path of the quarantined corrupt file, or `None` if the file was missing.
    pub quarantined: Option<String>,
}

/// Invalid content at a shared file's path, and the time at which it was first seen.
#[derive(Debug)]
pub(super) struct CorruptFileTimer {
    content: RawContent,
    since: Duration,
}

impl CorruptFileTimer {
    /// Records a shared file's invalid content and returns how long it has been unchanged. Different content
    /// restarts the timer.
    pub(super) fn observe(timer: &mut Option<Self>, observed: &RawContent, now: Duration) -> Duration {
        match timer {
            Some(previous) if previous.content == *observed => now.saturating_sub(previous.since),
            _ => {
                *timer = Some(Self { content: observed.clone(), since: now });
                Duration::ZERO
            }
        }
    }

    /// Waits without the registry lease until the corrupt file's content changes or has been unchanged for `timeout`.
    /// Returns `false` if it changed.
    pub(super) fn wait_while_unchanged(
        &self,
        cx: &RegistryUpdateContext<'_>,
        files: &SharedFilePaths,
        timeout: Duration,
    ) -> BackendResult<bool> {
        let mut backoff = cx.backoff();
        while !cx.is_past_deadline() && cx.clock.boottime() < self.since + timeout {
            backoff.wait(cx.clock);
            match read_raw(cx.backend, &files.file) {
                Ok((observed, _)) if observed != self.content => return Ok(false),
                Err(err) if !err.is_retryable() && err.kind != RegistryBackendErrorKind::Other => {
                    return Err(err);
                }
                // The content is unchanged, or the read failed transiently.
                _ => {}
            }
        }
        Ok(true)
    }
}

/// Saves the corrupt content `bytes` in a timestamped quarantine file and returns its path. Reuses an existing file
/// with the same content.
pub(super) fn quarantine(
    cx: &RegistryUpdateContext<'_>,
    files: &SharedFilePaths,
    bytes: &[u8],
) -> BackendResult<String> {
    // If the listing is too large to read, the only cost is a possible duplicate.
    let copies = match list_quarantined(cx.backend, files) {
        Err(err) if err.kind == RegistryBackendErrorKind::TooLarge => Vec::new(),
        copies => copies?,
    };
    for name in copies.into_iter().rev().take(MAX_COMPARED_COPIES) {
        if matches!(read_raw(cx.backend, &name)?.0, RawContent::Bytes(copy) if copy == bytes) {
            return Ok(name);
        }
    }

    // Write to a temporary name and rename, so that a quarantine file is never partial.
    let staged = format!("{QUARANTINE_TEMP_PREFIX}{}", new_nonce());
    cx.backend.write_new(&staged, bytes)?;
    let result = move_to_free_name(cx, files, &staged);
    if result.is_err() {
        let _ = cx.backend.remove(&staged);
    }
    result
}

/// Quarantines an oversized or non-regular file by renaming it, and returns the new path. If another writer has
/// replaced it with a readable file in the meantime, moves that back and returns `None`.
pub(super) fn quarantine_by_rename(
    cx: &RegistryUpdateContext<'_>,
    files: &SharedFilePaths,
) -> BackendResult<Option<String>> {
    let name = move_to_free_name(cx, files, &files.file)?;
    if matches!(read_raw(cx.backend, &name)?.0, RawContent::Unreadable(_)) {
        return Ok(Some(name));
    }
    cx.backend.move_new(&name, &files.file)?;
    Ok(None)
}

/// Renames `source` to a timestamped quarantine file, with a number if that name is taken. Returns the new path.
fn move_to_free_name(
    cx: &RegistryUpdateContext<'_>,
    files: &SharedFilePaths,
    source: &str,
) -> BackendResult<String> {
    let name = format!("{}{}", files.corrupt_prefix(), format_compact(cx.clock.now()));
    let mut candidate = name.clone();
    for number in 2.. {
        match cx.backend.move_new(source, &candidate) {
            Err(err) if err.kind == RegistryBackendErrorKind::Exists && number < 100 => {
                candidate = format!("{name}-{number}");
            }
            result => return result.map(|()| candidate),
        }
    }
    unreachable!("the range is unbounded")
}
