//! A client of the share cannot grant itself anything.

use std::fs;

use forest_core::signed_document::OperatorKey;
use forest_tests::signed;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

const CANARY_USER_KEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

#[test]
#[ignore = "needs nats-server: make test"]
fn rotation_and_user_that_an_attacker_wrote_to_the_share_are_reported_and_never_take_effect() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let share = cli.state.path().join("morpheus/local");
    let genuine = signed::read_document(&share, "grove");
    let health = || cli.run(&["status", "grove"]).1["nodes"][0]["health"].clone();
    let wait_for_warning = |text: &str| {
        let is_reported = |health: &Value| {
            let check = &health["checks"]["registry:entry"][0];
            check["reason"] == "unsigned_change" && check["output"].as_str().unwrap().contains(text)
        };
        wait_for_value("the node reports the change", health, is_reported)
    };
    let attacker_ca = signed::new_document("grove").credentials.ca.unwrap();

    let path = share.join("secrets/grove.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let login = json!({"user": "canary", "password": "canary"});
    let ca = json!({"certificate": attacker_ca.certificate, "key": attacker_ca.key.expose()});
    record["rotation"] = json!({"epoch": 1, "stage": "accepted", "route": login, "sys": login, "ca": ca});
    record["clients"] = json!({"users": {"canary": {"nkey": CANARY_USER_KEY, "unrestricted": true}}});
    fs::write(&path, record.to_string()).unwrap();
    assert_eq!(wait_for_warning("rotation, clients")["ingress"], Value::Null);

    let mut forged = genuine.clone();
    forged.counter = u64::MAX;
    forged.credentials = forged.credentials.begin_rotation(Some(&attacker_ca)).unwrap();
    signed::write_document(&share, &forged, &OperatorKey::generate().unwrap());
    assert_eq!(wait_for_warning("not a trusted operator key")["signed_document"]["counter"], genuine.counter);
    let findings = cli.run(&["doctor", "grove"]).1["findings"].clone();
    assert!(
        findings.as_array().unwrap().iter().any(|finding| finding["reason"] == "unsigned_change"),
        "{findings:#}"
    );

    cli.run_ok(&["rotate-secrets", "grove", "--ca"]);
    let new_ca = signed::read_document(&share, "grove").credentials.ca.unwrap();
    assert!(new_ca != attacker_ca && Some(&new_ca) != genuine.credentials.ca.as_ref());
    let health = health();
    assert_eq!(health["certificate"]["ca_fingerprint"], new_ca.fingerprint());
    assert_eq!(health["checks"]["registry:entry"][0]["status"], "pass", "{health:#}");
    assert_eq!(cli.run_ok(&["user", "list", "grove"])["users"], json!([]));
}
