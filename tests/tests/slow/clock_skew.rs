//! A clock that is wrong by days makes TLS fail. morpheus and the agents name it, and never advise removing the node.

use std::fs;

use forest_tests::cloud::cli_host::{OperatorMachineFixture, run_command};
use forest_tests::cloud::{CapturedCommandOutput, CloudServerSimulationMode};
use forest_tests::wait::wait_for_value;
use forest_tests::{fake_clock, nats};

use crate::common::cloud::cloud_with_backing;
use crate::common::ssh::{machines_with_share, retry_until_success, run_morpheus, run_plant};

#[track_caller]
fn assert_names_clock(output: &CapturedCommandOutput, description: &str) {
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(text.contains(description) && text.contains("timedatectl"), "{text}");
    for command in ["shrink", "replace", "--force", "forget", "teardown"] {
        assert!(!text.contains(command), "{text}");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn wrong_clock_of_a_node_is_named_as_the_cause() {
    let machines = machines_with_share(3);
    let _ = run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --yes").assert_exit_code(0);
    let _ = retry_until_success(&machines, "status grove");
    let clock = machines.path("clock");

    fs::write(&clock, "+100d").unwrap();

    // Restart the third node with a clock that is ahead, so that it issues a certificate from the future.
    let unit = machines.disk_path(3, "etc/systemd/system/forest-agent.service");
    let variables =
        fake_clock::environment(&clock).map(|(name, value)| format!("Environment={name}={value}\n"));
    fs::write(&unit, fs::read_to_string(&unit).unwrap() + &variables.concat()).unwrap();
    let _ =
        machines.run(3, "systemctl stop forest-agent && systemctl start forest-agent").assert_exit_code(0);
    let peer_status = wait_for_value(
        "a peer names the clock",
        || machines.run(1, "forest-agent status"),
        |status| status.stdout.contains("100 days ahead"),
    );
    assert_names_clock(&peer_status, "grove-node-3");
    // The health checks of the restarted node take a moment to settle.
    let status = wait_for_value(
        "the third node names the clock too",
        || run_morpheus(&machines, "status grove -v").assert_exit_code(4),
        |status| status.stdout.contains("100 days behind"),
    );
    assert_names_clock(&status, "100 days ahead");
    let doctor = run_morpheus(&machines, "doctor grove").assert_exit_code(4);
    assert_names_clock(&doctor, "100 days ahead");
    assert!(doctor.stdout.contains("\nfail: grove-node-3 (m3): the clock"), "{}", doctor.stdout);

    fs::write(&clock, "+0").unwrap();
    let _ = retry_until_success(&machines, "status grove");
}

/// This needs a cloud forest, because morpheus queries the nodes of an SSH forest through ssh if TLS fails.
#[test]
#[ignore = "slow: make test-slow"]
fn wrong_clock_of_the_operators_machine_is_named_as_the_cause() {
    let (_cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let plant = ["medium", "--name", "grove", "--yes"];
    run_command(&mut cli.plant_command(&nats::server(), &plant)).assert_exit_code(0);
    wait_for_value(
        "the forest is healthy",
        || cli.run(&["status", "grove"]),
        |status| status.code == Some(0),
    );
    let clock = cli.path("clock");

    let with_fake_clock =
        |command: &str| run_command(cli.command(&[command, "grove"]).envs(fake_clock::environment(&clock)));
    for (offset, local) in [("-3d", "3 days behind"), ("+100d", "100 days ahead")] {
        fs::write(&clock, offset).unwrap();
        assert_names_clock(&with_fake_clock("doctor"), local);
        // Agents are identified by their keys, whatever the dates.
        assert!(with_fake_clock("status").stdout.contains("3 of 3 nodes up"));
    }
    wrong_clock_that_invalidates_the_certificate_of_the_share_is_named(&cli);
}

fn wrong_clock_that_invalidates_the_certificate_of_the_share_is_named(cli: &OperatorMachineFixture) {
    let clock = cli.path("clock");
    // Earlier than any certificate that the test kit issues.
    fs::write(&clock, "@1971-06-01 00:00:00").unwrap();

    let output = run_command(cli.command(&["list"]).envs(fake_clock::environment(&clock)));

    assert_names_clock(&output, " 1971-");
}
