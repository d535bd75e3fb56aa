use proptest::prelude::*;

use super::*;

fn node(id: &str) -> NodeId {
    id.parse().unwrap()
}

fn bootstrapped() -> ClusterRecordDocument {
    ClusterRecordDocument::empty().bootstrap(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
}

fn to_json(document: &ClusterRecordDocument) -> Value {
    serde_json::from_str(&document.render()).unwrap()
}

#[test]
fn cluster_bootstrap_can_be_recorded_only_once_and_round_trips_through_json() {
    let document = bootstrapped();
    let record = document.record().unwrap();
    assert_eq!((record.founder.as_str(), record.bootstrap_id.as_str()), ("n1", "boot-1"));
    let assignment =
        QuorumWitnessAssignment { node: "n1".into(), name: "w-n1-1".into(), epoch: 1, retiring: false };
    assert_eq!(record.witness, Some(assignment));
    assert_eq!(record.credentials.route.password.expose().len(), crate::secret::GENERATED_SECRET_LEN);
    assert_ne!(record.credentials.route.password, record.credentials.sys.password);
    assert_eq!(ClusterRecordDocument::parse(document.render().as_bytes()), Ok(document.clone()));
    assert_eq!(document.bootstrap(&node("n2"), "other", Timestamp::UNIX_EPOCH), None);
}

#[test]
fn cluster_record_without_a_founder_node_counts_as_not_bootstrapped() {
    for text in ["{}", r#"{"founder":null,"note":1}"#] {
        assert_eq!(ClusterRecordDocument::parse(text.as_bytes()).unwrap().record(), None);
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
fn cluster_record_repair_restores_a_missing_ca_from_the_backup_and_changes_nothing_else() {
    let ca = CertificateAuthority::generate(&"grove".parse().unwrap(), Timestamp::UNIX_EPOCH).unwrap();
    let copy = bootstrapped().with_ca(&ca).unwrap();
    let mut text = to_json(&copy);
    text.as_object_mut().unwrap().remove("ca");
    text["unknown_key"] = 1.into();
    let without_ca = ClusterRecordDocument::parse(text.to_string().as_bytes()).unwrap();
    let repaired = without_ca.repaired_from(&copy).unwrap();
    assert_eq!(repaired.record().unwrap().credentials.ca, Some(ca));
    assert_eq!(to_json(&repaired)["unknown_key"], 1);
    assert_eq!(repaired.repaired_from(&copy), None);
    assert_eq!(copy.repaired_from(&without_ca), None);
}

#[test]
fn cluster_record_debug_output_and_parse_errors_hide_passwords() {
    let document = bootstrapped();
    let record = document.record().unwrap();
    let debug_output = format!("{document:?} {record:?}");
    assert!(debug_output.contains("***"));
    for credentials in [&record.credentials.route, &record.credentials.sys] {
        assert!(!debug_output.contains(credentials.password.expose()));
    }
    let mut text = to_json(&document);
    text["route"]["password"] = "se cret".into();
    let err = ClusterRecordDocument::parse(text.to_string().as_bytes()).unwrap_err();
    assert!(err.to_string().contains("route.password") && !err.to_string().contains("se cret"));
    let err = ClusterRecordDocument::parse(br#"{"route": secret}"#).unwrap_err();
    assert!(!err.to_string().contains("secret"), "{err}");
}

#[test]
fn cluster_record_json_with_a_missing_required_key_fails_to_parse() {
    for key in ["bootstrap_id", "route", "sys"] {
        let mut text = to_json(&bootstrapped());
        text.as_object_mut().unwrap().remove(key);
        let err = ClusterRecordDocument::parse(text.to_string().as_bytes()).unwrap_err();
        assert!(err.to_string().contains(key), "{err}");
    }
}

#[test]
fn cluster_record_of_a_signed_forest_holds_no_credentials_and_repair_does_not_bring_them_back() {
    let ca = CertificateAuthority::generate(&"grove".parse().unwrap(), Timestamp::UNIX_EPOCH).unwrap();
    let unsigned = bootstrapped().with_ca(&ca).unwrap();
    assert_eq!(unsigned.unsigned_keys(true), ["route", "sys", "ca"]);
    let signed = unsigned.for_signed_forest();
    assert_eq!(ClusterRecordDocument::parse(signed.render().as_bytes()), Ok(signed.clone()));
    assert_eq!(signed.repaired_from(&unsigned), None);
    let in_use = signed.with_signed_credentials(&ForestCredentials::generate(Some(ca)));
    assert_eq!(in_use.secret_values(), []);
}

proptest! {
    #[test]
    fn unknown_json_keys_in_the_cluster_record_survive_updates(key in "[a-z]{12}", value in "\\PC{0,20}") {
        let mut text = to_json(&bootstrapped());
        text[&key] = value.clone().into();
        let document = ClusterRecordDocument::parse(text.to_string().as_bytes()).unwrap();
        let unassigned = document.unassign_witness("w-n1-1").unwrap();
        let reassigned = unassigned.assign_witness(&node("n2")).unwrap();
        prop_assert_eq!(&to_json(&reassigned)[&key], &Value::from(value));
    }

    #[test]
    fn parsing_arbitrary_bytes_as_a_cluster_record_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = ClusterRecordDocument::parse(&bytes);
    }
}
