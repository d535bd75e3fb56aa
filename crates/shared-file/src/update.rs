//! The algorithm that every program uses to change a shared file, on any backend:
//!
//! 1. Wait in the backend's queue, if it has one, for a limited time. A waiting updater submits an intent.
//! 2. Acquire the lease, unless its holder has applied the intent in the meantime.
//! 3. Read and parse the file, and apply a pure function. Stop if nothing changes.
//! 4. Verify the lease. Stage the new content in it, then replace the last good copy and then the file.
//! 5. Read the file back and compare it.
//! 6. Release the lease.
//!
//! An updater starts over if it has lost the lease or reads back different content. If an update returns `Ok`, its
//! change was in the file and is durable. A failed update may still have taken effect, so the function must be
//! idempotent.

use std::time::Duration;

use forest_basics::reason::Reason;

use crate::backend::{
    BackendResult, FileReplacePrecondition, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind,
    RegistryBackendOp, ignore_not_found,
};
use crate::cleanup::remove_leftovers;
use crate::clock::Clock;
use crate::commit::{CommitOutcome, commit_file};
use crate::concurrent;
use crate::content::{CorruptFileError, SharedFile, SharedFilePaths, check_size};
use crate::fs::{REPLACED_PREFIX, temp_file_suffix};
use crate::group_commit::{ProcessedRegistryChangeBatch, QueuedRegistryChangeState};
use crate::lease::acquire::{self, RegistryLeaseAcquireError};
use crate::lease::{HeldRegistryWriteLease, RegistryLeaseHolder, RegistryUpdateContext};
use crate::owner::ProcessIdentity;
use crate::quarantine::{CorruptFileTimer, RegistryRestoreDetails, quarantine, quarantine_by_rename};
use crate::read::{
    InvalidContent, LastGoodCopy, MissingFile, ParseOutcome, ParsedFile, RawContent, read_last_good,
    read_latest, repair_from_last_good,
};
use crate::timeouts::RegistryTimeouts;

/// The shared file to update, and options for the update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileUpdateOptions {
    /// The paths of the shared file and its last good copy.
    pub files: SharedFilePaths,
    /// Whether to create a missing shared file. Set this only if the directory is certainly the right one.
    pub create_missing: bool,
    /// The change in the serialized form that [`with_intent`](SharedFile::with_intent) reads, so that the lease
    /// holder can apply it while this update waits. If `None`, only this update applies the change.
    pub intent: Option<String>,
}

/// The result of a successful update of a shared file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileUpdateOutcome {
    /// The shared file was already up to date.
    Unchanged,
    /// The shared file was written, by this update or by a lease holder that applied its intent.
    Committed {
        /// Set if the corrupt or missing file first had to be restored from its last good copy.
        restored: Option<RegistryRestoreDetails>,
    },
}

/// Error returned by a failed update of a shared file.
#[derive(Debug, thiserror::Error)]
pub enum FileUpdateError<E: std::error::Error + 'static> {
    /// The caller's function that changes the file returned an error.
    #[error(transparent)]
    Change(E),
    /// The update timed out waiting for the registry lease.
    #[error("timed out after {} s waiting for the registry lease ({})", .waited.as_secs(), match .holder {
        Some(holder) => format!("held by {holder}"),
        None => "repeatedly acquired by other processes".to_owned(),
    })]
    LeaseHeld {
        /// The holder of the registry lease, if known.
        holder: Option<Box<RegistryLeaseHolder>>,
        /// The registry update's timeout.
        waited: Duration,
    },
    /// The update timed out, because it repeatedly lost the registry lease or read back another writer's content.
    #[error("timed out writing {0}: the registry lease was lost before each commit completed")]
    LeaseLost(String),
    /// The shared file is missing and may not be created.
    #[error("{0}")]
    Missing(MissingFile),
    /// The shared file is corrupt, but has not been unchanged for long enough to restore the last good copy.
    #[error("{file} is corrupt")]
    Corrupt {
        /// The corrupt file's full path or URL.
        file: String,
        /// The location and nature of the file's corruption.
        source: CorruptFileError,
    },
    /// The shared file is corrupt and has no valid copy.
    #[error("{file} is corrupt and has no last good copy")]
    NoCopy {
        /// The corrupt file's full path or URL.
        file: String,
        /// The location and nature of the file's corruption.
        source: CorruptFileError,
    },
    /// A registry storage operation failed.
    #[error(transparent)]
    Backend(#[from] RegistryBackendError),
}

