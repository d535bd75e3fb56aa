//! Reads and publishes the signed documents of forests.
//!
//! The share is only one source of a document. This machine also keeps a copy of the newest one that it has verified,
//! and trusts its own key and the operators that this copy lists. Every change starts from the newest verified
//! document, so nothing that another client of the share wrote is ever signed, and no content of the file can keep an
//! operator from replacing it.

use std::path::{Path, PathBuf};

use forest_core::binary::Sha256;
use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::{self, ClusterRecordDocument, ForestCredentials};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{
    DocumentReadError, DocumentUpdateOptions, RegistryBackendErrorKind, RegistryTimeouts,
    SharedDocument as _, SystemClock, read,
};
use forest_core::signed_document::{
    self, DocumentRejection, ForestDocument, OperatorKey, OperatorPins, OperatorPublicKey,
    SignedForestDocument, TrustedDocument,
};
use jiff::Timestamp;

use super::{RegistryClient, backend_error};
use crate::atomic_file;
use crate::config::operator_key;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::ui::print_stderr;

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
}

/// The newest verified document, or the reason why there is none.
type VerifiedOrRejected = Result<TrustedDocument, DocumentRejection>;

impl RegistryClient {
    /// Lets the client verify and sign documents with the operator key of this configuration.
    #[must_use]
    pub fn with_operator(self, config_path: Option<&Path>, env: &EnvironmentVariables) -> Self {
        Self {
            operator: OperatorProfile {
                config_path: config_path.map(Path::to_owned),
                env: Some(env.clone()),
            },
            ..self
        }
    }

    /// Returns the newest verified document of `forest`, from the share or from this machine's copy.
    ///
    /// # Errors
    /// Returns a [`CliError`] if this machine has no copy and cannot verify the share's.
    pub fn read_signed(&self, forest: &ForestId) -> Result<ForestDocument, CliError> {
        let newest = match self.read_offered(forest) {
            Ok(offered) => {
                self.newest(forest, offered, None)?.map_err(|err| self.untrusted_error(forest, &err))?
            }
            Err(err) => self.read_own_copy(forest).ok_or(err)?,
        };
        if let Err(err) = self.save_own_copy(&newest) {
            tracing::warn!(error = err.message.as_str(), "failed to keep a copy of the signed document");
        }
        Ok(newest.content().clone())
    }

