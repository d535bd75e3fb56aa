//! The obstacles that users report from the live service: late subaccounts, sold-out server types and failed boots.

use std::fs;
use std::process::Command;
use std::time::Duration;

use forest_core::testing::ssh_key_of;
use forest_tests::cloud::cli_host::{run_command, wait_for_output};
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::fake_hetzner::SubaccountDelays;
use forest_tests::nats;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

use crate::common::cloud::{assert_exact_resources, cloud_with_backing, healthy_cloud};

/// Delays with which no new subaccount ever becomes usable.
const NEVER_ACTIVE: SubaccountDelays =
    SubaccountDelays { name: Duration::MAX, login: Duration::MAX, main_name_resolves: false };

/// A fake ssh whose remount fails with the first reason code in the file `failures`, and removes it.
const FAKE_REMOUNT_SSH: &str = r#"
echo forest-agent rpc ready; read -r request
case "$request" in *remount/*) ;; *) echo '{"result": {"format_version": 1, "error": null}}'; exit ;; esac
reason=$(head -n 1 "$HOME/failures"); sed -i 1d "$HOME/failures"
[ -n "$reason" ] && { echo "{\"error\": {\"reason\": \"$reason\", \"message\": \"$reason\"}}"; exit 1; }
echo '{"result": {"node_id": "grove-node-1", "source": "//a/b", "username": "new", "replaced": "u12345-sub1", "error": null}}'
"#;

fn plant(cli: &OperatorMachineFixture, args: &[&str]) -> Command {
    cli.plant_command(&nats::server(), &[&["--name", "grove"], args].concat())
}

fn wait_for_console(cloud: &SimulatedCloud, text: &str) {
    let consoles = || {
        let mut consoles = String::new();
        cloud.for_each_machine(|machine| consoles.push_str(&machine.console_log()));
        consoles
    };
    wait_for_value(&format!("a console shows {text:?}"), consoles, |consoles| consoles.contains(text));
}

/// Returns the `field` of each resource of a kind.
fn values(cloud: &SimulatedCloud, kind: &str, field: &str) -> Vec<Value> {
    cloud
        .api
        .project()
        .resources(kind)
        .iter()
        .map(|resource| resource.pointer(field).unwrap().clone())
        .collect()
}

#[test]
#[ignore = "slow: make test-slow"]
fn first_boot_waits_for_a_late_subaccount_and_repair_replaces_a_server_that_cannot_boot() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    first_boot_waits_for_the_name_and_then_the_login_of_its_subaccount(&cloud, &cli);
    repair_replaces_a_server_whose_rebuild_would_bring_back_earlier_ssh_keys(&cloud, &cli);
}

fn first_boot_waits_for_the_name_and_then_the_login_of_its_subaccount(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cloud.dns.set_delays(NEVER_ACTIVE);
    let planting = RunningCommand::new(&mut plant(cli, &[]));
    wait_for_console(cloud, "Could not resolve host: u12345-sub1.your-storagebox.test");
    cloud.dns.set_delays(SubaccountDelays { name: Duration::ZERO, ..NEVER_ACTIVE });
    wait_for_console(cloud, "error: 401\nsleep 60\n");
    cloud.dns.set_delays(SubaccountDelays { name: Duration::ZERO, login: Duration::ZERO, ..NEVER_ACTIVE });
    wait_for_output(planting).assert_exit_code(0);
}

fn repair_replaces_a_server_whose_rebuild_would_bring_back_earlier_ssh_keys(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cloud.dns.set_delays(NEVER_ACTIVE);
    cli.run(&["grow", "grove", "--nodes", "1", "--timeout", "1"]).assert_exit_code(4);
    cloud.for_each_machine(|machine| {
        fs::write(machine.disk_dir().join("etc/morpheus/agent.curl"), "url = https://nowhere.test/\n")
            .unwrap();
    });
    wait_for_console(cloud, "nowhere.test");
    cloud.dns.set_delays(SubaccountDelays::default());
    cloud.grant_ssh_access(cli);
    let failed_server = values(cloud, "servers", "/id").remove(1);
    let phone = ssh_key_of("phone").to_string();
    fs::write(cli.path("spec.yaml"), format!("name: grove\nhetzner: {{ ssh_keys: [{phone}] }}")).unwrap();
    // This signs the key, and then waits for the new node in vain.
    cli.run(&["apply", "-f", "spec.yaml", "--yes", "--timeout", "1"]).assert_exit_code(4);

    // The simulated ssh does not know the new server until the first run has ended.
    let _ = cli.run(&["node", "repair", "grove", "--yes"]);
    cloud.grant_ssh_access(cli);
    cli.run(&["node", "repair", "grove", "--yes"]).assert_exit_code(0);

    assert!(!values(cloud, "servers", "/id").contains(&failed_server));
    cloud.for_each_machine(|machine| {
        assert!(fs::read_to_string(machine.authorized_keys_path()).unwrap().contains(&phone));
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_rebuilds_a_server_whose_first_boot_failed_only_if_it_reports_no_store() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    cloud.dns.set_delays(NEVER_ACTIVE);
    run_command(&mut plant(&cli, &["--timeout", "1"])).assert_exit_code(4);
    let mut disk = None;
    cloud.for_each_machine(|machine| disk = Some(machine.disk_dir().to_owned()));
    let disk = disk.unwrap();
    let curl_config_path = disk.join("etc/morpheus/agent.curl");
    let curl_config = fs::read_to_string(&curl_config_path).unwrap();
    fs::write(curl_config_path, curl_config.replace("https://", "https://nowhere.test/")).unwrap();
    // A curl that has already read the real URL would complete the boot once the subaccount is active.
    wait_for_console(&cloud, "failed to download forest-agent from https://nowhere.test/");
    cloud.dns.set_delays(SubaccountDelays::default());
    let server_ids = values(&cloud, "servers", "/id");
    let rebuilds =
        || cloud.api.project().count_requests("POST", &format!("/servers/{}/actions/rebuild", server_ids[0]));

    let without_ssh = cli.run(&["node", "repair", "grove", "--timeout", "1"]).assert_exit_code(4);
    assert!(without_ssh.stderr.contains("may hold a store"), "{without_ssh:?}");

    cloud.grant_ssh_access(&cli);
    let store = disk.join("var-lib/nimsforest/jetstream");
    fs::create_dir_all(&store).unwrap();
    fs::write(store.join("1.blk"), "messages").unwrap();
    // The repair tries to start the agent of such a server instead, which fails without systemd.
    cli.run(&["node", "repair", "grove", "--timeout", "1"]).assert_exit_code(1);
    assert_eq!(rebuilds(), 0);
    fs::remove_file(store.join("1.blk")).unwrap();

    // The agent's record of its store is all that remains of a volume that is not mounted.
    let store_record = disk.join("var-lib/forest-agent/store.json");
    fs::create_dir_all(store_record.parent().unwrap()).unwrap();
    fs::write(&store_record, "{}").unwrap();
    cli.run(&["node", "repair", "grove", "--timeout", "1"]).assert_exit_code(1);
    assert_eq!(rebuilds(), 0);
    fs::remove_file(&store_record).unwrap();

    let config = disk.join("etc/morpheus/agent.yaml");
    fs::rename(&config, disk.join("agent.yaml")).unwrap();
    let in_rescue = cli.run(&["node", "repair", "grove", "--timeout", "1"]).assert_exit_code(4);
    assert!(in_rescue.stderr.contains("rescue system"), "{in_rescue:?}");
    fs::rename(disk.join("agent.yaml"), &config).unwrap();
    assert_eq!(rebuilds(), 0);

    cli.run(&["node", "repair", "grove"]).assert_exit_code(0);
    assert_eq!((rebuilds(), values(&cloud, "servers", "/id")), (1, server_ids.clone()));
    assert_eq!(values(&cloud, "subaccounts", "/username"), ["u12345-sub2"]);
    assert_exact_resources(&cloud, 1);
    wait_until("the forest is healthy", || (cli.run(&["status", "grove"]).code == Some(0)).then_some(()));
}

#[test]
#[ignore = "slow: make test-slow"]
fn much_more_expensive_server_is_confirmed_once_and_reruns_reuse_their_subaccounts() {
    let (cloud, cli) = healthy_cloud();
    cloud.api.set_monthly_price("cpx22", "19.49");
    let refused = run_command(&mut plant(&cli, &["--json"])).json();
    assert_eq!(refused["error"]["reason"], "confirmation_needed");
    let message = refused["error"]["message"].as_str().unwrap();
    assert!(message.contains("cpx22") && message.contains("19.49"), "{message}");
    assert!(values(&cloud, "servers", "/id").is_empty());

    run_command(&mut plant(&cli, &["--yes"])).assert_exit_code(0);
    assert_eq!(values(&cloud, "subaccounts", "/username"), ["u12345-sub1"]);
    cloud.register_members("grove");

    share_rotation_waits_for_the_new_subaccount_and_a_rerun_reuses_it(&cloud, &cli);

    // The forest already has a server of this type, so its price is no surprise.
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
}

fn share_rotation_waits_for_the_new_subaccount_and_a_rerun_reuses_it(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cli.install_scripted_ssh(FAKE_REMOUNT_SSH);
    let rotate = |failures: &str| {
        fs::write(cli.path("failures"), failures).unwrap();
        cli.run(&["auth", "rotate", "grove", "--share", "--yes"])
    };
    for _ in 0..2 {
        rotate("share_mount_failed\n").assert_exit_code(1);
        assert_eq!(values(cloud, "subaccounts", "/username"), ["u12345-sub1", "u12345-sub2"]);
    }
    rotate("share_name_not_resolved\nshare_wrong_password\n").assert_exit_code(0);
    assert_eq!(values(cloud, "subaccounts", "/username"), ["u12345-sub2"]);
    rotate("").assert_exit_code(0);
    assert_eq!(values(cloud, "subaccounts", "/username"), ["u12345-sub3"]);
    fs::remove_file(cli.path("bin/ssh")).unwrap();
}

#[test]
#[ignore = "slow: make test-slow"]
fn plant_uses_its_type_and_location_options_avoids_a_taken_key_name_and_warns_about_an_old_image() {
    let (cloud, cli) = healthy_cloud();
    cloud.api.add_unmanaged_ssh_key("laptop");
    cli.replace_in_config("  provider: hetzner\n", "  provider: hetzner\n  ssh: { key_name: laptop }\n");
    cli.replace_in_config("debian-12", "ubuntu-22.04");
    let check = cli.run(&["config", "check", "network"]);
    assert!(check.stdout.contains("deprecated") && check.stdout.contains("ubuntu-22.04"), "{check:?}");
    cli.replace_in_config("ubuntu-22.04", "debian-13");
    cli.run(&["plant", "local", "--location", "ash"]).assert_exit_code(2);

    run_command(&mut plant(&cli, &["--server-type", "cpx22", "--location", "ash"])).assert_exit_code(0);
    assert_eq!(cloud.api.project().count_requests("POST", "/servers"), 1);
    assert_eq!(values(&cloud, "ssh_keys", "/name").len(), 2);
    cloud.register_members("grove");
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
    assert_eq!(values(&cloud, "servers", "/location/name"), ["ash", "ash"]);
}
