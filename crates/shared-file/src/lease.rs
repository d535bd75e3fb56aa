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

pub(super) mod acquire;

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::backend::{
    BackendResult, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp,
    ignore_not_found,
};
use crate::clock::{Backoff, Clock};
use crate::owner::ProcessIdentity;
use crate::remove::remove_recursively;
use crate::timeouts::RegistryTimeouts;

/// Name of the directory that represents the held registry lease.
pub(super) const LEASE_DIR: &str = ".registry.lease";
/// Name prefix of registry lease directories in preparation. The lease's random id (nonce) follows it.
pub(super) const PREPARED_PREFIX: &str = ".registry.lease.";
/// Name prefix of files that were moved out of a registry lease's directory to break the lease.
pub(super) const MOVED_OUT_PREFIX: &str = ".registry.gone.";

/// Random ids (nonces) of recent registry leases that this process may have failed to release, for example while the
/// share was unresponsive. The process can break them without waiting for them to become stale.
static ABANDONED_NONCES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
const MAX_ABANDONED_NONCES: usize = 64;

/// Maximum size of the registry lease's holder file (nonce file) that is parsed, in bytes. The host name and label take
/// a few hundred at most.
const MAX_RECORD_BYTES: usize = 4096;

/// The dependencies of one registry update.
#[derive(Clone, Copy)]
pub(super) struct RegistryUpdateContext<'a> {
    pub(super) backend: &'a dyn RegistryBackend,
    pub(super) clock: &'a dyn Clock,
    pub(super) owner: &'a ProcessIdentity,
    pub(super) timeouts: &'a RegistryTimeouts,
    /// The time since boot at which the registry update times out.
    pub(super) deadline: Duration,
}

impl RegistryUpdateContext<'_> {
    pub(super) fn is_past_deadline(&self) -> bool {
        self.clock.boottime() >= self.deadline
    }

    /// Runs `read`, retrying twice after transient errors. CIFS returns EINVAL right after a rename over an open file.
    pub(super) fn retry_read<T>(&self, read: impl Fn() -> BackendResult<T>) -> BackendResult<T> {
        let mut backoff = self.backoff();
        for _ in 0..2 {
            match read() {
                Err(err)
                    if matches!(
                        err.kind,
                        RegistryBackendErrorKind::Ambiguous | RegistryBackendErrorKind::Other
                    ) =>
                {
                    backoff.wait(self.clock);
                }
                result => return result,
            }
        }
        read()
    }

    pub(super) fn backoff(&self) -> Backoff {
        Backoff::new(self.timeouts.retry_min, self.timeouts.retry_max)
    }
}

/// The content of the nonce file, which identifies the holder of the registry lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RegistryLeaseFile {
    #[serde(flatten)]
    pub(super) owner: ProcessIdentity,
    pub(super) since: String,
}

/// The holder of the registry lease, according to the file in the lease's directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegistryLeaseHolder {
    /// The process that holds the registry lease, or `None` if the lease's file cannot be read.
    pub owner: Option<ProcessIdentity>,
    /// The time at which the registry lease was prepared, at most a few seconds before it was acquired. RFC 3339, or
    /// empty.
    pub since: String,
}

impl RegistryLeaseHolder {
    /// Parses the file that identifies the registry lease's holder. An oversized or invalid file yields an unknown
    /// holder.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Self {
        let bounded = Some(bytes).filter(|bytes| bytes.len() <= MAX_RECORD_BYTES);
        match bounded.and_then(|bytes| serde_json::from_slice(bytes).ok()) {
            Some(RegistryLeaseFile { owner, since }) => Self { owner: Some(owner), since },
            None => Self::default(),
        }
    }
}

impl fmt::Display for RegistryLeaseHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.owner {
            // Escape the text, because it is untrusted and must stay on one line.
            Some(owner) => write!(f, "{}", format!("{owner} since {}", self.since).escape_debug()),
            None => f.write_str("an unknown process"),
        }
    }
}

/// Returns the holder of the registry lease if it has been held for longer than any update needs. It writes nothing, so
/// it has to compare the share's clock with this machine's.
pub fn overdue_lease_holder(backend: &dyn RegistryBackend, clock: &dyn Clock) -> Option<RegistryLeaseHolder> {
    let name = backend.list(LEASE_DIR).ok()?.into_iter().max_by_key(|name| is_nonce(name))?;
    let path = format!("{LEASE_DIR}/{name}");
    let age = clock.now().duration_since(backend.modified(&path).ok()?).unsigned_abs();
    if age <= RegistryTimeouts::default().lease_hold {
        return None;
    }

    Some(backend.read(&path).map(|(bytes, _)| RegistryLeaseHolder::parse(&bytes)).unwrap_or_default())
}

/// A registry lease that this process holds, unless another updater has broken it since.
pub(super) struct HeldRegistryWriteLease<'a> {
    cx: RegistryUpdateContext<'a>,
    nonce: String,
    record: Vec<u8>,
    /// The time since boot just before the request that acquired the registry lease was sent.
    acquired_at: Duration,
}

