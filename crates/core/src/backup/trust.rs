//! Decides who has taken a backup. Code outside `backup` that needs a manifest gets it from
//! [`BackupRepository::verified`], or from [`BackupRepository::read_catalog`].
//!
//! ```text
//!   operator key ──signs──► document ──lists──► node key ──signs──► manifest ──digests──► files
//! ```
//!
//! The document is the forest's current one. The copy in a backup serves only for a key that the current one does not
//! list, as after a teardown. A revocation holds wherever it was learned, because the backup's author chooses that copy.

use std::collections::BTreeSet;
use std::io;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_shared_file::{MAX_SHARED_FILE_BYTES, SharedFile as _};
use serde_json::{Value, json};

use super::{BackupManifest, BackupRepository, BackupStorage, DigestingWriter};
use crate::backup_location::BackupId;
use crate::keys::{NodeKey, OperatorPublicKey};
use crate::signed_document::{
    DocumentRejection, ForestDocument, OperatorPins, SignedForestDocument, StatementAuthor, StatementKey,
    StatementKind, TrustedDocument,
};

/// The verdict on a backup's copy of the signed document.
#[derive(Debug)]
pub enum BackedUpDocument {
    /// A trusted key has signed the copy. It is still sealed.
    Trusted(TrustedDocument),
    /// The copy must be ignored for this reason.
    Rejected(DocumentRejection),
}

/// What a reader knows about a forest from other sources than the backup that it judges. The default accepts nothing.
#[derive(Debug, Clone, Default)]
pub struct BackupTrust {
    current: Option<ForestDocument>,
    /// The keys that may have signed the document in a backup.
    pub operators: Vec<OperatorPublicKey>,
    /// The keys that are known to have been removed from the forest's operators.
    former_operators: Vec<OperatorPublicKey>,
    /// The identity keys of revoked nodes.
    pub revoked_keys: BTreeSet<String>,
}

impl BackupTrust {
    /// Trusts the members and operators of the `current` document, unless the forest is open. Any client of the share
    /// can make up an open forest, also in the place of one that was torn down.
    #[must_use]
    pub fn of(current: &ForestDocument) -> Self {
        if current.open_key.is_some() {
            return Self::default();
        }
        Self {
            current: Some(current.clone()),
            operators: current.operators.clone(),
            former_operators: current.former_operators.clone(),
            revoked_keys: current.revoked_identities().map(str::to_owned).collect(),
        }
    }

    /// Adds the `operators` and the `former` ones that another source names. A key that any source calls a former one
    /// is not trusted, unless the current document lists it.
    pub fn learn_operators(&mut self, operators: &[OperatorPublicKey], former: &[OperatorPublicKey]) {
        let is_current = |key| self.current.iter().any(|current| current.operators.contains(key));
        self.former_operators.extend(former.iter().filter(|key| !is_current(key)).cloned());
        self.operators.extend_from_slice(operators);
        self.operators.retain(|key| !self.former_operators.contains(key));
    }

    /// Returns whether `key` is known to have been removed from the forest's operators.
    #[must_use]
    pub fn is_former_operator(&self, key: &OperatorPublicKey) -> bool {
        self.former_operators.contains(key)
    }

    /// Returns the instance of the forest that exists now, if the reader knows one.
    #[must_use]
    pub fn current_instance(&self) -> Option<&str> {
        Some(&self.current.as_ref()?.instance)
    }

    /// Returns the standing of the node that has signed `manifest`, if the current document lists its key.
    pub(super) fn listed_author(&self, manifest: &BackupManifest) -> Option<BackupAuthor> {
        manifest.author_in(self.current.as_ref()?)
    }
}

/// The present standing of the node that has signed a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupAuthor {
    /// A member of the forest.
    Member,
    /// A node that has left, or whose forest no longer exists. Its key may have outlived it, and can sign any date.
    FormerMember,
    /// A node that was revoked.
    Revoked,
}

/// A manifest that the node named in it has signed.
#[derive(Debug, Clone)]
pub struct VerifiedBackup {
    /// The manifest.
    pub manifest: BackupManifest,
    /// The standing of that node.
    pub author: BackupAuthor,
}

impl BackupManifest {
    /// Signs the manifest as a member of the forest of `document`.
    pub fn sign(&mut self, document: &ForestDocument, key: &NodeKey) {
        self.signature = self.statement().map(|content| {
            document.sign_statement(
                StatementKey::Node(key),
                StatementKind::BackupManifest,
                document.counter,
                &content,
            )
        });
    }

    /// Returns a digest of everything but the signature. A JSON tree of the manifest could take hundreds of megabytes.
    fn statement(&self) -> Option<Value> {
        let Self { format, backup, recipients, document, streams, signature: _ } = self;
        let mut writer = DigestingWriter::new(io::sink());
        serde_json::to_writer(&mut writer, &(format, backup, recipients, document, streams)).ok()?;
        Some(json!(writer.finish().1.sha256))
    }

    fn author_in(&self, document: &ForestDocument) -> Option<BackupAuthor> {
        let signature = self.signature.as_ref()?;
        let (node, author) =
            match document.statement_author(StatementKind::BackupManifest, &self.statement()?, signature)? {
                StatementAuthor::Member(node) => (node, BackupAuthor::Member),
                StatementAuthor::FormerMember(node) => (node, BackupAuthor::FormerMember),
                StatementAuthor::Revoked(node) => (node, BackupAuthor::Revoked),
                StatementAuthor::Operator => return None,
            };
        if node.as_str() != self.backup.node_id {
            return None;
        }
        Some(author)
    }
}