impl<E: std::error::Error + 'static> FileUpdateError<E> {
    /// Returns the stable reason code, or `None` for an error of the change function, which has its own code.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        Some(match self {
            Self::Change(_) => return None,
            Self::LeaseHeld { .. } => Reason::RegistryLeaseHeld,
            Self::LeaseLost(_) => Reason::RegistryWrite,
            Self::Missing(_) => Reason::RegistryMissing,
            Self::Corrupt { .. } => Reason::RegistryCorrupt,
            Self::NoCopy { .. } => Reason::RegistryNoCopy,
            Self::Backend(err) => err.reason(),
        })
    }
}

/// Applies `change` to a shared file, such as the registry. `change` returns `None` if there is nothing to do, and
/// may be called more than once.
///
/// Blocks for at most about `timeouts.overall`. If the file is corrupt, it may block for that long again plus
/// `timeouts.stale_after`.
///
/// # Errors
/// Returns [`FileUpdateError`]. The change may or may not have been written.
pub fn update<D: SharedFile, E: std::error::Error + 'static>(
    backend: &dyn RegistryBackend,
    clock: &dyn Clock,
    owner: &ProcessIdentity,
    timeouts: &RegistryTimeouts,
    options: &FileUpdateOptions,
    change: impl FnMut(&D) -> Result<Option<D>, E>,
) -> Result<FileUpdateOutcome, FileUpdateError<E>> {
    update_with_cache(backend, clock, owner, timeouts, options, None, change)
}

/// Updates a shared file for a caller that has a cached copy, `cached`. Lost data is repaired from it along with
/// the change. If neither the file nor the last good copy is valid, `cached` replaces them.
///
/// # Errors
/// Fails like [`update`].
pub fn update_with_cache<D: SharedFile, E: std::error::Error + 'static>(
    backend: &dyn RegistryBackend,
    clock: &dyn Clock,
    owner: &ProcessIdentity,
    timeouts: &RegistryTimeouts,
    options: &FileUpdateOptions,
    cached: Option<&D>,
    mut change: impl FnMut(&D) -> Result<Option<D>, E>,
) -> Result<FileUpdateOutcome, FileUpdateError<E>> {
    let deadline = clock.boottime() + timeouts.overall;
    let cx = RegistryUpdateContext { backend, clock, owner, timeouts, deadline };
    let mut update = UpdateInProgress {
        cx,
        options,
        cached,
        change: &mut change,
        intent_state: QueuedRegistryChangeState::NotSubmitted,
        has_submitted_intent: false,
        is_applied: false,
        listing: Vec::new(),
        corruption_timer: None,
        saw_corruption: false,
    };
    let result = update.run();
    update.intent_state.withdraw(backend);
    result
}

enum AttemptOutcome {
    Done(FileUpdateOutcome),
    /// The registry lease was lost or the file changed, so the update must start over.
    Retry,
    /// The shared file is corrupt. Retry once it changes or has been unchanged for this long.
    Corrupt(CorruptFileError, Duration),
}

/// What the change function would do to the current file.
enum DryRunOutcome {
    WouldChange,
    Unchanged,
    /// The change function returned an error.
    Refused,
    /// The file is unreadable or needs repair, so the change function was not called.
    FileUnusable,
}

struct UpdateInProgress<'a, D, E> {
    cx: RegistryUpdateContext<'a>,
    options: &'a FileUpdateOptions,
    cached: Option<&'a D>,
    /// This is a trait object because the algorithm would otherwise be compiled for each of over a hundred callers.
    change: &'a mut dyn FnMut(&D) -> Result<Option<D>, E>,
    intent_state: QueuedRegistryChangeState,
    /// Whether this update has queued its change, which it does only while the file lacks it.
    has_submitted_intent: bool,
    /// Whether another updater has applied the change that this update queued (its intent).
    is_applied: bool,
    /// The last listing of the registry's directory made while holding the lease.
    listing: Vec<String>,
    corruption_timer: Option<CorruptFileTimer>,
    /// Whether this update has seen a corrupt file at any point.
    saw_corruption: bool,
}

