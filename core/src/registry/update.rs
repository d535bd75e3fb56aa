//! The algorithm that every program uses to change a shared document, on any backend:
//!
//! 1. Wait in the backend's queue, if it has one, for a limited time. A waiting updater submits an intent.
//! 2. Acquire the lease, unless its holder has applied the intent in the meantime.
//! 3. Read and parse the document, and apply a pure function. Stop if nothing changes.
//! 4. Verify the lease. Stage the new content in it, then replace the last good copy and then the document.
//! 5. Read the document back and compare it.
//! 6. Release the lease.
//!
//! An updater starts over if it has lost the lease or reads back different content. If an update returns `Ok`, its
//! change was in the document and is durable. A failed update may still have taken effect, so the function must be
//! idempotent.

use std::time::Duration;

use super::clock::Clock;
use super::commit::put;
use super::document::{Corrupt, Document, Files, fits};
use super::door::{Base, Door, DoorError, Kind, Op, optional};
use super::fs::{OLD, old_suffix};
use super::intent::{Others, Word};
use super::lease::{Context, Holder, Lease};
use super::limits::Limits;
use super::owner::Owner;
use super::read::{Absent, Bad, Found, LastGood, Snapshot, Stands, last_good, look_anew, whole};
use super::restore::{Restored, Suspicion, quarantine, set_aside};
use super::sweep::sweep;
use super::waiter::{self, TakeError};
use crate::reason::Reason;

/// The document to update, and options for the update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpdateOptions {
    /// The document's files.
    pub files: Files,
    /// Whether to create a missing document. Set this only if the directory is certainly the right one.
    pub create_missing: bool,
    /// The change in the serialized form that [`with_intent`](Document::with_intent) reads, so that the lease holder
    /// can apply it while this update waits. If `None`, only this update applies the change.
    pub intent: Option<String>,
}

/// The result of a successful update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The document was already up to date.
    Unchanged,
    /// The document was written.
    Committed {
        /// Set if the last good copy had to be restored first.
        restored: Option<Restored>,
    },
}

/// Error returned by a failed update.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError<E: std::error::Error + 'static> {
    /// The change function returned an error.
    #[error(transparent)]
    Change(E),
    /// The update timed out waiting for the lease.
    #[error("timed out after {} s waiting for the registry lease ({})", .waited.as_secs(), match .holder {
        Some(holder) => format!("held by {holder}"),
        None => "repeatedly acquired by other processes".to_owned(),
    })]
    LeaseHeld {
        /// The holder, if known.
        holder: Option<Box<Holder>>,
        /// The update's timeout.
        waited: Duration,
    },
    /// The update timed out, because it repeatedly lost the lease or read back another writer's content.
    #[error("timed out writing {0}: the registry lease was lost before each commit completed")]
    Lost(String),
    /// The document is missing and may not be created.
    #[error("{0}")]
    Missing(Absent),
    /// The document is corrupt, but has not been unchanged for long enough to restore the last good copy.
    #[error("{file} is corrupt")]
    Corrupt {
        /// The file's full path or URL.
        file: String,
        /// The location and nature of the corruption.
        source: Corrupt,
    },
    /// The document is corrupt and has no valid copy.
    #[error("{file} is corrupt and has no last good copy")]
    NoCopy {
        /// The file's full path or URL.
        file: String,
        /// The location and nature of the corruption.
        source: Corrupt,
    },
    /// A backend operation failed.
    #[error(transparent)]
    Door(#[from] DoorError),
}

impl<E: std::error::Error + 'static> UpdateError<E> {
    /// Returns the stable reason code, or `None` for an error of the change function, which has its own code.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        Some(match self {
            Self::Change(_) => return None,
            Self::LeaseHeld { .. } => Reason::RegistryLeaseHeld,
            Self::Lost(_) => Reason::RegistryWrite,
            Self::Missing(_) => Reason::RegistryMissing,
            Self::Corrupt { .. } => Reason::RegistryCorrupt,
            Self::NoCopy { .. } => Reason::RegistryNoCopy,
            Self::Door(err) => err.reason(),
        })
    }
}

