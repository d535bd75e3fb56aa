//! `morpheus apply` changes the nodes and the binaries of a local forest, and resumes after it was killed.

use std::fs;

use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::command::{RunningCommand, run_with_timeout};
use forest_tests::process::signal;
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_until;
use forest_tests::{nats, signed};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, numbered_node_ids, planned_subjects};
use crate::common::ssh::dir_entry_names;
use crate::common::streams::{assert_none_lost, create_orders_stream, replicated_stream_config};

/// Starts to apply `spec`, and kills the command once its signed stage meets `condition`.
fn kill_apply_when(cli: &LocalForestCliFixture, spec: &str, condition: impl Fn(&str) -> bool) {
    let mut apply = RunningCommand::new(&mut cli.apply_command(spec, &[]));
    wait_until("the command has begun its work", || {
        signed::unfinished_stage(&cli.share_dir(), "grove").filter(|stage| condition(stage))
    });
    assert!(!apply.kill().success());
}

#[test]
#[ignore = "slow: make test-slow"]
fn killed_apply_resumes_a_plant_a_grow_and_an_upgrade_without_losing_messages() {
    let cli = LocalForestCliFixture::new();
    let stored_spec = || signed::read_document(&cli.state.path().join("morpheus/local"), "grove").spec;
    let old = format!("name: grove\nnodes: 3\nengine: {{ binary: {} }}", nats::previous().display());
    kill_apply_when(&cli, &old, |stage| stage.starts_with("starting"));
    cli.apply_expecting("applied", &old, &[]);
    cli.wait_for_members("grove");
    cli.apply_expecting("unchanged", &old, &[]);
    let addresses = cli.addresses("grove", 4222);
    create_orders_stream(&BlockingJetStreamTestClient::connect(&addresses));
    let publisher = BackgroundPublisher::start(addresses.clone(), "orders.new");

    // The new node's engine is in no cache and not in PATH when its machine is checked.
    let unknown = cli.state.path().join("another-server");
    forest_tests::executables::copy_executable(&cli.engine, &unknown);
    fs::write(&unknown, [fs::read(&unknown).unwrap(), vec![0]].concat()).unwrap();
    let grown = format!("name: grove\nnodes: 4\nengine: {{ binary: {} }}", unknown.display());
    cli.apply_expecting("planned", &grown, &["--dry-run"]);

    let printed = run_with_timeout(std::process::Command::new(&cli.engine).arg("--version")).stdout;
    let version = String::from_utf8(printed).unwrap().trim().rsplit('v').next().unwrap().to_owned();
    let new = format!("name: grove\nnodes: 4\nengine: {{ version: {version} }}");
    kill_apply_when(&cli, &new, |stage| stage.matches("grove-node").count() == 2);
    kill_apply_when(&cli, &new, |stage| stage == "starting grove-node-4");
    cli.apply_expecting("applied", &new, &[]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=4));
    assert_eq!(cli.engine_versions("grove"), [version.as_str(); 4]);
    assert_eq!((stored_spec().nodes, stored_spec().engine.version), (Some(4), version.parse().ok()));
    cli.apply_expecting("unchanged", &new, &[]);

    // The outdated file undoes neither the upgrade nor the new node.
    let downgrade = run_with_timeout(&mut cli.apply_command(&old, &["--prune"]));
    assert!(String::from_utf8_lossy(&downgrade.stdout).contains("engine_downgrade"), "{downgrade:?}");
    let three = "name: grove\nnodes: 3";
    assert_eq!(planned_subjects(&cli.apply_expecting("refused", three, &[]), "remove"), ["grove-node-4"]);

    let acknowledged = publisher.stop().acknowledged;
    assert!(!acknowledged.is_empty());
    assert_none_lost(&BlockingJetStreamTestClient::connect(&addresses), &acknowledged);

    prune_of_a_dead_node_names_the_lost_stream_and_needs_accept_data_loss(&cli);
    assert_eq!(stored_spec().nodes, Some(3));
}