impl<D: SharedFile, E: std::error::Error + 'static> UpdateInProgress<'_, D, E> {
    fn run(&mut self) -> Result<FileUpdateOutcome, FileUpdateError<E>> {
        let mut backoff = self.cx.backoff();
        loop {
            match self.attempt() {
                Err(FileUpdateError::Backend(err)) if err.is_retryable() && !self.cx.is_past_deadline() => {
                    tracing::debug!(%err, "registry update failed with a transient error, retrying");
                    backoff.wait(self.cx.clock);
                }
                Err(err) => return Err(err),
                Ok(AttemptOutcome::Done(outcome)) => return Ok(outcome),
                Ok(AttemptOutcome::Retry) if self.cx.is_past_deadline() => {
                    return Err(FileUpdateError::LeaseLost(self.display_path()));
                }
                Ok(AttemptOutcome::Retry) => backoff.wait(self.cx.clock),
                Ok(AttemptOutcome::Corrupt(source, _)) if self.cx.is_past_deadline() => {
                    return Err(FileUpdateError::Corrupt { file: self.display_path(), source });
                }
                Ok(AttemptOutcome::Corrupt(_, timeout)) => self.wait_for_change(timeout)?,
            }
        }
    }

    /// Returns the file's full path or URL, for messages.
    fn display_path(&self) -> String {
        self.cx.backend.display_path(&self.options.files.file)
    }

    /// Runs all steps of the update once.
    fn attempt(&mut self) -> Result<AttemptOutcome, FileUpdateError<E>> {
        let cx = self.cx;
        cx.backend.verify_exclusion()?;

        // Both waits end early if the holder of the lease commits this update's intent.
        let committed_by_holder = AttemptOutcome::Done(FileUpdateOutcome::Committed { restored: None });
        let _queue_guard =
            cx.backend.wait_in_queue(cx.clock, cx.timeouts, &cx.owner.label, &mut || self.poll_intent());
        if self.is_applied {
            return Ok(committed_by_holder);
        }

        let lease = match acquire::acquire(cx, &mut || self.poll_intent()) {
            Ok(Some(lease)) => lease,
            Ok(None) => return Ok(committed_by_holder),
            Err(RegistryLeaseAcquireError::Held(holder)) => {
                return Err(FileUpdateError::LeaseHeld { holder, waited: cx.timeouts.overall });
            }
            Err(RegistryLeaseAcquireError::Backend(err)) => return Err(err.into()),
        };

        let attempt = self.update_under_lease(&lease);
        if let Ok(AttemptOutcome::Done(FileUpdateOutcome::Committed { .. })) = attempt {
            remove_leftovers(&cx, &self.listing);
        }
        lease.release();
        attempt
    }

    /// Returns whether another updater has applied this update's registry change. Called on each poll while waiting for
    /// the lease, and queues the change on the first call.
    fn poll_intent(&mut self) -> bool {
        let cx = self.cx;
        match (&self.intent_state, &self.options.intent) {
            (QueuedRegistryChangeState::NotSubmitted, Some(intent)) => {
                if D::TRIES_CHANGE_BEFORE_INTENT {
                    match self.dry_run_change() {
                        DryRunOutcome::WouldChange => {}
                        // Try again on a later poll.
                        DryRunOutcome::FileUnusable => return false,
                        // No intent is needed. Errors and required probes are handled under the lease.
                        DryRunOutcome::Unchanged | DryRunOutcome::Refused => {
                            self.intent_state = QueuedRegistryChangeState::Finished;
                            return false;
                        }
                    }
                }

                self.has_submitted_intent = true;
                self.intent_state = QueuedRegistryChangeState::submit(&cx, &self.options.files, intent);
            }
            (QueuedRegistryChangeState::Submitted(_), _) if self.intent_state.is_processed(cx.backend) => {
                self.intent_state = QueuedRegistryChangeState::Finished;
                if matches!(self.dry_run_change(), DryRunOutcome::Unchanged) {
                    // The change may be visible before it is durable. If the sync fails, it is repeated under the lease.
                    self.is_applied = cx.backend.sync(&self.options.files.file).is_ok();
                }
            }
            _ => {}
        }
        self.is_applied
    }

    /// Runs the change function on the current file without writing.
    fn dry_run_change(&mut self) -> DryRunOutcome {
        let Ok(ParseOutcome::Valid(ParsedFile { value, .. })) =
            read_latest::<D>(self.cx.backend, &self.options.files)
        else {
            return DryRunOutcome::FileUnusable;
        };

        let is_intact = self.repair(&value).is_ok_and(|repaired| repaired.is_none());
        if !is_intact {
            return DryRunOutcome::FileUnusable;
        }

        match (self.change)(&value) {
            Ok(Some(_)) => DryRunOutcome::WouldChange,
            Ok(None) => DryRunOutcome::Unchanged,
            Err(_) => DryRunOutcome::Refused,
        }
    }

