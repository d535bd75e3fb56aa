//! The lease, which provides mutual exclusion between updaters on every backend.
//!
//! The lease is the directory `.registry.lease`. It contains a file that is named after the holder's nonce and
//! identifies the holder. An updater prepares the complete directory under a unique name and renames it into place,
//! which fails if a lease exists.
//!
//! The prepared directory already contains the two empty staging files, `NONCE.good` and `NONCE.json`. The holder opens
//! them without creating them, and publishes them by moving them out. A waiter breaks a stale lease by moving out first
//! the staging files and then the nonce file, which fences the old holder permanently. If that holder resumes in the
//! middle of its commit, it gets "not found". It can neither leave a file in its successor's lease nor replace the
//! registry or its last good copy.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::clock::{Backoff, Clock};
use super::door::{Door, DoorError, Kind, optional};
use super::limits::Limits;
use super::owner::Owner;
use super::sweep::clear_any;

/// Name of the active lease directory.
pub(super) const LEASE: &str = ".registry.lease";
/// Name prefix of lease directories in preparation. The nonce follows it.
pub(super) const PREPARED: &str = ".registry.lease.";
/// Name prefix of files that were moved out of a lease.
pub(super) const GONE: &str = ".registry.gone.";

/// Nonces of recent leases that this process may have failed to release, for example while the share was unresponsive.
/// The process can break them without waiting for them to become stale.
static LEFT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
const MOST_LEFT: usize = 64;

/// Maximum size of a nonce file that is parsed, in bytes. The host name and label take a few hundred at most.
const MAX_RECORD: usize = 4096;

/// The dependencies of one update.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) door: &'a dyn Door,
    pub(super) clock: &'a dyn Clock,
    pub(super) owner: &'a Owner,
    pub(super) limits: &'a Limits,
    /// The time since boot at which the update times out.
    pub(super) deadline: Duration,
}

impl Context<'_> {
    pub(super) fn late(&self) -> bool {
        self.clock.boottime() >= self.deadline
    }

    /// Runs `read`, retrying twice after transient errors. CIFS returns EINVAL right after a rename over an open file.
    pub(super) fn read<T>(&self, read: impl Fn() -> Result<T, DoorError>) -> Result<T, DoorError> {
        let mut backoff = self.backoff();
        for _ in 0..2 {
            match read() {
                Err(err) if matches!(err.kind, Kind::Ambiguous | Kind::Other) => backoff.wait(self.clock),
                done => return done,
            }
        }
        read()
    }

    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(self.limits.retry_min, self.limits.retry_max)
    }
}

/// The content of the nonce file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    #[serde(flatten)]
    pub(super) owner: Owner,
    pub(super) since: String,
}

/// The lease holder, according to the nonce file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holder {
    /// The holding process, or `None` if the file cannot be read.
    pub owner: Option<Owner>,
    /// The time at which the lease was prepared, at most a few seconds before it was acquired. RFC 3339, or empty.
    pub since: String,
}

impl Holder {
    /// Parses a nonce file. An oversized or invalid file yields an unknown holder.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Self {
        let known = Some(bytes).filter(|bytes| bytes.len() <= MAX_RECORD);
        match known.and_then(|bytes| serde_json::from_slice(bytes).ok()) {
            Some(Record { owner, since }) => Self { owner: Some(owner), since },
            None => Self::default(),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.owner {
            // Escape the text, because it is untrusted and must stay on one line.
            Some(owner) => write!(f, "{}", format!("{owner} since {}", self.since).escape_debug()),
            None => f.write_str("an unknown process"),
        }
    }
}

/// A lease that this process holds, unless another updater has broken it since.
pub(super) struct Lease<'a> {
    cx: Context<'a>,
    nonce: String,
    record: Vec<u8>,
    /// The time since boot just before the acquiring request was sent.
    taken: Duration,
}

impl<'a> Lease<'a> {
    pub(super) fn new(cx: Context<'a>, nonce: String, record: Vec<u8>, taken: Duration) -> Self {
        Self { cx, nonce, record, taken }
    }

    /// Returns the path of the staging file for the last good copy.
    pub(super) fn good(&self) -> String {
        format!("{LEASE}/{}.good", self.nonce)
    }

    /// Returns the path of the staging file for the document.
    pub(super) fn json(&self) -> String {
        format!("{LEASE}/{}.json", self.nonce)
    }