fn prune_of_a_dead_node_names_the_lost_stream_and_needs_accept_data_loss(cli: &LocalForestCliFixture) {
    let host = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)).run(async |jetstream| {
        create_stream_with_retry(&jetstream, replicated_stream_config("single", 1)).await;
        jetstream.get_stream("single").await.unwrap().cached_info().cluster.clone().unwrap().leader.unwrap()
    });
    kill_matching(cli, &host);
    assert_eq!(cli.apply_expecting("failed", "name: grove", &[])["error"]["reason"], "not_healthy");
    let spec = "name: grove\nnodes: 3";

    wait_until("the plan names the stream", || {
        let refusal = cli.apply_expecting("refused", spec, &["--prune", "--force"]);
        assert_eq!(planned_subjects(&refusal, "remove"), [host.as_str()]);
        assert_eq!(refusal["error"]["reason"], "data_at_risk");
        (refusal["streams"]["effects"][0]["stream"] == "single").then_some(())
    });

    let result = cli.apply_expecting("applied", spec, &["--prune", "--force", "--accept-data-loss"]);
    assert_eq!(result["data_safety"]["plan"]["effects"][0]["stream"], "single", "{result:#}");
    assert_eq!(result["data_safety"]["regressions"], json!([]), "{result:#}");
    cli.apply_expecting("unchanged", spec, &["--prune"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn writer_of_the_share_cannot_mislead_apply() {
    let cli = LocalForestCliFixture::new();
    confirmed_plan_does_not_undo_a_change_that_was_signed_in_the_meantime(&cli);
    forged_record_makes_apply_neither_skip_the_rollout_nor_add_a_node(&cli);
}

fn confirmed_plan_does_not_undo_a_change_that_was_signed_in_the_meantime(cli: &LocalForestCliFixture) {
    cli.apply_expecting("applied", "name: grove\nusers: { shop: {} }", &[]);
    let file = cli.state.path().join("changed.yaml");
    fs::write(&file, "name: grove\nusers: { shop: { publish: [a] } }").unwrap();
    let mut apply = PtySession::start(&mut cli.raw_command(&["apply", "-f", file.to_str().unwrap()]));
    apply.wait_for_text("apply this plan? [y/N] ");
    // Any node can hide the lock. The waiting command is paused, so that it does not notice that first.
    let (pid, _) = cli.processes().into_iter().find(|(_, line)| line.contains("changed.yaml")).unwrap();
    signal(pid, Signal::STOP);
    let lock =
        dir_entry_names(&cli.share_dir()).into_iter().find(|name| name.starts_with("grove.operation-"));
    let lock = cli.share_dir().join(lock.unwrap());
    let hidden = cli.state.path().join("hidden-lock");
    fs::rename(&lock, &hidden).unwrap();
    cli.run_ok(&["user", "remove", "grove", "shop"]);
    fs::rename(&hidden, &lock).unwrap();
    signal(pid, Signal::CONT);

    apply.type_line("y");

    let (status, screen) = apply.wait_with_output();
    assert!(!status.success() && screen.contains("another command changed"), "{screen}");
    assert!(signed::read_document(&cli.share_dir(), "grove").spec.users().is_empty());
}

fn forged_record_makes_apply_neither_skip_the_rollout_nor_add_a_node(cli: &LocalForestCliFixture) {
    let spec = "name: grove\nnodes: 1\n";
    let path = cli.state.path().join("morpheus/local/registry.json");
    let original: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let plan = || cli.apply_expecting("planned", &format!("{spec}jetstream: {{ sync: 2m }}"), &["--dry-run"]);
    let expected = plan();
    assert_eq!(planned_subjects(&expected, "restart"), ["engines"]);
    for (key, forged) in [
        ("status", json!("provisioning")),
        ("members", json!([])),
        ("pending", json!(["grove-node-1"])),
        ("replaced", json!({"grove-node-1": "grove-node-2"})),
    ] {
        let mut registry = original.clone();
        registry["forests"]["grove"][key] = forged;
        // The agent may rewrite the registry at the same time, so a dry run is repeated.
        wait_until(&format!("the forged {key} has outlasted a dry run"), || {
            fs::write(&path, registry.to_string()).unwrap();
            assert_eq!(plan(), expected, "{key}");
            (fs::read(&path).unwrap() == registry.to_string().as_bytes()).then_some(())
        });
    }
}
