//! Group commit: a waiting updater submits its change as an intent, and the lease holder commits it together with its
//! own change.
//!
//! An intent is a file named `.registry.intent.NONCE.DOCUMENT` that contains an idempotent change. The holder applies
//! the pending intents *before* its own change, commits everything at once, and removes them. Intents are only an
//! optimization: the submitter verifies the result, and takes the lease itself if its change is missing. If a process
//! dies and leaves an intent, the next holder applies it once. It still cannot undo the removal of a node.

use super::document::{Document, Files, fits};
use super::door::{Door, Kind};
use super::fs::old_suffix;
use super::lease::{Context, Lease, new_nonce};

/// Name prefix of intent files.
pub(super) const INTENT: &str = ".registry.intent.";

/// Maximum number of intents per commit.
const MOST: usize = 64;
/// Maximum size of an intent in bytes. Valid intents are far smaller.
const MOST_BYTES: usize = 16 << 10;

/// The state of an updater's own intent.
#[derive(Debug, Default)]
pub(super) enum Word {
    /// The intent is not submitted, because the updater has not had to wait yet.
    #[default]
    Unsaid,
    /// The intent is submitted in the file with this name.
    Left(String),
    /// The intent has been processed, or there is none to submit.
    Spent,
}

impl Word {
    /// Writes the intent file. A failure is detected later, because the file is then missing.
    pub(super) fn leave(cx: &Context<'_>, files: &Files, intent: &str) -> Self {
        let name = format!("{INTENT}{}{}", new_nonce(), old_suffix(&files.file));
        if let Err(err) = cx.door.write_word(&name, intent.as_bytes()) {
            tracing::debug!(%err, "failed to write a group commit intent");
        }
        Self::Left(name)
    }

    /// Returns whether the file is gone, which means that a holder has applied or rejected the intent.
    pub(super) fn is_taken_up(&self, door: &dyn Door) -> bool {
        match self {
            Self::Left(name) => door.read(name).is_err_and(|err| err.kind == Kind::NotFound),
            _ => false,
        }
    }

    /// Removes the intent file if it still exists. If that fails, the next holder removes it.
    pub(super) fn take_back(&mut self, door: &dyn Door) {
        if let Self::Left(name) = std::mem::replace(self, Self::Spent)
            && let Err(err) = door.remove(&name)
            && err.kind != Kind::NotFound
        {
            tracing::debug!(%err, "failed to withdraw a group commit intent");
        }
    }
}

/// The intents of other updaters, as processed by the lease holder.
pub(super) struct Others<D> {
    /// The document with all applicable intents applied, or `None` if it is unchanged.
    pub(super) doc: Option<D>,
    /// The intent files that were processed.
    names: Vec<String>,
    /// The other names in the directory.
    pub(super) lying: Vec<String>,
}

impl<D: Document> Others<D> {
    /// Applies the pending intents to `current`, except for the holder's `own`.
    pub(super) fn of(lease: &Lease<'_>, cx: &Context<'_>, files: &Files, own: &Word, found: &D) -> Self {
        let suffix = old_suffix(&files.file);
        let is_theirs = |name: &String| {
            let is_own = matches!(own, Word::Left(own) if own == name);
            name.starts_with(INTENT) && name.ends_with(&suffix) && !is_own
        };
        let (theirs, lying) = cx.door.list("").unwrap_or_default().into_iter().partition(is_theirs);
        let mut others = Self { doc: None, names: Vec::new(), lying };
        let theirs: Vec<String> = theirs;
        for name in theirs.into_iter().take(MOST) {
            if !lease.has_spare_time() {
                break;
            }
            let Ok((bytes, _)) = cx.door.read(&name) else { continue };
            // Leave an unparsable intent in place, because it may still be being written.
            let known = others.doc.as_ref().unwrap_or(found);
            if bytes.len() <= MOST_BYTES
                && let Ok(next) = known.with_intent(&bytes)
            {
                others.doc = next.or(others.doc);
                others.names.push(name);
            }
        }
        // Discard the intents if they make the document too large, so that they cannot fail the holder's own update.
        if others.doc.as_ref().is_some_and(|doc| fits(doc.render().as_bytes()).is_err()) {
            others.doc = None;
        }
        others
    }

    /// Removes the processed intent files. Call this after the commit.
    pub(super) fn clear(&self, door: &dyn Door) {
        for name in &self.names {
            if let Err(err) = door.remove(name)
                && err.kind != Kind::NotFound
            {
                tracing::debug!(%err, "failed to remove an applied group commit intent");
            }
        }
    }
}
