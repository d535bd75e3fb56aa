//! Runs the code of `make test-live` against the fake Hetzner API. However it ends, the project is as it was before.

use std::fs;
use std::process::Command;

use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud,
};
use forest_tests::command::RunningCommand;
use forest_tests::executables::{built_binary, write_script};
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault, TOKEN};
use forest_tests::pebble::{PebbleServer, SHORTLIVED_LIFETIME};
use forest_tests::wait::{sleep_poll_interval, wait_until};
use forest_tests::{nats, nimsforest, process};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cloud::cloud_with_backing;

const RESOURCE_KINDS: [&str; 9] = [
    "load_balancers",
    "servers",
    "firewalls",
    "placement_groups",
    "ssh_keys",
    "storage_boxes",
    "subaccounts",
    "zones",
    "networks",
];

/// A project that contains a Storage Box and an ssh key of its owner, which the check must not touch.
struct LiveCheckFixture {
    cloud: SimulatedCloud,
    cli: OperatorMachineFixture,
    /// The CA that replaces Let's Encrypt's staging service.
    pebble: PebbleServer,
}

impl LiveCheckFixture {
    fn new(backing: CloudServerSimulationMode) -> Self {
        let (cloud, cli) = cloud_with_backing(backing);
        let pebble = PebbleServer::start(&cloud, SHORTLIVED_LIFETIME);
        fs::write(cli.path("roots.pem"), pebble.roots()).unwrap();

        let fixture = Self { cloud, cli, pebble };
        fixture.add_ssh_key(1, &json!({}));
        // The check gives morpheus a new home directory, but the fake ssh keeps its files in the fixture's.
        fixture.cloud.grant_ssh_access(&fixture.cli);
        fs::create_dir(fixture.cli.path("wrapper")).unwrap();
        let home = fixture.cli.home.path().display();
        write_script(
            &fixture.cli.path("wrapper/ssh"),
            &format!("#!/bin/sh\nHOME={home} exec {home}/bin/ssh \"$@\"\n"),
        );
        // The simulated API names every new box like the existing one, which morpheus would then confuse with it.
        let mut project = fixture.cloud.api.project();
        project.table("storage_boxes").values_mut().for_each(|existing| existing["username"] = json!("u999"));
        drop(project);
        fixture
    }

    fn add_ssh_key(&self, id: u64, labels: &Value) {
        let key = json!({"id": id, "name": format!("key-{id}"), "public_key": "ssh-ed25519 AAAA", "labels": labels});
        self.cloud.api.project().table("ssh_keys").insert(id, key);
    }

    fn resources(&self) -> [Vec<Value>; 9] {
        let project = self.cloud.api.project();
        RESOURCE_KINDS.map(|kind| project.resources(kind))
    }

