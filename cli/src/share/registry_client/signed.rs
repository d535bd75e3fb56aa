//! Reads and publishes the signed documents of forests.
//!
//! The share is only one source of a document. This machine also keeps a copy of the newest one that it has verified,
//! and trusts its own key and the operators that this copy lists. Every change starts from the newest verified
//! document, so nothing that another client of the share wrote is ever signed, and no content of the file can keep an
//! operator from replacing it. [`crate::share::new_signer`] has the rule for an operator that the copy does not list yet.
//!
//! Any client of the share can sign the document of an open forest. morpheus therefore only reads such a document, and
//! keeps no copy of it. A forest of which this machine has a copy is closed, whatever the share holds.

mod admission;
mod publish;
pub(crate) mod takeover;
mod trust;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{
    self, DocumentRejection, ForestDocument, OperatorPins, SignedForestDocument, TrustedDocument,
};
use forest_shared_file::{FileReadError, RegistryTimeouts, SystemClock, read};

use super::{Keyring, OwnCopies, RecentReads, ShareStorage};
use crate::config::operator_key;
use crate::error::CliError;
use crate::host::environment::OPERATOR_KEY_VARIABLE;

pub(crate) use self::admission::{admit_machine, is_retired};
pub(crate) use self::publish::first_document;
pub(crate) use self::trust::DocumentImport;

/// The section of the deployment with the digests of the binaries. A recovery from scratch discards it, because the thief
/// of a key may have signed a binary that new nodes would run as root.
pub(crate) const BINARIES_SECTION: &str = "binaries";

/// The signed documents on one share, as this machine verifies and changes them.
#[derive(Clone, Copy)]
pub struct SignedDocuments<'a> {
    pub(super) storage: &'a ShareStorage,
    pub(super) recent: &'a RecentReads,
    pub(super) keyring: &'a Keyring,
    pub(super) own_copies: &'a OwnCopies,
    pub(super) session: &'a DocumentSession,
}

/// What one command accepts, and what it has seen and signed so far.
#[derive(Clone, Default)]
pub(super) struct DocumentSession {
    pub(super) accepts_open_forests: bool,
    /// Whether the last read of a document on the share failed.
    was_damaged: Arc<AtomicBool>,
    /// Whether this command has signed a document without publishing it, so that the share is behind for a good reason.
    has_signed_unpublished: Arc<AtomicBool>,
}

/// An unverified file, or the reason why there is none.
type OfferedFile = Result<SignedForestDocument, DocumentRejection>;

/// The newest verified document, or the reason why there is none.
type VerifiedOrRejected = Result<TrustedDocument, DocumentRejection>;

