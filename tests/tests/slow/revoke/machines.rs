//! What a forest remembers about the existing machines that have left it.

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_until;

use crate::common::backup::add_message;
use crate::common::built_in_share::{connect_to_node, read_state_file};
use crate::common::ssh::{morpheus_command, plant_command, run_morpheus, run_plant};

#[track_caller]
fn assert_refused(output: &CapturedCommandOutput) {
    assert_eq!(output.json()["error"]["reason"], "machine_revoked", "{output:?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn revocation_covers_dropped_secrets_and_a_former_machine_even_in_a_recreated_forest() {
    let machines = SimulatedSshMachines::without_config(2);
    let run = |line: &str| run_morpheus(&machines, &format!("{line} --json --yes"));
    let set_and_unset = |name: &str| {
        run_command(morpheus_command(&machines, &format!("env grove {name}")).env(name, "canary"))
            .assert_exit_code(0);
        run(&format!("env grove --unset {name}")).assert_exit_code(0);
    };
    run_plant(&machines, "plant ssh m1 --name grove --yes").assert_exit_code(0);
    add_message(&connect_to_node(&machines, 1), "kept", 1, "before");
    set_and_unset("NEVER_SEEN");
    let surplus = run("grow grove --nodes 1 --machine m2 --machine spare").assert_exit_code(2);
    assert!(surplus.stdout.contains("spare"), "{surplus:?}");
    run("grow grove --nodes 1 --machine m2").assert_exit_code(0);
    set_and_unset("ONCE_SEEN");
    run("backup create grove --to ./earlier").assert_exit_code(0);
    run("shrink grove grove-node-2").assert_exit_code(0);
    let notes = run("doctor grove").json()["notes"].to_string();
    assert!(!notes.contains("auth rotate"), "the machine was wiped: {notes}");

    let revoked = run("auth revoke grove grove-node-2").assert_exit_code(0).json();

    let exposed = revoked["details"]["exposed"].to_string();
    assert!(exposed.contains("ONCE_SEEN") && !exposed.contains("NEVER_SEEN"), "{exposed}");
    let logins = machines.login_count(2);
    assert_refused(&run("grow grove --nodes 1 --machine root@m2"));
    assert_refused(&run("node repair grove --machine m2,node=grove-node-1"));
    run("backup create grove --to ./later").assert_exit_code(0);
    run("teardown grove --data").assert_exit_code(0);

    // Only this computer knows of a revocation after the backup, and only the backup can tell another computer.
    let restore = "backup restore grove --accept-revoked --json --yes --from";
    assert_refused(&run_plant(&machines, &format!("{restore} ./earlier")));
    let elsewhere =
        |line: &str| run_command(plant_command(&machines, line).env("HOME", machines.path("other")));
    assert_refused(&elsewhere(&format!("{restore} ./later --machine m2")));
    elsewhere(&format!("{restore} ./later")).assert_exit_code(0);
    let grow = "grow grove --nodes 1 --machine m2 --json --yes";
    assert_refused(&elsewhere(grow));
    assert_eq!(machines.login_count(2), logins);

    elsewhere(&format!("{grow} --accept-revoked-machine")).assert_exit_code(0);
    elsewhere("node repair grove --machine m2 --dry-run").assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn removal_without_a_wipe_recommends_a_rotation_and_hides_later_documents() {
    let mut machines = SimulatedSshMachines::without_config(3);
    run_plant(&machines, "plant ssh m1 m2 m3 --name grove --yes").assert_exit_code(0);
    machines.kill(3);
    let advises_rotation =
        |output: CapturedCommandOutput| output.json()["notes"].to_string().contains("auth rotate grove --ca");
    let run = |line: &str| run_morpheus(&machines, &format!("{line} --json --yes"));

    assert!(advises_rotation(run("shrink grove grove-node-3 --force").assert_exit_code(0)));
    assert!(advises_rotation(run("doctor grove")));
    run("auth rotate grove --ca").assert_exit_code(0);
    assert!(!advises_rotation(run("doctor grove")));

    let stored = |machines: &SimulatedSshMachines| {
        read_state_file(machines, 3, "signed-document.json")["file"]["document"]["public"].take()
    };
    let before = stored(&machines);
    machines.power_on(3);
    let after = wait_until("the node learns of its removal", || {
        Some(stored(&machines)).filter(|document| document["former_members"][0]["id"] == "grove-node-3")
    });
    assert_eq!(after["root"]["certificate"], before["root"]["certificate"]);
}
