//! `morpheus config init cloud` turns an API token into a working config. It reuses or orders a Storage Box, and never
//! orders two.

use std::fs;

use forest_tests::apache::USER;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture,
    SimulatedCloud,
};
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault};
use forest_tests::nats;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::cloud::{cloud_with_backing, healthy_cloud};

const CONFIG_FILE: &str = "fresh.yaml";

/// A fixture for a first-time user of the CLI, who has only a Hetzner API token.
struct FirstTimeUserFixture<'a>(&'a SimulatedCloud, &'a OperatorMachineFixture);

impl<'a> FirstTimeUserFixture<'a> {
    /// Removes all Storage Boxes from the fake Hetzner project.
    fn new(cloud: &'a SimulatedCloud, cli: &'a OperatorMachineFixture) -> Self {
        cloud.api.remove_storage_boxes();
        Self(cloud, cli)
    }

    fn run_without_storage_password(&self, command: &mut std::process::Command) -> CapturedCommandOutput {
        run_command(command.env_remove("STORAGEBOX_PASSWORD").env("MORPHEUS_CONFIG", CONFIG_FILE))
    }

    fn run(&self, args: &[&str]) -> CapturedCommandOutput {
        self.run_without_storage_password(&mut self.1.command(args))
    }

    fn boxes(&self) -> Vec<Value> {
        self.0.api.project().resources("storage_boxes")
    }

    fn accounts(&self) -> Vec<Value> {
        self.0.api.project().resources("subaccounts")
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn init_and_plant_commands_create_a_three_node_cluster_from_only_a_hetzner_api_token() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let operator = FirstTimeUserFixture::new(&cloud, &cli);
    let prompt = operator.run(&["config", "init", "cloud"]).assert_exit_code(2);
    assert!(
        prompt.stderr.contains("bx11 (1 TB) in fsn1, 3.20 EUR per month and a setup fee of 1.50 EUR"),
        "{prompt:?}"
    );
    assert_eq!(operator.boxes(), [Value::Null; 0], "no Storage Box should be ordered without confirmation");

    operator.run(&["config", "init", "cloud", "--yes"]).assert_exit_code(0);
    let [ordered] = &operator.boxes()[..] else { panic!("expected exactly one Storage Box") };
    assert_eq!(ordered["labels"], json!({"managed-by": "morpheus"}));
    assert_eq!(ordered["protection"]["delete"], true);
    let config = fs::read_to_string(cli.path(CONFIG_FILE)).unwrap();
    assert!(config.contains("# Servers are IPv6-only"), "the config's comments should be preserved");
    let [account] = &operator.accounts()[..] else { panic!("expected exactly one subaccount") };
    assert_eq!(
        account["home_directory"], "morpheus",
        "the CLI's subaccount should be confined to its directory"
    );
    assert!(config.contains(account["username"].as_str().unwrap()), "{config}");
    operator.run(&["config", "init", "cloud", "--yes"]).assert_exit_code(1);

    operator
        .run_without_storage_password(&mut cli.plant_command(&nats::server(), &["medium", "--name", "grove"]))
        .assert_exit_code(0);
    // Under load, a healthy node may briefly report a warning.
    wait_for_value(
        "all nodes are healthy",
        || operator.run(&["status", "grove"]),
        |output| output.code == Some(0),
    );
    assert_eq!(operator.accounts().len(), 4, "the CLI and each node should have a subaccount");
    operator.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_eq!(operator.boxes().len(), 1, "teardown should keep the Storage Box");
    assert_eq!(operator.accounts(), std::slice::from_ref(account));
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloud_setup_resumes_after_any_failed_api_call_without_ordering_a_second_storage_box() {
    let (cloud, cli) = healthy_cloud();
    let operator = FirstTimeUserFixture::new(&cloud, &cli);
    let mut failures = 0;
    for calls in 0.. {
        cloud.api.inject(
            ApiFaultInjectionRule::next_request(InjectedApiFault::Reject(403, "forbidden")).after(calls),
        );
        let code = operator.run(&["config", "init", "cloud", "--yes"]).code;
        assert_eq!(operator.boxes().len().max(1), 1);
        cloud.api.project().fault_rules.clear();
        if code == Some(0) {
            break;
        }
        failures += 1;
        // Also test a call that takes effect but whose response is lost.
        cloud.api.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::LostResponse).after(calls));
    }
    assert!(failures > 3 && operator.boxes().len() == 1, "{failures}");
    assert_eq!(operator.accounts().len(), 1);
    operator.run(&["config", "check", "storage"]).assert_exit_code(0);
    cloud.api.disable_webdav();
    let disabled = operator.run(&["config", "check", "storage"]).assert_exit_code(1);
    assert!(
        disabled
            .stdout
            .contains("disabled on the Storage Box: WebDAV; run `morpheus config check storage --fix"),
        "{disabled:?}"
    );
    operator.run(&["config", "check", "storage", "--fix"]).assert_exit_code(0);
    operator.run(&["config", "check", "storage"]).assert_exit_code(0);
    cloud.api.lock_storage_boxes();
    let locked = operator.run(&["config", "check", "storage"]).assert_exit_code(1);
    assert!(locked.stdout.contains("Hetzner has locked the Storage Box morpheus"), "{locked:?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn init_enables_access_to_an_existing_storage_box_only_after_confirmation() {
    let (cloud, cli) =
        cloud_with_backing(CloudServerSimulationMode::FakeAgent(FakeAgentResponses::healthy()));
    let operator = FirstTimeUserFixture::new(&cloud, &cli);
    let host = cloud.api.project().storage_box_names.new_box.1.clone();
    cloud.api.add_storage_box("files", USER, &host);
    let run = |args: &[&str]| {
        operator.run(&[&["config", "init", "cloud", "--storage-box", "files"], args].concat())
    };
    let prompt = run(&[]).assert_exit_code(2);
    assert!(prompt.stderr.contains("enable WebDAV, SMB, external reachability"), "{prompt:?}");
    assert_eq!(operator.boxes()[0]["access_settings"]["webdav_enabled"], false);
    run(&["--yes"]).assert_exit_code(0);
    let [storage_box] = &operator.boxes()[..] else { panic!("expected only the existing Storage Box") };
    assert_eq!(storage_box["access_settings"]["ssh_enabled"], false, "SSH access should stay disabled");
    assert_eq!(storage_box["protection"]["delete"], false);
}
