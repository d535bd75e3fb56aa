//! morpheus manages an ssh forest with the code paths of macOS. `second_machine` runs those of Android.

use std::process::Command;

use forest_core::backup::SnapshotFileKind;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::{nats, signed};

use crate::common::backup::{add_large_messages, flip_bit, snapshot_file, stored_message_count};
use crate::common::ssh::{assert_uninstalled, machines_with_share, morpheus_command, plant_command};

fn run_on_macos(mut command: Command) -> CapturedCommandOutput {
    // macOS always sets TMPDIR.
    run_command(command.args(["--json", "--yes"]).env("MORPHEUS_SIMULATE_OS", "macos").env("TMPDIR", "/tmp"))
}

/// Connects to the server of the node in whose network namespace the thread is.
fn connect() -> BlockingJetStreamTestClient {
    BlockingJetStreamTestClient::connect(&[([127, 0, 0, 1], 4222).into()])
}

#[test]
#[ignore = "slow: make test-slow"]
fn ssh_forest_is_planted_backed_up_upgraded_and_torn_down_from_macos() {
    let machines = machines_with_share(1);
    let run = |line: &str| run_on_macos(morpheus_command(&machines, line));
    run_on_macos(plant_command(&machines, "plant ssh root@m1 --name grove")).assert_exit_code(0);
    machines.network.in_namespace(2, || add_large_messages(&connect(), "orders", 1, 6));

    let dir = machines.path("copies").display().to_string();
    let created = run(&format!("backup create grove --to {dir}")).assert_exit_code(0).json();
    run(&format!("backup restore grove --from {dir} --overwrite")).assert_exit_code(0);
    let verify = format!("backup verify grove --from {dir} --checksums-only");
    assert_eq!(run(&verify).assert_exit_code(0).json()["restored"], false);
    flip_bit(&snapshot_file(&created, "orders", SnapshotFileKind::Archive));
    assert_eq!(run(&verify).assert_exit_code(1).json()["error"]["reason"], "backup_corrupt");

    // morpheus cannot ask these servers for their versions, but a downgrade must still be refused.
    run(&format!("upgrade grove --engine-binary {}", nats::previous().display())).assert_exit_code(0);
    let binaries = signed::read_binaries(&machines.path("share"), "grove");
    let refused = run(&format!("upgrade grove --engine-binary {}", nats::oldest_supported().display()));
    assert_eq!(refused.assert_exit_code(1).json()["error"]["reason"], "engine_downgrade");
    assert_eq!(signed::read_binaries(&machines.path("share"), "grove"), binaries);
    assert_eq!(machines.network.in_namespace(2, || stored_message_count(&connect(), "orders")), 6);

    run("teardown grove").assert_exit_code(0);
    assert_uninstalled(&machines, 1);
}
