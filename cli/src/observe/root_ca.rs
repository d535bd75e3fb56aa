//! Reports a rotation of the root CA that is due or unfinished. No probe can find that, because the servers work and this
//! machine trusts both roots. The module is pure.

use forest_core::keys::ca::CaExposure;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::format_name_list;

/// Returns the next step of a rotation that is due or prepared.
pub(crate) fn rotation_note(document: &ForestDocument) -> Option<String> {
    let forest = &document.forest;
    let switch =
        format!("once all clients have the new ca.pem, run `morpheus auth rotate {forest} --switch-ca`");

    // An operator who rotates the CA wants it to be safe, whatever was acknowledged before.
    if let Some(next) = document.next_root.as_ref().filter(|next| next.is_exposed) {
        let risk = describe_risk(&Vec::from_iter(&next.exposures));
        return Some(format!("{risk}; run `morpheus auth rotate {forest} --ca --discard-prepared`"));
    }

    let exposures = document.unacknowledged_exposures(&document.root);
    let is_prepared = document.next_root.is_some();
    let has_unknown_cause = document.root.is_exposed && document.root.exposures.is_empty();
    if exposures.is_empty() && !has_unknown_cause {
        return is_prepared.then(|| format!("a new root CA is prepared; {switch}"));
    }

    let risk = describe_risk(&exposures);
    if is_prepared {
        return Some(format!("{risk}; {switch}"));
    }

    let mut note = format!("{risk}; run `morpheus auth rotate {forest} --ca`");
    if !has_unknown_cause && unwiped_disks(document).len() == exposures.len() {
        note.push_str(&format!(
            ", or `morpheus doctor {forest} --acknowledge` if no one else can read the disk"
        ));
    }
    Some(note)
}

/// Returns the disks that can pose as the forest and have not been acknowledged, each as a noun phrase.
pub(crate) fn unwiped_disks(document: &ForestDocument) -> Vec<String> {
    let exposures = document.unacknowledged_exposures(&document.root).into_iter();
    exposures
        .filter(|exposure| matches!(exposure, CaExposure::UnwipedDisk { .. }))
        .map(describe_holder)
        .collect()
}

fn describe_risk(exposures: &[&CaExposure]) -> String {
    let holders: Vec<_> = exposures.iter().copied().map(describe_holder).collect();
    let subject =
        if holders.is_empty() { "a former node or operator".to_owned() } else { format_name_list(&holders) };
    format!("{subject} can pose as the forest to clients")
}

fn describe_holder(exposure: &CaExposure) -> String {
    match exposure {
        CaExposure::RevokedNode { node } => format!("the revoked node {node}"),
        CaExposure::RemovedOperator { key } => format!("the removed operator {key}"),
        CaExposure::UnwipedDisk { node, .. } => format!("the unwiped disk of {node}"),
    }
}

#[cfg(test)]
mod tests {
    use forest_core::signed_document::AcknowledgedLoss;
    use jiff::Timestamp;

    use super::*;
    use crate::plan::tests::model::ModelForest;

    fn document_with_an_acknowledged_disk() -> ForestDocument {
        let mut document = ModelForest::of(1).document;
        document.record_unwiped_disk("grove-node-2 (nats-6)");
        assert!(
            rotation_note(&document)
                .unwrap()
                .starts_with("the unwiped disk of grove-node-2 (nats-6) can pose")
        );

        document.acknowledge(AcknowledgedLoss::UnwipedDisk, Timestamp::now());
        document
    }

    #[test]
    fn acknowledged_disk_is_not_reported_although_the_root_stays_exposed() {
        let document = document_with_an_acknowledged_disk();
        assert_eq!(rotation_note(&document), None);
        assert!(document.root.is_exposed);
    }

    #[test]
    fn later_disk_is_reported_again() {
        let mut document = document_with_an_acknowledged_disk();
        document.record_unwiped_disk("grove-node-3 (nats-7)");
        assert_eq!(unwiped_disks(&document), ["the unwiped disk of grove-node-3 (nats-7)"]);
    }

    #[test]
    fn revoked_node_and_removed_operator_cannot_be_acknowledged() {
        let mut document = document_with_an_acknowledged_disk();
        document.root.expose(CaExposure::RevokedNode { node: "grove-node-3".parse().unwrap() });
        document.root.expose(CaExposure::RemovedOperator { key: "KEY".to_owned() });

        document.acknowledge(AcknowledgedLoss::UnwipedDisk, Timestamp::now());

        assert_eq!(
            rotation_note(&document).unwrap(),
            "the revoked node grove-node-3, the removed operator KEY can pose as the forest to clients; run \
             `morpheus auth rotate grove --ca`"
        );
    }
}
