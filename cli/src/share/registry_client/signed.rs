//! Reads and publishes the signed documents of forests.
//!
//! The share is only one source of a document. This machine also keeps a copy of the newest one that it has verified,
//! and trusts its own key and the operators that this copy lists. Every change starts from the newest verified
//! document, so nothing that another client of the share wrote is ever signed, and no content of the file can keep an
//! operator from replacing it. [`new_signer`] has the rule for an operator that the copy does not list yet.
//!
//! Any client of the share can sign the document of an open forest. morpheus therefore only reads such a document, and
//! keeps no copy of it. A forest of which this machine has a copy is closed, whatever the share holds.

pub(crate) mod takeover;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use forest_basics::binary::Sha256;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::backup::BackupTrust;
use forest_core::keys::ca::RootCa;
use forest_core::keys::{NodePublicKey, OperatorKey, OperatorPublicKey};
use forest_core::signed_document::{
    self, AcknowledgedLoss, AdmissionError, DocumentRejection, ForestDocument, OperationRecord, OperatorPins,
    RECORD_DIR, SignedForestDocument, TrustedDocument,
};
use forest_shared_file::{
    FileReadError, FileUpdateOptions, RegistryBackendErrorKind, RegistryTimeouts, SharedFile as _,
    SystemClock, concurrent, read,
};
use jiff::Timestamp;

use super::RegistryClient;
use crate::config::operator_key;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::{EnvironmentVariables, OPERATOR_KEY_VARIABLE};
use crate::share::new_signer;
use crate::ui::warnings;

/// Directory of this machine's copies of signed documents, relative to the state directory.
const COPIES_DIR: &str = "documents";
/// The section of the deployment with the digests of the binaries. A recovery from scratch discards it, because the thief
/// of a key may have signed a binary that new nodes would run as root.
pub(crate) const BINARIES_SECTION: &str = "binaries";

/// Locates this machine's operator key and its copies of signed documents. The default has neither.
#[derive(Clone, Default)]
pub(super) struct OperatorProfile {
    /// The value of `--config`.
    config_path: Option<PathBuf>,
    env: Option<EnvironmentVariables>,
    accepts_open_forests: bool,
    /// Whether the last read of a document on the share failed.
    was_damaged: Arc<AtomicBool>,
    /// Whether this command has signed a document without publishing it, so that the share is behind for a good reason.
    has_signed_unpublished: Arc<AtomicBool>,
    /// The document that was last unsealed, because a command reads the same file many times.
    last_unsealed: Arc<Mutex<Option<TrustedDocument>>>,
    /// This machine's copy as it was last parsed, for the same reason.
    last_parsed: Arc<Mutex<Option<ParsedCopy>>>,
}

struct ParsedCopy {
    bytes: Vec<u8>,
    document: TrustedDocument,
}

/// An unverified file, or the reason why there is none.
type OfferedFile = Result<SignedForestDocument, DocumentRejection>;

/// The newest verified document, or the reason why there is none.
type VerifiedOrRejected = Result<TrustedDocument, DocumentRejection>;

/// The outcome of importing a signed document from a node.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum DocumentImport {
    /// The document is now this machine's copy.
    Accepted,
    /// The document was ignored for this reason.
    Rejected(DocumentRejection),
}

impl RegistryClient {
    /// Lets the client verify and sign documents with the operator key of this configuration.
    #[must_use]
    pub fn with_operator(self, config_path: Option<&Path>, env: &EnvironmentVariables) -> Self {
        Self {
            operator: OperatorProfile {
                config_path: config_path.map(Path::to_owned),
                env: Some(env.clone()),
                ..OperatorProfile::default()
            },
            ..self
        }
    }

