//! Decides who has taken a backup. Every reader of a manifest gets it from [`BackupRepository::verified`].
//!
//! ```text
//!   operator key ──signs──► document ──lists──► node key ──signs──► manifest ──digests──► files
//! ```
//!
//! The document is the forest's current one. The copy in a backup serves only for a key that the current one does not
//! list, as after a teardown. A revocation holds wherever it was learned, because the backup's author chooses that copy.

use std::collections::BTreeSet;
use std::io;

use serde_json::{Value, json};

use super::{BackupId, BackupManifest, BackupRepository, BackupStorage, DigestingWriter};
use crate::fault::Fault;
use crate::node_key::NodeKey;
use crate::reason::Reason;
use crate::registry::{MAX_DOCUMENT_BYTES, SharedDocument as _};
use crate::signed_document::{
    DocumentRejection, ForestDocument, OperatorPins, OperatorPublicKey, SignedForestDocument,
    StatementAuthor, StatementKey, StatementKind, TrustedDocument,
};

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
        (node.as_str() == self.backup.node_id).then_some(author)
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
        let id = &manifest.backup.id;
        let forged = || self.untrusted(id, "it has no valid signature of a node of the forest");
        let signature = manifest.signature.as_ref().ok_or_else(forged)?;
        let author = match trust.current.as_ref().and_then(|current| manifest.author_in(current)) {
            Some(author) => author,
            None => {
                let stored = self.read_document(manifest, trust).map_err(|err| match err.reason {
                    Reason::BackupCorrupt => {
                        self.untrusted(id, &format!("its signature cannot be verified: {err}"))
                    }
                    _ => err,
                })?;
                let stored = stored.map_err(|rejection| {
                    self.untrusted(id, &format!("its signed document is not accepted: {rejection}"))
                })?;
                if manifest.author_in(stored.content()) != Some(BackupAuthor::Member) {
                    return Err(forged());
                }
                BackupAuthor::FormerMember
            }
        };
        Ok(if trust.revoked_keys.contains(signature.signer()) { BackupAuthor::Revoked } else { author })
    }

    /// Reads a backup's copy of the signed document, which is sealed.
    ///
    /// # Errors
    /// Fails if the file is unreadable or differs from its digest. The inner error says why it is not trusted.
    pub fn read_document(
        &self,
        manifest: &BackupManifest,
        trust: &BackupTrust,
    ) -> Result<Result<TrustedDocument, DocumentRejection>, Fault> {
        if manifest.document.bytes > MAX_DOCUMENT_BYTES {
            return Ok(Err(DocumentRejection::Unreadable));
        }
        let mut text = Vec::new();
        self.copy_checked(&manifest.backup.id.document_path(), manifest.document, &mut text)?;
        let instance = Some(manifest.backup.instance.clone());
        let pins = OperatorPins { keys: trust.operators.clone(), instance, min_counter: 0 };
        let file = SignedForestDocument::parse(&text).map_err(|_| DocumentRejection::Unreadable);
        Ok(file.and_then(|file| file.verify(self.forest(), &pins, None)))
    }

    /// Returns the key that has signed the document in backup `id`, if the backup is valid for whoever trusts that key.
    #[must_use]
    pub fn document_signer(&self, id: &BackupId) -> Option<OperatorPublicKey> {
        let manifest = self.unverified_manifest(id).ok()?;
        let mut trust = BackupTrust::default();
        let Ok(Err(DocumentRejection::UnknownSigner(key))) = self.read_document(&manifest, &trust) else {
            return None;
        };
        trust.operators.push(key.clone());
        self.author_of(&manifest, &trust).ok().map(|_| key)
    }

    /// Adds the revoked nodes and the former operators in the documents of all backups to `trust`. They may be all that
    /// is left of a forest.
    ///
    /// # Errors
    /// Fails like [`Self::ids`].
    pub fn learn_revocations(&self, trust: &mut BackupTrust) -> Result<(), Fault> {
        // A removed operator must not be able to discredit the document that shows the removal before that is read.
        let mut former = Vec::new();
        for manifest in self.ids()?.iter().filter_map(|id| self.unverified_manifest(id).ok()) {
            if let Ok(Ok(stored)) = self.read_document(&manifest, trust) {
                trust.revoked_keys.extend(stored.content().revoked_identities().map(str::to_owned));
                former.extend_from_slice(&stored.content().former_operators);
            }
        }
        trust.learn_operators(&[], &former);
        Ok(())
    }

    /// Reads a backup for the schedule or for retention, for which a manifest that was put back after its backup was
    /// deleted must not count.
    pub(super) fn existing(&self, id: &BackupId, trust: &BackupTrust) -> Result<VerifiedBackup, Fault> {
        let backup = self.verified(id, trust)?;
        self.open(&id.document_path()).map(|_| backup)
    }
}
