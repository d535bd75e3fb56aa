//! Changes to the members' keys.

use forest_core::reason::Reason;
use forest_core::signed_document::SignedDocumentVersion;

use super::model::{ModelForest, apply, new_key, node, plan_edit};
use crate::observe::state::{ObservedForest, ObservedNode};
use crate::plan::{self, Operation, Target};

#[test]
fn repair_admits_the_new_key_of_a_member_but_not_that_of_a_revoked_machine() {
    let mut observed = ModelForest::of(3).inspect();
    observed.document.revoke(&node(3));
    let key = new_key();
    observed.drift.as_mut().unwrap().keys = [(node(2), key.clone()), (node(3), new_key())].into();

    let plan = plan::plan(&Target::new(&observed), &observed).unwrap();

    assert!(plan.document.admits(&node(2), &key));
    assert!(!plan.document.member_keys().contains_key(&node(3)));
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

    assert_eq!(plan.operations[0], Operation::DeliverDocument { nodes: vec![node(2)], must_apply: false });
}

#[test]
fn key_of_a_working_node_is_not_replaced_by_admit_or_by_a_new_node_of_that_name() {
    let admit = |number| {
        move |target: &mut Target, observed: &ObservedForest| {
            target.admit_key(&node(number), &new_key(), observed)
        }
    };
    let forest = ModelForest::of(1);
    assert_eq!(plan_edit(&forest.observe(), &admit(1)).unwrap_err().reason, Reason::NodeAlive);

    let grown = forest.after(&admit(2)).after(&apply("nodes: 2"));
    assert_eq!(grown.created, [node(1), node(3)].into());
}

#[test]
fn key_of_a_hand_made_node_is_retired_only_once_it_has_left_or_by_force_if_it_has_no_entry() {
    let mut observed = ModelForest::of(1).observe();
    observed.document.admit(&node(9), &new_key()).unwrap();
    let registered = ObservedNode { is_registered: true, ..ObservedNode::default() };
    let departed = ObservedNode { is_departing: true, ..ObservedNode::default() };
    for (state, force, is_retired) in [
        (registered, true, false),
        (ObservedNode::default(), false, false),
        (ObservedNode::default(), true, true),
        (departed, false, true),
    ] {
        observed.nodes.insert(node(9), state);
        let mut target = Target::new(&observed);
        assert_eq!(target.retire_key(&node(9), force, &observed).is_ok(), is_retired);
        assert_eq!(target.document.member_keys().contains_key(&node(9)), !is_retired);
    }
}
