//! `hetzner.ssh_keys` on simulated machines, which accept only the keys in their `authorized_keys`.

use std::fs;
use std::path::PathBuf;

use forest_core::spec::AuthorizedKey;
use forest_core::testing::ssh_key_of;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud,
};
use forest_tests::nats;
use serde_json::json;

use crate::common::cloud::cloud_with_backing;

#[test]
#[ignore = "slow: make test-slow"]
fn servers_follow_the_ssh_keys_of_the_spec() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let plant = &mut cli.plant_command(&nats::server(), &["--nodes", "2", "--name", "grove", "--json"]);
    let planted = run_command(plant).assert_exit_code(0).json();
    assert!(planted["changes"].to_string().contains(&cli.ssh_key().fingerprint()), "{planted:#}");
    cloud.grant_ssh_access(&cli);

    doctor_finds_a_missing_key_and_apply_restores_it(&cloud, &cli);
    removal_needs_prune_and_keeps_foreign_keys(&cloud, &cli);
    earlier_file_brings_a_removed_key_back_only_with_its_fingerprint(&cloud, &cli);
    recreation_installs_the_devices_key_and_none_from_the_backup(&cloud, &cli);
}

fn doctor_finds_a_missing_key_and_apply_restores_it(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    let phone = new_device(cloud, "phone");
    let keys = [cli.ssh_key(), phone.ssh_key()];
    let is_reported =
        || phone.run(&["doctor", "grove", "--json"]).json()["findings"].to_string().contains("ssh_failed");
    apply(cli, &keys, &[]).assert_exit_code(0);

    fs::write(&key_files(cloud)[0], cli.ssh_key().to_string()).unwrap();
    assert!(is_reported());

    apply(cli, &keys, &[]).assert_exit_code(0);
    assert!(!is_reported());
    assert_eq!(apply(&phone, &keys, &[]).assert_exit_code(0).json()["result"], "unchanged");
}

fn removal_needs_prune_and_keeps_foreign_keys(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    let foreign = format!("command=\"echo 'a b'\" {}\n", ssh_key_of("foreign"));
    for file in key_files(cloud) {
        fs::write(&file, foreign.clone() + &fs::read_to_string(&file).unwrap()).unwrap();
    }
    let keys = [ssh_key_of("Ana's $HOME 100% \\n")];

    assert_eq!(apply(cli, &keys, &[]).assert_exit_code(2).json()["result"], "refused");
    apply(cli, &keys, &["--prune"]).assert_exit_code(0);

    assert_files(cloud, &format!("{foreign}{}\n{}\n", cli.ssh_key(), keys[0]));
    assert_eq!(cloud.api.project().resources("ssh_keys").len(), 2);
}

fn earlier_file_brings_a_removed_key_back_only_with_its_fingerprint(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let phone = ssh_key_of("phone");
    let keys = [cli.ssh_key(), phone.clone()];
    let has_root = || fs::read_to_string(&key_files(cloud)[0]).unwrap().contains(&phone.base64());

    let refusal = apply(cli, &keys, &["--prune"]).assert_exit_code(2).json()["error"].to_string();
    assert!(refusal.contains(&format!("--reinstate-ssh-key {}", phone.fingerprint())), "{refusal}");
    assert!(!has_root());

    apply(cli, &keys, &["--prune", "--reinstate-ssh-key", &phone.fingerprint()]).assert_exit_code(0);
    assert!(has_root());
    assert_eq!(apply(cli, &keys, &[]).assert_exit_code(0).json()["result"], "unchanged");
}

fn recreation_installs_the_devices_key_and_none_from_the_backup(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    fs::write(cli.path("spec.yaml"), "name: grove\nstreams: { ORDERS: { subjects: [orders] } }").unwrap();
    cli.run(&["apply", "-f", "spec.yaml", "--yes"]).assert_exit_code(0);
    cli.run(&["backup", "create", "grove"]).assert_exit_code(0);
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    let spare = new_device(cloud, "spare");

    let mut restore = spare.command(&["backup", "restore", "grove", "--from", "latest", "--yes", "--json"]);
    restore.arg("--agent-binary").arg(stripped_agent_binary()).arg("--engine-binary").arg(nats::server());
    let report = run_command(&mut restore).json();
    // The simulated ssh does not know the new servers yet, so the first run ends after it has recreated the forest.
    cloud.grant_ssh_access(&spare);
    spare.run(&["node", "repair", "grove", "--yes"]).assert_exit_code(0);

    assert!(report["warnings"].to_string().contains(&cli.ssh_key().fingerprint()), "{report:#}");
    assert_files(cloud, &format!("{}\n", spare.ssh_key()));
}

fn new_device(cloud: &SimulatedCloud, name: &str) -> OperatorMachineFixture {
    let device = cloud.cli_host();
    device.set_ssh_key(&ssh_key_of(name));
    cloud.grant_ssh_access(&device);
    device
}

fn apply(cli: &OperatorMachineFixture, keys: &[AuthorizedKey], flags: &[&str]) -> CapturedCommandOutput {
    fs::write(cli.path("spec.yaml"), json!({"name": "grove", "hetzner": {"ssh_keys": keys}}).to_string())
        .unwrap();
    cli.run(&[&["apply", "-f", "spec.yaml", "--yes", "--json"], flags].concat())
}

fn key_files(cloud: &SimulatedCloud) -> Vec<PathBuf> {
    let mut files = Vec::new();
    cloud.for_each_machine(|machine| files.push(machine.authorized_keys_path()));
    files
}

#[track_caller]
fn assert_files(cloud: &SimulatedCloud, expected: &str) {
    let texts: Vec<_> = key_files(cloud).iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    assert_eq!(texts, [expected; 2]);
}
