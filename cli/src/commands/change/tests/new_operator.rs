//! A laptop meets the document of a signer that it does not know.

use forest_basics::reason::Reason;
use forest_core::keys::OperatorKey;
use forest_core::signed_document::{ForestDocument, TrustedDocument};
use serde_json::json;

use super::majority::{assert_fails, set_variable};
use super::simulation::{Device, SimulatedForest};
use crate::plan::tests::model::{apply, node};

/// Returns a device and the forest of three nodes that it has last changed.
fn laptop_and_forest() -> (Device, SimulatedForest) {
    let laptop = Device::new();
    let forest = set_variable(&laptop, &SimulatedForest::of(3), "BEFORE").unwrap();
    (laptop, forest)
}

/// Returns a later document of `forest`, in which a new operator has set the variable `MISSED` and made `edit`.
fn by_new_operator(forest: &SimulatedForest, edit: impl FnOnce(&mut ForestDocument)) -> TrustedDocument {
    let key = OperatorKey::generate().unwrap();
    let mut document = forest.document().clone();
    document.counter += 100;
    document.operators.push(key.public_key().clone());
    document.env.insert("MISSED".to_owned(), "canary".into());
    edit(&mut document);
    document.sign(&key).unwrap()
}

#[test]
fn new_operator_whom_most_known_members_confirm_is_accepted_without_ssh() {
    let (mut laptop, forest) = laptop_and_forest();
    laptop.has_ssh = false;
    let missed = by_new_operator(&forest, |_| ());

    let forest = set_variable(&laptop, &forest.with_stored(missed, &[1, 2]), "AFTER").unwrap();

    assert!(forest.document().env.keys().eq(["AFTER", "BEFORE", "MISSED"]));
}

#[test]
fn new_operator_is_accepted_although_the_share_replays_the_document_that_the_laptop_knows() {
    let (laptop, start) = laptop_and_forest();
    let forest = start.clone().with_stored(by_new_operator(&start, |_| ()), &[2, 3]).with_document_of(&start);

    let forest = set_variable(&laptop, &forest, "AFTER").unwrap();

    assert!(forest.document().env.keys().eq(["AFTER", "BEFORE", "MISSED"]));
}

#[test]
fn share_and_a_minority_cannot_introduce_an_operator_even_if_no_other_member_responds() {
    let (mut laptop, forest) = laptop_and_forest();
    // The compromised node is a majority of the members that its own document lists.
    let forged = by_new_operator(&forest, |document| {
        document.remove_member(&node(2));
        document.remove_member(&node(3));
    });
    let forest = forest.with_stored(forged, &[1]);

    laptop.unreachable = vec![node(2), node(3)];
    assert_fails(set_variable(&laptop, &forest, "SECRET"), Reason::OperatorKey);

    laptop.unreachable.clear();
    let forest = set_variable(&laptop, &forest, "AFTER").unwrap();
    assert!(forest.document().env.keys().eq(["AFTER", "BEFORE"]));
    assert_eq!(forest.document().operators.len(), 1);
}

#[test]
fn forgery_on_the_share_cannot_borrow_the_confirmation_of_a_genuine_document() {
    let (mut laptop, forest) = laptop_and_forest();
    laptop.has_ssh = false;
    let genuine = by_new_operator(&forest, |_| ());
    let of_same_version = by_new_operator(&forest, |_| ());
    let mut file = json!(of_same_version.file());
    file["signature"] = json!(genuine.file())["signature"].take();
    let with_same_signature = TrustedDocument::from_own_copy(serde_json::from_value(file).unwrap()).unwrap();
    assert_eq!(with_same_signature.summary(), genuine.summary());
    let forest = forest.with_stored(genuine, &[1, 2, 3]);

    for forged in [of_same_version, with_same_signature] {
        assert_fails(
            set_variable(&laptop, &forest.clone().with_stored(forged, &[]), "SECRET"),
            Reason::OperatorKey,
        );
    }

    set_variable(&laptop, &forest, "AFTER").unwrap();
}

