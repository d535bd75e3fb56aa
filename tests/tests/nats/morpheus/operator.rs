//! A client of the share cannot grant itself anything.

use std::fs;

use forest_core::keys::OperatorKey;
use forest_tests::command::run_with_timeout;
use forest_tests::signed;
use forest_tests::wait::wait_for_value;
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;

#[test]
#[ignore = "slow: make test-slow"]
fn root_that_an_attacker_wrote_to_the_share_is_reported_and_never_takes_effect() {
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

    // The forgery would hide the last document of the plant from a node that has not read it yet.
    wait_for_value("the node has the genuine document", health, |health| {
        health["signed_document"]["counter"] == genuine.counter
    });
    let mut forged = genuine.clone();
    forged.counter = u64::MAX;
    forged.prepare_next_root(jiff::Timestamp::now()).unwrap();
    signed::write_document(&share, &forged, &OperatorKey::generate().unwrap());
    assert_eq!(wait_for_warning("not a trusted operator key")["signed_document"]["counter"], genuine.counter);
    let findings = cli.run(&["doctor", "grove"]).1["findings"].clone();
    assert!(
        findings.as_array().unwrap().iter().any(|finding| finding["reason"] == "unsigned_change"),
        "{findings:#}"
    );

    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    let new_ca = signed::read_document(&share, "grove").root;
    assert!(!forged.client_ca_bundle().contains(&new_ca.certificate));
    let health = health();
    assert_eq!(health["certificate"]["ca_fingerprint"], new_ca.fingerprint());
    assert_eq!(health["checks"]["registry:entry"][0]["status"], "pass", "{health:#}");

    assert_publishing_warns_once_about_a_tampered_document(&cli);
}

fn assert_publishing_warns_once_about_a_tampered_document(cli: &LocalForestCliFixture) {
    let file = cli.share_dir().join("secrets/grove.signed.json");
    let count_warnings = || {
        let output = run_with_timeout(&mut cli.command(&["auth", "operator", "sign", "grove"]));
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).matches("docs/guides/runbook.md").count()
    };
    assert_eq!(count_warnings(), 0);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("grove", "canary")).unwrap();
    assert_eq!(count_warnings(), 1);
}
