//! Replaces the signed document on the share, always starting from the newest verified one.

use std::sync::atomic::Ordering;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::keys::OperatorKey;
use forest_core::keys::ca::RootCa;
use forest_core::signed_document::{
    self, AcknowledgedLoss, DocumentRejection, ForestDocument, OperationRecord, RECORD_DIR,
    SignedForestDocument, TrustedDocument,
};
use forest_shared_file::{FileUpdateOptions, SharedFile as _, concurrent};
use jiff::Timestamp;

use super::{OfferedFile, SignedDocuments, VerifiedOrRejected};
use crate::error::CliError;
use crate::share::registry_client::keyring::sign;
use crate::ui::warnings;

impl SignedDocuments<'_> {
    /// Applies `change` to the newest verified document, and signs and publishes the result with the next counter. If
    /// nothing changes, the verified document is published as it is, which needs no key. `change` may run repeatedly.
    ///
    /// # Errors
    /// Returns the change's own error, or a [`CliError`] if no document can be verified, this machine's key may not
    /// sign it, or the share cannot be written.
    pub fn update_signed(
        &self,
        forest: &ForestId,
        mut change: impl FnMut(&mut ForestDocument) -> Result<(), CliError>,
    ) -> Result<ForestDocument, CliError> {
        self.publish(forest, None, &mut |newest| {
            let newest = newest.map_err(|err| self.untrusted_error(forest, &err))?;
            let mut next = newest.content().clone();
            change(&mut next)?;
            if next == *newest.content() {
                Ok(newest)
            } else {
                self.keyring.sign_successor(newest.content(), next)
            }
        })
    }

    /// Signs the newest verified document again with the next counter, so that it supersedes any other of its version.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`].
    pub fn sign_again(&self, forest: &ForestId) -> Result<ForestDocument, CliError> {
        self.publish(forest, None, &mut |newest| {
            let newest = newest.map_err(|err| self.untrusted_error(forest, &err))?;
            self.keyring.sign_successor(newest.content(), newest.content().clone())
        })
    }

    /// Returns the document of `forest`, which must be of `instance` if that is given. If there is none and
    /// `may_create` accepts the reason, a first document with a new root CA is published.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`].
    pub fn ensure_signed(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
        may_create: impl Fn(&DocumentRejection) -> bool,
    ) -> Result<ForestDocument, CliError> {
        self.publish(forest, instance, &mut |newest| match newest {
            Ok(newest) => Ok(newest),
            Err(rejection) if rejection != DocumentRejection::UnknownFormat && may_create(&rejection) => {
                let key = self.keyring.require_key(forest)?;
                let instance = instance.map_or_else(signed_document::generate_instance, str::to_owned);
                sign(&first_document(forest, instance, &key)?, &key)
            }
            Err(rejection) => Err(self.untrusted_error(forest, &rejection)),
        })
    }

    /// Signs that the operator knows of `loss`. The document of an open forest is signed with its own key, which
    /// discloses nothing, because no secret is added.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`].
    pub(crate) fn acknowledge(&self, forest: &ForestId, loss: AcknowledgedLoss) -> Result<(), CliError> {
        let published = self.publish(forest, None, &mut |newest| {
            let newest = newest.map_err(|err| self.untrusted_error(forest, &err))?;
            let mut next = newest.content().clone();
            next.acknowledge(loss, Timestamp::now());
            let Some(key) = &newest.content().open_key else {
                return self.keyring.sign_successor(newest.content(), next);
            };
            next.counter = next.counter.saturating_add(1);
            next.sign(key).map_err(|err| self.untrusted_error(forest, &err))
        });
        published.map(drop)
    }

    /// Replaces the share's document with what `decide` makes of the newest verified one. Only a change takes the
    /// write lease.
    pub(super) fn publish(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
        decide: &mut dyn FnMut(VerifiedOrRejected) -> Result<TrustedDocument, CliError>,
    ) -> Result<ForestDocument, CliError> {
        let files = signed_document::document_paths(forest);
        let has_last_good = || self.storage.backend.read(&files.last_good).is_ok();

        // The copy is read first, so that a concurrent change on this machine does not look like a replay.
        let copy = self.own_copies.read_own_copy_of_instance(forest, instance);
        let (offered, had_last_good) =
            concurrent::both(self.storage.backend(), || self.fetch_offered(forest), has_last_good);
        let offered = offered?;

        // A change that must fail does so before anything on the share is discarded.
        let mut published = decide(self.newest(forest, offered.clone(), instance)?)?;
        if let Some(copy) = &copy {
            self.warn_if_tampered(&offered, copy);
        }

        // The update would restore a damaged file from the share's backup copy, which any node can have written.
        if offered.is_err() {
            self.storage.ensure_directory(RECORD_DIR)?;
            self.storage.discard(&files.file)?;
        }
        // The copy is briefly missing while a writer replaces it.
        if offered.is_err() || !had_last_good && !has_last_good() {
            self.storage.discard(&files.last_good)?;
        }
        if offered.as_ref() == Ok(published.file()) {
            self.own_copies.save_own_copy(&published)?;
            return Ok(self.keyring.unseal(published).content().clone());
        }

        self.recent.remember_document(None);
        let options = FileUpdateOptions { files, create_missing: true, intent: None };
        let empty = SignedForestDocument::empty();
        self.storage.update_file(&options, &mut |shared: &SignedForestDocument| {
            if shared != offered.as_ref().unwrap_or(&empty) && shared != published.file() {
                published = decide(self.newest(forest, Ok(shared.clone()), instance)?)?;
            }
            if shared == published.file() {
                return Ok(None);
            }
            Ok(Some(published.file().clone()))
        })?;

        self.recent.remember_document(Some(published.file()));
        self.own_copies.save_own_copy(&published)?;
        Ok(self.keyring.unseal(published).content().clone())
    }

    /// Warns if the share's file is not a valid successor of `copy`. Replacing the file ends the nodes' own warnings, so
    /// this one is printed in every output mode.
    fn warn_if_tampered(&self, offered: &OfferedFile, copy: &TrustedDocument) {
        let forest = &copy.content().forest;
        // A revocation reaches this machine's copy before the share, and its operator knows of the attacker.
        let copy = &self.keyring.unseal(copy.clone());
        if copy.content().unfinished_operations().any(OperationRecord::is_revocation)
            || self.session.has_signed_unpublished.swap(false, Ordering::Relaxed)
        {
            return;
        }
        let rejection = self.verify(forest, offered.clone(), Some(copy), None).ok().and_then(Result::err);
        if let Some(rejection) = rejection.filter(|rejection| *rejection != DocumentRejection::Missing) {
            let warning = format!(
                "replacing the signed document of {forest} on the share, because {rejection}; `doctor` \
                 will no longer report this. Unless an operator changed or restored that file, a node or another client \
                 of the share may be compromised; see docs/guides/runbook.md"
            );
            warnings::print(&warning);
        }
    }
}

/// Returns a document with a new root CA.
pub(crate) fn first_document(
    forest: &ForestId,
    instance: String,
    key: &OperatorKey,
) -> Result<ForestDocument, CliError> {
    let root = RootCa::generate(forest, Timestamp::now())
        .map_err(|err| CliError::new(Reason::SecretsMissing, err.to_string()))?;
    Ok(ForestDocument::new(forest.clone(), instance, key.public_key().clone(), root))
}
