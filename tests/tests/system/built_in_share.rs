//! Three machines and ssh are enough for a forest.

use std::fs;

use forest_core::yaml::raw;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::ssh::{BUILT_IN_SHARE_DIR, SimulatedSshMachines};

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

    let config = fs::read_to_string(machines.path(".config/morpheus/config.yaml")).unwrap();
    let config = raw::parse(&config).unwrap();
    let key = config.find("secrets.operator_key").unwrap().text().unwrap().to_owned();
    write_spec(&machines);
    let mut apply = second_device_command(&machines, "apply -f grove.yaml --json");
    assert_eq!(run_command(apply.env(KEY_VARIABLE, &key)).assert_exit_code(0).json()["result"], "unchanged");

    assert_other_names_and_accounts_are_harmless(&machines, &key);

    machines.kill(1);
    let run = |line: &str| run_command(second_device_command(&machines, line).env(KEY_VARIABLE, &key));
    let status = run("status grove --json").assert_exit_code(4).json();
    assert!(!status["share"]["findings"][0].is_null(), "{status:#}");
    let check = run("config check storage").assert_exit_code(1).stdout;
    assert!(check.contains("node repair grove") && !check.contains("FOREST"), "{check}");
    // The repair cannot bring the machine back, so only the move is checked.
    println!("{:?}", run("node repair grove --yes --timeout 15s"));
    assert_moved_to(&machines, 2, &[2, 3]);
    client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&client, "orders"), 2);

    // The first device does not know of the move yet.
    run_command(morpheus_command(&machines, "teardown grove --force --yes").env_remove(KEY_VARIABLE))
        .assert_exit_code(0);
    (2..=3).for_each(|n| assert_uninstalled(&machines, n));
    assert_eq!(dir_entry_names(&machines.disk_path(2, BUILT_IN_SHARE_DIR)), [""; 0]);
}

/// Checks the commands of a colleague who has the operator `key`, on a forest that was planted as `ops`.
fn assert_other_names_and_accounts_are_harmless(machines: &SimulatedSshMachines, key: &str) {
    let run = |line: &str| run_command(second_device_command(machines, line).env(KEY_VARIABLE, key));
    let assert_harmless = |line: &str, expected: &str| {
        let output = run(line);
        let text = output.stdout + &output.stderr;
        assert!(text.contains(expected), "{line}: {text}");
        for advice in ["uninstall", "--accept-data-loss", "--force", "node replace"] {
            assert!(!text.contains(advice), "{line}: {text}");
        }
    };
    for (file, name) in [("typo.yaml", "grvoe"), ("own.yaml", "grove")] {
        fs::write(machines.path(file), format!("name: {name}\nmachines: [root@m1, root@m2, root@m3]\n"))
            .unwrap();
    }
    assert_harmless("apply -f typo.yaml --yes", "`name: grove`");
    assert_harmless("grow grove --nodes 1 --machine root@m2", "already hosts grove-node-2");

    let rename_account = |from: &str, to: &str| {
        for path in (1..=3).map(|n| machines.disk_path(n, "etc/passwd")) {
            fs::write(&path, fs::read_to_string(&path).unwrap().replace(from, to)).unwrap();
        }
    };
    rename_account("\nops:", "\nformer:");
    assert_harmless("node restart grove --yes", "Permission denied");
    assert_eq!(run("apply -f own.yaml --json").assert_exit_code(0).json()["result"], "unchanged");
    run("ssh own.yaml grove-node-2 -- true").assert_exit_code(0);
    machines.prepend_ssh_config("Host *\n  User root");
    assert_eq!(run("node repair grove --dry-run --json").assert_exit_code(0).json()["result"], "unchanged");
    run("ssh grove grove-node-2 -- true").assert_exit_code(0);
    rename_account("\nformer:", "\nops:");
}