    /// Lets the client read open forests too. No provider's client does, because a planted forest is never open.
    #[must_use]
    pub(crate) fn accepting_open_forests(mut self) -> Self {
        self.operator.accepts_open_forests = true;
        self
    }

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
        let own_copy = || self.read_sealed_copy(forest).map(|copy| self.unseal(copy));
        let newest = match self.read_offered(forest) {
            Ok(offered) => match self.newest(forest, offered, None)? {
                Ok(newest) => newest,
                // The copy still serves for reading, because a recovery must work whatever a stolen key has signed.
                Err(err) => own_copy().ok_or_else(|| self.untrusted_error(forest, &err))?,
            },
            Err(err) => own_copy().ok_or(err)?,
        };
        if let Err(err) = self.save_own_copy(&newest) {
            tracing::warn!(error = err.message.as_str(), "failed to keep a copy of the signed document");
        }
        Ok(newest)
    }

    /// Returns the newest document that this machine has read or signed. The share is asked only if there is no copy.
    pub(crate) fn read_last_verified(&self, forest: &ForestId) -> Result<TrustedDocument, CliError> {
        match self.read_sealed_copy(forest) {
            Some(copy) => Ok(copy),
            None => self
                .newest(forest, self.read_offered(forest)?, None)?
                .map_err(|err| self.untrusted_error(forest, &err)),
        }
    }

    /// Like [`Self::read_signed`], but fails with `operator_key` if the document stays sealed.
    pub(crate) fn read_unsealed(&self, forest: &ForestId) -> Result<ForestDocument, CliError> {
        let document = self.read_signed(forest)?;
        self.require_unsealed(&document).map(|()| document)
    }

    /// Fails with `operator_key`, or with the error in this machine's key, if the secrets of `document` are missing.
    pub(crate) fn require_unsealed(&self, document: &ForestDocument) -> Result<(), CliError> {
        if !document.is_sealed() {
            return Ok(());
        }
        let forest = &document.forest;
        let cause = match self.own_key()? {
            Some(key) => {
                format!("this machine's key {} is not an operator key of {forest}", key.public_key())
            }
            None => "this machine has no operator key".to_owned(),
        };
        Err(key_error(
            forest,
            &format!("{cause}, so the forest's variables, options and operations are sealed"),
        ))
    }

    /// Admits the `keys` of members in one signature. Every provider calls it before it starts their agents.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`], if a key is refused, or if another command has removed one of the nodes.
    pub(crate) fn admit(
        &self,
        forest: &ForestId,
        keys: &[(NodeId, NodePublicKey)],
    ) -> Result<ForestDocument, CliError> {
        let current = self.read_signed(forest)?;
        if keys.iter().all(|(node, key)| current.admits(node, key)) {
            return Ok(current);
        }

        self.require_unsealed(&current)?;
        self.update_signed(forest, |document| {
            for (node, key) in keys {
                admit_machine(document, node, key)?;
            }
            Ok(())
        })
    }

    /// Checks that the share itself has a document of `forest` that this machine accepts.
    pub(crate) fn check_offered_document(&self, forest: &ForestId) -> Result<(), CliError> {
        // The copy is read first, so that a concurrent change on this machine does not look like a replay.
        let copy = self.read_sealed_copy(forest);
        let verified = self.verify(forest, self.read_offered(forest)?, copy.as_ref(), None)?;
        verified.map(drop).map_err(|rejection| self.untrusted_error(forest, &rejection))
    }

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
            if next == *newest.content() { Ok(newest) } else { self.sign_successor(newest.content(), next) }
        })
    }

    /// Signs the newest verified document again with the next counter, so that it supersedes any other of its version.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`].
    pub fn sign_again(&self, forest: &ForestId) -> Result<ForestDocument, CliError> {
        self.publish(forest, None, &mut |newest| {
            let newest = newest.map_err(|err| self.untrusted_error(forest, &err))?;
            self.sign_successor(newest.content(), newest.content().clone())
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
                let key = self.require_key(forest)?;
                let instance = instance.map_or_else(signed_document::generate_instance, str::to_owned);
                sign(&first_document(forest, instance, &key)?, &key)
            }
            Err(rejection) => Err(self.untrusted_error(forest, &rejection)),
        })
    }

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
            file.verify(forest, &pins, self.read_sealed_copy(forest).as_ref())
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
        self.save_own_copy(&verified)?;
        Ok(self.unseal(verified).content().clone())
    }

    /// Returns the share's file, unverified, if it names a signer that this machine does not trust.
    pub(crate) fn offered_by_unknown_signer(&self, forest: &ForestId) -> Option<SignedForestDocument> {
        let copy = self.read_sealed_copy(forest);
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
        let verified = if let Some(copy) = self.read_sealed_copy(forest) {
            new_signer::verify_endorsed(copy.content(), file, keys)
        } else {
            file.verify(forest, &OperatorPins { keys: keys.to_vec(), ..OperatorPins::default() }, None).ok()
        };
        verified.map_or(Ok(()), |document| self.save_successor(&document))
    }

    /// Makes `document` this machine's copy, unless that is a later one or has a revocation that `document` lacks.
    pub(crate) fn save_successor(&self, document: &TrustedDocument) -> Result<(), CliError> {
        if let Some(copy) = self.read_sealed_copy(&document.content().forest)
            && !copy.summary().leads_to(&document.summary())
        {
            return Ok(());
        }
        self.save_own_copy(document)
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
        match self.verify(forest, Ok(file.clone()), self.read_sealed_copy(forest).as_ref(), None)? {
            Ok(verified) => {
                self.save_own_copy(&verified)?;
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
        pins.keys.extend(self.own_key().ok().flatten().map(|key| key.public_key().clone()));
        let document = file.verify(&known.forest, &pins, None).ok()?;
        if known.open_key.is_some() {
            return None;
        }
        Some(document)
    }

    /// Makes the `current` document of the members this machine's copy, even if the `previous` one has a higher counter.
    /// A copy with a further revocation stays, because that may have reached no member yet.
    pub(crate) fn replace_own_copy(
        &self,
        previous: &TrustedDocument,
        current: &TrustedDocument,
    ) -> Result<(), CliError> {
        if previous.file() == current.file()
            || !previous.summary().revoked_keys.is_subset(&current.summary().revoked_keys)
        {
            return Ok(());
        }
        self.write_own_copy(current, Some(previous))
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
                return self.sign_successor(newest.content(), next);
            };
            next.counter = next.counter.saturating_add(1);
            next.sign(key).map_err(|err| self.untrusted_error(forest, &err))
        });
        published.map(drop)
    }

    /// Replaces the share's document with what `decide` makes of the newest verified one. Only a change takes the
    /// write lease.
    fn publish(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
        decide: &mut dyn FnMut(VerifiedOrRejected) -> Result<TrustedDocument, CliError>,
    ) -> Result<ForestDocument, CliError> {
        let files = signed_document::document_paths(forest);
        let has_last_good = || self.backend.read(&files.last_good).is_ok();

        // The copy is read first, so that a concurrent change on this machine does not look like a replay.
        let copy = self.read_own_copy_of_instance(forest, instance);
        let (offered, had_last_good) =
            concurrent::both(self.backend(), || self.fetch_offered(forest), has_last_good);
        let offered = offered?;

        // A change that must fail does so before anything on the share is discarded.
        let mut published = decide(self.newest(forest, offered.clone(), instance)?)?;
        if let Some(copy) = &copy {
            self.warn_if_tampered(&offered, copy);
        }

        // The update would restore a damaged file from the share's backup copy, which any node can have written.
        if offered.is_err() {
            self.ensure_directory(RECORD_DIR)?;
            self.discard(&files.file)?;
        }
        // The copy is briefly missing while a writer replaces it.
        if offered.is_err() || !had_last_good && !has_last_good() {
            self.discard(&files.last_good)?;
        }
        if offered.as_ref() == Ok(published.file()) {
            self.save_own_copy(&published)?;
            return Ok(self.unseal(published).content().clone());
        }

        self.remember_document(None);
        let options = FileUpdateOptions { files, create_missing: true, intent: None };
        let empty = SignedForestDocument::empty();
        self.update_file(&options, &mut |shared: &SignedForestDocument| {
            if shared != offered.as_ref().unwrap_or(&empty) && shared != published.file() {
                published = decide(self.newest(forest, Ok(shared.clone()), instance)?)?;
            }
            if shared == published.file() {
                return Ok(None);
            }
            Ok(Some(published.file().clone()))
        })?;

        self.remember_document(Some(published.file()));
        self.save_own_copy(&published)?;
        Ok(self.unseal(published).content().clone())
    }

    /// Warns if the share's file is not a valid successor of `copy`. Replacing the file ends the nodes' own warnings, so
    /// this one is printed in every output mode.
    fn warn_if_tampered(&self, offered: &OfferedFile, copy: &TrustedDocument) {
        let forest = &copy.content().forest;
        // A revocation reaches this machine's copy before the share, and its operator knows of the attacker.
        let copy = &self.unseal(copy.clone());
        if copy.content().unfinished_operations().any(OperationRecord::is_revocation)
            || self.operator.has_signed_unpublished.swap(false, Ordering::Relaxed)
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

    /// Deletes `path` from the share, or moves it aside if it cannot be deleted, as is the case for a directory.
    fn discard(&self, path: &str) -> Result<(), CliError> {
        let aside = || self.backend.move_new(path, &format!("{path}.corrupt-{:08x}", rand::random::<u32>()));
        let result = self.backend.remove(path).or_else(|err| match err.kind {
            RegistryBackendErrorKind::NotFound => Ok(()),
            _ => aside(),
        });
        result.map_err(CliError::from)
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
        if self.operator.was_damaged.load(Ordering::Relaxed) {
            timeouts.torn_read = Duration::ZERO;
        }
        let result = read::<SignedForestDocument>(&*self.backend, &SystemClock, &timeouts, &files);
        self.operator.was_damaged.store(result.is_err(), Ordering::Relaxed);
        self.remember_document(result.as_ref().ok().map(|parsed| &parsed.value));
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
        let copy = self.read_own_copy_of_instance(forest, instance);
        let verified = self.verify(forest, offered, copy.as_ref(), instance)?;
        let newest = match verified {
            Ok(document) => Ok(document),
            Err(DocumentRejection::UnknownFormat) => Err(DocumentRejection::UnknownFormat),
            Err(rejection) => copy.ok_or(rejection),
        };
        Ok(newest.map(|newest| self.unseal(newest)))
    }

    /// Returns `document` with its secrets if this machine can read them, and otherwise as it is.
    pub(crate) fn unseal(&self, mut document: TrustedDocument) -> TrustedDocument {
        let mut last = self.operator.last_unsealed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last) = last.as_ref().filter(|last| last.file() == document.file()) {
            return last.clone();
        }
        // A local forest can be observed without a valid configuration. `require_unsealed` reports that error.
        if document.content().is_sealed()
            && let Some(key) = document.content().open_key.clone().or_else(|| self.own_key().ok()?)
        {
            document = document.unseal(&key);
        }
        if !document.content().is_sealed() {
            *last = Some(document.clone());
        }
        document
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
        if self.operator.accepts_open_forests
            && instance.is_none()
            && copy.is_none()
            && let Some(open) = verify_open(forest, &file)
        {
            return Ok(Ok(open));
        }

        let mut keys = copy.map(|copy| copy.content().operators.clone()).unwrap_or_default();
        // A local forest works without a valid configuration, so the key is loaded only if it is needed.
        if file.signer().is_some_and(|signer| !keys.contains(&signer)) {
            keys.extend(self.own_key()?.map(|key| key.public_key().clone()));
        }
        let pins = OperatorPins { keys, instance: instance.map(str::to_owned), min_counter: 0 };
        Ok(file.verify(forest, &pins, copy))
    }

    fn sign_successor(
        &self,
        current: &ForestDocument,
        mut next: ForestDocument,
    ) -> Result<TrustedDocument, CliError> {
        let forest = &current.forest;
        require_closed(current)?;
        let key = self.require_key(forest)?;
        if !current.operators.contains(key.public_key()) {
            let problem =
                format!("this machine's key {} is not an operator key of {forest}", key.public_key());
            return Err(key_error(forest, &problem));
        }

        next.counter = current.counter.checked_add(1).ok_or_else(|| {
            let message = format!(
                "the signed document of {forest} has the highest possible counter, so an operator key was \
                 misused"
            );
            let next = format!("run `morpheus auth operator recover {forest}` with a new key");
            CliError::new(Reason::OperatorKey, message).with_next(next)
        })?;
        next.record_dropped_secrets(current);
        next.record_retired_passwords(current);
        next.record_retired_keys(current);
        sign(&next, &key)
    }

    /// Returns whose backups count for the forest of the current `document`, including those from before its recreation.
    pub(crate) fn backup_trust(&self, document: &ForestDocument) -> Result<BackupTrust, CliError> {
        let mut trust = BackupTrust::of(document);
        if let Some(env) = &self.operator.env {
            super::known_operators::add_to(&mut trust, &document.forest, env)?;
        }
        Ok(trust)
    }

    /// Returns this machine's operator key, if it has one. Fails if the configured key is invalid.
    pub(crate) fn own_key(&self) -> Result<Option<OperatorKey>, CliError> {
        let OperatorProfile { config_path, env, .. } = &self.operator;
        env.as_ref().map_or(Ok(None), |env| operator_key::load(config_path.as_deref(), env))
    }

    pub(crate) fn require_key(&self, forest: &ForestId) -> Result<OperatorKey, CliError> {
        self.own_key()?.ok_or_else(|| key_error(forest, "this machine has no operator key"))
    }

    fn untrusted_error(&self, forest: &ForestId, rejection: &DocumentRejection) -> CliError {
        let is_unknown_signer = matches!(rejection, DocumentRejection::UnknownSigner(_));
        if is_unknown_signer && self.read_sealed_copy(forest).is_none() && matches!(self.own_key(), Ok(None))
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

        let file = self.backend.display_path(&signed_document::document_paths(forest).file);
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

    fn own_copy_path(&self, forest: &ForestId) -> Option<PathBuf> {
        self.local_path(COPIES_DIR, forest.as_str())
    }

    /// Returns the path of a copy in `dir` of the state directory. Its name depends on the registry, because another
    /// registry may have a forest of the same name.
    pub(super) fn local_path(&self, dir: &str, name: &str) -> Option<PathBuf> {
        let registry = Sha256::digest(self.backend.display_path(&self.files.file)).hex_prefix(8);
        Some(self.operator.env.as_ref()?.state_dir().ok()?.join(dir).join(format!("{name}-{registry}.json")))
    }

    /// Returns this machine's copy, without asking the share.
    pub(crate) fn read_sealed_copy(&self, forest: &ForestId) -> Option<TrustedDocument> {
        let bytes = std::fs::read(self.own_copy_path(forest)?).ok()?;
        let mut last = self.operator.last_parsed.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref().is_none_or(|last| last.bytes != bytes) {
            let document = TrustedDocument::from_own_copy(SignedForestDocument::parse(&bytes).ok()?).ok()?;
            *last = Some(ParsedCopy { bytes, document });
        }
        last.as_ref().map(|last| last.document.clone())
    }

    fn read_own_copy_of_instance(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
    ) -> Option<TrustedDocument> {
        self.read_sealed_copy(forest).filter(|copy| instance.is_none_or(|id| copy.content().instance == id))
    }

    /// Makes `document` this machine's copy, unless that is a later one.
    pub(crate) fn save_own_copy(&self, document: &TrustedDocument) -> Result<(), CliError> {
        self.write_own_copy(document, None)
    }

    fn write_own_copy(
        &self,
        document: &TrustedDocument,
        superseded: Option<&TrustedDocument>,
    ) -> Result<(), CliError> {
        let new = document.content();
        if let Some(env) = &self.operator.env {
            super::revoked_keys::remember(new, env)?;
            let copy = self.read_own_copy_of_instance(&new.forest, Some(&new.instance));
            if copy.is_none_or(|copy| copy.content().counter <= new.counter) {
                super::removed_logins::remember(new, env)?;
            }
        }

        // Another command may have stored a newer document since this one read the share.
        let is_current = |copy: TrustedDocument| {
            copy.file() == document.file()
                || copy.content().instance == new.instance
                    && copy.content().counter > new.counter
                    && superseded.is_none_or(|superseded| superseded.file() != copy.file())
        };
        let Some(path) = self.own_copy_path(&new.forest) else { return Ok(()) };
        if new.open_key.is_some() || self.read_sealed_copy(&new.forest).is_some_and(is_current) {
            return Ok(());
        }

        if let Some(env) = &self.operator.env {
            super::known_operators::remember(new, env)?;
        }
        atomic_file::replace_in_private_dir(&path, &document.file().render())
    }

    pub(super) fn delete_own_copy(&self, forest: &ForestId) -> Result<(), CliError> {
        let Some(path) = self.own_copy_path(forest).filter(|path| path.exists()) else { return Ok(()) };
        std::fs::remove_file(&path).map_err(|err| CliError::local_io("remove", &path, &err))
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

/// Returns whether an operator has retired or revoked the key of `node`, and has admitted no other.
pub(crate) fn is_retired(document: &ForestDocument, node: &NodeId) -> bool {
    document.key_of(node).is_none() && document.former_members().iter().any(|former| former.id == *node)
}

/// Admits the `key` of a member's machine.
///
/// # Errors
/// Fails if the key is refused, and with `torn_down` if the node has been removed or revoked.
pub(crate) fn admit_machine(
    document: &mut ForestDocument,
    node: &NodeId,
    key: &NodePublicKey,
) -> Result<(), CliError> {
    let is_listed = !document.is_being_removed() && document.membership.state_of(node).is_some();
    if !is_listed || is_retired(document, node) {
        let message = format!("cannot admit {node}, because another command has removed it");
        let next = format!("run `morpheus doctor {}`", document.forest);
        return Err(CliError::new(Reason::TornDown, message).with_next(next));
    }
    admit_node(document, node, key)
}

/// Like [`ForestDocument::admit`], with an error that names the next step.
fn admit_node(document: &mut ForestDocument, node: &NodeId, key: &NodePublicKey) -> Result<(), CliError> {
    document.admit(node, key).map_err(|cause| {
        let next = match cause {
            AdmissionError::Revoked(_) => "install the machine again, which gives it a new key".to_owned(),
            AdmissionError::InUse(_) => {
                format!("delete node.key from the state directory of {node} if it was copied there")
            }
            AdmissionError::NoRootKey | AdmissionError::Certificate(_) => {
                format!("run `morpheus doctor {}` with an operator's key", document.forest)
            }
        };
        let message = format!("cannot admit {node}, because {cause}");
        CliError::new(Reason::NotAdmitted, message).with_next(next)
    })
}

/// Fails with `not_supported` for an open forest, in which every client of the share could read what is sealed.
fn require_closed(document: &ForestDocument) -> Result<(), CliError> {
    if document.open_key.is_none() {
        return Ok(());
    }
    let message = format!("forest {} was not planted by morpheus, so it has no operator", document.forest);
    let next = "to manage a forest on your own machines, list them under `machines:` in a spec with a new \
                name, and run `morpheus apply -f FILE`";
    Err(CliError::new(Reason::NotSupported, message).with_next(next))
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

fn sign(document: &ForestDocument, key: &OperatorKey) -> Result<TrustedDocument, CliError> {
    require_closed(document)?;
    document.sign(key).map_err(|_| {
        let message = format!(
            "internal error: the changed document of {} is invalid; nothing was changed",
            document.forest
        );
        CliError::new(Reason::RegistryWrite, message)
    })
}

fn key_error(forest: &ForestId, problem: &str) -> CliError {
    let remedy = Reason::OperatorKey.remedy().replace("FOREST", forest.as_str());
    CliError::new(Reason::OperatorKey, problem).with_next(remedy)
}

#[cfg(test)]
mod tests;
