//! Changes to the members' keys.

use forest_core::keys::OperatorKey;
use forest_core::signed_document::SignedDocumentVersion;

use super::model::{ModelForest, new_key, node};
use crate::plan::{self, Operation, Target};
use crate::share::registry_client::takeover::fresh_instance;

#[test]
fn repair_admits_the_new_key_of_a_member_but_not_that_of_a_revoked_machine() {
    let mut observed = ModelForest::of(3).inspect();
    observed.document.revoke(&node(3));
    let key = new_key();
    observed.drift.as_mut().unwrap().keys = [(node(2), key.clone()), (node(3), new_key())].into();

    let plan = plan::plan(&Target::new(&observed), &observed).unwrap();

    assert!(plan.document.admits(&node(2), &key));
    assert!(plan.document.key_of(&node(3)).is_none());
    let [change] = &plan.summary.changes[..] else { panic!("{:?}", plan.summary) };
    assert!(change.detail.contains(&key.fingerprint()), "{change:?}");
}

#[test]
fn repair_delivers_the_document_only_to_nodes_that_are_behind() {
    let mut observed = ModelForest::of(3).inspect();
    observed.document.counter = 2;
    for (node, counter) in observed.nodes.values_mut().zip([2, 1, 2]) {
        node.report.as_mut().unwrap().signed_document =
            Some(SignedDocumentVersion { counter, ..observed.document.version() });
    }

    let plan = plan::plan(&Target::new(&observed), &observed).unwrap();

    assert_eq!(plan.operations[0], Operation::DeliverDocument { nodes: vec![node(2)] });
}

#[test]
fn repair_admits_a_member_whose_machine_was_silent_during_a_recovery_from_scratch() {
    let mut observed = ModelForest::of(3).inspect();
    let mut previous = observed.document.clone();
    // A key that the node lost earlier must not make it count as removed.
    let key = new_key();
    previous.admit(&node(3), &key).unwrap();
    let reported = previous.admitted().take(2);
    let operator = OperatorKey::generate().unwrap();
    observed.document = fresh_instance(&previous.forest, None, Some(&previous), reported, &operator).unwrap();
    assert_eq!(observed.document.key_of(&node(3)), None);
    observed.drift.as_mut().unwrap().keys = [(node(3), key.clone())].into();

    let plan = plan::plan(&Target::new(&observed), &observed).unwrap();

    assert!(plan.document.admits(&node(3), &key));
}