    /// Returns whether the hold time still allows a commit.
    pub(super) fn in_time(&self) -> bool {
        self.cx.clock.boottime().saturating_sub(self.taken) < self.cx.limits.hold
    }

    /// Returns whether there is time to apply intents. Three quarters of the hold time are reserved for the commit.
    pub(super) fn has_spare_time(&self) -> bool {
        self.cx.clock.boottime().saturating_sub(self.taken) < self.cx.limits.hold / 4
    }

    /// Returns whether this process still holds the lease. Reopens the nonce file, because cached data proves nothing.
    pub(super) fn stands(&self) -> Result<bool, DoorError> {
        let path = format!("{LEASE}/{}", self.nonce);
        let found = optional(self.cx.read(|| self.cx.door.read(&path)))?;
        Ok(self.in_time() && found.is_some_and(|(bytes, _)| bytes == self.record))
    }

    /// Releases the lease, in up to three attempts. If they all fail, this process breaks the lease in its next update,
    /// and other waiters break it once it is stale.
    pub(super) fn release(self) {
        let mut backoff = self.cx.backoff();
        for tries in 1.. {
            match release(self.cx.door, &self.nonce) {
                Ok(()) => return,
                Err(err) if tries == 3 => {
                    leave(self.nonce);
                    return tracing::warn!(%err, "failed to release the registry lease");
                }
                Err(_) => backoff.wait(self.cx.clock),
            }
        }
    }
}

/// Records that this process has abandoned the lease `nonce`, which may still exist on the share.
pub(super) fn leave(nonce: String) {
    let mut left = left();
    left.truncate(MOST_LEFT - 1);
    left.push_front(nonce);
}

/// Returns whether `nonce` belongs to a finished update of this process.
pub(super) fn was_left(nonce: &str) -> bool {
    left().iter().any(|one| one == nonce)
}

fn left() -> MutexGuard<'static, VecDeque<String>> {
    LEFT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes the files of `nonce` from the active lease, the nonce file last, and removes the directory if it is then
/// empty. Uses a single operation if the backend has one.
pub(super) fn release(door: &dyn Door, nonce: &str) -> Result<(), DoorError> {
    if let Some(removed) = door.remove_whole(LEASE, nonce) {
        return optional(removed).map(drop);
    }
    for suffix in [".json", ".good"] {
        optional(door.remove(&format!("{LEASE}/{nonce}{suffix}")))?;
    }
    let gone = format!("{GONE}{nonce}");
    if optional(door.move_new(&format!("{LEASE}/{nonce}"), &gone))?.is_some() {
        remove_if_empty(door)?;
    }
    optional(door.remove(&gone))?;
    Ok(())
}

/// Breaks a lease by moving out the listed files, staging files first. If the lease has changed hands since the
/// listing, these names no longer exist and the new lease is not affected.
pub(super) fn take_away(door: &dyn Door, files: &[String]) -> Result<(), DoorError> {
    let (nonces, others): (Vec<&String>, Vec<&String>) = files.iter().partition(|name| is_nonce(name));
    let mut gone = Vec::new();
    for name in others.into_iter().chain(nonces) {
        let target = format!("{GONE}{}.{name}", new_nonce());
        if optional(door.move_new(&format!("{LEASE}/{name}"), &target))?.is_some() {
            gone.push(target);
        }
    }
    remove_if_empty(door)?;
    for path in gone {
        // This may be a directory, because some WebDAV servers move a second lease into the first. It is already out of
        // the lease, so a failure is harmless.
        if let Err(err) = clear_any(door, &path) {
            tracing::debug!(%err, "failed to remove a file of a broken registry lease");
        }
    }
    Ok(())
}

fn remove_if_empty(door: &dyn Door) -> Result<(), DoorError> {
    match door.rmdir(LEASE) {
        Err(err) if !matches!(err.kind, Kind::NotFound | Kind::NotEmpty | Kind::Exists) => Err(err),
        _ => Ok(()),
    }
}

/// Returns a random nonce of 32 hexadecimal digits.
pub(super) fn new_nonce() -> String {
    format!("{:032x}", rand::random::<u128>())
}

pub(super) fn is_nonce(name: &str) -> bool {
    name.len() == 32 && name.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

#[cfg(test)]
mod tests;