    /// Returns whether the share itself has a document of `forest` that this machine accepts.
    pub(crate) fn offers_verified_document(&self, forest: &ForestId) -> bool {
        let Ok(Ok(file)) = self.read_offered(forest) else { return false };
        matches!(self.verify(forest, &file, self.read_own_copy(forest).as_ref(), None), Ok(Ok(_)))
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
    /// `may_create` accepts the reason, a first document with new credentials is published.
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
            Err(rejection) if may_create(&rejection) => {
                let key = self.require_key(forest)?;
                let instance = instance.map_or_else(signed_document::generate_instance, str::to_owned);
                sign(&first_document(forest, instance, &key)?, &key)
            }
            Err(rejection) => Err(self.untrusted_error(forest, &rejection)),
        })
    }

    /// Publishes a new instance of the document, whose only operator is this machine. It has the content of the newest
    /// verified document, or with `from_scratch` only new credentials and what describes the machines and their stores.
    /// Nodes ignore it until root pins it on them.
    ///
    /// # Errors
    /// Fails like [`Self::update_signed`], except that the key need not be an operator's.
    pub fn take_over_signed(
        &self,
        forest: &ForestId,
        from_scratch: bool,
    ) -> Result<ForestDocument, CliError> {
        let key = self.require_key(forest)?;
        self.publish(forest, None, &mut |newest| {
            let instance = signed_document::generate_instance();
            if from_scratch {
                let mut next = first_document(forest, instance, &key)?;
                if let Ok(newest) = newest {
                    keep_infrastructure(newest.content(), &mut next);
                }
                return sign(&next, &key);
            }
            let mut next = newest.map_err(|err| self.untrusted_error(forest, &err))?.content().clone();
            next.instance = instance;
            next.counter = 1;
            next.operators = vec![key.public_key().clone()];
            sign(&next, &key)
        })
    }

    /// Verifies the share's document with `key`, and makes it this machine's copy even if that is of another instance.
    ///
    /// # Errors
    /// Returns a [`CliError`] if `key` has not signed the document, or the document is older than the copy.
    pub fn trust_signed(
        &self,
        forest: &ForestId,
        key: &OperatorPublicKey,
    ) -> Result<ForestDocument, CliError> {
        let pins = OperatorPins { keys: vec![key.clone()], ..OperatorPins::default() };
        let verified = self.read_offered(forest)?.and_then(|file| {
            let pins = OperatorPins {
                instance: Some(file.verify(forest, &pins, None)?.content().instance.clone()),
                ..pins
            };
            file.verify(forest, &pins, self.read_own_copy(forest).as_ref())
        });
        let verified = verified.map_err(|rejection| {
            let message = format!(
                "cannot trust the signed document of {forest}, because {rejection}; run `sudo forest-agent pin` on a node \
                 to see the forest's operator keys"
            );
            CliError::new(rejection.reason(), message)
        })?;
        self.save_own_copy(&verified)?;
        Ok(verified.content().clone())
    }

    /// Makes `file`, which came from a node, this machine's copy if it is verified and not older.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the configuration is invalid or the copy cannot be written. The inner error is the
    /// reason why the file was ignored.
    pub fn import_signed(
        &self,
        forest: &ForestId,
        file: &SignedForestDocument,
    ) -> Result<Result<(), DocumentRejection>, CliError> {
        match self.verify(forest, file, self.read_own_copy(forest).as_ref(), None)? {
            Ok(verified) => self.save_own_copy(&verified).map(Ok),
            Err(rejection) => Ok(Err(rejection)),
        }
    }

    /// Removes from the cluster record of `forest` whatever only the signed document may set.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the record needs a change and cannot be written. Nodes repair an unreadable record.
    pub fn remove_unsigned_changes(&self, forest: &ForestId) -> Result<(), CliError> {
        let cleaned = |record: &ClusterRecordDocument| {
            let cleaned = record.for_signed_forest();
            (record.record().is_some() && cleaned != *record).then_some(cleaned)
        };
        if self.read_secrets(forest).ok().as_ref().and_then(cleaned).is_none() {
            return Ok(());
        }
        let options = DocumentUpdateOptions {
            files: cluster_record::document_paths(forest),
            ..DocumentUpdateOptions::default()
        };
        self.update_document(&options, |record: &ClusterRecordDocument| Ok(cleaned(record)))
    }

    /// Replaces the share's document with what `decide` makes of the newest verified one, under the write lease.
    fn publish(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
        decide: &mut dyn FnMut(VerifiedOrRejected) -> Result<TrustedDocument, CliError>,
    ) -> Result<ForestDocument, CliError> {
        let files = signed_document::document_paths(forest);
        self.ensure_directory(cluster_record::RECORD_DIR)?;
        // The copy is read first, so that a concurrent change on this machine does not look like a replay.
        let copy = self.read_own_copy_of_instance(forest, instance);
        let offered = self.read_offered(forest)?;
        // A change that must fail does so before anything on the share is discarded.
        let mut published = decide(self.newest(forest, offered.clone(), instance)?)?;
        if let Some(copy) = &copy {
            self.warn_if_tampered(&offered, copy);
        }
        // The update would restore a damaged file from the share's backup copy, which any node can have written.
        if offered.is_err() {
            self.discard(&files.file)?;
        }
        if offered.is_err() || self.backend.read(&files.last_good).is_err() {
            self.discard(&files.last_good)?;
        }
        let options = DocumentUpdateOptions { files, create_missing: true, intent: None };
        let empty = SignedForestDocument::empty();
        self.update_document(&options, |shared: &SignedForestDocument| {
            if shared != offered.as_ref().unwrap_or(&empty) && shared != published.file() {
                published = decide(self.newest(forest, Ok(shared.clone()), instance)?)?;
            }
            Ok((shared != published.file()).then(|| published.file().clone()))
        })?;
        self.save_own_copy(&published)?;
        Ok(published.content().clone())
    }

    /// Warns if the share's file is not a valid successor of `copy`. Replacing the file ends the nodes' own warnings, so
    /// this one is printed in every output mode.
    fn warn_if_tampered(
        &self,
        offered: &Result<SignedForestDocument, DocumentRejection>,
        copy: &TrustedDocument,
    ) {
        let forest = &copy.content().forest;
        let rejection = match offered {
            Ok(file) => self.verify(forest, file, Some(copy), None).ok().and_then(Result::err),
            Err(rejection) => Some(rejection.clone()),
        };
        if let Some(rejection) = rejection.filter(|rejection| *rejection != DocumentRejection::Missing) {
            let warning = format!(
                "warning: replacing the signed document of {forest} on the share, because {rejection}; `morpheus doctor` \
                 will no longer report this. Unless an operator changed or restored that file, a node or another client \
                 of the share may be compromised; see docs/revoke.md"
            );
            print_stderr(&warning, "\n");
        }
    }

    /// Deletes `path` from the share, or moves it aside if it cannot be deleted, as is the case for a directory.
    fn discard(&self, path: &str) -> Result<(), CliError> {
        let aside = || self.backend.move_new(path, &format!("{path}.corrupt-{:08x}", rand::random::<u32>()));
        let result = self.backend.remove(path).or_else(|err| match err.kind {
            RegistryBackendErrorKind::NotFound => Ok(()),
            _ => aside(),
        });
        result.map_err(|err| backend_error(&err))
    }

    /// Reads the share's file without verifying it. The outer error means that the share is not accessible.
    fn read_offered(
        &self,
        forest: &ForestId,
    ) -> Result<Result<SignedForestDocument, DocumentRejection>, CliError> {
        let files = signed_document::document_paths(forest);
        match read::<SignedForestDocument>(&*self.backend, &SystemClock, &RegistryTimeouts::default(), &files)
        {
            Ok(snapshot) => Ok(Ok(snapshot.doc)),
            Err(DocumentReadError::Missing(_)) => Ok(Err(DocumentRejection::Missing)),
            Err(DocumentReadError::Unreadable(err)) if err.reason() != Reason::ShareFormat => {
                Err(backend_error(&err))
            }
            Err(_) => Ok(Err(DocumentRejection::Unreadable)),
        }
    }

    /// Returns the `offered` file if it is verified, and otherwise this machine's copy.
    fn newest(
        &self,
        forest: &ForestId,
        offered: Result<SignedForestDocument, DocumentRejection>,
        instance: Option<&str>,
    ) -> Result<VerifiedOrRejected, CliError> {
        let copy = self.read_own_copy_of_instance(forest, instance);
        let verified = match offered {
            Ok(file) => self.verify(forest, &file, copy.as_ref(), instance)?,
            Err(rejection) => Err(rejection),
        };
        Ok(verified.or_else(|rejection| copy.ok_or(rejection)))
    }

    fn verify(
        &self,
        forest: &ForestId,
        file: &SignedForestDocument,
        copy: Option<&TrustedDocument>,
        instance: Option<&str>,
    ) -> Result<VerifiedOrRejected, CliError> {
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
        let key = self.require_key(forest)?;
        if !current.operators.contains(key.public_key()) {
            let problem =
                format!("this machine's key {} is not an operator key of {forest}", key.public_key());
            return Err(key_error(forest, &problem));
        }
        // A change raises the counter itself to supersede a version that this machine has never seen.
        next.counter = current.counter.max(next.counter).checked_add(1).ok_or_else(|| {
            let message = format!(
                "the signed document of {forest} has the highest possible counter, so an operator key was misused; \
                 run `morpheus operator recover {forest}` with a new key"
            );
            CliError::new(Reason::OperatorKey, message)
        })?;
        sign(&next, &key)
    }

    /// Returns this machine's operator key, if it has one. Fails if the configured key is invalid.
    pub(crate) fn own_key(&self) -> Result<Option<OperatorKey>, CliError> {
        let OperatorProfile { config_path, env } = &self.operator;
        env.as_ref().map_or(Ok(None), |env| operator_key::load(config_path.as_deref(), env))
    }

    pub(crate) fn require_key(&self, forest: &ForestId) -> Result<OperatorKey, CliError> {
        self.own_key()?.ok_or_else(|| key_error(forest, "this machine has no operator key"))
    }

    fn untrusted_error(&self, forest: &ForestId, rejection: &DocumentRejection) -> CliError {
        let file = self.backend.display_path(&signed_document::document_paths(forest).file);
        let advice = match rejection {
            DocumentRejection::UnknownSigner(_) => format!(
                "if `sudo forest-agent pin` on a node lists that key, run `morpheus operator trust {forest} KEY`"
            ),
            _ => format!("run `morpheus operator sign {forest}` to restore it from the nodes"),
        };
        CliError::new(
            rejection.reason(),
            format!("cannot use the signed document {file}, because {rejection}; {advice}"),
        )
    }

    /// Returns the path of this machine's copy. Its name depends on the registry, because another registry may have a
    /// forest of the same name.
    fn own_copy_path(&self, forest: &ForestId) -> Option<PathBuf> {
        let registry = Sha256::digest(self.backend.display_path(&self.files.file)).hex_prefix(8);
        Some(
            self.operator
                .env
                .as_ref()?
                .state_dir()
                .ok()?
                .join(COPIES_DIR)
                .join(format!("{forest}-{registry}.json")),
        )
    }

    fn read_own_copy(&self, forest: &ForestId) -> Option<TrustedDocument> {
        let bytes = std::fs::read(self.own_copy_path(forest)?).ok()?;
        TrustedDocument::from_own_copy(SignedForestDocument::parse(&bytes).ok()?).ok()
    }

    fn read_own_copy_of_instance(
        &self,
        forest: &ForestId,
        instance: Option<&str>,
    ) -> Option<TrustedDocument> {
        self.read_own_copy(forest).filter(|copy| instance.is_none_or(|id| copy.content().instance == id))
    }

    fn save_own_copy(&self, document: &TrustedDocument) -> Result<(), CliError> {
        let new = document.content();
        // Another command may have stored a newer document since this one read the share.
        let is_current = |copy: TrustedDocument| {
            copy == *document
                || copy.content().instance == new.instance && copy.content().counter > new.counter
        };
        let path = self
            .own_copy_path(&new.forest)
            .filter(|_| !self.read_own_copy(&new.forest).is_some_and(is_current));
        let Some(path) = path else { return Ok(()) };
        path.parent().map_or(Ok(()), atomic_file::create_private_dir)?;
        atomic_file::replace(&path, &document.file().render())
    }

    pub(super) fn delete_own_copy(&self, forest: &ForestId) -> Result<(), CliError> {
        let Some(path) = self.own_copy_path(forest).filter(|path| path.exists()) else { return Ok(()) };
        std::fs::remove_file(&path).map_err(|err| CliError::local_io("remove", &path, &err))
    }
}

