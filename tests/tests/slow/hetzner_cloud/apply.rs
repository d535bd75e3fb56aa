//! `morpheus apply` shows what a cloud forest costs before it orders anything.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use forest_tests::anthropic::CURRENT_MODEL;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::cloud::{CapturedCommandOutput, OperatorMachineFixture};
use forest_tests::{fake_nimsforest, nats};
use serde_json::json;

use crate::common::cloud::healthy_cloud;
use crate::common::schema::assert_matches_schema;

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
    let variables = [("ANTHROPIC_API_KEY", "canary"), ("ANTHROPIC_MODEL", CURRENT_MODEL)];
    let apply = |flags: &[&str]| run_command(apply_command(&cli, spec, flags).envs(variables));

    let plan = apply(&["--dry-run"]).assert_exit_code(0).stdout;
    assert!(plan.contains("nims-node-1, nims-node-2, nims-node-3 (cpx22 in fsn1)"), "{plan}");
    assert!(plan.contains("EUR") && !plan.contains("canary"), "{plan}");
    assert_matches_schema("change", &apply(&["--json"]).assert_exit_code(2).json());
    assert_eq!(cloud.api.project().count_requests("POST", "/servers"), 0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn plan_that_exceeds_the_rules_of_a_cloud_firewall_is_refused_before_a_server_is_bought() {
    let (cloud, cli) = healthy_cloud();
    let apply = |keys: &str, flag: &str| {
        let engine = nats::server();
        let spec = format!(
            "name: grove\nhetzner: {{ ipv4: true }}\nengine: {{ binary: {} }}\n{keys}",
            engine.display()
        );
        run_command(&mut apply_command(&cli, &spec, &["--json", flag]))
    };
    let assert_refused = |output: CapturedCommandOutput| {
        assert_eq!(output.json()["error"]["reason"], "hetzner_limit", "{output:?}");
    };
    let monitoring = |networks: usize| {
        let networks: Vec<_> = (0..networks).map(|number| format!("2001:db8:1:{number}::/64")).collect();
        format!("nodes: 1\nmonitoring_from: {}", json!(networks))
    };

    apply("nodes: 61\nmonitoring_from: []", "--dry-run").assert_exit_code(0);
    assert_refused(apply("nodes: 62\nmonitoring_from: []", "--yes"));

    // One server needs 16 rules, so this fills the firewall.
    apply(&monitoring(484), "--yes").assert_exit_code(0);
    assert_refused(apply(&monitoring(485), "--yes"));
    assert_refused(cli.run(&["grow", "grove", "--nodes", "1", "--yes", "--json"]));

    assert_eq!(cloud.api.project().resources("servers").len(), 1);
}
