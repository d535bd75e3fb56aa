//! `morpheus apply` on a cloud forest: prices, and the replacement of servers of another type.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture};
use forest_tests::command::RunningCommand;
use forest_tests::wait::wait_until;
use forest_tests::{fake_nimsforest, nats};

use crate::common::cli_host::planned_subjects;
use crate::common::cloud::{cloud_with_backing, healthy_cloud};
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{MESSAGE_COUNT, create_compressed_orders, orders_message_count};

fn apply_command(cli: &OperatorMachineFixture, spec: &str, flags: &[&str]) -> Command {
    fs::write(cli.path("spec.yaml"), spec).unwrap();
    let mut command = cli.command(&["apply", "-f", "spec.yaml", "--agent-binary"]);
    command.arg(stripped_agent_binary()).args(flags);
    command
}

#[test]
#[ignore = "slow: make test-slow"]
fn plan_of_the_nimsforest_example_shows_the_price_and_orders_nothing_without_confirmation() {
    let (cloud, cli) = healthy_cloud();
    symlink(fake_nimsforest::binary(), cli.path("forest")).unwrap();
    for dir in ["config", "bin"] {
        fs::create_dir(cli.path(dir)).unwrap();
    }
    fs::write(cli.path("config/forest.yaml"), "trees: {}\n").unwrap();
    symlink(nats::nimsforest_embedded(), cli.path("bin/nats-server")).unwrap();
    let spec = include_str!("../../../../examples/hetzner-nimsforest.yaml");
    let apply =
        |flags: &[&str]| run_command(apply_command(&cli, spec, flags).env("ANTHROPIC_API_KEY", "canary"));

    let plan = apply(&["--dry-run"]).assert_exit_code(0).stdout;
    assert_eq!(plan.matches("cpx22 in fsn1").count(), 3, "{plan}");
    assert!(plan.contains("EUR per month for 3 new servers") && !plan.contains("canary"), "{plan}");
    assert_matches_schema("change", &apply(&["--json"]).assert_exit_code(2).json());
    assert_eq!(cloud.api.project().count_requests("POST", "/servers"), 0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn changed_server_type_replaces_one_node_at_a_time_resumes_and_keeps_the_messages() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let apply = |server_type: &str| {
        let engine = nats::server().display().to_string();
        let spec = format!(
            "name: grove\nnodes: 2\nhetzner: {{ server_type: {server_type} }}\nengine: {{ binary: {engine} }}"
        );
        apply_command(&cli, &spec, &["--yes", "--json"])
    };
    let connect = || BlockingJetStreamTestClient::connect(&[([127, 0, 0, 1], 4222).into()]);
    let wait_for_node = |node: &str| {
        wait_until(&format!("{node} has registered"), || {
            assert!(cloud.api.project().names("servers").len() <= 3, "two nodes are being replaced at once");
            cloud.registry()["nodes"]["grove"]
                .as_array()?
                .iter()
                .any(|entry| entry["id"] == node)
                .then_some(())
        });
        cloud.grant_ssh_access(&cli);
    };
    // The configured fallback type is in stock, but the spec does not allow it.
    assert_eq!(run_command(&mut apply("cx23")).json()["error"]["reason"], "hetzner_unavailable");
    cloud.api.project().capacity.clear();
    run_command(&mut apply("cx23")).assert_exit_code(0);
    let earlier_orders = cloud.api.project().count_requests("POST", "/servers");
    cloud.grant_ssh_access(&cli);
    cloud.network().in_namespace(cloud.server_hosts()[0].0, || create_compressed_orders(&connect(), 1));
    assert!(run_command(&mut apply("cpx222")).assert_exit_code(78).stdout.contains("did you mean cpx22?"));

    let mut interrupted = RunningCommand::new(&mut apply("cpx22"));
    wait_for_node("grove-node-3");
    assert!(!interrupted.kill().success());
    let resumed = RunningCommand::new(&mut apply("cpx22"));
    wait_for_node("grove-node-4");
    let output = wait_for_output(resumed).assert_exit_code(0).json();

    assert_eq!(planned_subjects(&output, "replace"), ["grove-node-1", "grove-node-2"]);
    let servers = cloud.api.project().resources("servers");
    assert_eq!(servers.iter().map(|server| &server["server_type"]["name"]).collect::<Vec<_>>(), ["cpx22"; 2]);
    assert_eq!(cloud.api.project().count_requests("POST", "/servers"), earlier_orders + 2);
    let (host, _) = *cloud.server_hosts().last().unwrap();
    assert_eq!(cloud.network().in_namespace(host, || orders_message_count(&connect())), MESSAGE_COUNT);
    assert_eq!(run_command(&mut apply("cpx22")).assert_exit_code(0).json()["result"], "unchanged");
}
