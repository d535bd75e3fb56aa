//! Reports a rotation of the root CA that is due or unfinished. No probe can find that, because the servers work and this
//! machine trusts both roots. The module is pure.

use forest_core::signed_document::ForestDocument;

/// Returns the next step of a rotation that is due or prepared.
pub(crate) fn rotation_note(document: &ForestDocument) -> Option<String> {
    let forest = &document.forest;
    let risk =
        "a revoked node, a removed operator or a disk that was not wiped can pose as the forest to clients";
    let switch =
        format!("once all clients have the new ca.pem, run `morpheus auth rotate {forest} --switch-ca`");
    if document.next_root.as_ref().is_some_and(|next| next.is_exposed) {
        return Some(format!("{risk}; run `morpheus auth rotate {forest} --ca --discard-prepared`"));
    }
    match (document.root.is_exposed, document.next_root.is_some()) {
        (true, true) => Some(format!("{risk}; {switch}")),
        (true, false) => Some(format!("{risk}; run `morpheus auth rotate {forest} --ca`")),
        (false, true) => Some(format!("a new root CA is prepared; {switch}")),
        (false, false) => None,
    }
}
