//! Devices that do not know the signer of a cloud forest's document. None of them can log in to the servers.

use std::fs;

use forest_core::keys::OperatorKey;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{OperatorMachineFixture, SimulatedCloud};
use forest_tests::{nats, signed};

use crate::common::cloud::healthy_cloud;

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn new_operator_of_a_cloud_forest_needs_a_majority_of_the_members_or_the_spec() {
    let (cloud, laptop) = healthy_cloud();
    run_command(&mut laptop.plant_command(&nats::server(), &["medium", "--name", "grove"]))
        .assert_exit_code(0);
    cloud.register_members("grove");

    device_without_an_operator_key_says_so(&cloud);

    // This command never reads the document from the members by itself.
    let second = sign_as_new_operator(&cloud);
    let load = laptop.run(&["grow", "grove"]).assert_exit_code(0);
    assert!(load.stderr.contains(&second), "{load:?}");
    laptop.run(&["status", "grove"]).assert_exit_code(0);

    cloud.crash_machine("grove-node-2");
    cloud.crash_machine("grove-node-3");
    let third = sign_as_new_operator(&cloud);
    let status = laptop.run(&["status", "grove", "--json"]).assert_exit_code(4).json();
    assert_eq!(status["share"]["findings"][0]["reason"], "operator_key", "{status:#}");
    assert!(!has_stored(&laptop, &third));

    fs::write(laptop.path("grove.yaml"), format!("name: grove\noperators: {{ third: {third} }}\n")).unwrap();
    laptop.run(&["auth", "operator", "list", "grove.yaml"]).assert_exit_code(0);
    assert!(has_stored(&laptop, &third));
}

fn device_without_an_operator_key_says_so(cloud: &SimulatedCloud) {
    let phone = cloud.cli_host();
    let run = |line: &str| {
        let args: Vec<_> = line.split(' ').chain(["--json"]).collect();
        run_command(phone.command(&args).env_remove("MORPHEUS_OPERATOR_KEY"))
    };

    for command in ["status", "doctor", "grow", "events", "stream list", "node restart"] {
        let refused = run(&format!("{command} grove")).assert_exit_code(1).json();
        assert_eq!(refused["error"]["reason"], "operator_key", "{command}: {refused:#}");
    }

    run(&format!("auth operator trust grove {}", signed::OPERATOR_KEY.public_key())).assert_exit_code(0);
    run("status grove").assert_exit_code(0);
}

/// Puts the document of a new operator on the share, which the fake agents report as stored. Returns the public key.
fn sign_as_new_operator(cloud: &SimulatedCloud) -> String {
    let key = OperatorKey::generate().unwrap();
    let mut document = signed::read_document(&cloud.share_dir(), "grove");
    document.counter += 2;
    document.operators.push(key.public_key().clone());

    // The file keeps its owner, so that the WebDAV server can still read it.
    let file = cloud.share_dir().join("secrets/grove.signed.json");
    fs::write(file, serde_json::to_vec(document.sign(&key).unwrap().file()).unwrap()).unwrap();
    key.public_key().to_string()
}

/// Returns whether the copy of the signed document on `device` has `key`.
fn has_stored(device: &OperatorMachineFixture, key: &str) -> bool {
    let mut copies = device.path(".local/state/morpheus/documents").read_dir().unwrap();
    copies.any(|copy| fs::read_to_string(copy.unwrap().path()).unwrap().contains(key))
}
