//! A kill, a full target and damaged files give a clear error, and harm neither older backups nor live streams.

use std::fs;
use std::path::Path;
use std::time::Duration;

use forest_core::backup::SnapshotFileKind;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::RunningCommand;
use forest_tests::disk::SizeLimitedTmpfs;
use forest_tests::process::{is_running, signal};
use forest_tests::wait::{sleep_before_fault, wait_for_value, wait_until};
use rustix::process::Signal;

use super::{delete_orders_and_backups, listed_backups, plant, repository_path};
use crate::common::backup::{
    add_large_messages, add_message, assert_failure, back_up_until_recopied, flip_bit, read_manifest,
    snapshot_file, stored_message_count,
};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::ssh::dir_entry_names;

#[test]
#[ignore = "slow: make test-slow"]
fn faults_harm_neither_older_backups_nor_live_streams() {
    let (cli, client) = plant("name: grove");

    verify_finds_damage_in_every_kind_of_file_and_the_next_backup_replaces_it(&cli, &client);
    delete_orders_and_backups(&cli, &client);
    killed_backup_stays_invisible_and_the_next_one_removes_its_files(&cli, &client);
    intact_backup_is_verified_although_its_source_pauses_in_both_passes(&cli);
    delete_orders_and_backups(&cli, &client);
    backup_that_would_use_the_reserve_fails_and_doctor_reports_it_until_there_is_room(&cli, &client);
}

/// Starts a backup, and suspends the process that writes it once it has begun a snapshot. Returns that process's pid.
fn start_and_suspend_backup(cli: &LocalForestCliFixture, repository: &Path) -> (RunningCommand, u32) {
    let earlier = dir_entry_names(repository);
    let mut command = cli.start(&["backup", "create", "grove"]);
    let writer_pid = || {
        let marker = dir_entry_names(repository).into_iter().find(|name| !earlier.contains(name))?;
        let data_dir = repository.join("data").join(marker.strip_suffix(".running")?);
        fs::metadata(data_dir.join("0-orders.start.s2.age")).ok().filter(|file| file.len() > 0)?;
        let writer: serde_json::Value =
            serde_json::from_slice(&fs::read(repository.join(marker)).ok()?).ok()?;
        u32::try_from(writer["pid"].as_u64()?).ok()
    };
    // Polling with pauses could miss the whole backup.
    loop {
        if let Some(pid) = writer_pid() {
            signal(pid, Signal::STOP);
            return (command, pid);
        }
        assert!(command.try_wait().is_none(), "the backup ended before it could be suspended");
        std::thread::yield_now();
    }
}

fn killed_backup_stays_invisible_and_the_next_one_removes_its_files(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    add_message(client, "orders", 1, "first");
    cli.run_ok(&["backup", "create", "grove"]);
    add_large_messages(client, "orders", 1, 120);
    let repository = repository_path(cli);

    let (command, agent) = start_and_suspend_backup(cli, &repository);
    assert_failure(cli.run(&["backup", "create", "grove"]), "backup_running");
    signal(agent, Signal::KILL);
    let output = command.wait_with_output();
    assert_failure(
        (output.status.code(), serde_json::from_slice(&output.stdout).unwrap()),
        "agent_unreachable",
    );
    assert_eq!(listed_backups(cli).len(), 1);

    // If morpheus is killed instead, the agent notices and cleans up.
    let (mut command, agent) = start_and_suspend_backup(cli, &repository);
    command.kill();
    signal(agent, Signal::CONT);
    wait_until("the agent has exited", || (!is_running(agent)).then_some(()));
    assert_eq!(dir_entry_names(&repository.join("data")).len(), 1);

    assert_eq!(cli.run_ok(&["backup", "verify", "grove"])["streams"][0]["messages"], 1);
    assert_eq!(cli.run_ok(&["backup", "create", "grove"])["backup"]["messages"], 121);
}

