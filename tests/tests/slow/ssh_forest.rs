//! A plant over ssh that fails or is interrupted, and a built-in share that loses its host.

use std::fs;

use forest_tests::cloud::cli_host::run_command;
use forest_tests::command::RunningCommand;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_until;
use serde_json::Value;

use crate::common::built_in_share::{assert_moved_to, second_device_command};
use crate::common::ssh::{
    assert_uninstalled, dir_entry_names, machines_with_share, plant_command, read_registry,
    retry_until_success, run_morpheus, run_plant,
};

#[test]
#[ignore = "slow: make test-slow"]
fn cluster_creation_over_ssh_resumes_after_a_kill_and_refuses_machines_of_another_cluster() {
    let mut machines = machines_with_share(2);
    let line = "plant ssh root@m1 root@m2 --name grove --json --yes";
    // Nothing is sent to a host whose key is not in `known_hosts`.
    let known_hosts = machines.path(".ssh/known_hosts");
    let keys = fs::read_to_string(&known_hosts).unwrap();
    fs::write(&known_hosts, "").unwrap();
    assert_eq!(run_plant(&machines, line).assert_exit_code(1).json()["error"]["reason"], "ssh_failed");
    fs::write(&known_hosts, keys).unwrap();
    machines.kill(2);
    assert_eq!(run_plant(&machines, line).assert_exit_code(1).json()["error"]["reason"], "ssh_failed");
    assert_eq!(read_registry(&machines), Value::Null, "a failed plant should not create the registry");
    machines.power_on(2);
    wait_until("sshd responds", || (machines.run(2, "true").code == Some(0)).then_some(()));

    let mut killed = RunningCommand::new(&mut plant_command(&machines, line));
    let binaries_dir = machines.disk_path(1, "opt/nimsforest/binaries");
    wait_until("a binary upload has started", || (!dir_entry_names(&binaries_dir).is_empty()).then_some(()));
    killed.kill();
    let planted = run_plant(&machines, line).assert_exit_code(0).json();
    assert_eq!(planted["nodes"].as_array().unwrap().len(), 2, "{planted:#}");

    // The agents respond, but the streams can be read only after a login.
    let (key, hidden_key) = (machines.path(".ssh/id"), machines.path(".ssh/hidden"));
    fs::rename(&key, &hidden_key).unwrap();
    let refused = run_morpheus(&machines, "node restart grove --yes").assert_exit_code(1).stderr;
    assert!(refused.contains("Permission denied") && !refused.contains("--accept-data-loss"), "{refused}");
    fs::rename(&hidden_key, &key).unwrap();

    // A machine in use is detected from the inventory or, under another name, on the machine itself.
    let elm = "plant ssh root@m2 --name elm --yes";
    assert!(run_plant(&machines, elm).assert_exit_code(2).stderr.contains("root@m2"));
    let refused = run_plant(&machines, &elm.replace("root@m2", "--machine m2")).assert_exit_code(1).stderr;
    assert!(refused.contains("grove-node-2"), "{refused}");

    machines.kill(2);
    let failure = run_morpheus(&machines, "teardown grove --yes").assert_exit_code(1).stderr;
    let (_, next) = failure.rsplit_once("next: ").unwrap();
    assert!(next.contains("teardown grove --force"), "{failure}");
    let _ = run_morpheus(&machines, "teardown grove --yes --force").assert_exit_code(0);
    assert_uninstalled(&machines, 1);
    machines.power_on(2);
    wait_until("sshd responds", || (machines.run(2, "true").code == Some(0)).then_some(()));
    // Run the commands of the guide.
    let _ = machines.run(2, "forest-agent uninstall && rm /etc/morpheus/agent.yaml").assert_exit_code(0);
    let _ = run_plant(&machines, &format!("{elm} --dry-run")).assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn built_in_share_serves_other_accounts_and_moves_for_commands_without_a_planner() {
    let mut machines = SimulatedSshMachines::without_config(3);
    run_plant(&machines, "plant ssh ops@m1 ops@m2 ops@m3 --name grove --yes").assert_exit_code(0);

    assert_other_names_and_accounts_are_harmless(&machines);

    // Both commands also report the dead node, so only the moves are checked.
    machines.kill(1);
    println!("{:?}", run_morpheus(&machines, "doctor grove --acknowledge --yes"));
    assert_moved_to(&machines, 2, &[2, 3]);

    machines.power_on(1);
    retry_until_success(&machines, "status grove");
    machines.kill(2);
    println!("{:?}", run_morpheus(&machines, "auth operator sign grove --yes"));
    assert_moved_to(&machines, 1, &[1, 3]);
}

/// Checks the commands of a colleague on a forest that was planted as `ops`.
fn assert_other_names_and_accounts_are_harmless(machines: &SimulatedSshMachines) {
    let run = |line: &str| run_command(&mut second_device_command(machines, line));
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
    run("export own.yaml").assert_exit_code(0);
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