    /// Reads, changes and commits the shared file while holding the lease (update steps 3 to 5).
    fn update_under_lease(
        &mut self,
        lease: &HeldRegistryWriteLease<'_>,
    ) -> Result<AttemptOutcome, FileUpdateError<E>> {
        let files = &self.options.files;
        let cx = self.cx;
        let (latest, listing) = concurrent::both(
            cx.backend,
            || cx.retry_read(|| read_latest::<D>(cx.backend, files)),
            || cx.backend.list("").unwrap_or_default(),
        );
        self.listing = listing;

        let InvalidContent { content, tag, cause } = match latest? {
            ParseOutcome::Valid(ParsedFile { value, tag, .. }) => {
                self.corruption_timer = None;
                let repaired = self.repair(&value)?;
                return self.apply(lease, &value, repaired, &FileReplacePrecondition::Tag(tag));
            }
            ParseOutcome::Invalid(invalid) => invalid,
        };

        let is_missing = content == RawContent::Missing;
        let base =
            if is_missing { FileReplacePrecondition::Absent } else { FileReplacePrecondition::Tag(tag) };
        let copy = self.cx.retry_read(|| read_last_good::<D>(self.cx.backend, files))?;
        if content.is_blank() && matches!(copy, LastGoodCopy::Missing) {
            return if self.options.create_missing {
                let empty = D::empty();
                let repaired = self.cached.and_then(|cached| empty.repaired_from(cached));
                self.apply(lease, &empty, repaired, &base)
            } else {
                let file = self.display_path();
                Err(FileUpdateError::Missing(MissingFile { file, empty: !is_missing, copy: false }))
            };
        }

        let copy = match copy {
            LastGoodCopy::Valid(value) => Some(value),
            LastGoodCopy::Invalid | LastGoodCopy::Missing => self.cached.cloned(),
        };
        let RegistryTimeouts { stale_after, torn_read, overall, .. } = *self.cx.timeouts;
        if !self.saw_corruption {
            self.saw_corruption = true;
            // Confirming corruption is not part of waiting for the lease, so extend the deadline once.
            self.cx.deadline = self.cx.clock.boottime() + stale_after + overall;
        }

        let age = CorruptFileTimer::observe(&mut self.corruption_timer, &content, self.cx.clock.boottime());
        let Some(copy) = copy else {
            if age >= torn_read {
                return Err(FileUpdateError::NoCopy { file: self.display_path(), source: cause });
            }
            return Ok(AttemptOutcome::Corrupt(cause, torn_read));
        };

        if age >= stale_after || (is_missing && self.was_replace_interrupted()?) {
            return self.restore(lease, &copy, &content, base);
        }
        Ok(AttemptOutcome::Corrupt(cause, stale_after))
    }

    /// Returns whether a holder of the registry lease died between the two renames that replace a file on CIFS. No live
    /// holder can be between them while this process has the lease, so there is no need to wait.
    fn was_replace_interrupted(&self) -> BackendResult<bool> {
        let suffix = temp_file_suffix(&self.options.files.file);
        let names = self.cx.retry_read(|| ignore_not_found(self.cx.backend.list("")))?.unwrap_or_default();
        Ok(names.iter().any(|name| name.starts_with(REPLACED_PREFIX) && name.ends_with(&suffix)))
    }

    /// Waits until the corrupt file's content changes or has been unchanged for `timeout`.
    fn wait_for_change(&mut self, timeout: Duration) -> BackendResult<()> {
        if let Some(timer) = &self.corruption_timer
            && !timer.wait_while_unchanged(&self.cx, &self.options.files, timeout)?
        {
            self.corruption_timer = None;
        }
        Ok(())
    }

    /// Repairs a shared file's lost data from its last good copy and the cached copy. Returns `None` if nothing was
    /// lost.
    fn repair(&self, value: &D) -> BackendResult<Option<D>> {
        let files = &self.options.files;
        let repaired = self.cx.retry_read(|| repair_from_last_good(self.cx.backend, files, value))?;
        let repaired_from_cache =
            self.cached.and_then(|cached| repaired.as_ref().unwrap_or(value).repaired_from(cached));
        Ok(repaired_from_cache.or(repaired))
    }