fn backup_that_would_use_the_reserve_fails_and_doctor_reports_it_until_there_is_room(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    add_message(client, "orders", 1, "first");
    let repository = repository_path(cli);
    let target = repository.parent().unwrap();
    let disk = SizeLimitedTmpfs::at(target);
    cli.run_ok(&["backup", "create", "grove"]);
    // The 15 MB would fit, but not together with the reserve of 16 MB.
    disk.resize(24);
    add_large_messages(client, "orders", 1, 30);

    assert_failure(cli.run(&["backup", "create", "grove"]), "backup_target_full");
    assert_failure(
        cli.run(&["backup", "create", "grove", "--to", target.to_str().unwrap()]),
        "backup_target_full",
    );
    disk.fill();
    assert_failure(cli.run(&["backup", "create", "grove"]), "backup_target_full");
    assert_eq!(dir_entry_names(&repository.join("data")).len(), 1);

    cli.apply_expecting("applied", "name: grove\nbackup: { every: 2s, keep: 1 }", &[]);
    let doctor = || cli.run(&["doctor", "grove"]).1;
    wait_for_value("doctor reports the failure", doctor, |result| {
        result["findings"][0]["reason"] == "backup_target_full"
    });
    assert_eq!(cli.run_ok(&["backup", "verify", "grove"])["streams"][0]["messages"], 1);

    disk.resize(96);
    wait_for_value("doctor reports nothing", doctor, |result| result["findings"] == serde_json::json!([]));
    assert_eq!(listed_backups(cli)[0]["messages"], 31);
    cli.run_ok(&["teardown", "grove"]);
}

fn verify_finds_damage_in_every_kind_of_file_and_the_next_backup_replaces_it(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    add_message(client, "orders", 1, "first");
    add_large_messages(client, "orders", 1, 4);
    let dir = cli.state.path().join("copies");
    let dir = dir.to_str().unwrap();
    let created = cli.run_ok(&["backup", "create", "grove", "--to", dir]);
    let (repository, manifest) = read_manifest(&created);
    let verify = ["backup", "verify", "grove", "--from", dir];
    let id = &manifest.backup.id;

    let files = manifest.streams[0].files().map(|(path, _)| path);
    for path in files.chain([id.document_path(), id.manifest_path()]).map(|path| repository.join(path)) {
        let content = fs::read(&path).unwrap();
        fs::write(&path, &content[..content.len() - 1]).unwrap();
        assert_failure(cli.run(&verify), "backup_corrupt");
        fs::write(&path, content).unwrap();
    }
    cli.run_ok(&verify);

    flip_bit(&snapshot_file(&created, "orders", SnapshotFileKind::Range(1)));
    assert_failure(cli.run(&["backup", "restore", "grove", "--from", dir, "--overwrite"]), "backup_corrupt");
    assert_eq!(stored_message_count(client, "orders"), 5);
    back_up_until_recopied("orders", || cli.run_ok(&["backup", "create", "grove", "--to", dir]));
    cli.run_ok(&verify);
}

/// This needs a stream `orders` that is much larger than the buffers between the processes.
fn intact_backup_is_verified_although_its_source_pauses_in_both_passes(cli: &LocalForestCliFixture) {
    let created = cli.run_ok(&["backup", "create", "grove"]);
    let size = created["backup"]["stored_bytes"].as_u64().unwrap();

    let verify = cli.start(&["backup", "verify", "grove"]);
    // morpheus sends the file to the agent twice: for the restore, and for the comparison.
    for offset in [size / 4, size + size / 4] {
        wait_until("morpheus has sent a part of the file", || {
            let counters = fs::read_to_string(format!("/proc/{}/io", verify.id())).ok()?;
            let sent: u64 = counters.lines().find_map(|line| line.strip_prefix("wchar: "))?.parse().ok()?;
            (sent > offset).then_some(())
        });
        signal(verify.id(), Signal::STOP);
        sleep_before_fault(Duration::from_secs(8));
        signal(verify.id(), Signal::CONT);
    }

    let output = verify.wait_with_output();
    assert!(output.status.success(), "{output:?}");
}
