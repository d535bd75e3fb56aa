//! Upgrades and interrupted commands on forests that were planted over ssh.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::command::RunningCommand;
use forest_tests::process::signal;
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_until;
use forest_tests::{nats, signed};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::ssh::{
    assert_uninstalled, dir_entry_names, machines_with_share, morpheus_command, plant_command, read_registry,
    retry_until_success, run_morpheus, run_plant,
};

#[test]
#[ignore = "slow: make test-slow"]
fn ssh_forest_supports_logs_connect_upgrade_and_teardown() {
    let machines = machines_with_share(2);
    let _ = run_plant(&machines, "plant ssh root@m1 root@m2 --name grove --json --yes").assert_exit_code(0);

    let key = signed::OPERATOR_KEY.public_key().to_string();
    assert!(machines.run(2, "forest-agent pin").assert_exit_code(0).stdout.contains(&key));
    let _ = run_morpheus(&machines, "auth operator recover grove --yes").assert_exit_code(0);

    let logs = run_morpheus(&machines, "logs grove grove-node-2").assert_exit_code(0).stdout;
    assert!(logs.contains("grove-node-2") && logs.contains("registry"), "{logs}");

    let connect =
        PtySession::start(&mut morpheus_command(&machines, "connect grove grove-node-1 --port 4333"));
    connect
        .wait_for_text("grove-node-1 accepts clients at nats://127.0.0.1:4333 until you stop this command");
    let greeting =
        run_command(machines.command("bash").args(["-c", "head -n 1 </dev/tcp/127.0.0.1/4333"])).stdout;
    assert!(greeting.starts_with("INFO {") && greeting.contains("grove-node-1"), "{greeting}");
    signal(connect.id(), Signal::INT);
    assert_eq!(connect.wait_with_output().0.code(), Some(0));

    let newest = nats::server();
    let line = format!(
        "upgrade grove --engine-binary {} --agent-binary {} --yes --json",
        newest.display(),
        stripped_agent_binary().display()
    );
    let _ = run_morpheus(&machines, &line).assert_exit_code(0);
    let status = retry_until_success(&machines, "status grove --json").json();
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(node["health"]["engine"]["version"], "2.15.1", "{node:#}");
    }
    let verbose_log = retry_until_success(&machines, "status grove -v").stderr;
    let is_unencrypted =
        verbose_log.lines().any(|line| line.contains("GET http://") && line.contains("/health"));
    assert!(
        verbose_log.contains("GET https://") && !is_unencrypted,
        "status should query the agents over TLS: {verbose_log}"
    );
    let _ = run_morpheus(&machines, "teardown grove --yes").assert_exit_code(0);
    assert_uninstalled(&machines, 2);

    // The data that teardown left behind does not block a new forest.
    let _ = run_plant(&machines, "plant ssh root@m1 --name elm --json --yes").assert_exit_code(0);
    let _ = run_morpheus(&machines, "teardown elm --data --yes --json").assert_exit_code(0);
    assert_uninstalled(&machines, 1);
    assert_eq!(machines.run(1, "find /var/lib -mindepth 1").stdout, "");
}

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

    // A machine in use is detected from the inventory or, under another name, on the machine itself.
    let elm = "plant ssh root@m2 --name elm --yes";
    assert!(run_plant(&machines, elm).assert_exit_code(2).stderr.contains("root@m2 is already a node"));
    let refused = run_plant(&machines, &elm.replace("root@m2", "--machine m2")).assert_exit_code(1).stderr;
    assert!(refused.contains("for grove grove-node-2"), "{refused}");

    machines.kill(2);
    assert!(run_morpheus(&machines, "teardown grove --yes").assert_exit_code(1).stderr.contains("--force"));
    let _ = run_morpheus(&machines, "teardown grove --yes --force").assert_exit_code(0);
    assert_uninstalled(&machines, 1);
    machines.power_on(2);
    wait_until("sshd responds", || (machines.run(2, "true").code == Some(0)).then_some(()));
    // Run the commands that the error message suggested.
    let _ = machines.run(2, "forest-agent uninstall && rm /etc/morpheus/agent.yaml").assert_exit_code(0);
    let _ = run_plant(&machines, &format!("{elm} --dry-run")).assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_and_repair_over_ssh_keep_the_installed_agent_if_the_new_binary_is_refused() {
    let machines = machines_with_share(1);
    let _ = run_plant(&machines, "plant ssh root@m1 --name grove --json --yes").assert_exit_code(0);
    let binaries = signed::read_binaries(&machines.path("share"), "grove");
    let inodes = || {
        ["usr-local-bin/forest-agent", "etc/morpheus/agent.yaml"]
            .map(|path| machines.disk_path(1, path).metadata().unwrap().ino())
    };
    let installed = inodes();

    let refused = run_morpheus(&machines, "upgrade grove --agent-binary /bin/true --json --yes")
        .assert_exit_code(1)
        .json();
    assert_eq!(refused["error"]["reason"], "agent_start", "{refused:#}");
    assert_eq!(signed::read_binaries(&machines.path("share"), "grove"), binaries);
    assert_eq!(signed::unfinished_stage(&machines.path("share"), "grove"), None);

    let _ = machines.run(1, "systemctl stop forest-agent").assert_exit_code(0);
    let version_file = machines.disk_path(1, "var-lib/forest-agent/format.json");
    fs::write(&version_file, r#"{"format_version":2}"#).unwrap();
    let repair = "node repair grove --json --yes";
    let refused = run_plant(&machines, repair).assert_exit_code(1).json();
    assert_eq!(refused["error"]["reason"], "state_format", "{refused:#}");
    assert_eq!(inodes(), installed);

    fs::write(&version_file, r#"{"format_version":1}"#).unwrap();
    let _ = run_plant(&machines, repair).assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn forced_shrink_removes_a_node_whose_machine_is_up_but_whose_agent_is_stopped() {
    let machines = machines_with_share(3);
    let _ = run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --json --yes")
        .assert_exit_code(0);
    let _ = machines.run(3, "systemctl stop forest-agent").assert_exit_code(0);

    let refused =
        run_morpheus(&machines, "shrink grove grove-node-3 --yes --json").assert_exit_code(1).json();
    assert_eq!(refused["error"]["reason"], "no_agent", "{refused:#}");
    let _ = retry_until_success(&machines, "shrink grove grove-node-3 --force --yes --json");
    assert_uninstalled(&machines, 3);
}