impl SignedDocuments<'_> {
    /// Returns the newest verified document of `forest`, from the share or from this machine's copy. It stays
    /// [sealed](ForestDocument::is_sealed) unless this machine has an operator's key.
    ///
    /// # Errors
    /// Returns a [`CliError`] if this machine has no copy and cannot verify the share's.
    pub fn read_signed(&self, forest: &ForestId) -> Result<ForestDocument, CliError> {
        Ok(self.read_trusted(forest)?.content().clone())
    }

    /// Like [`Self::read_signed`], but returns the file too.
    pub(crate) fn read_trusted(&self, forest: &ForestId) -> Result<TrustedDocument, CliError> {
        let own_copy = || self.own_copies.read_sealed_copy(forest).map(|copy| self.keyring.unseal(copy));
        let newest = match self.read_offered(forest) {
            Ok(offered) => match self.newest(forest, offered, None)? {
                Ok(newest) => newest,
                // The copy still serves for reading, because a recovery must work whatever a stolen key has signed.
                Err(err) => own_copy().ok_or_else(|| self.untrusted_error(forest, &err))?,
            },
            Err(err) => own_copy().ok_or(err)?,
        };
        if let Err(err) = self.own_copies.save_own_copy(&newest) {
            tracing::warn!(error = err.message.as_str(), "failed to keep a copy of the signed document");
        }
        Ok(newest)
    }

    /// Returns the newest document that this machine has read or signed. The share is asked only if there is no copy.
    pub(crate) fn read_last_verified(&self, forest: &ForestId) -> Result<TrustedDocument, CliError> {
        match self.own_copies.read_sealed_copy(forest) {
            Some(copy) => Ok(copy),
            None => self
                .newest(forest, self.read_offered(forest)?, None)?
                .map_err(|err| self.untrusted_error(forest, &err)),
        }
    }

    /// Like [`Self::read_signed`], but fails with `operator_key` if the document stays sealed.
    pub(crate) fn read_unsealed(&self, forest: &ForestId) -> Result<ForestDocument, CliError> {
        let document = self.read_signed(forest)?;
        self.keyring.require_unsealed(&document).map(|()| document)
    }

    /// Checks that the share itself has a document of `forest` that this machine accepts.
    pub(crate) fn check_offered_document(&self, forest: &ForestId) -> Result<(), CliError> {
        // The copy is read first, so that a concurrent change on this machine does not look like a replay.
        let copy = self.own_copies.read_sealed_copy(forest);
        let verified = self.verify(forest, self.read_offered(forest)?, copy.as_ref(), None)?;
        verified.map(drop).map_err(|rejection| self.untrusted_error(forest, &rejection))
    }

    /// Returns the share's document if it has just been read, and equals this machine's copy.
    pub(super) fn recent_document(&self, forest: &ForestId) -> Option<SignedForestDocument> {
        let file = self.recent.document()?;
        if *self.own_copies.read_sealed_copy(forest)?.file() != file {
            return None;
        }
        Some(file)
    }

    /// Like [`Self::fetch_offered`], unless the share has just been seen to have this machine's copy.
    fn read_offered(&self, forest: &ForestId) -> Result<OfferedFile, CliError> {
        match self.recent_document(forest) {
            Some(file) => Ok(Ok(file)),
            None => self.fetch_offered(forest),
        }
    }

    /// Reads the share's file without verifying it. The outer error means that the share is not accessible.
    fn fetch_offered(&self, forest: &ForestId) -> Result<OfferedFile, CliError> {
        let files = signed_document::document_paths(forest);
        let mut timeouts = RegistryTimeouts::default();
        // A command reads the file many times, so an attacker could delay it by damaging the file. Only the first read
        // waits to see whether the file was merely being replaced.
        if self.session.was_damaged.load(Ordering::Relaxed) {
            timeouts.torn_read = Duration::ZERO;
        }
        let result = read::<SignedForestDocument>(&*self.storage.backend, &SystemClock, &timeouts, &files);
        self.session.was_damaged.store(result.is_err(), Ordering::Relaxed);
        self.recent.remember_document(result.as_ref().ok().map(|parsed| &parsed.value));
        match result {
            Ok(parsed) => Ok(Ok(parsed.value)),
            Err(FileReadError::Missing(_)) => Ok(Err(DocumentRejection::Missing)),
            Err(FileReadError::Unreadable(err)) if err.reason() != Reason::ShareFormat => Err(err.into()),
            Err(_) => Ok(Err(DocumentRejection::Unreadable)),
        }
    }

    /// Returns the `offered` file if it is verified, and otherwise this machine's copy. The copy does not stand in for
    /// a document in a later format, because an update would then undo the work of a newer morpheus.
    fn newest(
        &self,
        forest: &ForestId,
        offered: OfferedFile,
        instance: Option<&str>,
    ) -> Result<VerifiedOrRejected, CliError> {
        let copy = self.own_copies.read_own_copy_of_instance(forest, instance);
        let verified = self.verify(forest, offered, copy.as_ref(), instance)?;
        let newest = match verified {
            Ok(document) => Ok(document),
            Err(DocumentRejection::UnknownFormat) => Err(DocumentRejection::UnknownFormat),
            Err(rejection) => copy.ok_or(rejection),
        };
        Ok(newest.map(|newest| self.keyring.unseal(newest)))
    }

    fn verify(
        &self,
        forest: &ForestId,
        offered: OfferedFile,
        copy: Option<&TrustedDocument>,
        instance: Option<&str>,
    ) -> Result<VerifiedOrRejected, CliError> {
        let file = match offered {
            Ok(file) => file,
            Err(rejection) => return Ok(Err(rejection)),
        };
        if self.session.accepts_open_forests
            && instance.is_none()
            && copy.is_none()
            && let Some(open) = verify_open(forest, &file)
        {
            return Ok(Ok(open));
        }

        let mut keys = copy.map(|copy| copy.content().operators.clone()).unwrap_or_default();
        // A local forest works without a valid configuration, so the key is loaded only if it is needed.
        if file.signer().is_some_and(|signer| !keys.contains(&signer)) {
            keys.extend(self.keyring.own_key()?.map(|key| key.public_key().clone()));
        }
        let pins = OperatorPins { keys, instance: instance.map(str::to_owned), min_counter: 0 };
        Ok(file.verify(forest, &pins, copy))
    }

    fn untrusted_error(&self, forest: &ForestId, rejection: &DocumentRejection) -> CliError {
        let is_unknown_signer = matches!(rejection, DocumentRejection::UnknownSigner(_));
        if is_unknown_signer
            && self.own_copies.read_sealed_copy(forest).is_none()
            && matches!(self.keyring.own_key(), Ok(None))
        {
            let message = format!(
                "this machine has no operator key, so it can verify neither the signed document of {forest} \
                 nor its nodes"
            );
            let next = format!(
                "copy {} from the config.yaml of your other machine, or set {OPERATOR_KEY_VARIABLE}, or run \
                 `morpheus auth operator trust {forest} KEY` with the signer's public key to observe or \
                 recover the forest",
                operator_key::CONFIG_KEY
            );
            return CliError::new(Reason::OperatorKey, message).with_next(next);
        }

        let file = self.storage.backend.display_path(&signed_document::document_paths(forest).file);
        let advice = match rejection {
            DocumentRejection::UnknownFormat => {
                "use the release of morpheus that last changed the forest".to_owned()
            }
            DocumentRejection::UnknownSigner(_) => format!(
                "if `sudo forest-agent pin` on a node lists that key, run `morpheus auth operator trust {forest} KEY`, or \
                 pass a spec file that lists it under `operators`"
            ),
            DocumentRejection::DropsRevocation(_) => {
                format!("run `morpheus node repair {forest}` to replace it")
            }
            _ => format!("run `morpheus auth operator sign {forest}` to restore it from the nodes"),
        };
        let message = format!("cannot use the signed document {file}, because {rejection}");
        CliError::new(rejection.reason(), message).with_next(advice)
    }
}

/// Returns the content of `file` if it is that of an open forest. Anyone can have signed it, so it must not name machines
/// to log in to or binaries to run.
fn verify_open(forest: &ForestId, file: &SignedForestDocument) -> Option<TrustedDocument> {
    let pins = OperatorPins { keys: vec![file.signer()?], ..OperatorPins::default() };
    let document = file.verify(forest, &pins, None).ok()?;
    let ForestDocument { open_key, deployment, .. } = document.content();
    let is_open = pins.keys.contains(open_key.as_ref()?.public_key());
    if !is_open || !deployment.is_empty() {
        return None;
    }
    Some(document)
}

#[cfg(test)]
mod tests;
