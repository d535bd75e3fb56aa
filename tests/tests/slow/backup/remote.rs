//! Backups of remote forests outlive a teardown, and bring the forest back.

use std::fs;
use std::process::Command;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::nats;
use forest_tests::node::built_binary;
use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_for_value;

use crate::common::backup::{add_large_messages, stored_message_count};
use crate::common::cloud::{assert_no_cloud_resources, cloud_with_backing};
use crate::common::ssh::{dir_entry_names, machines_with_share, run_morpheus, run_plant};

const UNPRIVILEGED_UID: u32 = 65534;

/// Connects to the server of the node in whose network namespace the thread is.
fn connect() -> BlockingJetStreamTestClient {
    BlockingJetStreamTestClient::connect(&[([127, 0, 0, 1], 4222).into()])
}

#[test]
#[ignore = "slow: make test-slow"]
fn ssh_forest_is_backed_up_through_ssh_and_recreated_on_another_machine_without_the_operator_key() {
    let machines = machines_with_share(2);
    let run =
        |line: &str| run_morpheus(&machines, &format!("{line} --json --yes")).assert_exit_code(0).json();
    run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);
    machines.network.in_namespace(2, || add_large_messages(&connect(), "orders", 1, 6));
    let dir = machines.path("copies").display().to_string();
    run("backup create grove");
    run(&format!("backup create grove --to {dir}"));
    assert_eq!(run(&format!("backup create grove --to {dir}"))["backup"]["reused_streams"], 1);
    run("teardown grove --data");

    run_plant(&machines, &format!("backup restore grove --from {dir} --machine root@m2 --yes"))
        .assert_exit_code(0);
    assert_eq!(machines.network.in_namespace(3, || stored_message_count(&connect(), "orders")), 6);

    // Record everything that morpheus sends to the agent.
    let agent = machines.disk_path(2, "usr-local-bin/forest-agent");
    fs::rename(&agent, agent.with_file_name("real-agent")).unwrap();
    let recorder = "#!/bin/sh\ntee -a /usr/local/bin/input | /usr/local/bin/real-agent \"$@\"\n";
    forest_tests::executables::write_script(&agent, recorder);
    assert_eq!(run("backup restore grove --from latest --overwrite")["details"]["streams"][0]["messages"], 6);
    run(&format!("backup key --to {dir}/key"));
    let key_file = fs::read_to_string(format!("{dir}/key")).unwrap();
    let operator_key = key_file.lines().last().unwrap();
    let input = fs::read(agent.with_file_name("input")).unwrap();
    let input = String::from_utf8_lossy(&input);
    assert!(input.contains("AGE-SECRET-KEY-") && !input.contains(operator_key));
    assert_eq!(files_containing(&machines.path("share"), &["AGE-SECRET-KEY-"]), [""; 0]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloud_backup_outlives_the_teardown_and_is_verified_restored_and_deleted_over_webdav() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let run = |args: &[&str]| cli.run(&[args, &["--json", "--yes"]].concat()).assert_exit_code(0).json();
    let engine = nats::server();
    run_command(&mut cli.plant_command(&engine, &["small", "--name", "grove"])).assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    cloud
        .network()
        .in_namespace(cloud.server_hosts()[0].0, || add_large_messages(&connect(), "orders", 1, 6));
    let created = run(&["backup", "create", "grove"]);
    run(&["teardown", "grove"]);
    assert_no_cloud_resources(&cloud);

    assert_eq!(run(&["backup", "list", "grove"])["backups"][0], created["backup"]);
    let verified = run(&["backup", "verify", "grove", "--engine-binary", engine.to_str().unwrap()]);
    assert_eq!(verified["streams"][0]["messages"], 6);

    // The simulated ssh does not know the new server yet, so the first run ends after it has recreated the forest.
    let restore = ["backup", "restore", "grove", "--from", "latest"];
    let mut recreate = cli.command(&restore);
    recreate
        .arg("--yes")
        .arg("--agent-binary")
        .arg(stripped_agent_binary())
        .arg("--engine-binary")
        .arg(&engine);
    let output = run_command(&mut recreate);
    assert!(output.stderr.contains("morpheus node repair grove"), "{output:?}");
    cloud.grant_ssh_access(&cli);
    run(&["node", "repair", "grove"]);
    assert_eq!(
        cloud
            .network()
            .in_namespace(cloud.server_hosts()[0].0, || stored_message_count(&connect(), "orders")),
        6
    );

    // Each of the two forests also takes a backup by itself, and that of the second may still be running.
    let delete_all = || {
        for backup in run(&["backup", "list", "grove"])["backups"].as_array().unwrap() {
            run(&["backup", "delete", "grove", backup["id"].as_str().unwrap()]);
        }
        dir_entry_names(&cloud.share_dir().join("backups/grove/data"))
    };
    wait_for_value("no backup has any data left", delete_all, Vec::is_empty);
}

