//! Commands on a forest that another machine planted. Each runs with nothing but the configuration and the keys.

use std::fs;
use std::path::Path;

use forest_core::keys::OperatorKey;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::cloud::{CapturedCommandOutput, CloudServerSimulationMode};
use forest_tests::command::RunningCommand;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::terminal::PtySession;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{nats, signed};

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing};
use crate::common::ssh::{
    assert_uninstalled, dir_entry_names, machines_with_share, morpheus_command, read_registry, run_morpheus,
    run_plant,
};

/// Selects the code paths of Android, which always sets `TMPDIR`.
const ANDROID_VARIABLES: [(&str, &str); 2] = [("MORPHEUS_SIMULATE_OS", "android"), ("TMPDIR", "/tmp")];

/// Deletes everything that morpheus has written to a home directory.
fn clear_home(home: &Path) {
    for dir in [".local", ".config", ".cache"].map(|name| home.join(name)) {
        if dir.exists() {
            fs::remove_dir_all(dir).unwrap();
        }
    }
}

/// Removes the alias and the host key of machine `n` from the operator's SSH configuration.
fn forget_machine(machines: &SimulatedSshMachines, n: usize) {
    let address = format!("{} ", machines.network.address(n + 1));
    for (file, known, unknown) in
        [(".ssh/config", format!("Host m{n}\n"), "Host other\n"), (".ssh/known_hosts", address, "other ")]
    {
        let text = fs::read_to_string(machines.path(file)).unwrap();
        assert!(text.contains(&known), "{text}");
        fs::write(machines.path(file), text.replace(&known, unknown)).unwrap();
    }
}

