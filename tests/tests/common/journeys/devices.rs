//! One operator runs a cloud forest from a laptop and a phone, which have different ssh keys and defaults.

use std::fs;

use forest_core::keys::OperatorKey;
use forest_core::testing::ssh_key_of;
use forest_tests::cloud::OperatorMachineFixture;
use forest_tests::signed::read_document;
use serde_json::{Value, json};

use super::agreement::Journey;
use super::commands::grow_to_three_nodes;
use super::deploy::engine_pids;
use super::forest::JourneyForest;

/// The laptop's settings, each with the phone's.
const PHONE_DEFAULTS: [(&str, &str); 4] = [
    ("server_type: cx23", "server_type: cax11"),
    ("location: fsn1", "location: ash"),
    ("image: debian-12", "image: debian-13"),
    ("provider: hetzner", "provider: hetzner\n  ipv4: { enabled: true }"),
];
/// The properties of a server that those settings must not affect.
const SERVER_PROPERTIES: [&str; 4] =
    ["/server_type/name", "/location/name", "/image/name", "/public_net/ipv4"];

pub(super) fn new_phone(forest: &JourneyForest) -> OperatorMachineFixture {
    let phone = forest.cloud().cli_host();
    phone.set_ssh_key(&ssh_key_of("phone"));
    for (laptop_setting, phone_setting) in PHONE_DEFAULTS {
        phone.replace_in_config(laptop_setting, phone_setting);
    }
    phone
}

pub(super) fn phone_grows_the_forest_and_gets_a_login(journey: &mut Journey) {
    journey.forest.switch_device();
    grow_to_three_nodes(journey);
    assert_servers_are_alike(&journey.forest);
    assert_phone_signs_nothing_that_needs_a_login(&journey.forest);

    journey.forest.switch_device();
    let applied = list_the_phones_key(&journey.forest);
    assert!(applied["changes"].to_string().contains(&ssh_key_of("phone").fingerprint()), "{applied:#}");

    journey.forest.switch_device();
}

pub(super) fn both_devices_restart_every_node(journey: &mut Journey) {
    let forest = &mut journey.forest;
    assert_servers_are_alike(forest);
    // The step may run alone.
    if forest.cloud().api.project().resources("ssh_keys").len() == 1 {
        list_the_phones_key(forest);
    }

    for _ in 0..2 {
        let before = engine_pids(forest);
        forest.run_ok("node restart grove --timeout 5m");
        assert!(engine_pids(forest).iter().all(|pid| !before.contains(pid)));
        forest.switch_device();
    }
}

fn assert_phone_signs_nothing_that_needs_a_login(forest: &JourneyForest) {
    let counter = || read_document(&forest.share_dir(), "grove").counter;
    let before = counter();
    let add_operator = format!("auth operator add grove {}", OperatorKey::generate().unwrap().public_key());

    for line in [&add_operator, "auth revoke grove grove-node-2", "node restart grove --accept-data-loss"] {
        let error = forest.run(line).assert_exit_code(1).json()["error"].take();
        assert_eq!(error["reason"], "ssh_failed", "{line}: {error}");
        assert!(error.to_string().contains(&ssh_key_of("phone").to_string()), "{line}: {error}");
    }
    assert_eq!(counter(), before);
}

/// Follows the advice that the phone gets.
fn list_the_phones_key(forest: &JourneyForest) -> Value {
    let mut spec = forest.run_ok("export grove");
    spec["hetzner"]["ssh_keys"].as_array_mut().unwrap().push(json!(ssh_key_of("phone")));
    fs::write(forest.home().join("keys.yaml"), spec.to_string()).unwrap();
    forest.run_ok("apply -f keys.yaml")
}

fn assert_servers_are_alike(forest: &JourneyForest) {
    let servers = forest.cloud().api.project().resources("servers");
    for server in &servers {
        for property in SERVER_PROPERTIES {
            assert_eq!(
                server.pointer(property).unwrap(),
                servers[0].pointer(property).unwrap(),
                "{property}"
            );
        }
    }
}
