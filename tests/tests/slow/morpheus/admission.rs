//! Keys are admitted for nodes that are set up by hand or have lost theirs, and are retired when the nodes go.

use std::fs;

use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::command::run_with_timeout;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, signed};
use serde_json::Value;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, planned_subjects};
use crate::common::streams::replicated_stream_config;

#[test]
#[ignore = "slow: make test-slow"]
fn repair_admits_a_machine_again_that_has_lost_its_key_and_shrink_retires_that_key() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    let connect = || BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    connect().run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("ORDERS", 3)).await;
        publish_with_retry(&js, "ORDERS.new", "before").await;
    });
    let state = cli.share_dir().join("forests/grove/grove-node-3/state");
    let lost_key = signed::read_node_key(&state);
    kill_matching(&cli, "grove-node-3");
    fs::remove_file(state.join("node.key")).unwrap();

    wait_for_value(
        "doctor names the key",
        || cli.run(&["doctor", "grove"]).1,
        |doctor| doctor["findings"][0]["reason"] == "not_admitted",
    );
    let repaired = cli.run_ok(&["node", "repair", "grove"]);

    assert_eq!(planned_subjects(&repaired, "change"), ["grove-node-3"]);
    assert_eq!(cli.wait_for_members("grove").len(), 3);
    let new_key = signed::read_node_key(&state);
    cli.run_ok(&["shrink", "grove", "grove-node-3"]);
    let document = signed::read_document(&cli.share_dir(), "grove");
    let retired: Vec<_> = document.former_members().iter().map(|former| &former.key).collect();
    assert_eq!(retired, [lost_key.public_key(), new_key.public_key()]);
    assert_second_message_is_stored(&connect());
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_logs_in_with_its_new_key_while_its_engine_waits_for_a_restart() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let connect = || BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    connect().run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("ORDERS", 1)).await;
        publish_with_retry(&js, "ORDERS.new", "before").await;
    });
    let output = run_with_timeout(cli.command(&["env", "grove", "TOKEN"]).env("TOKEN", "canary"));
    assert!(output.status.success(), "{output:?}");
    let first_reason = || cli.run(&["doctor", "grove"]).1["findings"][0]["reason"].take();
    wait_for_value("a restart is pending", first_reason, |reason| reason == "engine_restart_needed");

    fs::remove_file(cli.share_dir().join("forests/grove/grove-node-1/state/node.key")).unwrap();
    wait_for_value("doctor names the key", first_reason, |reason| reason == "not_admitted");
    cli.run_ok(&["node", "repair", "grove"]);

    // The restart is refused unless the agent can read the streams.
    cli.run_ok(&["node", "restart", "grove"]);
    assert_second_message_is_stored(&connect());
}

#[test]
#[ignore = "slow: make test-slow"]
fn hand_made_nodes_join_a_closed_forest_only_after_admit_and_shrink_retires_one_that_has_left() {
    let cli = LocalForestCliFixture::new();
    let mut first = node_builder("edge-1", &nats::server()).prepare();
    let mut second = node_builder("edge-2", &nats::server()).registry(&first.registry).prepare();
    fs::create_dir(first.path("share")).unwrap();
    let config = cli.config_path();
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", first.registry.display())).unwrap();
    let run = |args: &[&str]| cli.run_ok(&[args, &["--config", &config]].concat());
    let admit = |node: &Node| {
        let shown: Value = serde_json::from_slice(&node.run(&["key", "--json"]).stdout).unwrap();
        run(&["auth", "admit", "grove", &node.id, shown["key"].as_str().unwrap()])
    };
    let initialized = run(&["auth", "operator", "init", "grove"]);
    let pin: Vec<&str> = initialized["details"]["pin_command"].as_str().unwrap().split(' ').skip(1).collect();
    for node in [&mut first, &mut second] {
        assert!(node.run(&pin).status.success());
        node.start();
    }

    admit(&first);
    first.wait_until_healthy();
    second.wait_for_reason("registry:entry", "not_admitted");
    assert_eq!(admit(&second)["nodes"][0]["status"], "pass");
    second.wait_until_healthy();
    assert_eq!(admit(&second)["result"], "unchanged");
    BlockingJetStreamTestClient::connect(&[second.client_address()]).run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("ORDERS", 1)).await;
        publish_with_retry(&js, "ORDERS.new", "before").await;
    });

    let (_, refused) = cli.run(&["shrink", "grove", "edge-2", "--force", "--config", &config]);
    assert_eq!(refused["error"]["reason"], "not_supported", "{refused:#}");
    second.retry_until_success(&["leave"]);
    run(&["shrink", "grove", "edge-2"]);
    assert_eq!(signed::read_document(&first.path("share"), "grove").member_keys().len(), 1);
    assert_second_message_is_stored(&BlockingJetStreamTestClient::connect(&[first.client_address()]));
}

fn assert_second_message_is_stored(client: &BlockingJetStreamTestClient) {
    client.run(async |js| {
        publish_with_retry(&js, "ORDERS.new", "after").await;
        assert!(get_stream_with_retry(&js, "ORDERS").await.cached_info().state.messages >= 2);
    });
}
