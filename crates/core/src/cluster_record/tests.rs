use proptest::prelude::*;

use super::*;

fn node(id: &str) -> NodeId {
    id.parse().unwrap()
}

fn bootstrapped() -> ClusterRecordFile {
    ClusterRecordFile::empty().bootstrap(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
}

fn to_json(file: &ClusterRecordFile) -> Value {
    serde_json::from_str(&file.render()).unwrap()
}

#[test]
fn cluster_bootstrap_can_be_recorded_only_once_and_round_trips_through_json() {
    let file = bootstrapped();
    let record = file.record().unwrap();
    assert_eq!((record.founder.as_str(), record.bootstrap_id.as_str()), ("n1", "boot-1"));
    let assignment =
        QuorumWitnessAssignment { node: "n1".into(), name: "w-n1-1".into(), epoch: 1, retiring: false };
    assert_eq!(record.witness, Some(assignment));
    assert_eq!(ClusterRecordFile::parse(file.render().as_bytes()), Ok(file.clone()));
    assert_eq!(file.bootstrap(&node("n2"), "other", Timestamp::UNIX_EPOCH), None);
}

#[test]
fn cluster_record_without_a_founder_node_counts_as_not_bootstrapped() {
    for text in ["{}", r#"{"founder":null,"note":1}"#] {
        assert_eq!(ClusterRecordFile::parse(text.as_bytes()).unwrap().record(), None);
    }
}

#[test]
fn quorum_witness_gets_a_new_server_name_on_every_assignment() {
    let first = bootstrapped();
    assert_eq!(first.assign_witness(&node("n2")), None, "the witness is already assigned");
    assert_eq!(first.unassign_witness("w-n1-2"), None, "not the assigned witness");
    let unassigned = first.unassign_witness("w-n1-1").unwrap();
    assert_eq!(unassigned.record().unwrap().witness, None);
    let second = unassigned.assign_witness(&node("n1")).unwrap();
    assert_eq!(second.record().unwrap().witness.as_ref().unwrap().name, "w-n1-2");
    let unassigned = second.unassign_witness("w-n1-2").unwrap();
    let third = unassigned.assign_witness(&node("n3")).unwrap();
    assert_eq!(third.record().unwrap().witness.as_ref().unwrap().name, "w-n3-3");
}

#[test]
fn cluster_record_without_a_bootstrap_id_fails_to_parse() {
    let err = ClusterRecordFile::parse(br#"{"founder": "n1"}"#).unwrap_err();
    assert!(err.to_string().contains("bootstrap_id"), "{err}");
}

proptest! {
    #[test]
    fn unknown_json_keys_in_the_cluster_record_survive_updates(key in "[a-z]{12}", value in "\\PC{0,20}") {
        let mut text = to_json(&bootstrapped());
        text[&key] = value.clone().into();
        let file = ClusterRecordFile::parse(text.to_string().as_bytes()).unwrap();
        let unassigned = file.unassign_witness("w-n1-1").unwrap();
        let reassigned = unassigned.assign_witness(&node("n2")).unwrap();
        prop_assert_eq!(&to_json(&reassigned)[&key], &Value::from(value));
    }

    #[test]
    fn parsing_arbitrary_bytes_as_a_cluster_record_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = ClusterRecordFile::parse(&bytes);
    }
}