/// Returns a document with new passwords and a new CA.
fn first_document(
    forest: &ForestId,
    instance: String,
    key: &OperatorKey,
) -> Result<ForestDocument, CliError> {
    let ca = CertificateAuthority::generate(forest, Timestamp::now())
        .map_err(|err| CliError::new(Reason::SecretsMissing, err.to_string()))?;
    Ok(ForestDocument::new(
        forest.clone(),
        instance,
        key.public_key().clone(),
        ForestCredentials::generate(Some(ca)),
    ))
}

fn sign(document: &ForestDocument, key: &OperatorKey) -> Result<TrustedDocument, CliError> {
    document.sign(key).map_err(|_| {
        let message = format!(
            "internal error: the changed document of {} is invalid; nothing was changed",
            document.forest
        );
        CliError::new(Reason::RegistryWrite, message)
    })
}

/// Copies what a recovery from scratch keeps. Everything that lets a client in or sends data out is left behind.
fn keep_infrastructure(previous: &ForestDocument, next: &mut ForestDocument) {
    // Without the SSH inventory, the new key could not be pinned on the nodes.
    next.deployment.clone_from(&previous.deployment);
    next.deployment.remove(BINARIES_SECTION);
    next.membership.clone_from(&previous.membership);
    next.engine_files.clone_from(&previous.engine_files);
    next.spec.provider = previous.spec.provider;
    next.spec.hetzner.clone_from(&previous.spec.hetzner);
    next.spec.engine.kind = previous.spec.engine.kind;
    next.keep_store_settings_of(previous);
}

fn key_error(forest: &ForestId, problem: &str) -> CliError {
    let remedy = Reason::OperatorKey.remedy().replace("FOREST", forest.as_str());
    CliError::new(Reason::OperatorKey, format!("{problem}; {remedy}"))
}

#[cfg(test)]
mod tests;