/// Runs the commands on the two-node forest `grove`. `new_machines` has the options for its third and fourth node.
fn run_every_command(home: &Path, new_machines: [&str; 2], run: impl Fn(&str) -> CapturedCommandOutput) {
    let run_afresh = |line: &str| {
        clear_home(home);
        run(line.trim_end())
    };
    let succeed = |line: &str| {
        wait_for_value(
            "the forest is healthy",
            || run_afresh("status grove"),
            |status| status.code == Some(0),
        );
        let output = run_afresh(line);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.stdout
    };
    assert!(succeed("list").contains("grove"));
    for command in [
        "stream list",
        "stream verify",
        "events",
        "doctor",
        "env",
        "grow",
        "auth operator sign",
        "connect --json",
    ] {
        succeed(&format!("{command} grove"));
    }
    succeed(&format!("grow grove --nodes 1 {}", new_machines[0]));
    let upgrade = format!(
        "--engine-binary {} --agent-binary {}",
        nats::previous().display(),
        stripped_agent_binary().display()
    );
    succeed(&format!("upgrade grove --yes {upgrade}"));
    succeed(&format!("node replace grove grove-node-1 --yes {}", new_machines[1]));
    for node in run_afresh("status grove --json").json()["nodes"].as_array().unwrap() {
        assert_eq!(node["health"]["engine"]["version"], nats::PREVIOUS_VERSION, "{node:#}");
    }
    fs::write(home.join("grove.yaml"), succeed("export grove") + "users: { shop: {} }\n").unwrap();
    succeed("apply -f grove.yaml --yes");
    succeed("user add grove shop --publish orders");
    assert!(succeed("user show grove shop").contains("orders"));
    for line in [
        "auth rotate grove --ca --yes",
        "user remove grove shop --yes",
        "backup create grove",
        "backup restore grove --from latest --yes",
        "node restart grove grove-node-2 --yes",
        "node repair grove --yes",
        "auth operator recover grove --yes",
    ] {
        succeed(line);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_command_works_on_an_ssh_forest_without_local_state_aliases_or_host_keys() {
    let mut machines = machines_with_share(4);
    run_plant(&machines, "plant ssh --machine m1 --machine m2 --name grove --yes").assert_exit_code(0);
    (1..=2).for_each(|n| forget_machine(&machines, n));
    // New nodes must not get the copies of a node that has changed them.
    for entry in fs::read_dir(machines.disk_path(1, "opt/nimsforest/binaries")).unwrap().flatten() {
        if entry.file_name().to_string_lossy().starts_with("nats-server") {
            fs::copy("/bin/true", entry.path()).unwrap();
        }
    }
    let home = machines.home.path().to_owned();
    let new_machines = ["--machine m3", "--machine m4"];
    run_every_command(&home, new_machines, |line| run_morpheus(&machines, line));

    machines.kill(3);
    doctor_advises_replacing_the_dead_third_node(&machines);
    for line in [
        "logs grove grove-node-2",
        "auth revoke grove grove-node-3 --yes",
        "shrink grove grove-node-4 --yes",
        "teardown grove --yes",
    ] {
        clear_home(&home);
        run_morpheus(&machines, line).assert_exit_code(0);
    }
    assert_uninstalled(&machines, 4);
    assert!(!machines.disk_path(2, "usr-local-bin/forest-agent").exists());
    let registry = read_registry(&machines);
    let remains = |part: &str| registry[part].get("grove").is_some();
    assert!(!remains("forests") && !remains("nodes"), "{registry:#}");
    run_morpheus(&machines, "teardown grove --yes --json").assert_exit_code(3);
}

fn doctor_advises_replacing_the_dead_third_node(machines: &SimulatedSshMachines) {
    // The advice waits for the node's peers to confirm that it is down.
    wait_for_value(
        "the node is known to be down",
        || run_morpheus(machines, "doctor grove").assert_exit_code(4),
        |doctor| doctor.stdout.contains("morpheus node replace grove grove-node-3 --machine USER@HOST"),
    );
    let repair = run_morpheus(machines, "node repair grove --yes --timeout 5s").assert_exit_code(4);
    assert!(repair.stderr.ends_with("next: run `morpheus doctor grove`\n"), "{repair:?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn every_command_works_on_a_cloud_forest_for_a_second_operator_on_android_without_local_state() {
    let (cloud, first) = cloud_with_backing(CloudServerSimulationMode::Machine);
    run_command(
        first
            .plant_command(&nats::oldest_supported(), &["--nodes", "2", "--name", "grove"])
            .envs(ANDROID_VARIABLES),
    )
    .assert_exit_code(0);
    cloud.grant_ssh_access(&first);
    let key = OperatorKey::generate().unwrap();
    first.run(&["auth", "operator", "add", "grove", &key.public_key().to_string()]).assert_exit_code(0);
    // A machine without local state trusts only its own key, so that key must have signed the document.
    let mut sign = first.command(&["auth", "operator", "sign", "grove"]);
    run_command(sign.env("MORPHEUS_OPERATOR_KEY", key.seed().expose())).assert_exit_code(0);
    let second = cloud.cli_host();
    let run = |line: &str| {
        cloud.grant_ssh_access(&second);
        let mut command = second.command(&line.split(' ').collect::<Vec<_>>());
        command.envs(ANDROID_VARIABLES).env("MORPHEUS_OPERATOR_KEY", key.seed().expose());
        let command = RunningCommand::new(&mut command);
        // This command logs in to the server that it creates, which the simulated ssh does not know yet.
        if line.starts_with("node replace") {
            wait_until("the successor has registered", || {
                cloud.registry()["nodes"]["grove"].to_string().contains("grove-node-4").then_some(())
            });
            cloud.grant_ssh_access(&second);
        }
        wait_for_output(command)
    };
    run_every_command(second.home.path(), [""; 2], run);

    for line in
        ["auth revoke grove grove-node-3 --yes", "shrink grove grove-node-4 --yes", "teardown grove --yes"]
    {
        clear_home(second.home.path());
        run(line).assert_exit_code(0);
    }
    // Backups outlive their forest.
    fs::remove_dir_all(cloud.share_dir().join("backups")).unwrap();
    assert_no_leftovers(&cloud);
}

#[test]
#[ignore = "slow: make test-slow"]
fn second_machine_refuses_a_changed_host_key_and_a_document_from_before_the_inventory() {
    let machines = machines_with_share(2);
    run_plant(&machines, "plant ssh --machine m1 --name grove --yes").assert_exit_code(0);
    forget_machine(&machines, 1);
    clear_home(machines.home.path());
    run_morpheus(&machines, "logs grove").assert_exit_code(0);

    // sshd loads its host key for each connection.
    for file in ["etc/ssh/host_key", "etc/ssh/host_key.pub"] {
        fs::copy(machines.disk_path(2, file), machines.disk_path(1, file)).unwrap();
    }
    machines.prepend_ssh_config("StrictHostKeyChecking no");
    let refused = run_morpheus(&machines, "logs grove").assert_exit_code(1);
    assert!(refused.stderr.contains("Host key verification failed"), "{refused:?}");

    let mut replayed = signed::read_document(&machines.path("share"), "grove");
    replayed.counter = 1;
    // The node would replace an older document of its own instance at once.
    replayed.instance = "earlier".to_owned();
    replayed.deployment.remove("ssh_inventory").unwrap();
    signed::write_document(&machines.path("share"), &replayed, &signed::OPERATOR_KEY);
    clear_home(machines.home.path());
    let refused = run_morpheus(&machines, "user add grove shop").assert_exit_code(1);
    assert!(refused.stderr.contains("cannot fetch or verify"), "{refused:?}");
    assert_eq!(signed::read_document(&machines.path("share"), "grove"), replayed);
}

#[test]
#[ignore = "slow: make test-slow"]
fn only_emergency_commands_take_a_held_lock() {
    let mut machines = machines_with_share(3);
    run_plant(&machines, "plant ssh --machine m1 --machine m2 --machine m3 --name grove --yes")
        .assert_exit_code(0);
    lock_is_renewed_while_its_command_waits_and_revoke_stops_that_command(&mut machines);
    emergency_command_takes_a_held_lock_only_when_it_is_confirmed(&machines);
}

fn lock_is_renewed_while_its_command_waits_and_revoke_stops_that_command(
    machines: &mut SimulatedSshMachines,
) {
    let share = machines.path("share");
    let lock_file = || dir_entry_names(&share).into_iter().find(|name| name.starts_with("grove.operation-"));
    // This command waits at its prompt.
    let teardown = PtySession::start(&mut morpheus_command(machines, "teardown grove"));
    let first_file = wait_until("the forest is locked", lock_file);
    wait_until("the lock is renewed", || lock_file().filter(|name| *name != first_file));
    assert!(run_morpheus(machines, "user add grove shop").stderr.contains("locked by `teardown`"));
    run_morpheus(machines, "node restart grove --dry-run").assert_exit_code(0);

    machines.kill(3);
    let revoke = RunningCommand::new(&mut morpheus_command(machines, "auth revoke grove grove-node-3 --yes"));
    teardown.wait_for_text("has lost the forest's operation lock");
    assert_eq!(teardown.wait_with_output().0.code(), Some(1));
    let revoked = wait_for_output(revoke).assert_exit_code(0);
    assert!(revoked.stderr.contains("`teardown`"), "{revoked:?}");
    assert_eq!(lock_file(), None);
}

fn emergency_command_takes_a_held_lock_only_when_it_is_confirmed(machines: &SimulatedSshMachines) {
    let holder = PtySession::start(&mut morpheus_command(machines, "teardown grove"));
    holder.wait_for_text("type grove to confirm");

    let unconfirmed = run_morpheus(machines, "auth operator recover grove --from-scratch");
    for text in ["grove-node-1 on m1", "host key ssh-", "--yes"] {
        assert!(unconfirmed.stderr.contains(text), "{unconfirmed:?}");
    }
    assert!(run_morpheus(machines, "teardown grove --yes").stderr.contains("locked by `teardown`"));

    run_morpheus(machines, "teardown grove --force --yes").assert_exit_code(0);
    holder.wait_for_text("has lost the forest's operation lock");
    assert_uninstalled(machines, 1);
}
