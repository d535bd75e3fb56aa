//! morpheus is killed after an API call, is interrupted with Ctrl-C, or runs on two hosts at once.

use std::process::Command;
use std::time::Instant;

use forest_tests::cloud::cli_host::{run_command, wait_for_output};
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::error::next_step;
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault};
use forest_tests::process::signal;
use forest_tests::wait::{WAIT_TIMEOUT, sleep_poll_interval, wait_until};
use forest_tests::{nats, signed};
use rustix::process::Signal;

use crate::common::cloud::{assert_exact_resources, assert_no_leftovers, cloud_with_backing, healthy_cloud};
use crate::common::schema::assert_matches_schema;

/// Environment variable that sets the number of API calls between kill points. Set it to 1 to test every call.
const STRIDE_ENV_VAR: &str = "FOREST_CLOUD_STRIDE";

fn plant(cli: &OperatorMachineFixture) -> Command {
    cli.plant_command(&nats::server(), &["--nodes", "2", "--name", "grove", "--json"])
}

fn teardown(cli: &OperatorMachineFixture) -> Command {
    cli.command(&["teardown", "grove", "--yes", "--json"])
}

/// Runs a command and kills it after API call number `n` has taken effect, before the response arrives. Returns `false`
/// if the command finished first.
fn killed_after(cloud: &SimulatedCloud, n: u64, command: &mut Command) -> bool {
    let before = cloud.api.project().request_count;
    let skip = usize::try_from(n).unwrap();
    cloud.api.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::HangAfterExecuting).after(skip));
    cloud.api.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::Hang).after(skip).always());
    let mut child = RunningCommand::new(command);
    let started_at = Instant::now();
    let killed = loop {
        if cloud.api.project().request_count > before + n {
            let _ = child.kill();
            break true;
        }
        if child.try_wait().is_some() || started_at.elapsed() > WAIT_TIMEOUT {
            let _ = wait_for_output(child).assert_exit_code(0);
            break false;
        }
        sleep_poll_interval();
    };
    cloud.api.project().fault_rules.clear();
    killed
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloud_cluster_creation_and_teardown_complete_when_rerun_after_the_cli_is_killed() {
    let stride = std::env::var(STRIDE_ENV_VAR).ok().and_then(|text| text.parse().ok()).unwrap_or(7);
    let (cloud, cli) = healthy_cloud();
    let mut calls = 0;
    let mut call_totals = [0, 0];
    while call_totals.contains(&0) {
        if !killed_after(&cloud, calls, &mut plant(&cli)) && call_totals[0] == 0 {
            call_totals[0] = calls;
        }
        run_command(&mut plant(&cli)).assert_exit_code_or_reason(0, "name_taken");
        assert_exact_resources(&cloud, 2);
        if !killed_after(&cloud, calls, &mut teardown(&cli)) && call_totals[1] == 0 {
            call_totals[1] = calls;
        }
        run_command(&mut teardown(&cli)).assert_exit_code_or_reason(0, "forest_unknown");
        assert_no_leftovers(&cloud);
        wait_until("all machines are destroyed", || (cloud.host_count() == 0).then_some(()));
        calls += stride;
    }
    let [plants, teardowns] = call_totals;
    println!("killed every {stride} API calls; plant makes {plants}, teardown {teardowns}");
    assert!(plants >= 10 && teardowns >= 5, "{call_totals:?} calls");
}

#[test]
#[ignore = "slow: make test-slow"]
fn second_operator_sees_who_holds_the_lock_and_resumes_the_interrupted_command() {
    let (cloud, one) = healthy_cloud();
    let other = cloud.cli_host();
    let interrupt_and_resume = |command: &dyn Fn(&OperatorMachineFixture) -> Command, holder: &str| {
        let count_requests = || cloud.api.project().count_requests("POST", "/servers");
        let before = count_requests();
        cloud.api.inject(ApiFaultInjectionRule::on("POST", "/servers", InjectedApiFault::Hold).always());
        let first = RunningCommand::new(command(&one).env("USER", "alice"));
        wait_until("the command is creating servers", || (count_requests() > before).then_some(()));
        for mut conflicting in [command(&other), teardown(&other)] {
            let refused = run_command(&mut conflicting).assert_exit_code(1).json();
            assert_eq!(refused["error"]["reason"], "busy", "{refused:#}");
            assert!(refused["error"]["message"].as_str().unwrap().contains(holder), "{refused:#}");
        }
        signal(first.id(), Signal::INT);
        let _ = wait_for_output(first);
        cloud.api.project().fault_rules.clear();
        run_command(&mut command(&other)).assert_exit_code(0);
    };
    interrupt_and_resume(&plant, "`plant`, which alice");
    assert_exact_resources(&cloud, 2);
    interrupt_and_resume(&|cli| cli.command(&["grow", "grove", "--nodes", "2", "--json"]), "`grow`");
    assert_exact_resources(&cloud, 4);
    run_command(&mut teardown(&other)).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}

#[test]
#[ignore = "slow: make test-slow"]
fn ctrl_c_during_cluster_creation_keeps_cloud_servers_and_prints_how_to_resume_or_tear_down() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::NeverBoots);
    let child = RunningCommand::new(&mut plant(&cli));
    wait_until("both servers are running", || {
        let project = cloud.api.project();
        let servers = project.resources("servers");
        (servers.len() == 2 && servers.iter().all(|server| server["status"] == "running")).then_some(())
    });
    signal(child.id(), Signal::INT);
    let interrupted = wait_for_output(child);
    assert_eq!(interrupted.code, None, "the CLI should die from SIGINT so that the shell sees the interrupt");
    let interrupted = interrupted.json();
    assert_matches_schema("error", &interrupted);
    assert_eq!(interrupted["error"]["reason"], "interrupted");
    let next = next_step(&interrupted["error"]);
    for hint in ["morpheus node repair grove", "morpheus teardown grove"] {
        assert!(next.contains(hint), "{next}");
    }
    assert_eq!(cloud.api.project().resources("servers").len(), 2);
    run_command(&mut teardown(&cli)).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}

#[test]
#[ignore = "slow: make test-slow"]
fn server_that_a_killed_command_creates_late_is_admitted_with_the_key_that_it_has() {
    let (cloud, cli) = healthy_cloud();
    let start = |fault| {
        cloud.api.inject(ApiFaultInjectionRule::on("POST", "/servers", fault));
        RunningCommand::new(
            &mut cli.plant_command(&nats::server(), &["small", "--name", "grove", "--timeout", "60"]),
        )
    };
    let is_admitted = |key| {
        signed::read_document(&cloud.share_dir(), "grove").admits(&"grove-node-1".parse().unwrap(), key)
    };
    let mut killed = start(InjectedApiFault::HangAfterExecuting);
    wait_until("the server runs", || (cloud.host_count() == 1).then_some(()));
    killed.kill();
    let first_key = cloud.node_key("grove-node-1");
    assert!(is_admitted(first_key.public_key()));

    // The server appears only after the second command has decided to create it.
    let hidden = std::mem::take(cloud.api.project().table("servers"));
    let resumed = start(InjectedApiFault::Hold);
    wait_until("another key is sent", || (cloud.node_key("grove-node-1") != first_key).then_some(()));
    assert!(!is_admitted(first_key.public_key()));
    *cloud.api.project().table("servers") = hidden;
    cloud.api.project().fault_rules.clear();

    wait_for_output(resumed).assert_exit_code(0);
    assert!(is_admitted(first_key.public_key()));
    assert_exact_resources(&cloud, 1);
}
