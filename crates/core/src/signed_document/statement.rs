//! Signatures on what nodes and operators write to the share outside the signed document.
//!
//! A signature covers the kind of statement, the forest, its first instance, a counter and the content. It is therefore
//! valid for no other purpose and in no other forest. A reader rejects a replay by comparing counters.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use forest_basics::id::NodeId;
use forest_basics::serde_as_text;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{ForestDocument, canonical_json};
use crate::keys::{NodeKey, OperatorKey};

/// Precedes the signed bytes, so that the signature is valid for no other purpose.
const SIGNATURE_CONTEXT: &str = "forest statement 1\n";
/// Maximum number of valid signatures that a process remembers. A forest has about one for each node.
const MAX_REMEMBERED_SIGNATURES: usize = 1024;

/// What a statement is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StatementKind {
    /// A node's entry in the registry.
    RegistryEntry,
    /// The record in the registry that a node has left.
    Tombstone,
    /// The cluster record.
    ClusterRecord,
    /// The manifest of a backup.
    BackupManifest,
}

/// A key that signs statements.
#[derive(Debug, Clone, Copy)]
pub enum StatementKey<'a> {
    /// A node's identity key.
    Node(&'a NodeKey),
    /// An operator's key.
    Operator(&'a OperatorKey),
}

/// The verified author of a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatementAuthor {
    /// A current operator.
    Operator,
    /// A current member.
    Member(NodeId),
    /// A node that has left, or that now has another key.
    FormerMember(NodeId),
    /// A node that was revoked.
    Revoked(NodeId),
}

/// The unverified signature of a statement, written as `PUBLIC_NKEY.COUNTER.HEX_SIGNATURE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementSignature {
    signer: String,
    /// Orders the statements about one subject.
    pub counter: u64,
    signature: Vec<u8>,
}

/// Error returned for text that does not have the form of a [`StatementSignature`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a signature")]
pub struct InvalidSignature;

impl ForestDocument {
    /// Signs `content` for this forest. The same arguments give the same signature.
    #[must_use]
    pub fn sign_statement(
        &self,
        key: StatementKey<'_>,
        kind: StatementKind,
        counter: u64,
        content: &Value,
    ) -> StatementSignature {
        let message = self.statement_bytes(kind, counter, content);
        let (signer, signature) = match key {
            StatementKey::Node(key) => (key.public_key().identity().to_owned(), key.sign(&message)),
            StatementKey::Operator(key) => (key.public_key().to_string(), key.sign(&message)),
        };
        // Signing fails only without a seed, which both keys have. Readers would reject an empty signature.
        StatementSignature { signer, counter, signature: signature.unwrap_or_default() }
    }

    /// Returns who has signed `content`, or `None` if the signature is invalid or this document does not list its key.
    #[must_use]
    pub fn statement_author(
        &self,
        kind: StatementKind,
        content: &Value,
        signature: &StatementSignature,
    ) -> Option<StatementAuthor> {
        let author = self.claimed_author(signature)?;
        if !self.is_signed_for_forest(kind, content, signature) {
            return None;
        }
        Some(author)
    }

    /// Returns whether `signature` is valid for `content` and this forest. Its key may be any key at all.
    pub(crate) fn is_signed_for_forest(
        &self,
        kind: StatementKind,
        content: &Value,
        signature: &StatementSignature,
    ) -> bool {
        signature.is_valid_for(&self.statement_bytes(kind, signature.counter, content))
    }

    /// Returns the owner of the key that `signature` names. Use this only for a signature that was verified before.
    #[must_use]
    pub fn claimed_author(&self, signature: &StatementSignature) -> Option<StatementAuthor> {
        let signer = signature.signer.as_str();
        if let Some((node, _)) = self.admitted().find(|(_, key)| key.identity() == signer) {
            return Some(StatementAuthor::Member(node.clone()));
        }
        match self.former_members.iter().find(|former| former.key.identity() == signer) {
            Some(former) if former.is_revoked => Some(StatementAuthor::Revoked(former.id.clone())),
            Some(former) => Some(StatementAuthor::FormerMember(former.id.clone())),
            None if self.operators.iter().any(|key| key.to_string() == signer) => {
                Some(StatementAuthor::Operator)
            }
            None => None,
        }
    }

    fn statement_bytes(&self, kind: StatementKind, counter: u64, content: &Value) -> Vec<u8> {
        let statement = json!([kind, self.forest, self.first_instance, counter, content]);
        format!("{SIGNATURE_CONTEXT}{}", canonical_json(&statement)).into_bytes()
    }
}

impl StatementSignature {
    /// Returns the public nkey that the signature names.
    #[must_use]
    pub fn signer(&self) -> &str {
        &self.signer
    }

    /// One update of the registry verifies every entry several times, so a success is remembered. It says nothing about
    /// the signer's authority, which the document decides each time.
    fn is_valid_for(&self, message: &[u8]) -> bool {
        let parts = [self.signer.as_bytes(), &self.signature, message];
        let digests = parts.map(|part| <[u8; 32]>::from(Sha256::digest(part)));
        if valid_signatures().contains(&digests) {
            return true;
        }
        let key = nkeys::KeyPair::from_public_key(&self.signer);
        let is_valid = key.is_ok_and(|key| key.verify(message, &self.signature).is_ok());
        if is_valid {
            let mut remembered = valid_signatures();
            if remembered.len() >= MAX_REMEMBERED_SIGNATURES {
                remembered.clear();
            }
            remembered.insert(digests);
        }
        is_valid
    }
}

/// Returns the digests of the signer, the signature and the message of each remembered verification.
fn valid_signatures() -> MutexGuard<'static, BTreeSet<[[u8; 32]; 3]>> {
    static VALID: Mutex<BTreeSet<[[u8; 32]; 3]>> = Mutex::new(BTreeSet::new());
    VALID.lock()
}

impl fmt::Display for StatementSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.signer, self.counter, const_hex::encode(&self.signature))
    }
}

impl FromStr for StatementSignature {
    type Err = InvalidSignature;

    fn from_str(text: &str) -> Result<Self, InvalidSignature> {
        let parse = || {
            let (signer, rest) = text.split_once('.')?;
            let (counter, signature) = rest.split_once('.')?;
            Some(Self {
                signer: signer.to_owned(),
                counter: counter.parse().ok()?,
                signature: const_hex::decode(signature).ok()?,
            })
        };
        parse().ok_or(InvalidSignature)
    }
}

serde_as_text! { StatementSignature }