impl<S: BackupStorage + ?Sized> BackupRepository<S> {
    /// Reads a backup's manifest, and verifies its signature.
    ///
    /// # Errors
    /// Fails with `backup_untrusted` unless a node of the forest has signed it as this backup, and with another reason
    /// if it is unreadable, damaged or of an unknown format.
    pub fn verified(&self, id: &BackupId, trust: &BackupTrust) -> Result<VerifiedBackup, Fault> {
        let manifest = self.unverified_manifest(id)?;
        Ok(VerifiedBackup { author: self.author_of(&manifest, trust)?, manifest })
    }

    pub(super) fn author_of(
        &self,
        manifest: &BackupManifest,
        trust: &BackupTrust,
    ) -> Result<BackupAuthor, Fault> {
        let signature = manifest.signature.as_ref().ok_or_else(|| self.forged(&manifest.backup.id))?;
        let author = match trust.listed_author(manifest) {
            Some(author) => author,
            None => self.author_in_own_document(manifest, &self.read_document(manifest, trust))?,
        };
        Ok(if trust.revoked_keys.contains(signature.signer()) { BackupAuthor::Revoked } else { author })
    }

    /// Verifies `manifest` by the document that is `stored` with it, as [`Self::read_document`] returns that.
    pub(super) fn author_in_own_document(
        &self,
        manifest: &BackupManifest,
        stored: &Result<BackedUpDocument, Fault>,
    ) -> Result<BackupAuthor, Fault> {
        let id = &manifest.backup.id;
        match stored {
            Ok(BackedUpDocument::Trusted(document)) => match manifest.author_in(document.content()) {
                Some(BackupAuthor::Member) => Ok(BackupAuthor::FormerMember),
                _ => Err(self.forged(id)),
            },
            Ok(BackedUpDocument::Rejected(rejection)) => Err(self.untrusted_document(id, rejection)),
            Err(err) if err.reason == Reason::BackupCorrupt => {
                Err(self.untrusted(id, &format!("its signature cannot be verified: {err}")))
            }
            Err(err) => Err(err.clone()),
        }
    }

    fn forged(&self, id: &BackupId) -> Fault {
        self.untrusted(id, "it has no valid signature of a node of the forest")
    }

    pub(super) fn untrusted_document(&self, id: &BackupId, rejection: &DocumentRejection) -> Fault {
        self.untrusted(id, &format!("its signed document is not accepted: {rejection}"))
    }

    /// Reads a backup's copy of the signed document, which is sealed.
    ///
    /// # Errors
    /// Fails if the file is unreadable or differs from its digest.
    pub fn read_document(
        &self,
        manifest: &BackupManifest,
        trust: &BackupTrust,
    ) -> Result<BackedUpDocument, Fault> {
        self.read_document_signed_by(manifest, &|key| trust.operators.contains(key))
    }

    pub(super) fn read_document_signed_by(
        &self,
        manifest: &BackupManifest,
        is_trusted: &dyn Fn(&OperatorPublicKey) -> bool,
    ) -> Result<BackedUpDocument, Fault> {
        if manifest.document.bytes > MAX_SHARED_FILE_BYTES {
            return Ok(BackedUpDocument::Rejected(DocumentRejection::Unreadable));
        }
        let mut text = Vec::new();
        self.copy_checked(&manifest.backup.id.document_path(), manifest.document, &mut text)?;
        let Ok(file) = SignedForestDocument::parse(&text) else {
            return Ok(BackedUpDocument::Rejected(DocumentRejection::Unreadable));
        };

        let keys = Vec::from_iter(file.signer().filter(is_trusted));
        let pins = OperatorPins { keys, instance: Some(manifest.backup.instance.clone()), min_counter: 0 };
        Ok(match file.verify(self.forest(), &pins, None) {
            Ok(document) => BackedUpDocument::Trusted(document),
            Err(rejection) => BackedUpDocument::Rejected(rejection),
        })
    }

    /// Returns the key that has signed the document in backup `id`, if the backup is valid for whoever trusts that key.
    #[must_use]
    pub fn document_signer(&self, id: &BackupId) -> Option<OperatorPublicKey> {
        let manifest = self.unverified_manifest(id).ok()?;
        let stored = self.read_document_signed_by(&manifest, &|_| true);
        self.author_in_own_document(&manifest, &stored).ok()?;
        let Ok(BackedUpDocument::Trusted(document)) = stored else { return None };
        document.file().signer()
    }

    /// Like [`Self::verified`], for a search. It returns `None` for a backup that is forged or damaged, or has been deleted.
    ///
    /// # Errors
    /// Fails if the storage does, because the backup may then be the one that is sought.
    pub fn verified_if_valid(
        &self,
        id: &BackupId,
        trust: &BackupTrust,
    ) -> Result<Option<VerifiedBackup>, Fault> {
        match self.verified(id, trust) {
            Ok(backup) => Ok(Some(backup)),
            Err(err) if err.is_backup_storage_failure() => Err(err),
            Err(_) => Ok(None),
        }
    }

    /// Reads a backup for the schedule or for retention, for which a manifest that was put back after its backup was
    /// deleted must not count.
    pub(super) fn existing(&self, id: &BackupId, trust: &BackupTrust) -> Result<VerifiedBackup, Fault> {
        let backup = self.verified(id, trust)?;
        self.open(&id.document_path()).map(|_| backup)
    }
}
