//! Accepts documents that this machine's copy alone does not vouch for: those of new signers, and those from nodes.

use forest_basics::id::ForestId;
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::{
    DocumentRejection, ForestDocument, OperatorPins, SignedForestDocument, TrustedDocument,
};

use super::SignedDocuments;
use crate::error::CliError;
use crate::share::new_signer;
use crate::share::registry_client::keyring::require_closed;

/// The outcome of importing a signed document from a node.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum DocumentImport {
    /// The document is now this machine's copy.
    Accepted,
    /// The document was ignored for this reason.
    Rejected(DocumentRejection),
}

impl SignedDocuments<'_> {
    /// Verifies the share's document with `key`, and makes it this machine's copy. It may be of another instance, unless
    /// the nodes have a `confirmed_instance`. A file that was `discovered` on the machines of a spec stands in for the share's.
    ///
    /// # Errors
    /// Returns a [`CliError`] if `key` has not signed the document, or the document is older than the copy.
    pub fn trust_signed(
        &self,
        forest: &ForestId,
        key: &OperatorPublicKey,
        confirmed_instance: Option<String>,
        discovered: Option<SignedForestDocument>,
    ) -> Result<ForestDocument, CliError> {
        let pins = OperatorPins { keys: vec![key.clone()], instance: confirmed_instance, min_counter: 0 };
        let offered = match discovered {
            Some(file) => Ok(file),
            None => self.read_offered(forest)?,
        };

        let verified = offered.and_then(|file| {
            let pins = OperatorPins {
                instance: Some(file.verify(forest, &pins, None)?.content().instance.clone()),
                ..pins
            };
            file.verify(forest, &pins, self.own_copies.read_sealed_copy(forest).as_ref())
        });
        let verified = verified.map_err(|rejection| {
            let advice = match rejection {
                DocumentRejection::OtherForest => {
                    format!(
                        "the nodes do not follow it, so run `morpheus auth operator sign {forest}` to replace it"
                    )
                }
                _ => "run `sudo forest-agent pin` on a node to see the forest's operator keys".to_owned(),
            };
            let message = format!("cannot trust the signed document of {forest}, because {rejection}");
            CliError::new(rejection.reason(), message).with_next(advice)
        })?;

        require_closed(verified.content())?;
        self.own_copies.save_own_copy(&verified)?;
        Ok(self.keyring.unseal(verified).content().clone())
    }

    /// Returns the share's file, unverified, if it names a signer that this machine does not trust.
    pub(crate) fn offered_by_unknown_signer(&self, forest: &ForestId) -> Option<SignedForestDocument> {
        let copy = self.own_copies.read_sealed_copy(forest);
        let file = self.read_offered(forest).ok()?.ok()?;
        match self.verify(forest, Ok(file.clone()), copy.as_ref(), None) {
            Ok(Err(DocumentRejection::UnknownSigner(_))) => Some(file),
            _ => None,
        }
    }

    /// Makes `file` this machine's copy if one of the `keys` from a spec file has signed it, and [`new_signer`] allows it.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the copy cannot be written. Any other problem is left to the next read.
    pub(crate) fn accept_signers(
        &self,
        forest: &ForestId,
        file: &SignedForestDocument,
        keys: &[OperatorPublicKey],
    ) -> Result<(), CliError> {
        let verified = if let Some(copy) = self.own_copies.read_sealed_copy(forest) {
            new_signer::verify_endorsed(copy.content(), file, keys)
        } else {
            file.verify(forest, &OperatorPins { keys: keys.to_vec(), ..OperatorPins::default() }, None).ok()
        };
        verified.map_or(Ok(()), |document| self.own_copies.save_successor(&document))
    }

    /// Makes `file`, which came from a node, this machine's copy if it is verified and not older.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the configuration is invalid or the copy cannot be written.
    pub fn import_signed(
        &self,
        forest: &ForestId,
        file: &SignedForestDocument,
    ) -> Result<DocumentImport, CliError> {
        let copy = self.own_copies.read_sealed_copy(forest);
        match self.verify(forest, Ok(file.clone()), copy.as_ref(), None)? {
            Ok(verified) => {
                self.own_copies.save_own_copy(&verified)?;
                Ok(DocumentImport::Accepted)
            }
            Err(rejection) => Ok(DocumentImport::Rejected(rejection)),
        }
    }

    /// Returns `file` if it is of the instance of `known`, and an operator has signed it. Its counter does not matter.
    pub(crate) fn verify_rival(
        &self,
        known: &ForestDocument,
        file: &SignedForestDocument,
    ) -> Option<TrustedDocument> {
        let mut pins = OperatorPins { min_counter: 0, ..known.pins() };
        pins.keys.extend(self.keyring.own_key().ok().flatten().map(|key| key.public_key().clone()));
        let document = file.verify(&known.forest, &pins, None).ok()?;
        if known.open_key.is_some() {
            return None;
        }
        Some(document)
    }
}
