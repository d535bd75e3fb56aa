use proptest::prelude::*;

use super::*;
use crate::id::NodeId;
use crate::registry::SharedDocument;

fn node(id: &str) -> NodeId {
    id.parse().unwrap()
}

fn bootstrapped() -> ClusterRecordDocument {
    ClusterRecordDocument::empty().bootstrap(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
}

fn rotation_started() -> ClusterRecordDocument {
    bootstrapped().begin_rotation(None, Timestamp::UNIX_EPOCH).unwrap()
}

fn record(document: &ClusterRecordDocument) -> &SharedClusterRecord {
    document.record().unwrap()
}

fn advance(document: &ClusterRecordDocument) -> Option<ClusterRecordDocument> {
    document.advance_rotation(record(document).rotation_progress())
}

/// Returns the cluster record before a credential rotation and at each of its stages.
fn documents_by_stage() -> Vec<ClusterRecordDocument> {
    let first = bootstrapped();
    let mut documents = vec![first.begin_rotation(None, Timestamp::UNIX_EPOCH).unwrap()];
    documents.insert(0, first);
    while let Some(next) = advance(documents.last().unwrap()) {
        documents.push(next);
    }
    let finished = documents.pop().unwrap();
    assert!(!record(&finished).is_rotating && record(documents.last().unwrap()).is_rotating);
    documents
}

#[test]
fn credential_rotation_passes_through_all_stages_and_drops_the_old_credentials() {
    let documents = documents_by_stage();
    let progress: Vec<_> = documents.iter().map(|document| record(document).rotation_progress()).collect();
    let at = |stage| CredentialRotationProgress { epoch: 1, stage };
    assert_eq!(
        progress,
        [
            CredentialRotationProgress::NONE,
            at(CredentialRotationStage::Offered),
            at(CredentialRotationStage::Accepted),
            at(CredentialRotationStage::Done)
        ]
    );
    let old = record(&documents[0]);
    let new = record(&documents[3]);
    let text = documents[3].render();
    for old in [&old.route, &old.sys] {
        assert!(!text.contains(old.password.expose()), "{old:?} is still in the record");
    }
    assert_eq!((new.route.user.as_str(), new.sys.user.as_str()), ("route", "agent"));
    assert_eq!(record(&documents[3]).rotation, None);
    assert_eq!(
        documents[3].begin_rotation(None, Timestamp::UNIX_EPOCH),
        None,
        "some nodes have not finished the rotation"
    );
    let second_rotation =
        advance(&documents[3]).unwrap().begin_rotation(None, Timestamp::UNIX_EPOCH).unwrap();
    assert_eq!(
        record(&second_rotation).rotation_progress(),
        CredentialRotationProgress { epoch: 2, stage: CredentialRotationStage::Offered }
    );
}

#[test]
fn credential_rotation_cannot_start_during_another_or_while_a_node_joins_or_leaves() {
    assert_eq!(rotation_started().begin_rotation(None, Timestamp::UNIX_EPOCH), None);
    assert_eq!(ClusterRecordDocument::empty().begin_rotation(None, Timestamp::UNIX_EPOCH), None);
    let leaving = bootstrapped().begin_leave(&node("n2"), Timestamp::UNIX_EPOCH).unwrap();
    assert_eq!(leaving.begin_rotation(None, Timestamp::UNIX_EPOCH), None);
    let joining = bootstrapped().acquire_join_slot(&node("n2"), None, &[]).unwrap();
    assert_eq!(joining.begin_rotation(None, Timestamp::UNIX_EPOCH), None);
    assert_eq!(
        bootstrapped().advance_rotation(CredentialRotationProgress::NONE),
        None,
        "no rotation is in progress"
    );
}

#[test]
fn servers_one_credential_rotation_stage_apart_accept_each_others_routes() {
    let can_dial = |record: &SharedClusterRecord, to: &SharedClusterRecord| {
        let from = record.active_credentials();
        let to = to.active_credentials();
        from.accept == to.accept || from.also_dial == Some(to.accept)
    };
    let documents = documents_by_stage();
    for pair in documents.windows(2) {
        let behind = record(&pair[0]);
        let ahead = record(&pair[1]);
        // A starting server must dial, because the others may have stopped retrying. From `offered` on, both sides can.
        assert!(
            can_dial(ahead, behind),
            "{:?} is rejected by servers one stage behind",
            ahead.rotation_progress()
        );
        let knows_new_password = behind.rotation_progress() != CredentialRotationProgress::NONE
            || ahead.active_credentials().accept == behind.active_credentials().accept;
        assert!(
            knows_new_password && can_dial(behind, ahead),
            "{:?} is rejected by servers one stage ahead",
            behind.rotation_progress()
        );
    }
    let first = record(&documents[0]);
    assert!(!can_dial(first, record(&documents[3])), "the old password is rejected after the rotation");
}

#[test]
fn unknown_credential_rotation_stage_fails_to_parse_and_debug_hides_new_passwords() {
    let text = rotation_started().render();
    let err = ClusterRecordDocument::parse(text.replace("\"offered\"", "\"flying\"").as_bytes()).unwrap_err();
    assert!(err.0.contains("rotation.stage"), "{err}");
    let document = rotation_started();
    let debug_output = format!("{document:?}");
    let rotation = record(&document).rotation.as_ref().unwrap();
    assert!(
        !debug_output.contains(rotation.route.password.expose())
            && !debug_output.contains(rotation.sys.password.expose())
    );
}

#[derive(Debug, Clone, Copy)]
enum RotationTestRecordOperation {
    Begin,
    Advance { epoch: u64, stage: usize },
    AcquireSlot,
    ReleaseSlot,
    Leave,
    CancelLeave,
}

fn any_change() -> impl Strategy<Value = RotationTestRecordOperation> {
    prop_oneof![
        2 => Just(RotationTestRecordOperation::Begin),
        6 => (0u64..4, 0usize..3).prop_map(|(epoch, stage)| RotationTestRecordOperation::Advance { epoch, stage }),
        1 => Just(RotationTestRecordOperation::AcquireSlot),
        1 => Just(RotationTestRecordOperation::ReleaseSlot),
        1 => Just(RotationTestRecordOperation::Leave),
        1 => Just(RotationTestRecordOperation::CancelLeave),
    ]
}

proptest! {
    /// For any sequence of changes to the cluster record: a credential rotation advances one stage at a time, unknown
    /// keys are preserved, the document round-trips, and the credentials change only at the end, to those that were
    /// offered.
    #[test]
    fn credential_rotation_invariants_hold_for_any_sequence_of_cluster_record_changes(changes in proptest::collection::vec(any_change(), 0..40), note in "[a-z]{3,9}") {
        let mut text: Value = serde_json::from_str(&bootstrapped().render()).unwrap();
        text["unknown_key"] = note.clone().into();
        text["route"]["hint"] = note.clone().into();
        let mut document = ClusterRecordDocument::parse(text.to_string().as_bytes()).unwrap();
        for change in changes {
            let n2 = node("n2");
            let now = Timestamp::UNIX_EPOCH;
            let next = match change {
                RotationTestRecordOperation::Begin => document.begin_rotation(None, now),
                RotationTestRecordOperation::Advance { epoch, stage } => {
                    document.advance_rotation(CredentialRotationProgress { epoch, stage: CredentialRotationStage::ALL[stage] })
                }
                RotationTestRecordOperation::AcquireSlot => document.acquire_join_slot(&n2, None, &[]),
                RotationTestRecordOperation::ReleaseSlot => document.release_join_slot(&n2),
                RotationTestRecordOperation::Leave => document.begin_leave(&n2, now),
                RotationTestRecordOperation::CancelLeave => document.cancel_leave(&n2),
            };
            let Some(next) = next else { continue };
            prop_assert_eq!(ClusterRecordDocument::parse(next.render().as_bytes()), Ok(next.clone()));
            let before = record(&document).clone();
            let after = record(&next).clone();
            let from = before.rotation_progress();
            let to = after.rotation_progress();
            match change {
                RotationTestRecordOperation::Begin => prop_assert_eq!(to, CredentialRotationProgress { epoch: from.epoch + 1, stage: CredentialRotationStage::Offered }),
                RotationTestRecordOperation::Advance { .. } => {
                    prop_assert_eq!(to, CredentialRotationProgress { epoch: from.epoch, stage: from.stage.next().unwrap_or(CredentialRotationStage::Done) });
                    prop_assert_eq!(after.is_rotating, from.stage != CredentialRotationStage::Done);
                }
                _ => prop_assert_eq!(from, to),
            }
            if to.stage == CredentialRotationStage::Done && from.stage == CredentialRotationStage::Accepted {
                let rotation = before.rotation.unwrap();
                prop_assert_eq!((&after.route, &after.sys), (&rotation.route, &rotation.sys));
            } else {
                prop_assert_eq!((&after.route, &after.sys), (&before.route, &before.sys));
            }
            let rendered: Value = serde_json::from_str(&next.render()).unwrap();
            prop_assert_eq!(&rendered["unknown_key"], &Value::from(note.clone()));
            prop_assert_eq!(&rendered["route"]["hint"], &Value::from(note.clone()));
            document = next;
        }
    }
}