    /// Applies other updaters' queued changes and then this update's change to the file `current`, and commits the
    /// result. If `repaired` is given, it is used instead and is always written.
    fn apply(
        &mut self,
        lease: &HeldRegistryWriteLease<'_>,
        current: &D,
        repaired: Option<D>,
        base: &FileReplacePrecondition,
    ) -> Result<AttemptOutcome, FileUpdateError<E>> {
        let start = repaired.as_ref().unwrap_or(current);
        let mut batch = ProcessedRegistryChangeBatch::apply_pending(
            lease,
            &self.cx,
            &self.options.files,
            &self.intent_state,
            &mut self.listing,
            start,
        );

        let next = (self.change)(batch.value.as_ref().unwrap_or(start)).map_err(FileUpdateError::Change)?;
        let has_own_change = next.is_some() || repaired.is_some();
        if repaired.is_some() {
            tracing::warn!(
                file = self.options.files.file,
                "restoring data that a shared file has lost from its backup copy"
            );
        }

        let attempt = match next.or_else(|| batch.value.take()).or(repaired) {
            None => AttemptOutcome::Done(FileUpdateOutcome::Unchanged),
            Some(next) => self.commit(lease, &next.with_next_revision(current), base, None)?,
        };
        if matches!(attempt, AttemptOutcome::Done(_)) {
            batch.remove_files(self.cx.backend);
        }

        if has_own_change || matches!(attempt, AttemptOutcome::Retry) {
            return Ok(attempt);
        }
        if self.has_submitted_intent {
            // An earlier holder applied the intent after the last poll, and may have died before it synced.
            self.cx.backend.sync(&self.options.files.file)?;
            return Ok(AttemptOutcome::Done(FileUpdateOutcome::Committed { restored: None }));
        }
        Ok(AttemptOutcome::Done(FileUpdateOutcome::Unchanged))
    }

    /// Quarantines the corrupt shared file and commits the last good copy, with the change applied unless it fails.
    fn restore(
        &mut self,
        lease: &HeldRegistryWriteLease<'_>,
        last_good: &D,
        corrupt_content: &RawContent,
        mut base: FileReplacePrecondition,
    ) -> Result<AttemptOutcome, FileUpdateError<E>> {
        let files = &self.options.files;
        let quarantined = match corrupt_content {
            RawContent::Missing => None,
            RawContent::Bytes(bytes) => Some(quarantine(&self.cx, files, bytes)?),
            RawContent::Unreadable(_) if !lease.is_held()? => {
                return Ok(AttemptOutcome::Retry);
            }
            RawContent::Unreadable(_) => {
                let Some(name) = quarantine_by_rename(&self.cx, files)? else {
                    return Ok(AttemptOutcome::Retry);
                };
                base = FileReplacePrecondition::Absent;
                Some(name)
            }
        };
        tracing::warn!(
            file = files.file,
            ?quarantined,
            "restoring a corrupt or missing shared file from its last good copy"
        );

        let restored = Some(RegistryRestoreDetails { quarantined });
        match (self.change)(last_good) {
            Ok(Some(next)) => Ok(self.commit(lease, &next.with_next_revision(last_good), &base, restored)?),
            Ok(None) => Ok(self.commit(lease, last_good, &base, restored)?),
            Err(err) => {
                self.commit(lease, last_good, &base, restored)?;
                Err(FileUpdateError::Change(err))
            }
        }
    }

    fn commit(
        &self,
        lease: &HeldRegistryWriteLease<'_>,
        value: &D,
        base: &FileReplacePrecondition,
        restored: Option<RegistryRestoreDetails>,
    ) -> BackendResult<AttemptOutcome> {
        let files = &self.options.files;
        let text = value.render();
        check_size(text.as_bytes()).map_err(|cause| RegistryBackendError {
            op: RegistryBackendOp::Stage,
            path: self.display_path(),
            kind: RegistryBackendErrorKind::TooLarge,
            source: cause.into(),
        })?;

        match commit_file(&self.cx, lease, files, text.as_bytes(), base, restored.is_some())? {
            CommitOutcome::Committed => Ok(AttemptOutcome::Done(FileUpdateOutcome::Committed { restored })),
            CommitOutcome::LeaseLost | CommitOutcome::Conflict => Ok(AttemptOutcome::Retry),
        }
    }
}