#[test]
#[ignore = "slow: make test-slow"]
fn operator_who_is_not_root_can_use_the_scheduled_backups_on_a_directory_share() {
    let machines = machines_with_share(1);
    let give_to_operator = |arguments: &[&str]| {
        let owner = format!("{UNPRIVILEGED_UID}:{UNPRIVILEGED_UID}");
        let mut chown = Command::new("chown");
        assert!(
            chown
                .args(["-R", &owner])
                .args(arguments)
                .current_dir(machines.path(""))
                .status()
                .unwrap()
                .success()
        );
    };
    give_to_operator(&["share"]);
    fs::write(
        machines.path("spec.yaml"),
        "name: grove\nmachines: [root@m1]\nbackup: { every: 2s, keep: 100 }",
    )
    .unwrap();
    run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);
    machines.network.in_namespace(2, || add_large_messages(&connect(), "orders", 1, 1));
    // So far, root has stood in for the operator.
    give_to_operator(&["."]);
    fs::copy(built_binary("morpheus"), machines.path("bin/morpheus")).unwrap();
    let run = |line: &str| {
        let mut command = machines.command("setpriv");
        command.args([format!("--reuid={UNPRIVILEGED_UID}"), format!("--regid={UNPRIVILEGED_UID}")]);
        command.args(["--clear-groups", "morpheus"]).args(line.split(' ')).args(["--json", "--yes"]);
        run_command(&mut command).assert_exit_code(0).json()
    };

    run("apply -f spec.yaml");
    let backups = wait_for_value(
        "there are two backups",
        || run("backup list grove")["backups"].take(),
        |backups| backups[1].is_object(),
    );
    run("config check");
    run("backup verify grove --checksums-only");
    run(&format!("backup delete grove {}", backups[1]["id"].as_str().unwrap()));
    assert_eq!(run("backup restore grove --from latest --overwrite")["details"]["streams"][0]["messages"], 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn stream_with_one_replica_is_reported_and_backed_up_long_before_the_schedule_is_due() {
    let machines = machines_with_share(3);
    let run = |line: &str| run_morpheus(&machines, &format!("{line} --json --yes")).json();
    let spec = "name: grove\nmachines: [root@m1, root@m2, root@m3]\nbackup: { every: 1d, keep: 1 }";
    fs::write(machines.path("spec.yaml"), spec).unwrap();
    run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --yes").assert_exit_code(0);
    machines.network.in_namespace(2, || add_large_messages(&connect(), "orders", 3, 2));
    assert_eq!(run("apply -f spec.yaml")["result"], "applied");
    let list = || run("backup list grove")["backups"].take();
    let daily = wait_for_value("the daily backup exists", list, |backups| backups[0].is_object())[0].take();

    machines.network.in_namespace(2, || add_large_messages(&connect(), "single", 1, 1));

    let backups = wait_for_value("the message is backed up", list, |backups| backups[0]["messages"] == 1);
    assert_eq!(backups[1], daily);
    let findings = run("doctor grove")["findings"].to_string();
    assert!(findings.contains("stream_single_copy") && findings.contains("--replicas 3"), "{findings}");

    let plan = run("backup restore grove --from latest --overwrite --dry-run").to_string();
    assert!(
        plan.contains(daily["id"].as_str().unwrap()) && plan.contains("newer copies of single"),
        "{plan}"
    );
    let restored = run("backup restore grove --from latest --stream single --overwrite");
    assert_eq!(restored["details"]["streams"][0]["messages"], 1, "{restored:#}");
}