/// Applies `change` to the document. `change` returns `None` if there is nothing to do, and may be called more than
/// once.
///
/// Blocks for at most about `timeouts.overall`. If the document is corrupt, it may block for that long again plus
/// `timeouts.stale_after`.
///
/// # Errors
/// Returns [`UpdateError`]. The change may or may not have been written.
pub fn update<D: Document, E: std::error::Error + 'static>(
    door: &dyn Door,
    clock: &dyn Clock,
    owner: &Owner,
    limits: &Limits,
    options: &UpdateOptions,
    change: impl FnMut(&D) -> Result<Option<D>, E>,
) -> Result<Outcome, UpdateError<E>> {
    update_knowing(door, clock, owner, limits, options, None, change)
}

/// Updates the document for a caller that has a cached copy, `cached`. Lost data is repaired from it along with the
/// change. If neither the document nor the last good copy is valid, `cached` replaces them.
///
/// # Errors
/// Fails like [`update`].
pub fn update_knowing<D: Document, E: std::error::Error + 'static>(
    door: &dyn Door,
    clock: &dyn Clock,
    owner: &Owner,
    limits: &Limits,
    options: &UpdateOptions,
    known: Option<&D>,
    change: impl FnMut(&D) -> Result<Option<D>, E>,
) -> Result<Outcome, UpdateError<E>> {
    let deadline = clock.boottime() + limits.give_up;
    let cx = Context { door, clock, owner, limits, deadline };
    let word = if options.intent.is_some() { Word::Unsaid } else { Word::Spent };
    let mut update = Update {
        cx,
        options,
        known,
        change,
        word,
        settled: false,
        lying: None,
        suspicion: None,
        suspected: false,
    };
    let done = update.until_done();
    update.word.take_back(door);
    done
}

enum Attempt {
    Done(Outcome),
    /// The lease was lost or the document changed, so the update must start over.
    Lost,
    /// The document is corrupt. Retry once it changes or has been unchanged for this long.
    Bad(Corrupt, Duration),
}

struct Update<'a, D, F> {
    cx: Context<'a>,
    options: &'a UpdateOptions,
    known: Option<&'a D>,
    change: F,
    word: Word,
    /// Whether another updater has applied this update's intent.
    settled: bool,
    /// The last directory listing made under the lease.
    lying: Option<Vec<String>>,
    suspicion: Option<Suspicion>,
    /// Whether this update has seen a corrupt document at any point.
    suspected: bool,
}

