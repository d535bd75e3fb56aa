//! Three machines and ssh are enough for a forest.

use std::fs;

use forest_basics::yaml::raw;
use forest_core::keys::OperatorKey;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::ssh::{BUILT_IN_SHARE_DIR, SimulatedSshMachines};
use forest_tests::wait::wait_until;
use serde_json::Value;

use crate::common::backup::{add_message, stored_message_count};
use crate::common::built_in_share::{assert_moved_to, connect_to_node, second_device_command, write_spec};
use crate::common::ssh::{assert_uninstalled, dir_entry_names, morpheus_command, plant_command};

const KEY_VARIABLE: &str = "MORPHEUS_OPERATOR_KEY";

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn forest_is_planted_from_an_empty_home_and_outlives_the_host_of_its_share() {
    let mut machines = SimulatedSshMachines::without_config(3);
    let check = run_command(morpheus_command(&machines, "config check").env_remove(KEY_VARIABLE));
    assert!(!format!("{check:?}").to_lowercase().contains("hetzner"), "{check:?}");
    let mut plant = plant_command(&machines, "plant ssh ops@m1 ops@m2 ops@m3 --name grove --yes");
    run_command(plant.env_remove(KEY_VARIABLE)).assert_exit_code(0);
    let client = connect_to_node(&machines, 3);
    add_message(&client, "orders", 3, "before");
    assert_single_copy_is_reported(&machines, &client);

    let config = fs::read_to_string(machines.path(".config/morpheus/config.yaml")).unwrap();
    let config = raw::parse(&config).unwrap();
    let key = config.find("secrets.operator_key").unwrap().text().unwrap().to_owned();
    write_spec(&machines);
    let mut apply = second_device_command(&machines, "apply -f grove.yaml --json");
    assert_eq!(run_command(apply.env(KEY_VARIABLE, &key)).assert_exit_code(0).json()["result"], "unchanged");
    assert_only_the_operators_login_reaches_the_client_port(&machines, &key);

    let colleague = OperatorKey::generate().unwrap();
    let add = format!("auth operator add grove {} --yes", colleague.public_key());
    run_command(second_device_command(&machines, &add).env(KEY_VARIABLE, &key)).assert_exit_code(0);

    // A copy of the document is enough to see that the nodes are healthy.
    let mut status = second_device_command(&machines, "status grove --wait 1m");
    let without_key = run_command(status.env_remove(KEY_VARIABLE)).assert_exit_code(0);
    assert!(without_key.stdout.contains("no operator key"), "{without_key:?}");

    machines.kill(1);
    let seed = colleague.seed().expose();
    let run = |line: &str| run_command(second_device_command(&machines, line).env(KEY_VARIABLE, seed));
    let status = run("status grove --json").assert_exit_code(4).json();
    assert!(!status["share"]["findings"][0].is_null(), "{status:#}");
    let check = run("config check storage").assert_exit_code(1).stdout;
    assert!(check.contains("node repair grove") && !check.contains("FOREST"), "{check}");
    // The repair cannot bring the machine back, so only the move is checked.
    println!("{:?}", run("node repair grove --yes --timeout 15s"));
    assert_moved_to(&machines, 2, &[2, 3]);
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&client, "orders"), 2);

    // The first device knows neither of the move nor of the operator who has signed it.
    let mut teardown = morpheus_command(&machines, "teardown grove --force --yes");
    let removed = run_command(teardown.env_remove(KEY_VARIABLE)).assert_exit_code(0);
    assert!(removed.stderr.contains(&colleague.public_key().to_string()), "{removed:?}");
    (2..=3).for_each(|n| assert_uninstalled(&machines, n));
    assert_eq!(dir_entry_names(&machines.disk_path(2, BUILT_IN_SHARE_DIR)), [""; 0]);
}

/// A built-in share holds no backups.
fn assert_single_copy_is_reported(machines: &SimulatedSshMachines, client: &BlockingJetStreamTestClient) {
    add_message(client, "single", 1, "only");
    let mut doctor = morpheus_command(machines, "doctor grove --json");
    let findings = run_command(doctor.env_remove(KEY_VARIABLE)).assert_exit_code(4).json()["findings"].take();
    let is_named = |finding: &Value| {
        finding["reason"] == "stream_single_copy" && finding["message"].to_string().contains(": single")
    };
    assert!(findings.as_array().unwrap().iter().any(is_named), "{findings:#}");
    client.request("STREAM.DELETE.single", &Value::Null);
}

fn assert_only_the_operators_login_reaches_the_client_port(machines: &SimulatedSshMachines, key: &str) {
    const OPS_UID: &str = "4001";
    let run = |line: &str| run_command(morpheus_command(machines, line).env(KEY_VARIABLE, key));
    // The first host of the network is the operator's.
    let can_connect = |user| machines.network.can_connect_as(2, user, "127.0.0.1", 4222);
    assert_eq!(["root", OPS_UID, "nobody"].map(can_connect), [true, true, false]);
    let notes = run("doctor grove --json").json()["notes"].to_string();
    assert!(notes.contains("but root, ops and") && notes.contains("clients.local_users"), "{notes}");

    // The login of another operator is new to the machine.
    fs::remove_file(machines.disk_path(1, "etc/morpheus/operator-logins")).unwrap();
    wait_until("the login is refused", || (!can_connect(OPS_UID)).then_some(()));
    run("connect grove grove-node-1 --json").assert_exit_code(0);
    assert!(can_connect(OPS_UID));
}
