//! The rule by which this machine accepts a signer that its own document does not list yet. The module is pure.
//!
//! A signer is *endorsed* if the spec file of the command lists it, or if most of the members that this machine already
//! knows have stored a document that lists it. Neither the share nor the new document has a say in who those members are.
//!
//! An endorsement never undoes what this machine knows. The document must be a later one of the same instance, and every
//! former operator must still be one. A document that lacks a revocation is a fork, whoever has signed it, and never
//! replaces this machine's copy.

use std::collections::BTreeMap;

use forest_basics::id::NodeId;
use forest_core::keys::OperatorPublicKey;
use forest_core::signed_document::{
    DocumentSummary, ForestDocument, OperatorPins, SignedForestDocument, TrustedDocument,
};

use super::voters::Voters;

/// Returns `file` if one of the `endorsed` keys has signed it, and it may follow `known`. The caller compares the revocations.
pub(super) fn verify_endorsed(
    known: &ForestDocument,
    file: &SignedForestDocument,
    endorsed: &[OperatorPublicKey],
) -> Option<TrustedDocument> {
    let mut pins = OperatorPins { keys: endorsed.to_vec(), ..known.pins() };
    pins.keys.retain(|key| !known.former_operators.contains(key));
    let document = file.verify(&known.forest, &pins, None).ok()?;

    let next = document.content();
    if next.counter <= known.counter || next.open_key.is_some() {
        return None;
    }
    for former in &known.former_operators {
        if next.operators.contains(former) || !next.former_operators.contains(former) {
            return None;
        }
    }
    Some(document)
}

/// Returns the documents of `voters` that may follow `known`, and whose signers most of them endorse.
///
/// `stored` is what each node has reported over an authenticated connection. `files` may come from anywhere, because
/// they only supply the content behind those reports.
pub(crate) fn endorsed_by_members(
    known: &ForestDocument,
    voters: &Voters,
    stored: &BTreeMap<NodeId, DocumentSummary>,
    files: &[SignedForestDocument],
) -> Vec<TrustedDocument> {
    let mut held = BTreeMap::new();
    for file in files {
        // A summary has the digest of the signature, so it identifies the content only if that signature is valid.
        let pins = OperatorPins { keys: Vec::from_iter(file.signer()), ..known.pins() };
        let Ok(document) = file.verify(&known.forest, &pins, None) else { continue };
        let summary = document.summary();
        for node in &voters.0 {
            if stored.get(node) == Some(&summary) {
                held.insert(node, document.clone());
            }
        }
    }

    let mut endorsed = Vec::new();
    for document in held.values() {
        let Some(signer) = document.file().signer() else { continue };
        let lists_signer =
            |node: &NodeId| held.get(node).is_some_and(|other| other.content().operators.contains(&signer));
        if voters.most(lists_signer) && !endorsed.contains(document) {
            endorsed.extend(verify_endorsed(known, document.file(), &[signer]));
        }
    }
    endorsed
}