#[test]
fn members_cannot_make_a_laptop_forget_a_former_operator_or_accept_an_older_document() {
    let former = OperatorKey::generate().unwrap();
    let forest = SimulatedForest::of(3);
    let mut removal = forest.document().clone();
    removal.counter += 1;
    removal.former_operators.push(former.public_key().clone());
    let laptop = Device::new();
    let forest = set_variable(&laptop, &forest.with_signed(&removal), "BEFORE").unwrap();
    let known = laptop.own_copy();
    let known_counter = forest.document().counter;
    let reinstated =
        by_new_operator(&forest, |document| document.operators.push(former.public_key().clone()));

    for (case, document) in [
        ("signed by the former operator", reinstated.content().sign(&former).unwrap()),
        ("lists the former operator", reinstated),
        ("omits the former operator", by_new_operator(&forest, |document| document.former_operators.clear())),
        ("older", by_new_operator(&forest, |document| document.counter = known_counter - 1)),
        ("same counter", by_new_operator(&forest, |document| document.counter = known_counter)),
        ("other instance", by_new_operator(&forest, |document| document.instance = "other".to_owned())),
    ] {
        laptop.repair(&forest.clone().with_stored(document, &[1, 2, 3]), "--dry-run");
        assert_eq!(laptop.own_copy(), known, "{case}");
    }
}

#[test]
fn document_of_a_new_operator_that_lacks_a_revocation_is_a_fork_which_a_repair_merges() {
    let (mut laptop, start) = laptop_and_forest();
    laptop.unreachable = vec![node(1), node(2)];
    assert_fails(laptop.revoke(&start, &node(3)), Reason::RevocationUnfinished);
    laptop.unreachable.clear();
    let missed = by_new_operator(&start, |_| ());

    // The revoked node has no say.
    let forest = start.clone().with_stored(missed.clone(), &[2, 3]);
    assert_fails(set_variable(&laptop, &forest, "SECRET"), Reason::OperatorKey);

    let forest = start.with_stored(missed, &[1, 2, 3]);
    assert_fails(set_variable(&laptop, &forest, "SECRET"), Reason::DocumentForked);
    let repaired = laptop.repair(&forest, "").unwrap();
    assert_eq!(repaired.document().key_of(&node(3)), None);
    assert!(repaired.document().env.keys().eq(["BEFORE", "MISSED"]));
}

#[test]
fn founder_that_a_new_operator_has_revoked_cannot_become_a_majority_by_replaying_its_first_document() {
    let alone = SimulatedForest::of(1);
    let laptop = Device::new();
    let start = laptop.change(&alone, &apply("nodes: 3")).unwrap();
    let revocation = by_new_operator(&start, |document| document.revoke(&node(1)));
    let mut forest = start.clone().with_stored(revocation.clone(), &[2, 3]).with_document_of(&start);
    forest.documents.extend(alone.documents);
    forest.cut_off = vec![node(1)];
    // The founder's `/health` claims a revocation, so that the laptop fetches its document.
    forest.claimed_documents.insert(node(1), revocation.summary());

    laptop.repair(&forest, "--dry-run");

    assert_eq!(laptop.own_copy(), *revocation.file());
}

#[test]
fn failure_to_fetch_a_newer_document_names_its_cause_and_advises_no_deletion() {
    let (mut laptop, start) = laptop_and_forest();
    laptop.has_ssh = false;
    let forest =
        start.clone().with_stored(by_new_operator(&start, |_| ()), &[1, 2, 3]).with_document_of(&start);

    let error = set_variable(&laptop, &forest, "AFTER").result.unwrap_err();

    assert!(error.message.contains("connection timed out"), "{error}");
    assert!(!error.next_step().unwrap().contains("delete"), "{error}");
}