impl<D, E, F> Update<'_, D, F>
where
    D: Document,
    E: std::error::Error + 'static,
    F: FnMut(&D) -> Result<Option<D>, E>,
{
    fn until_done(&mut self) -> Result<Outcome, UpdateError<E>> {
        let mut backoff = self.cx.backoff();
        loop {
            match self.attempt() {
                Err(UpdateError::Door(err)) if err.passes() && !self.cx.late() => {
                    tracing::debug!(%err, "registry update failed with a transient error, retrying");
                    backoff.wait(self.cx.clock);
                }
                Err(err) => return Err(err),
                Ok(Attempt::Done(outcome)) => return Ok(outcome),
                Ok(Attempt::Lost) if self.cx.late() => return Err(UpdateError::Lost(self.file())),
                Ok(Attempt::Lost) => backoff.wait(self.cx.clock),
                Ok(Attempt::Bad(source, _)) if self.cx.late() => {
                    return Err(UpdateError::Corrupt { file: self.file(), source });
                }
                Ok(Attempt::Bad(_, patience)) => self.wait(patience)?,
            }
        }
    }

    /// Returns the document's full path or URL, for messages.
    fn file(&self) -> String {
        self.cx.door.shown(&self.options.files.file)
    }

    fn attempt(&mut self) -> Result<Attempt, UpdateError<E>> {
        let cx = self.cx;
        cx.door.prove()?;
        let _turn = cx.door.queue(cx.clock, cx.limits, &cx.owner.label, &mut || self.is_settled());
        let lease = if self.settled { Ok(None) } else { waiter::take(cx, &mut || self.is_settled()) };
        let lease = lease.map_err(|err| match err {
            TakeError::Held(holder) => UpdateError::LeaseHeld { holder, waited: cx.limits.give_up },
            TakeError::Door(err) => err.into(),
        })?;
        let Some(lease) = lease else {
            return Ok(Attempt::Done(Outcome::Committed { restored: None }));
        };
        let attempt = self.under(&lease);
        if let Ok(Attempt::Done(Outcome::Committed { .. })) = attempt {
            sweep(&cx, self.lying.take());
        }
        lease.release();
        attempt
    }

    /// Returns whether another updater has applied this change. Called on each poll while waiting, and submits the
    /// intent on the first call.
    fn is_settled(&mut self) -> bool {
        let cx = self.cx;
        match (&self.word, &self.options.intent) {
            (Word::Unsaid, Some(intent)) => {
                self.word = match self.wanted() {
                    // The document is missing or incomplete, so try again on a later poll.
                    None => return false,
                    Some(Ok(Some(_))) => Word::leave(&cx, &self.options.files, intent),
                    // No intent is needed. Errors and required probes are handled under the lease.
                    Some(_) => Word::Spent,
                };
            }
            (Word::Left(_), _) if self.word.is_taken_up(cx.door) => {
                self.word = Word::Spent;
                // The change may be visible before it is durable, so sync it.
                self.settled =
                    matches!(self.wanted(), Some(Ok(None))) && cx.door.sync(&self.options.files.file).is_ok();
            }
            _ => {}
        }
        self.settled
    }

    /// Runs the change function on the current document without writing. Returns `None` if the document is unreadable
    /// or needs repair.
    fn wanted(&mut self) -> Option<Result<Option<D>, E>> {
        let Ok(Found::Good(Snapshot { doc, .. })) = look_anew::<D>(self.cx.door, &self.options.files) else {
            return None;
        };
        let is_whole = self.whole(&doc).is_ok_and(|whole| whole.is_none());
        is_whole.then(|| (self.change)(&doc))
    }

    /// Runs steps 3 to 5 under the lease.
    fn under(&mut self, lease: &Lease<'_>) -> Result<Attempt, UpdateError<E>> {
        let files = &self.options.files;
        let Bad { stands, tag, what } = match self.cx.read(|| look_anew::<D>(self.cx.door, files))? {
            Found::Good(Snapshot { doc, tag, .. }) => {
                self.suspicion = None;
                let whole = self.whole(&doc)?;
                return self.apply(lease, &doc, whole, &Base::Tag(tag));
            }
            Found::Bad(bad) => bad,
        };
        let missing = stands == Stands::Nothing;
        let base = if missing { Base::Absent } else { Base::Tag(tag) };
        let copy = self.cx.read(|| last_good::<D>(self.cx.door, files))?;
        if stands.is_blank() && matches!(copy, LastGood::None) {
            return if self.options.create_missing {
                let nothing = D::empty();
                let whole = self.known.and_then(|known| nothing.recalled(known));
                self.apply(lease, &nothing, whole, &base)
            } else {
                let file = self.cx.door.shown(&files.file);
                Err(UpdateError::Missing(Absent { file, empty: !missing, copy: false }))
            };
        }
        let copy = match (copy, self.known) {
            (LastGood::Bad | LastGood::None, Some(known)) => LastGood::Good(known.clone()),
            (copy, _) => copy,
        };
        let Limits { stale, torn, give_up, .. } = *self.cx.limits;
        if !std::mem::replace(&mut self.suspected, true) {
            // Confirming corruption is not part of waiting for the lease, so extend the deadline once.
            self.cx.deadline = self.cx.clock.boottime() + stale + give_up;
        }
        let age = Suspicion::note(&mut self.suspicion, &stands, self.cx.clock.boottime());
        match copy {
            LastGood::Good(doc) if age >= stale || missing && self.died_replacing()? => {
                self.restore(lease, &doc, &stands, base)
            }
            LastGood::Good(_) => Ok(Attempt::Bad(what, stale)),
            _ if age >= torn => {
                Err(UpdateError::NoCopy { file: self.cx.door.shown(&files.file), source: what })
            }
            _ => Ok(Attempt::Bad(what, torn)),
        }
    }

    /// Returns whether a holder died between the two renames that replace a file on CIFS. No live holder can be between
    /// them while this process has the lease, so there is no need to wait.
    fn died_replacing(&self) -> Result<bool, DoorError> {
        let suffix = old_suffix(&self.options.files.file);
        let names = self.cx.read(|| optional(self.cx.door.list("")))?.unwrap_or_default();
        Ok(names.iter().any(|name| name.starts_with(OLD) && name.ends_with(&suffix)))
    }

    /// Waits until the corrupt content changes or has been unchanged for `timeout`.
    fn wait(&mut self, patience: Duration) -> Result<(), DoorError> {
        if let Some(suspicion) = &self.suspicion
            && !suspicion.lasts(&self.cx, &self.options.files, patience)?
        {
            self.suspicion = None;
        }
        Ok(())
    }

    /// Repairs lost data from the last good copy and the cached copy. Returns `None` if nothing was lost.
    fn whole(&self, doc: &D) -> Result<Option<D>, DoorError> {
        let files = &self.options.files;
        let whole = self.cx.read(|| whole(self.cx.door, files, doc))?;
        let known = self.known.and_then(|known| whole.as_ref().unwrap_or(doc).recalled(known));
        Ok(known.or(whole))
    }

    /// Applies the pending intents and then the change to `current`, and commits the result. If there is a repaired
    /// document (`repaired`), it is used instead and is always written.
    fn apply(
        &mut self,
        lease: &Lease<'_>,
        found: &D,
        whole: Option<D>,
        base: &Base,
    ) -> Result<Attempt, UpdateError<E>> {
        let start = whole.as_ref().unwrap_or(found);
        let mut others = Others::of(lease, &self.cx, &self.options.files, &self.word, start);
        self.lying = Some(std::mem::take(&mut others.lying));
        let next = (self.change)(others.doc.as_ref().unwrap_or(start)).map_err(UpdateError::Change)?;
        let is_own = next.is_some() || whole.is_some();
        if whole.is_some() {
            tracing::warn!(file = self.options.files.file, "restoring lost data from a copy");
        }
        let attempt = match next.or_else(|| others.doc.take()).or(whole) {
            None => Attempt::Done(Outcome::Unchanged),
            Some(next) => self.commit(lease, &next.counted(found), base, None)?,
        };
        if matches!(attempt, Attempt::Done(_)) {
            others.clear(self.cx.door);
        }
        Ok(if is_own || matches!(attempt, Attempt::Lost) {
            attempt
        } else {
            Attempt::Done(Outcome::Unchanged)
        })
    }

    /// Quarantines the corrupt content and commits the last good copy, with the change applied unless it fails.
    fn restore(
        &mut self,
        lease: &Lease<'_>,
        good: &D,
        bad: &Stands,
        mut base: Base,
    ) -> Result<Attempt, UpdateError<E>> {
        let files = &self.options.files;
        let quarantined = match bad {
            Stands::Nothing => None,
            Stands::Bytes(bytes) => Some(quarantine(&self.cx, files, bytes)?),
            Stands::Unfit(_) if !lease.stands()? => return Ok(Attempt::Lost),
            Stands::Unfit(_) => {
                let Some(name) = set_aside(&self.cx, files)? else {
                    return Ok(Attempt::Lost);
                };
                base = Base::Absent;
                Some(name)
            }
        };
        tracing::warn!(file = files.file, ?quarantined, "restoring the last good copy");
        let restored = Some(Restored { quarantined });
        match (self.change)(good) {
            Ok(Some(next)) => Ok(self.commit(lease, &next.counted(good), &base, restored)?),
            Ok(None) => Ok(self.commit(lease, good, &base, restored)?),
            Err(err) => {
                self.commit(lease, good, &base, restored)?;
                Err(UpdateError::Change(err))
            }
        }
    }

    fn commit(
        &self,
        lease: &Lease<'_>,
        doc: &D,
        base: &Base,
        restored: Option<Restored>,
    ) -> Result<Attempt, DoorError> {
        let (files, text) = (&self.options.files, doc.render());
        fits(text.as_bytes()).map_err(|what| DoorError {
            op: Op::Stage,
            path: self.cx.door.shown(&files.file),
            kind: Kind::TooBig,
            source: what.into(),
        })?;
        let committed = put(&self.cx, lease, files, text.as_bytes(), base, restored.is_some())?;
        Ok(if committed { Attempt::Done(Outcome::Committed { restored }) } else { Attempt::Lost })
    }
}
