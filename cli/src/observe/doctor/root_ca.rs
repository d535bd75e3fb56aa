//! Reports a rotation of the root CA that is due or unfinished. No probe can find that, because the servers work and this
//! machine trusts both roots. The module is pure.

use forest_core::health::HealthStatus;
use forest_core::reason::Reason;
use forest_core::signed_document::ForestDocument;

use crate::observe::doctor::DoctorFinding;
use crate::observe::state::node_names;

/// Returns whether external clients verify the servers with the forest's CA.
pub(crate) fn is_ca_used_by_clients(document: &ForestDocument) -> bool {
    let clients = document.clients();
    !clients.users.is_empty() && clients.certificate.is_none()
}

/// Reports the members that present the prepared root, because they joined after the key of the current one was lost.
pub(crate) fn next_root_finding(document: &ForestDocument) -> Option<DoctorFinding> {
    let uses_next_root =
        |node: &_| document.intermediate_of(node).is_some_and(|(_, root)| *root != document.root);
    let nodes = node_names(document.admitted_nodes().filter(|node| uses_next_root(node)));
    (!nodes.is_empty() && is_ca_used_by_clients(document)).then(|| DoctorFinding {
        status: HealthStatus::Warn,
        nodes,
        reason: Some(Reason::RotationUnfinished.into()),
        message: "the node already uses the prepared root CA, so clients without the new ca.pem reject it"
            .to_owned(),
        next: Reason::RotationUnfinished.remedy().replace("FOREST", document.forest.as_str()),
    })
}

/// Returns the next step of a rotation that is due or prepared.
pub(crate) fn rotation_note(document: &ForestDocument) -> Option<String> {
    let forest = &document.forest;
    let risk = "a revoked node or a removed operator can pose as the forest to clients";
    let switch =
        format!("once all clients have the new ca.pem, run `morpheus auth rotate {forest} --switch-ca`");
    match (document.root.is_exposed, document.next_root.is_some()) {
        (true, true) => Some(format!("{risk}; {switch}")),
        (true, false) => Some(format!("{risk}; run `morpheus auth rotate {forest} --ca`")),
        (false, true) => Some(format!("a new root CA is prepared; {switch}")),
        (false, false) => None,
    }
}