impl HeldRegistryWriteLease<'_> {
    /// Returns the path of the staging file for the shared file's last good copy.
    pub(super) fn staged_copy_path(&self) -> String {
        format!("{LEASE_DIR}/{}.good", self.nonce)
    }

    /// Returns the path of the staging file for the shared file's new content.
    pub(super) fn staged_file_path(&self) -> String {
        format!("{LEASE_DIR}/{}.json", self.nonce)
    }

    /// Returns whether the registry lease's maximum hold time still allows a commit.
    pub(super) fn is_within_hold_time(&self) -> bool {
        self.cx.clock.boottime().saturating_sub(self.acquired_at) < self.cx.timeouts.lease_hold
    }

    /// Returns whether the registry lease leaves time to apply other updaters' queued changes. Three quarters of the
    /// hold time are reserved for the commit.
    pub(super) fn has_spare_time(&self) -> bool {
        self.cx.clock.boottime().saturating_sub(self.acquired_at) < self.cx.timeouts.lease_hold / 4
    }

    /// Returns whether this process still holds the registry lease.
    pub(super) fn is_held(&self) -> BackendResult<bool> {
        Ok(ignore_not_found(self.require_held())?.is_some())
    }

    /// Fails with "not found" unless this process still holds the registry lease. Reopens the lease's file, because
    /// cached data proves nothing.
    pub(super) fn require_held(&self) -> BackendResult<()> {
        let path = format!("{LEASE_DIR}/{}", self.nonce);
        let (content, _) = self.cx.retry_read(|| self.cx.backend.read(&path))?;
        if self.is_within_hold_time() && content == self.record {
            return Ok(());
        }
        Err(RegistryBackendError {
            op: RegistryBackendOp::Read,
            path: self.cx.backend.display_path(&path),
            kind: RegistryBackendErrorKind::NotFound,
            source: "the registry lease was lost".into(),
        })
    }

    /// Releases the registry lease, in up to three attempts. If they all fail, this process breaks the lease in its
    /// next update, and other waiters break it once it is stale.
    pub(super) fn release(self) {
        let mut backoff = self.cx.backoff();
        for attempt in 1.. {
            match release(self.cx.backend, &self.nonce) {
                Ok(()) => return,
                Err(err) if attempt == 3 => {
                    mark_abandoned(self.nonce);
                    return tracing::warn!(%err, "failed to release the registry lease");
                }
                Err(_) => backoff.wait(self.cx.clock),
            }
        }
    }
}

/// Records that this process has abandoned the registry lease `nonce`, which may still exist on the share.
pub(super) fn mark_abandoned(nonce: String) {
    let mut nonces = ABANDONED_NONCES.lock();
    nonces.truncate(MAX_ABANDONED_NONCES - 1);
    nonces.push_front(nonce);
}

/// Returns whether the lease id `nonce` belongs to a finished registry update of this process.
pub(super) fn is_abandoned(nonce: &str) -> bool {
    ABANDONED_NONCES.lock().iter().any(|abandoned| abandoned == nonce)
}

/// Removes the files of `nonce` from the active registry lease, the nonce file last, and removes the directory if it is
/// then empty. Uses a single operation if the backend has one.
pub(super) fn release(backend: &dyn RegistryBackend, nonce: &str) -> BackendResult<()> {
    if let Some(removed) = backend.remove_dir_atomically(LEASE_DIR, nonce) {
        return ignore_not_found(removed).map(drop);
    }
    for suffix in [".json", ".good"] {
        ignore_not_found(backend.remove(&format!("{LEASE_DIR}/{nonce}{suffix}")))?;
    }
    let moved_out = format!("{MOVED_OUT_PREFIX}{nonce}");
    if ignore_not_found(backend.move_new(&format!("{LEASE_DIR}/{nonce}"), &moved_out))?.is_some() {
        remove_if_empty(backend)?;
    }
    ignore_not_found(backend.remove(&moved_out))?;
    Ok(())
}

/// Breaks a registry lease by moving out the listed files, staging files first. If the lease has changed hands since
/// the listing, these names no longer exist and the new lease is not affected.
pub(super) fn break_lease(backend: &dyn RegistryBackend, files: &[String]) -> BackendResult<()> {
    let (nonces, others): (Vec<&String>, Vec<&String>) = files.iter().partition(|name| is_nonce(name));
    for name in others.into_iter().chain(nonces) {
        // The target does not include `name`, which may already be as long as the file system allows.
        let target = format!("{MOVED_OUT_PREFIX}{}", new_nonce());
        let move_result = backend.move_new(&format!("{LEASE_DIR}/{name}"), &target);
        // The move may have taken effect despite an error. The target may be a directory, because some WebDAV servers
        // move a second lease into the first. It is already out of the lease, so a failure is harmless.
        if let Err(err) = remove_recursively(backend, &target) {
            tracing::debug!(%err, "failed to remove a file of a broken registry lease");
        }
        ignore_not_found(move_result)?;
    }
    remove_if_empty(backend)
}

fn remove_if_empty(backend: &dyn RegistryBackend) -> BackendResult<()> {
    match backend.rmdir(LEASE_DIR) {
        Err(err)
            if !matches!(
                err.kind,
                RegistryBackendErrorKind::NotFound
                    | RegistryBackendErrorKind::NotEmpty
                    | RegistryBackendErrorKind::Exists
            ) =>
        {
            Err(err)
        }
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
