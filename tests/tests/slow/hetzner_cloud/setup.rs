//! `morpheus config init cloud` turns an API token into a working config. It reuses or orders a Storage Box, and never
//! orders two.

use std::fs;
use std::time::Duration;

use forest_tests::apache::USER;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture,
    SimulatedCloud,
};
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault, SubaccountDelays};
use forest_tests::nats;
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
fn init_and_plant_need_only_an_api_token_although_no_subaccount_name_ever_resolves() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let delays = SubaccountDelays { name: Duration::MAX, ..SubaccountDelays::default() };
    cloud.dns.set_delays(delays);
    let operator = FirstTimeUserFixture::new(&cloud, &cli);
    let prompt = operator.run(&["config", "init", "cloud"]).assert_exit_code(2);
    assert!(["bx11", "3.20", "1.50"].iter().all(|part| prompt.stderr.contains(part)), "{prompt:?}");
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
        .run_without_storage_password(&mut cli.plant_command(&nats::server(), &["small", "--name", "grove"]))
        .assert_exit_code(0);
    let server = cloud.api.project().resources("servers").remove(0);
    assert_eq!([&server["server_type"]["name"], &server["image"]["name"]], ["cpx22", "debian-13"]);
    assert_eq!(operator.accounts().len(), 2, "the CLI and the node should have a subaccount");
    operator.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_eq!(operator.boxes().len(), 1, "teardown should keep the Storage Box");
    assert_eq!(operator.accounts(), std::slice::from_ref(account));

    // Unlike `config init`, `list` does not wait for a subaccount. It needs the Storage Box's own name instead.
    operator.run(&["list"]).assert_exit_code(0);
    cloud.dns.set_delays(SubaccountDelays { main_name_resolves: false, ..delays });
    let without_fallback = operator.run(&["list"]).assert_exit_code(1);
    assert!(without_fallback.stderr.contains("resolve"), "{without_fallback:?}");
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
    assert!(disabled.stdout.contains("morpheus config check storage --fix"), "{disabled:?}");
    operator.run(&["config", "check", "storage", "--fix"]).assert_exit_code(0);
    operator.run(&["config", "check", "storage"]).assert_exit_code(0);
    cloud.api.lock_storage_boxes();
    let locked = operator.run(&["config", "check", "storage"]).assert_exit_code(1);
    assert!(locked.stdout.contains("locked"), "{locked:?}");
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
    assert!(prompt.stderr.contains("WebDAV, SMB"), "{prompt:?}");
    assert_eq!(operator.boxes()[0]["access_settings"]["webdav_enabled"], false);
    run(&["--yes"]).assert_exit_code(0);
    let [storage_box] = &operator.boxes()[..] else { panic!("expected only the existing Storage Box") };
    assert_eq!(storage_box["access_settings"]["ssh_enabled"], false, "SSH access should stay disabled");
    assert_eq!(storage_box["protection"]["delete"], false);
}
