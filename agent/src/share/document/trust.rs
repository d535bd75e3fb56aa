//! Decides whether a signed document replaces the one that a node follows, wherever it came from. The module is pure.
//!
//! | The node | Accepts |
//! | --- | --- |
//! | pins a key | later closed documents that a pinned key has signed |
//! | pins none, and has no document | any open document |
//! | has lost its pins, and has a closed document | later closed documents that its operators have signed |
//! | pins none, and has an open document | later open documents that have lost no member, and those of a new open forest |
//!
//! A later document has a higher counter, and a closed one also keeps every revocation.

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::{NodeKey, NodePublicKey};
use forest_core::signed_document::{
    DocumentRejection, ForestDocument, OperatorPins, SignedForestDocument, TrustedDocument, document_paths,
};

use crate::config::AgentSettings;
use crate::node::AcceptedDocument;

/// Returns what a node that follows `known` follows after it has read `file`. A file that has not changed is neither
/// verified nor decrypted again.
///
/// # Errors
/// Returns the reason why the node keeps `known`.
pub(crate) fn accept(
    settings: &AgentSettings,
    key: &NodeKey,
    known: Option<&AcceptedDocument>,
    file: &SignedForestDocument,
) -> Result<AcceptedDocument, DocumentRejection> {
    let document = verify(settings, known, file)?;
    let unchanged = known.filter(|known| known.document.file() == file);
    Ok(unchanged.cloned().unwrap_or_else(|| AcceptedDocument::new(settings, key.clone(), document)))
}

/// Decides like [`accept`], and decrypts nothing.
pub(crate) fn verify(
    settings: &AgentSettings,
    known: Option<&AcceptedDocument>,
    file: &SignedForestDocument,
) -> Result<TrustedDocument, DocumentRejection> {
    // The keys in agent.yaml take precedence over those that an earlier document has pinned.
    let pins = match known {
        _ if !settings.operator.keys.is_empty() => &settings.operator,
        Some(known) if known.document.file() == file => return Ok(TrustedDocument::clone(&known.document)),
        Some(known) if !known.is_open() => &known.content().pins(),
        _ => return verify_open(settings, known, file),
    };
    let document = file.verify(&settings.forest, pins, known.map(|known| &*known.document))?;
    match &document.content().open_key {
        // A key that is on the share has no authority, even if someone has pinned it.
        Some(open_key) => Err(DocumentRejection::UnknownSigner(open_key.public_key().clone())),
        None => Ok(document),
    }
}

/// Returns whether the node follows the document that it has `stored` itself. A closed one goes back to a pinned key, so it
/// outlasts a change of the pins. An open one counts only while the node pins no key.
pub(crate) fn accepts_own_copy(settings: &AgentSettings, stored: &AcceptedDocument) -> bool {
    !stored.is_open() || settings.operator.keys.is_empty()
}

/// Checks that `file` is an undamaged document of this forest, regardless of its signer.
pub(crate) fn verify_integrity(
    settings: &AgentSettings,
    file: &SignedForestDocument,
) -> Result<TrustedDocument, DocumentRejection> {
    let pins = OperatorPins { keys: file.signer().into_iter().collect(), ..OperatorPins::default() };
    file.verify(&settings.forest, &pins, None)
}

fn verify_open(
    settings: &AgentSettings,
    known: Option<&AcceptedDocument>,
    file: &SignedForestDocument,
) -> Result<TrustedDocument, DocumentRejection> {
    let document = verify_integrity(settings, file)?;
    let offered = document.content();
    if offered.open_key.is_none() {
        // Otherwise any client of the share could become the forest's only operator.
        return Err(file.signer().map_or(DocumentRejection::NotSigned, DocumentRejection::UnknownSigner));
    }
    let Some(known) = known.map(AcceptedDocument::content) else { return Ok(document) };
    let is_successor = offered.counter > known.counter && lost_members(offered, known).is_empty();
    if offered.instance == known.instance && !is_successor {
        return Err(DocumentRejection::Outdated { found: offered.counter, known: known.counter });
    }
    Ok(document)
}

/// Returns the members of `other` of which `document` knows neither the id nor the key.
pub(crate) fn lost_members<'a>(
    document: &ForestDocument,
    other: &'a ForestDocument,
) -> Vec<(&'a NodeId, &'a NodePublicKey)> {
    let former_keys = document.former_members().iter().map(|former| &former.key);
    let keys: Vec<_> = document.admitted_keys().chain(former_keys).collect();
    let members = other.admitted();
    members.filter(|(node, key)| document.key_of(node).is_none() && !keys.contains(key)).collect()
}

pub(crate) fn rejection_fault(settings: &AgentSettings, rejection: &DocumentRejection) -> Fault {
    let path = document_paths(&settings.forest).file;
    if matches!(rejection, DocumentRejection::UnknownSigner(_)) && settings.operator.keys.is_empty() {
        let message = format!(
            "ignoring the signed document {path}, because it is that of a planted forest, which a hand-made node cannot join"
        );
        return Fault::new(Reason::OperatorUnpinned, message);
    }
    Fault::new(rejection.reason(), format!("ignoring the signed document {path}, because {rejection}"))
}