    fn command(&self, args: &[&str]) -> Command {
        // Simulated machines bind-mount the share, so they cannot switch to another account.
        let options = ["live", "--report", "report.md", "--skip-share-rotation", "--idle-seconds", "1"];
        let mut command =
            self.cli.command_with_binary(&built_binary("xtask"), &[&options[..], args].concat());
        command.arg("--agent-binary").arg(stripped_agent_binary());
        command.args(["--acme-directory", &self.pebble.directory_url, "--acme-roots", "roots.pem"]);
        let server =
            if args.contains(&"--forest-binary") { nats::nimsforest_embedded() } else { nats::server() };
        command.arg("--engine-binary").arg(server);
        command.env_remove("HETZNER_API_TOKEN").env_remove("STORAGEBOX_PASSWORD").env("HCLOUD_TOKEN", TOKEN);
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.cli.path("wrapper").display()));
        command
    }

    /// Runs the check to its end, while giving it ssh access to each new machine. The check has its own time limit.
    fn run_with_ssh(&self, args: &[&str]) -> CapturedCommandOutput {
        let mut check = RunningCommand::new(&mut self.command(args));
        let mut known_machines = Vec::new();
        while check.try_wait().is_none() {
            let mut machines = Vec::new();
            self.cloud.for_each_machine(|machine| machines.push(machine.pid()));
            if machines != known_machines {
                self.cloud.grant_ssh_access(&self.cli);
                self.cloud.connect_private_interfaces();
                known_machines = machines;
            }
            if self.cli.path("tunnel").exists() {
                let _ = self.cloud.wait_for_tunnel(&self.cli);
            }
            sleep_poll_interval();
        }
        wait_for_output(check)
    }

    #[track_caller]
    fn assert_report_contains(&self, parts: &[&str]) {
        let report = fs::read_to_string(self.cli.path("report.md")).unwrap();
        for part in parts {
            assert!(report.contains(part), "the report lacks `{part}`:\n{report}");
        }
        assert!(!report.contains(TOKEN));
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn live_check_runs_every_step_and_leaves_the_project_as_it_was() {
    assert_check_passes(&["--yes"], "runs nats-server");
}

#[test]
#[ignore = "slow: make test-slow"]
fn live_check_plants_nimsforest_if_it_is_given_one() {
    let nimsforest = nimsforest::binary();
    assert_check_passes(&["--yes", "--forest-binary", nimsforest.to_str().unwrap()], "runs NimsForest");
}

fn assert_check_passes(args: &[&str], planned_engine: &str) {
    let fixture = LiveCheckFixture::new(CloudServerSimulationMode::Machine);
    let _load_balancers = fixture.cloud.run_load_balancers();
    let before = fixture.resources();

    let output = fixture.run_with_ssh(args);

    let steps = [
        "morpheus config init",
        "morpheus plant",
        "apply -f no-https.yaml",
        "morpheus grow",
        "morpheus node replace",
        "--ca",
        "keys.yaml --prune",
        planned_engine,
        "tls://10.0.1.",
        "apply -f balancer.yaml",
        "morpheus teardown",
    ];
    fixture.assert_report_contains(&["Result: passed", "found 300 messages", "Cleanup: nothing is left"]);
    fixture.assert_report_contains(&steps);
    output.assert_exit_code(0);
    assert_eq!(fixture.resources(), before);
    let project = fixture.cloud.api.project();
    let orders =
        project.request_log.iter().filter(|request| request.method == "POST" && request.path == "/servers");
    let names: std::collections::BTreeSet<_> =
        orders.map(|request| request.body["name"].to_string()).collect();
    assert_eq!(names.len(), 5, "the maximum cost covers six servers, of which two have the same name");
}

#[test]
#[ignore = "slow: make test-slow"]
fn live_check_that_ends_early_leaves_the_project_as_it_was() {
    let fixture = LiveCheckFixture::new(CloudServerSimulationMode::NeverBoots);
    live_check_changes_nothing_without_confirmation_or_in_a_project_that_morpheus_uses(&fixture);
    live_check_cleans_up_after_a_failure_in_the_middle_although_deletions_fail_at_first(&fixture);
    live_check_cleans_up_after_ctrl_c_but_keeps_what_others_created_meanwhile(&fixture);
}

fn live_check_cleans_up_after_a_failure_in_the_middle_although_deletions_fail_at_first(
    fixture: &LiveCheckFixture,
) {
    let before = fixture.resources();
    let limit = InjectedApiFault::Reject(403, "resource_limit_exceeded");
    let api = &fixture.cloud.api;
    api.project().capacity.clear();
    api.inject(ApiFaultInjectionRule::on("POST", "/servers", limit).after(2).always());
    api.inject(
        ApiFaultInjectionRule::on("DELETE", "/servers", InjectedApiFault::ProxyErrorPage(502)).times(2),
    );

    let output = run_command(&mut fixture.command(&["--yes"]));

    fixture.assert_report_contains(&[
        "Result: FAILED: `morpheus plant",
        "morpheus doctor",
        "Cleanup: nothing is left",
    ]);
    let requests = api.project().request_log.clone();
    let deletions =
        requests.iter().filter(|request| request.method == "DELETE" && request.path.starts_with("/servers"));
    assert!(deletions.count() > 2, "no deletion was retried");
    api.project().fault_rules.clear();
    output.assert_exit_code(1);
    assert_eq!(fixture.resources(), before);
}

fn live_check_cleans_up_after_ctrl_c_but_keeps_what_others_created_meanwhile(fixture: &LiveCheckFixture) {
    let mut expected = fixture.resources();
    let mut check = RunningCommand::new(&mut fixture.command(&["--yes"]));
    wait_until("a server exists", || {
        (!fixture.cloud.api.project().resources("servers").is_empty() || check.try_wait().is_some())
            .then_some(())
    });
    let labels = json!({"managed-by": "morpheus", "forest": "grove"});
    let firewall =
        json!({"id": 2, "name": "morpheus-grove", "labels": labels, "rules": [], "applied_to": []});
    fixture.cloud.api.project().table("firewalls").insert(2, firewall.clone());
    expected[RESOURCE_KINDS.iter().position(|kind| *kind == "firewalls").unwrap()].push(firewall);

    process::signal(check.id(), Signal::INT);

    let output = wait_for_output(check);
    fixture.assert_report_contains(&["the check was interrupted", "Cleanup: nothing is left"]);
    output.assert_exit_code(1);
    assert_eq!(fixture.resources(), expected);
}

fn live_check_changes_nothing_without_confirmation_or_in_a_project_that_morpheus_uses(
    fixture: &LiveCheckFixture,
) {
    let declined = run_command(&mut fixture.command(&[])).assert_exit_code(1);
    fixture.add_ssh_key(2, &json!({"managed-by": "morpheus"}));
    let refused = run_command(&mut fixture.command(&["--yes"])).assert_exit_code(1);

    assert!(
        declined.stdout.contains("Maximum cost: ") && declined.stderr.contains("not confirmed"),
        "{declined:?}"
    );
    assert!(refused.stderr.contains("already manages ssh_keys/2"), "{refused:?}");
    assert!(fixture.cloud.api.project().request_log.iter().all(|request| request.method == "GET"));
    fixture.cloud.api.project().table("ssh_keys").remove(&2);
}
