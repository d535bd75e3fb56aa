//! Group commit: a waiting updater submits its change as an intent, and the lease holder commits it together with its
//! own change.
//!
//! An intent is a file named `.registry.intent.NONCE.FILE` that contains an idempotent change. The holder applies
//! the pending intents *before* its own change, commits everything at once, and removes them. Intents are only an
//! optimization: the submitter verifies the result, and takes the lease itself if its change is missing. If a process
//! dies and leaves an intent, the next holder applies it once. It still cannot undo the removal of a node.

use crate::backend::{RegistryBackend, RegistryBackendErrorKind, ignore_not_found};
use crate::content::{SharedFile, SharedFilePaths, check_size};
use crate::fs::temp_file_suffix;
use crate::lease::{HeldRegistryWriteLease, RegistryUpdateContext, new_nonce};

/// Name prefix of intent files, in which waiting updaters queue their registry changes.
pub(super) const INTENT_PREFIX: &str = ".registry.intent.";

/// Maximum number of queued registry changes (intents) per commit.
const MAX_INTENTS_PER_COMMIT: usize = 64;
/// Maximum size of a queued registry change (intent) in bytes. Valid intents are far smaller.
const MAX_INTENT_BYTES: usize = 16 << 10;

/// The state of an updater's own intent: a registry change queued for the lease holder to commit.
#[derive(Debug, Default)]
pub(super) enum QueuedRegistryChangeState {
    /// The registry change is not queued, because it has no intent or the updater has not had to wait yet.
    #[default]
    NotSubmitted,
    /// The registry change is queued for the lease holder in the file with this name.
    Submitted(String),
    /// The queued registry change has been processed, or did not need to be queued.
    Finished,
}

impl QueuedRegistryChangeState {
    /// Writes the intent file, which queues a registry change for the lease holder. A failure is detected later,
    /// because the file is then missing.
    pub(super) fn submit(cx: &RegistryUpdateContext<'_>, files: &SharedFilePaths, intent: &str) -> Self {
        let name = format!("{INTENT_PREFIX}{}{}", new_nonce(), temp_file_suffix(&files.file));
        if let Err(err) = cx.backend.write_new_unsynced(&name, intent.as_bytes()) {
            tracing::debug!(%err, "failed to queue a registry change for the lease holder to commit");
        }
        Self::Submitted(name)
    }

    /// Returns whether the intent file is gone, which means that a lease holder has applied or rejected the queued
    /// registry change.
    pub(super) fn is_processed(&self, backend: &dyn RegistryBackend) -> bool {
        match self {
            Self::Submitted(name) => {
                backend.read(name).is_err_and(|err| err.kind == RegistryBackendErrorKind::NotFound)
            }
            _ => false,
        }
    }

    /// Removes the file of this updater's queued registry change if it still exists. If that fails, the next lease
    /// holder removes it.
    pub(super) fn withdraw(&mut self, backend: &dyn RegistryBackend) {
        if let Self::Submitted(name) = std::mem::replace(self, Self::Finished)
            && let Err(err) = ignore_not_found(backend.remove(&name))
        {
            tracing::debug!(%err, "failed to withdraw a queued registry change");
        }
    }
}

/// The registry changes (intents) that other updaters have queued, as processed by the lease holder.
pub(super) struct ProcessedRegistryChangeBatch<D> {
    /// The shared file with all applicable queued changes applied, or `None` if it is unchanged.
    pub(super) value: Option<D>,
    /// The files of queued registry changes (intents) that were processed.
    intent_files: Vec<String>,
}

impl<D: SharedFile> ProcessedRegistryChangeBatch<D> {
    /// Applies the queued registry changes (intents) to `current`, except for the lease holder's `own`. It takes their
    /// names out of the `listing` of the registry's directory.
    pub(super) fn apply_pending(
        lease: &HeldRegistryWriteLease<'_>,
        cx: &RegistryUpdateContext<'_>,
        files: &SharedFilePaths,
        own: &QueuedRegistryChangeState,
        listing: &mut Vec<String>,
        current: &D,
    ) -> Self {
        let suffix = temp_file_suffix(&files.file);
        let is_pending = |name: &String| {
            let is_own = matches!(own, QueuedRegistryChangeState::Submitted(own) if own == name);
            name.starts_with(INTENT_PREFIX) && name.ends_with(&suffix) && !is_own
        };
        let pending: Vec<String> = listing.extract_if(.., |name| is_pending(name)).collect();

        let mut batch = Self { value: None, intent_files: Vec::new() };
        for name in pending.into_iter().take(MAX_INTENTS_PER_COMMIT) {
            if !lease.has_spare_time() {
                break;
            }
            let Ok((bytes, _)) = cx.backend.read(&name) else { continue };
            // Leave an unparsable intent in place, because it may still be being written.
            let latest = batch.value.as_ref().unwrap_or(current);
            if bytes.len() <= MAX_INTENT_BYTES
                && let Ok(next) = latest.with_intent(&bytes)
            {
                batch.value = next.or(batch.value);
                batch.intent_files.push(name);
            }
        }

        // Discard the intents if they make the file too large, so that they cannot fail the holder's own update.
        if batch.value.as_ref().is_some_and(|value| check_size(value.render().as_bytes()).is_err()) {
            batch.value = None;
        }
        batch
    }

    /// Removes the files of the queued registry changes (intents) that were processed. Call this after the commit.
    pub(super) fn remove_files(&self, backend: &dyn RegistryBackend) {
        for name in &self.intent_files {
            if let Err(err) = ignore_not_found(backend.remove(name)) {
                tracing::debug!(%err, "failed to remove the file of a queued registry change after applying it");
            }
        }
    }
}
