use proptest::prelude::*;

use super::*;

fn node(id: &str) -> NodeId {
    id.parse().unwrap()
}

fn founded() -> Secrets {
    Secrets::empty().found(&node("n1"), "boot-1", Timestamp::UNIX_EPOCH).unwrap()
}

fn json(secrets: &Secrets) -> Value {
    serde_json::from_str(&secrets.render()).unwrap()
}

#[test]
fn bootstrap_is_recorded_once_and_round_trips() {
    let secrets = founded();
    let record = secrets.record().unwrap();
    assert_eq!((record.founder.as_str(), record.founding.as_str()), ("n1", "boot-1"));
    let duty = Duty { node: "n1".into(), name: "w-n1-1".into(), epoch: 1, retiring: false };
    assert_eq!(record.witness, Some(duty));
    assert_eq!(record.route.password.expose().len(), crate::secret::CHARACTERS);
    assert_ne!(record.route.password, record.sys.password);
    assert_eq!(Secrets::parse(secrets.render().as_bytes()), Ok(secrets.clone()));
    assert_eq!(secrets.found(&node("n2"), "other", Timestamp::UNIX_EPOCH), None);
}

#[test]
fn document_without_a_founder_is_not_bootstrapped() {
    for text in ["{}", r#"{"founder":null,"note":1}"#] {
        assert_eq!(Secrets::parse(text.as_bytes()).unwrap().record(), None);
    }
}

#[test]
fn witness_names_are_never_reused() {
    let first = founded();
    assert_eq!(first.take_witness(&node("n2")), None, "the witness is already assigned");
    assert_eq!(first.discharge_witness("w-n1-2"), None, "not the assigned witness");
    let none = first.discharge_witness("w-n1-1").unwrap();
    assert_eq!(none.record().unwrap().witness, None);
    let second = none.take_witness(&node("n1")).unwrap();
    assert_eq!(second.record().unwrap().witness.as_ref().unwrap().name, "w-n1-2");
    let none = second.discharge_witness("w-n1-2").unwrap();
    let third = none.take_witness(&node("n3")).unwrap();
    assert_eq!(third.record().unwrap().witness.as_ref().unwrap().name, "w-n3-3");
}

#[test]
fn repair_restores_a_missing_ca_and_changes_nothing_else() {
    let authority = Authority::generate(&"grove".parse().unwrap(), Timestamp::UNIX_EPOCH).unwrap();
    let copy = founded().certified_by(&authority).unwrap();
    let mut text = json(&copy);
    text.as_object_mut().unwrap().remove("ca");
    text["unknown_key"] = 1.into();
    let lost = Secrets::parse(text.to_string().as_bytes()).unwrap();
    let back = lost.recalled(&copy).unwrap();
    assert_eq!(back.record().unwrap().authority, Some(authority));
    assert_eq!(json(&back)["unknown_key"], 1);
    assert_eq!(back.recalled(&copy), None);
    assert_eq!(copy.recalled(&lost), None);
}

#[test]
fn debug_and_errors_hide_passwords() {
    let secrets = founded();
    let record = secrets.record().unwrap();
    let shown = format!("{secrets:?} {record:?}");
    assert!(shown.contains("***"));
    for credentials in [&record.route, &record.sys] {
        assert!(!shown.contains(credentials.password.expose()));
    }
    let mut text = json(&secrets);
    text["route"]["password"] = "se cret".into();
    let err = Secrets::parse(text.to_string().as_bytes()).unwrap_err();
    assert!(err.to_string().contains("route.password") && !err.to_string().contains("se cret"));
    let err = Secrets::parse(br#"{"route": secret}"#).unwrap_err();
    assert!(!err.to_string().contains("secret"), "{err}");
}

#[test]
fn record_with_a_missing_required_key_is_corrupt() {
    for key in ["bootstrap_id", "route", "sys"] {
        let mut text = json(&founded());
        text.as_object_mut().unwrap().remove(key);
        let err = Secrets::parse(text.to_string().as_bytes()).unwrap_err();
        assert!(err.to_string().contains(key), "{err}");
    }
}

proptest! {
    #[test]
    fn unknown_keys_survive_every_change(key in "[a-z]{12}", value in "\\PC{0,20}") {
        let mut text = json(&founded());
        text[&key] = value.clone().into();
        let secrets = Secrets::parse(text.to_string().as_bytes()).unwrap();
        let none = secrets.discharge_witness("w-n1-1").unwrap();
        let again = none.take_witness(&node("n2")).unwrap();
        prop_assert_eq!(&json(&again)[&key], &Value::from(value));
    }

    #[test]
    fn parsing_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = Secrets::parse(&bytes);
    }
}
